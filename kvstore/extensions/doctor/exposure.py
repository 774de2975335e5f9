"""Checks of certificates and of ports without authentication."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from kvstore.base.extension import installed
from kvstore.base.network.peer_policy import PEER_REMEDY, PeerPolicy, is_local_url
from kvstore.extensions.doctor.findings import Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation

_WARNING_DAYS: Final = 30
_CRITICAL_DAYS: Final = 7
_API_FLAGS: Final = (
    "listen-client-urls",
    "listen-client-http-urls",
    *(name for each in installed() for name in each.listeners),
)


def certificates(cluster: ClusterObservation) -> Findings:
    """Reports certificates that expire soon or cannot be reloaded."""
    for member in cluster.responding:
        expiry = member.metrics.by("kvstore_certificate_expiry_timestamp_seconds", "side")
        if not expiry and member.certificate_expiry is not None:
            expiry = {"client": member.certificate_expiry}
        for side, urls in (("client", member.client_urls), ("peer", member.peer_urls)):
            if side not in expiry and any(map(_is_tls, urls)):
                yield not_checked(member, f"the {side} certificate", "metrics")
        for side, expires_at in expiry.items():
            days = (expires_at - cluster.time) / 86_400
            if days < _WARNING_DAYS:
                when = f"expires in {days:.1f} days" if days > 0 else "has expired"
                yield Finding(
                    "critical" if days < _CRITICAL_DAYS else "warning",
                    member.name,
                    f"a certificate of the {side} port {when}",
                    "Replace the certificate or its CA. Members reload the files automatically.",
                )
        for side, broken in member.metrics.by("kvstore_certificate_files_broken", "side").items():
            if broken:
                message = f"the {side} certificate files are unusable, so a restart would fail"
                yield Finding("critical", member.name, message, "Repair the files; see its log.")


def ports(cluster: ClusterObservation) -> Findings:
    """Reports ports that other hosts can use without authentication. Connects to none of them."""
    for member in cluster.responding:
        if member.flags is None:
            yield not_checked(member, "the listen addresses", "diagnostics")
            yield from _advertised(member)
        else:
            yield from _listening(member, member.flags)


def _advertised(member: MemberObservation) -> Findings:
    if member.auth_enabled is False:
        yield from _open_api(member, [url for url in member.client_urls if not _is_tls(url)])
    if exposed := exposed_urls(url for url in member.peer_urls if not _is_tls(url)):
        message = f"the peer port {exposed} gives full access without a certificate"
        yield Finding("warning", member.name, message, f"Either {PEER_REMEDY}.")


def _listening(member: MemberObservation, flags: Mapping[str, str]) -> Findings:
    if not member.auth_enabled:
        yield from _open_api(member, without_certificates(flags, *_API_FLAGS))
    elif plaintext := exposed_urls(url for url in _urls(flags, *_API_FLAGS) if not _is_tls(url)):
        message = f"passwords and tokens are sent without TLS to {plaintext}"
        yield Finding("warning", member.name, message, "Use https URLs, with --cert-file.")
    yield from _open_peers(member, flags)
    yield from _dns(member, flags)
    yield from _skipped_certificates(member, flags)


def _dns(member: MemberObservation, flags: Mapping[str, str]) -> Findings:
    if not member.auth_enabled and (dns := exposed_urls(_urls(flags, "listen-dns"))):
        yield Finding("info", member.name, f"DNS at {dns} serves all services to any client")
    if "listen-dns" in flags and "dns-user" not in flags:
        if member.auth_enabled:
            remedy = "Set --dns-user to a user that can read the services that DNS may expose."
            message = "DNS without --dns-user rejects all queries, from kvstore 2.0 on"
            yield Finding("warning", member.name, message, remedy)
        else:
            message = "with authentication, DNS would reject all queries unless you set --dns-user"
            yield Finding("info", member.name, message)


def _skipped_certificates(member: MemberObservation, flags: Mapping[str, str]) -> Findings:
    """Reports the listeners with which a member of version 1.1.0 could not be upgraded."""
    if flags.get("client-cert-auth") != "true" and "trusted-ca-file" not in flags:
        return
    for flag in (*_API_FLAGS, "listen-dns"):
        plaintext = exposed_urls(without_certificates(flags, flag))
        if plaintext and flag not in _urls(flags, "allow-plaintext"):
            message = f"{plaintext} skips the required certificates, so kvstore 2.0 would not start"
            remedy = f"Use TLS or loopback, or authentication and --allow-plaintext={flag}."
            yield Finding("warning", member.name, message, remedy)


def _urls(flags: Mapping[str, str], *names: str) -> list[str]:
    return [url for name in names for url in flags.get(name, "").split(",") if url]


def without_certificates(flags: Mapping[str, str], *names: str) -> list[str]:
    """Returns the URLs in some flags at which clients need no certificate."""
    # As in etcd, a trusted CA alone makes a TLS port require certificates.
    required = flags.get("client-cert-auth") == "true" or "trusted-ca-file" in flags
    return [url for url in _urls(flags, *names) if not (required and _is_tls(url))]


def _open_api(member: MemberObservation, urls: list[str]) -> Findings:
    if exposed := exposed_urls(urls):
        message = f"any client can read and write all data at {exposed}"
        remedy = "Run `kvstore auth enable`, or require certificates with --client-cert-auth."
        yield Finding("warning", member.name, message, remedy)


def _open_peers(member: MemberObservation, flags: Mapping[str, str]) -> Findings:
    policy = PeerPolicy(verifies_peers="peer-trusted-ca-file" in flags)
    if not (urls := policy.unprotected(_urls(flags, "listen-peer-urls"))):
        return
    message = f"the peer port {', '.join(urls)} gives full access without a certificate"
    if flags.get("peer-allow-unauthenticated") == "true":
        message += ", which --peer-allow-unauthenticated permits"
        remedy = "Use peer TLS with --peer-trusted-ca-file, and remove that flag."
        yield Finding("warning", member.name, message, remedy)
        return
    requires_certificates = without_certificates(flags, *_API_FLAGS) != _urls(flags, *_API_FLAGS)
    if member.auth_enabled or requires_certificates:
        message += ", so this member will not start with version 2.0.0 or later"
    else:
        message += ", so `kvstore auth enable` would fail"
    yield Finding("warning", member.name, message, f"Either {PEER_REMEDY}.")


def _is_tls(url: str) -> bool:
    return url.startswith(("https:", "unixs:"))


def exposed_urls(urls: Iterable[str]) -> str:
    """Lists the URLs that other hosts may be able to reach."""
    return ", ".join(url for url in urls if not is_local_url(url))
