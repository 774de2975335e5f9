"""Finds out why no connection comes about, by a handshake of its own: gRPC does not say it.

Imported when something went wrong, or with a certificate to check.
"""

from __future__ import annotations

import os
import socket
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple, Protocol

from kvstore.base.tls_contexts import new_context
from kvstore.client.limits import HANDSHAKE_S, LAST_WORDS_S

if TYPE_CHECKING:
    from cryptography import x509

    from kvstore.client.endpoints import Endpoint

__all__ = ("Trouble", "context_of", "server_name_of", "trouble")

_NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_WANTS_CERTIFICATE = ("CERTIFICATE_REQUIRED", "BAD_CERTIFICATE", "HANDSHAKE_FAILURE")
_HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
_SETTINGS = 4
"""How HTTP/2 begins: the client's words with its settings, and the kind of the server's answer."""
_ENDED, _NOT_YET = 10, 9
_OTHER_HOST = (62, 64)
"""OpenSSL's codes for what is wrong with a certificate; all others mean that it is not trusted."""


class _TlsSettings(Protocol):
    """A client's TLS settings, with the contents of the PEM files."""

    ca: bytes | None
    cert: bytes | None
    key: bytes | None
    server_name: str
    verify: bool

    @property
    def given(self) -> bool: ...

    def name(self, which: str, /) -> str: ...


class Trouble(NamedTuple):
    """Why there is no connection."""

    sentence: str
    lasting: bool = True
    """Somebody has to change something. Otherwise the server may only be about to end."""


def context_of(tls: _TlsSettings, *, verify: bool = True) -> ssl.SSLContext:
    """OpenSSL's view of a client's settings. Raises ValueError for what cannot be used."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if not (verify and tls.verify):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif tls.ca is None:
        context.load_default_certs()
    else:
        _trust(context, tls)
    if tls.cert is not None and tls.key is not None:
        _show(context, tls)
    return context


def _trust(context: ssl.SSLContext, tls: _TlsSettings) -> None:
    assert tls.ca is not None
    try:
        # Comments may hold anything, which the function for texts would not take.
        blocks = tls.ca.decode("ascii", "replace").replace("\ufffd", "?")
        context.load_verify_locations(cadata=blocks)
    except (ssl.SSLError, ValueError):
        raise ValueError(
            f"the file of authorities {tls.name('ca')} holds no certificate in PEM form "
            "(-----BEGIN CERTIFICATE-----)"
        ) from None
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as gRPC does it


def _show(context: ssl.SSLContext, tls: _TlsSettings) -> None:
    cert, key = tls.cert or b"", tls.key or b""
    if b"-----BEGIN CERTIFICATE" not in cert:
        raise ValueError(f"{tls.name('cert')} holds no certificate in PEM form")
    if b"PRIVATE KEY-----" not in key:
        raise ValueError(f"{tls.name('key')} holds no private key in PEM form")
    with _in_file(cert + b"\n" + key) as path:
        try:
            context.load_cert_chain(path, password=_no_password)
        except _LockedError:
            raise ValueError(
                f"the key {tls.name('key')} is locked with a password; write it without one: "
                "openssl pkey -in KEY -out NEW"
            ) from None
        except ssl.SSLError as error:
            if error.reason == "KEY_VALUES_MISMATCH":
                raise ValueError(
                    f"the key {tls.name('key')} does not fit the certificate {tls.name('cert')}; "
                    "name the two that were made together"
                ) from None
            raise ValueError(
                f"the certificate {tls.name('cert')} or its key {tls.name('key')} is damaged"
            ) from None


@contextmanager
def _in_file(pair: bytes) -> Iterator[str]:
    """OpenSSL reads files only; on Linux this one never touches a disk."""
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("certificate"), "wb") as file:
            file.write(pair)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
        return
    with tempfile.NamedTemporaryFile() as named:  # which only we may read
        named.write(pair)
        named.flush()
        yield named.name


class _LockedError(Exception):
    pass


def _no_password() -> str:
    raise _LockedError


def server_name_of(endpoint: Endpoint, tls: _TlsSettings) -> str:
    """The name that the server's certificate must have."""
    if endpoint.target.startswith("unix:"):
        return tls.server_name or "localhost"
    return tls.server_name or endpoint.target.rpartition(":")[0].strip("[]")


def trouble(endpoint: Endpoint, tls: _TlsSettings) -> Trouble | None:
    """Why TLS keeps the client from connecting; None if TLS is not the cause.

    No sentence has a colon with a blank: after the last one, gRPC's own texts get to the point.
    """
    try:
        return _secure_trouble(endpoint, tls) if endpoint.secure else _plain_trouble(endpoint, tls)
    except (OSError, ValueError):  # no server there, or too slow: not a matter of TLS
        return None


