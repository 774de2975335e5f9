"""Converts the TLS flags into settings, and rejects incomplete or insecure combinations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

from kvstore.model.addresses import is_wildcard
from kvstore.security.settings import SelfSignedSettings, TlsSettings
from kvstore.server.settings import Settings, UsageError, reject_if
from kvstore.server.urls import ListenUrl

_SHARED = ("cipher-suites", "tls-min-version", "tls-max-version")
_CERTIFICATE_FILTERS = ("crl-file", "cert-allowed-cn", "cert-allowed-hostname")
"""The flags that restrict accepted certificates, without their `client-` or `peer-` prefix."""
_WITHOUT_CLIENT_DATA = ("listen-peer-urls", "listen-metrics-urls")
"""Peers have their own certificates, and metrics and health are always open."""
VERSIONS = ("TLS1.2", "TLS1.3")
_TLS13 = (
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
)
"""The TLS 1.3 cipher suites, which are always enabled, as in Go."""
_BULK = {
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_CBC_SHA": "AES256-SHA",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
}
_OPENSSL_NAMES: Mapping[str, str] = {
    **{f"TLS_RSA_WITH_{go}": openssl for go, openssl in _BULK.items()},
    **{
        f"TLS_ECDHE_{key}_WITH_{go}": f"ECDHE-{key}-{openssl}"
        for key in ("RSA", "ECDSA")
        for go, openssl in _BULK.items()
    },
    **{
        f"TLS_ECDHE_{key}_WITH_CHACHA20_POLY1305{end}": f"ECDHE-{key}-CHACHA20-POLY1305"
        for key in ("RSA", "ECDSA")
        for end in ("", "_SHA256")
    },
}
_BROKEN = ("RC4", "3DES")


def tls_for_clients(
    settings: Settings,
    urls: Sequence[ListenUrl],
    advertised: Sequence[str],
    data_dir: Path,
    notes: list[str],
) -> TlsSettings | None:
    """Returns the client TLS settings, or None if no URL uses TLS. Raises UsageError."""
    tls_flag = _first_tls_flag(settings, "")
    if not any(url.tls for url in urls):
        if tls_flag:
            notes.append(
                f"{tls_flag} is set, but no client URL starts with https://; client traffic is not "
                "encrypted, and no client certificate is required"
            )
        return None
    notes += _plaintext_url_warnings(settings, "advertise-client-urls", urls, advertised)
    if settings.flag("client-cert-auth") and not settings.text("trusted-ca-file"):
        notes.append(
            f"{settings.origin('client-cert-auth')} is set without --trusted-ca-file; a "
            "certificate from any CA that this host trusts authenticates its holder as the user "
            "in its common name"
        )
    return _side(settings, "", urls, advertised, data_dir / "fixtures/client")


def check_plaintext_listeners(
    settings: Settings, urls_by_flag: Mapping[str, Sequence[ListenUrl]], notes: list[str]
) -> None:
    """Rejects a listener at which other hosts would avoid required certificates, unless
    --allow-plaintext names it. Raises UsageError."""
    listeners = [flag for flag in urls_by_flag if flag not in _WITHOUT_CLIENT_DATA]
    allowed, origin = settings.list("allow-plaintext"), settings.origin("allow-plaintext")
    for name in allowed:
        reject_if(
            name not in listeners,
            f"{origin} contains {name!r:.100}, which is not one of {', '.join(listeners)}",
        )
    requiring = [flag for flag in ("client-cert-auth", "trusted-ca-file") if settings.values[flag]]
    if not requiring:
        if allowed:
            notes.append(f"{origin} has no effect: no client certificate is required")
        return
    exposed = {
        flag: url.text
        for flag in listeners
        for url in urls_by_flag[flag]
        if flag not in allowed and (url.allows_plaintext or not url.tls) and not _is_local(url)
    }
    described = ", ".join(f"--{flag} at {text}" for flag, text in exposed.items())
    reject_if(
        exposed,
        f"{settings.origin(requiring[0])} requires client certificates, but other hosts need none "
        f"for {described}; use a loopback address or, except for DNS, only https://, or enable "
        f"authentication and set --allow-plaintext={','.join((*allowed, *exposed))}",
    )


def _is_local(url: ListenUrl) -> bool:
    return url.is_unix or url.host == "localhost" or ip_address(url.host).is_loopback


def tls_for_members(
    settings: Settings,
    urls: Sequence[ListenUrl],
    advertised: Sequence[str],
    data_dir: Path,
    notes: list[str],
) -> TlsSettings | None:
    """Returns the peer TLS settings, or None without a TLS URL or certificate. Raises UsageError.

    A member with a certificate can dial https peers even if it listens without TLS.
    """
    tls_flag = _first_tls_flag(settings, "peer-")
    if not any(url.tls for url in urls):
        if not tls_flag:
            return None
        notes.append(
            f"{tls_flag} is set, but no URL in --listen-peer-urls starts with https://; incoming "
            "peer traffic is not encrypted, and no peer certificate is required"
        )
        if not _has_certificate(settings, "peer-"):
            return None
    notes += _plaintext_url_warnings(settings, "initial-advertise-peer-urls", urls, advertised)
    return _side(settings, "peer-", urls, advertised, data_dir / "fixtures/peer")


def limits_without_tls(settings: Settings) -> Iterable[str]:
    """Yields a warning for each TLS restriction that is set on a server without TLS."""
    for flag in _SHARED:
        if flag in settings.explicit and settings.values[flag]:
            yield (f"{settings.origin(flag)} has no effect: no URL uses TLS")


def _plaintext_url_warnings(
    settings: Settings, flag: str, urls: Iterable[ListenUrl], advertised: Iterable[str]
) -> Iterable[str]:
    """Yields a warning for each advertised plaintext URL if all listeners require TLS."""
    if all(url.tls and not url.allows_plaintext for url in urls):
        for url in advertised:
            if url.startswith("http://"):
                yield (
                    f"{settings.origin(flag)} contains {url}, but this member listens only with "
                    "TLS; connections to that URL fail unless a proxy adds TLS"
                )


def _first_tls_flag(settings: Settings, prefix: str) -> str:
    """Returns the origin of the first TLS flag with this prefix that is set, or ""."""
    flags = [
        f"{prefix}{flag}"
        for flag in ("cert-file", "key-file", "auto-tls", "trusted-ca-file", "client-cert-auth")
    ]
    flags += [f"{prefix or 'client-'}{flag}" for flag in _CERTIFICATE_FILTERS]
    return next((settings.origin(flag) for flag in flags if settings.values[flag]), "")


def _has_certificate(settings: Settings, prefix: str) -> bool:
    return bool(settings.text(f"{prefix}cert-file") or settings.flag(f"{prefix}auto-tls"))


def _side(
    settings: Settings,
    prefix: str,
    urls: Sequence[ListenUrl],
    advertised: Sequence[str],
    self_signed_dir: Path,
) -> TlsSettings:
    # A certificate is required, either from a file or self-signed.
    certificate, key = _pair(settings, f"{prefix}cert-file", f"{prefix}key-file")
    self_made = None
    if not certificate:
        url = next((each.text for each in urls if each.tls), "")
        reject_if(
            not settings.flag(f"{prefix}auto-tls"),
            f"{url} requires a certificate; set --{prefix}cert-file and --{prefix}key-file, or "
            f"generate one with --{prefix}auto-tls",
        )
        years = settings.int("self-signed-cert-validity")
        reject_if(
            not 1 <= years <= 100,
            f"{settings.origin('self-signed-cert-validity')} is {years}, but must be 1 to 100",
        )
        self_made = SelfSignedSettings(self_signed_dir, _hosts(urls, advertised), years)
    # Peer authentication requires certificates from an explicitly configured CA.
    ca_file = settings.text(f"{prefix}trusted-ca-file")
    requires_certificates = settings.flag(f"{prefix}client-cert-auth")
    reject_if(
        prefix and self_made is not None and (ca_file or requires_certificates),
        "--peer-auto-tls generates self-signed certificates, which cannot be verified; remove "
        "--peer-client-cert-auth and --peer-trusted-ca-file, or provide certificates with "
        "--peer-cert-file",
    )
    reject_if(
        prefix and requires_certificates and not ca_file,
        f"{settings.origin('peer-client-cert-auth')} is set without --peer-trusted-ca-file, so a "
        "certificate from any CA that this host trusts, including public CAs, would be accepted "
        "as a member's; specify the CA of your members",
    )
    client_pair = ("", "")
    if prefix:
        client_pair = _pair(settings, f"{prefix}client-cert-file", f"{prefix}client-key-file")
    # Further restrictions on certificates that have a valid signature.
    side = prefix or "client-"
    revoked = settings.text(f"{side}crl-file")
    names = settings.list(f"{side}cert-allowed-cn")
    hosts = settings.list(f"{side}cert-allowed-hostname")
    reject_if(
        names and hosts,
        f"{settings.origin(f'{side}cert-allowed-cn')} and "
        f"{settings.origin(f'{side}cert-allowed-hostname')} are mutually exclusive; remove one of "
        "them",
    )
    for flag in _CERTIFICATE_FILTERS:
        reject_if(
            settings.values[f"{side}{flag}"] and not (ca_file or requires_certificates),
            f"{settings.origin(f'{side}{flag}')} restricts certificates, but none are required; "
            f"specify their CA with --{prefix}trusted-ca-file",
        )
    min_version, max_version, ciphers = _limits(settings)
    return TlsSettings(
        prefix=prefix,
        certificate=certificate,
        key=key,
        calling_certificate=client_pair[0],
        calling_key=client_pair[1],
        authorities=ca_file,
        revoked=revoked,
        demands_certificates=bool(ca_file) or requires_certificates,
        names_users=requires_certificates and not prefix,
        allowed_names=names,
        allowed_hosts=hosts,
        checks_addresses=bool(prefix) and not settings.flag("peer-skip-client-san-verification"),
        self_signed=self_made,
        oldest_version=min_version,
        newest_version=max_version,
        ciphers=ciphers,
    )


def _pair(settings: Settings, certificate: str, key: str) -> tuple[str, str]:
    """Returns the certificate and key paths, which must be both set or both empty."""
    files = settings.text(certificate), settings.text(key)
    for file, flag, other in ((files[0], certificate, key), (files[1], key, certificate)):
        reject_if(
            file and not settings.text(other),
            f"{settings.origin(flag)} is {file}, but --{other} is missing; a certificate and its "
            "key must be set together",
        )
    return files


def _limits(settings: Settings) -> tuple[str, str, str]:
    """Returns the minimum version, the maximum version and the OpenSSL cipher list."""
    min_version = settings.text("tls-min-version") or VERSIONS[0]
    max_version = settings.text("tls-max-version")
    for flag, version in (("tls-min-version", min_version), ("tls-max-version", max_version)):
        reject_if(
            version and version not in VERSIONS,
            f"{settings.origin(flag)}: unexpected TLS version {version!r} (must be one of: "
            f"{', '.join(VERSIONS)})",
        )
    reject_if(
        max_version and max_version < min_version,
        f"{settings.origin('tls-min-version')}: min version ({min_version}) is greater than max "
        f"version ({max_version})",
    )
    suites = settings.list("cipher-suites")
    reject_if(
        suites and min_version == VERSIONS[-1],
        f"{settings.origin('cipher-suites')}: cipher suites cannot be configured when only "
        "TLS1.3 is enabled",
    )
    ciphers = openssl_ciphers(suites)
    if suites and not ciphers:
        reject_if(
            max_version == VERSIONS[0],
            f"{settings.origin('cipher-suites')} contains only TLS 1.3 suites, which "
            "--tls-max-version excludes",
        )
        min_version = VERSIONS[-1]
    return min_version, max_version, ciphers


def _hosts(urls: Iterable[ListenUrl], advertised: Iterable[str]) -> tuple[str, ...]:
    """Returns all known names of this host, for use in a self-signed certificate."""
    hosts = (*(url.host for url in urls), *(urlsplit(url).hostname for url in advertised))
    specific = (host for host in hosts if host and not is_wildcard(host))
    return tuple(dict.fromkeys(("localhost", "127.0.0.1", "::1", *specific)))


def openssl_ciphers(names: Sequence[str]) -> str:
    """Returns the OpenSSL cipher list for these suites, omitting those of TLS 1.3."""
    ciphers = []
    for name in names:
        if name in _TLS13:
            continue
        if name not in _OPENSSL_NAMES:
            broken = any(word in name for word in _BROKEN)
            reason = "OpenSSL has removed it as insecure" if broken else "unknown suite"
            raise UsageError(f"unexpected TLS cipher suite {name!r}: {reason}")
        ciphers.append(_OPENSSL_NAMES[name])
    return ":".join(ciphers)