def _connect(endpoint: Endpoint) -> socket.socket:
    if endpoint.target.startswith("unix:"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(HANDSHAKE_S)
        connection.connect(endpoint.target.removeprefix("unix:"))
        return connection
    host, _, port = endpoint.target.rpartition(":")
    return socket.create_connection((host.strip("[]"), int(port)), HANDSHAKE_S)


def _plain_trouble(endpoint: Endpoint, tls: _TlsSettings) -> Trouble | None:
    said = f"{endpoint.text} speaks TLS; write https://{_bare(endpoint)}"
    if not tls.given:
        said += ", and name the file of its authority (ca=, --cacert) unless the system trusts it"
    try:
        with _connect(endpoint) as plain, context_of(tls, verify=False).wrap_socket(plain):
            return Trouble(said)
    except ssl.SSLError as error:
        return Trouble(said) if "ALERT" in (error.reason or "") else None


def _speaks_plainly(endpoint: Endpoint) -> bool:
    """Whether it answers HTTP/2 without TLS."""
    with _connect(endpoint) as plain:
        plain.sendall(_HELLO)
        return plain.recv(9)[3:4] == bytes((_SETTINGS,))


def _secure_trouble(endpoint: Endpoint, tls: _TlsSettings) -> Trouble | None:
    name = server_name_of(endpoint, tls)
    try:
        with (
            _connect(endpoint) as plain,
            context_of(tls).wrap_socket(plain, server_hostname=name) as secure,
        ):
            # With TLS 1.3 a server judges our certificate when we believe to be connected.
            secure.settimeout(LAST_WORDS_S)
            if secure.recv(1):
                return None
            doubt = "does it want a certificate? name one by cert= and key=, --cert and --key"
            if tls.cert:
                doubt = f"does it not trust who signed {tls.name('cert')}, or was that revoked?"
            return Trouble(
                f"{endpoint.text} ended the connection after the handshake, and its log says why; "
                f"{doubt}",
                lasting=False,
            )
    except ssl.SSLCertVerificationError as error:
        return Trouble(_refused_by_us(error, endpoint, tls, name))
    except (ssl.SSLEOFError, ConnectionResetError):  # it ends, or does not know what we want
        return _no_tls(endpoint) if _speaks_plainly(endpoint) else None
    except ssl.SSLError as error:
        reason = error.reason or ""
        if any(sign in reason for sign in _NO_TLS):
            return _no_tls(endpoint)
        return Trouble(_refused_by_them(reason, endpoint, tls)) if "ALERT" in reason else None


def _no_tls(endpoint: Endpoint) -> Trouble:
    return Trouble(f"{endpoint.text} does not speak TLS; write http://{_bare(endpoint)}")


def _refused_by_us(
    error: ssl.SSLCertVerificationError, endpoint: Endpoint, tls: _TlsSettings, name: str
) -> str:
    shown = _certificate_of(endpoint, tls, name)
    whose = f"the certificate of {endpoint.text}"
    if error.verify_code == _ENDED and shown.not_valid_after_utc > datetime.now(UTC):
        return f"an authority above {whose} has ended; it has to be replaced there"
    if error.verify_code == _ENDED:
        return f"{whose} ended on {shown.not_valid_after_utc:%Y-%m-%d}; it has to be replaced there"
    if error.verify_code == _NOT_YET:
        since = f"{shown.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        return f"{whose} is valid from {since} on; is the clock of this machine right?"
    if error.verify_code in _OTHER_HOST:
        hosts = ", ".join(_hosts(shown)) or "no host at all"
        return (
            f"{whose} is for {hosts}, and not for {name}; use one of these in the endpoint, or "
            "have a certificate made that names it, too"
        )
    where = f"by an authority in {tls.name('ca')}" if tls.ca else "by an authority of this system"
    return (
        f"{whose} was not signed {where}, but by {_title(shown)}; name the file of that authority "
        "(ca=, --cacert)"
    )


def _refused_by_them(reason: str, endpoint: Endpoint, tls: _TlsSettings) -> str:
    there = endpoint.text
    own = f"our certificate {tls.name('cert')}" if tls.cert else "us without a certificate"
    if "INTERNAL_ERROR" in reason:
        return f"{there} cannot use its own certificates; its log says which"
    if tls.cert is None and any(sign in reason for sign in _WANTS_CERTIFICATE):
        return (
            f"{there} wants a certificate from its clients; name one and its key (cert= and key=, "
            "--cert and --key)"
        )
    if "UNKNOWN_CA" in reason:
        return f"{there} does not trust the authority that signed {own}; use one that it trusts"
    if "EXPIRED" in reason:
        return f"{there} says that {own} has ended; replace it"
    if "REVOKED" in reason:
        return f"{there} says that {own} was revoked; use another one"
    return f"{there} refuses {own} ({reason.replace('_', ' ').lower()}); its log says more"


def _certificate_of(endpoint: Endpoint, tls: _TlsSettings, name: str) -> x509.Certificate:
    """What the server shows to everybody."""
    from cryptography import x509

    with (
        _connect(endpoint) as plain,
        context_of(tls, verify=False).wrap_socket(plain, server_hostname=name) as secure,
    ):
        return x509.load_der_x509_certificate(secure.getpeercert(True) or b"")


def _hosts(certificate: x509.Certificate) -> list[str]:
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(each.value) for each in names]


def _title(certificate: x509.Certificate) -> str:
    if certificate.issuer == certificate.subject:
        return "itself"
    return certificate.issuer.rfc4514_string()


def _bare(endpoint: Endpoint) -> str:
    return endpoint.text.rpartition("://")[2]
