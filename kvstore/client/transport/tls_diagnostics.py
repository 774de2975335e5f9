"""Diagnoses connection failures with a separate TLS handshake, because gRPC hides the cause.

This module is imported only after a failure, or to validate a certificate.
"""

from __future__ import annotations

import socket
import ssl
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple, Protocol

from kvstore.base.network.tls_contexts import key_file, new_context
from kvstore.client.limits import HANDSHAKE_S, TLS_ALERT_WAIT_S

if TYPE_CHECKING:
    from cryptography import x509

    from kvstore.client.transport.endpoints import Endpoint

__all__ = ("TlsDiagnosis", "context_of", "server_name_of", "diagnose")

_NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_CERTIFICATE_REQUIRED = ("CERTIFICATE_REQUIRED", "BAD_CERTIFICATE", "HANDSHAKE_FAILURE")
_CLIENT_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
_SETTINGS = 4
"""The HTTP/2 frame type with which a server responds to the client preface in `_CLIENT_PREFACE`."""
_EXPIRED, _NOT_YET_VALID = 10, 9
_HOST_MISMATCH = (62, 64)
"""OpenSSL verification codes. Any code not listed here is reported as an untrusted issuer."""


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


class TlsDiagnosis(NamedTuple):
    """The cause of a failed connection."""

    message: str
    permanent: bool = True
    """Whether the configuration must change. If false, the server may just be shutting down."""


def context_of(tls: _TlsSettings, *, verify: bool = True) -> ssl.SSLContext:
    """Builds an SSL context from a client's TLS settings. Raises ValueError if they are invalid."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if not (verify and tls.verify):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif tls.ca is None:
        context.load_default_certs()
    else:
        _load_ca(context, tls)
    if tls.cert is not None and tls.key is not None:
        _load_client_certificate(context, tls)
    return context


def _load_ca(context: ssl.SSLContext, tls: _TlsSettings) -> None:
    assert tls.ca is not None
    try:
        # `cadata` must be ASCII, but comments in a PEM file can contain any character.
        blocks = tls.ca.decode("ascii", "replace").replace("\ufffd", "?")
        context.load_verify_locations(cadata=blocks)
    except ssl.SSLError, ValueError:
        raise ValueError(
            f"cannot load CA bundle {tls.name('ca')}: no PEM certificate found (-----BEGIN "
            "CERTIFICATE-----)"
        ) from None
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # matches gRPC's behavior


def _load_client_certificate(context: ssl.SSLContext, tls: _TlsSettings) -> None:
    cert, key = tls.cert or b"", tls.key or b""
    if b"-----BEGIN CERTIFICATE" not in cert:
        raise ValueError(f"cannot load {tls.name('cert')}: no PEM certificate found")
    if b"PRIVATE KEY-----" not in key:
        raise ValueError(f"cannot load {tls.name('key')}: no PEM private key found")
    with key_file(cert + b"\n" + key) as path:
        try:
            context.load_cert_chain(path, password=_no_password)
        except _EncryptedKeyError:
            raise ValueError(
                f"cannot load key {tls.name('key')}: it is encrypted with a password; decrypt it "
                "with: openssl pkey -in KEY -out NEW"
            ) from None
        except ssl.SSLError as error:
            if error.reason == "KEY_VALUES_MISMATCH":
                raise ValueError(
                    f"key {tls.name('key')} does not match certificate {tls.name('cert')}; use "
                    "the key that the certificate was issued for"
                ) from None
            raise ValueError(
                f"cannot load certificate {tls.name('cert')} with key {tls.name('key')}: one of "
                "them is corrupt"
            ) from None


class _EncryptedKeyError(Exception):
    pass


def _no_password() -> str:
    raise _EncryptedKeyError


def server_name_of(endpoint: Endpoint, tls: _TlsSettings) -> str:
    """Returns the name to verify in the server certificate."""
    return tls.server_name or endpoint.host or "localhost"


def diagnose(endpoint: Endpoint, tls: _TlsSettings) -> TlsDiagnosis | None:
    """Returns the TLS problem that prevents a connection, or None if TLS is not the cause.

    Messages must not contain ": ", because callers shorten gRPC errors to the part after the last
    one.
    """
    try:
        return (
            _diagnose_tls(endpoint, tls) if endpoint.secure else _diagnose_plaintext(endpoint, tls)
        )
    except OSError, ValueError:  # the server is unreachable or slow, which is not a TLS problem
        return None


def _connect(endpoint: Endpoint) -> socket.socket:
    from kvstore.base.network.name_lookups import connect  # the CLI starts faster without asyncio

    if endpoint.target.startswith("unix:"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(HANDSHAKE_S)
        connection.connect(endpoint.target.removeprefix("unix:"))
        return connection
    return connect(endpoint.host, int(endpoint.target.rpartition(":")[2]), HANDSHAKE_S)


def _diagnose_plaintext(endpoint: Endpoint, tls: _TlsSettings) -> TlsDiagnosis | None:
    message = f"{endpoint.text} requires TLS; use https://{_bare(endpoint)}"
    if not tls.given:
        message += ", and specify its CA bundle (ca=, --cacert) unless the system trusts its CA"
    try:
        with _connect(endpoint) as sock, context_of(tls, verify=False).wrap_socket(sock):
            return TlsDiagnosis(message)
    except ssl.SSLError as error:
        return TlsDiagnosis(message) if "ALERT" in (error.reason or "") else None


def _accepts_plaintext(endpoint: Endpoint) -> bool:
    """Returns whether the endpoint accepts plaintext HTTP/2."""
    with _connect(endpoint) as sock:
        sock.sendall(_CLIENT_PREFACE)
        return sock.recv(9)[3:4] == bytes((_SETTINGS,))


def _diagnose_tls(endpoint: Endpoint, tls: _TlsSettings) -> TlsDiagnosis | None:
    name = server_name_of(endpoint, tls)
    try:
        with (
            _connect(endpoint) as sock,
            context_of(tls).wrap_socket(sock, server_hostname=name) as secure,
        ):
            # With TLS 1.3, the server verifies the client certificate after the client has
            # completed the handshake.
            secure.settimeout(TLS_ALERT_WAIT_S)
            if secure.recv(1):
                return None
            hint = (
                "if it requires a client certificate, specify one (cert= and key=, --cert and "
                "--key)"
            )
            if tls.cert:
                hint = (
                    f"it may not trust the issuer of {tls.name('cert')}, or the certificate may "
                    "be revoked"
                )
            return TlsDiagnosis(
                f"{endpoint.text} closed the connection after the TLS handshake (see the server "
                f"log); {hint}",
                permanent=False,
            )
    except ssl.SSLCertVerificationError as error:
        return TlsDiagnosis(_describe_verification_error(error, endpoint, tls, name))
    except ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError:
        # The server is shutting down, or does not support TLS.
        return _no_tls(endpoint) if _accepts_plaintext(endpoint) else None
    except ssl.SSLError as error:
        reason = error.reason or ""
        if any(marker in reason for marker in _NO_TLS):
            return _no_tls(endpoint)
        return (
            TlsDiagnosis(_describe_server_alert(reason, endpoint, tls))
            if "ALERT" in reason
            else None
        )


def _no_tls(endpoint: Endpoint) -> TlsDiagnosis:
    return TlsDiagnosis(f"{endpoint.text} does not use TLS; use http://{_bare(endpoint)}")


def _describe_verification_error(
    error: ssl.SSLCertVerificationError, endpoint: Endpoint, tls: _TlsSettings, name: str
) -> str:
    subject = f"the certificate of {endpoint.text}"
    try:
        certificate = _certificate_of(endpoint, tls, name)
    except ImportError:  # kvstore-client does not require cryptography
        return (
            f"cannot verify {subject} ({error.verify_message}); check the endpoint and the CA "
            "bundle (ca=), or install cryptography for details"
        )
    if error.verify_code == _EXPIRED and certificate.not_valid_after_utc > datetime.now(UTC):
        return f"a CA certificate in the chain of {subject} has expired; replace it on the server"
    if error.verify_code == _EXPIRED:
        return (
            f"{subject} expired on {certificate.not_valid_after_utc:%Y-%m-%d}; replace it on the "
            "server"
        )
    if error.verify_code == _NOT_YET_VALID:
        since = f"{certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        return f"{subject} is not valid before {since}; check this host's clock"
    if error.verify_code in _HOST_MISMATCH:
        hosts = ", ".join(_hosts(certificate)) or "no host names"
        return (
            f"{subject} is valid for {hosts}, not {name}; use one of those names in the endpoint, "
            "or reissue the certificate with this name"
        )
    expected_issuer = f"by a CA in {tls.name('ca')}" if tls.ca else "by a CA that the system trusts"
    return (
        f"{subject} was not signed {expected_issuer}, but by {_issuer_name(certificate)}; specify "
        "that CA's certificate (ca=, --cacert)"
    )


def _describe_server_alert(reason: str, endpoint: Endpoint, tls: _TlsSettings) -> str:
    server = endpoint.text
    client = (
        f"the client certificate {tls.name('cert')}"
        if tls.cert
        else "a client without a certificate"
    )
    if "INTERNAL_ERROR" in reason:
        return f"{server} cannot load its own certificates; see the server log"
    if tls.cert is None and any(marker in reason for marker in _CERTIFICATE_REQUIRED):
        return (
            f"{server} requires a client certificate; specify one with its key (cert= and key=, "
            "--cert and --key)"
        )
    if "UNKNOWN_CA" in reason:
        return (
            f"{server} does not trust the CA that signed {client}; use a certificate from a CA "
            "that it trusts"
        )
    if "EXPIRED" in reason:
        return f"{server} reports that {client} has expired; replace it"
    if "REVOKED" in reason:
        return f"{server} reports that {client} has been revoked; replace it"
    return f"{server} rejected {client} ({reason.replace('_', ' ').lower()}); see the server log"


def _certificate_of(endpoint: Endpoint, tls: _TlsSettings, name: str) -> x509.Certificate:
    """Fetches the server's certificate without verifying it."""
    from cryptography import x509

    with (
        _connect(endpoint) as sock,
        context_of(tls, verify=False).wrap_socket(sock, server_hostname=name) as secure,
    ):
        return x509.load_der_x509_certificate(secure.getpeercert(True) or b"")


def _hosts(certificate: x509.Certificate) -> list[str]:
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(each.value) for each in names]


def _issuer_name(certificate: x509.Certificate) -> str:
    if certificate.issuer == certificate.subject:
        return "itself"
    return certificate.issuer.rfc4514_string()


def _bare(endpoint: Endpoint) -> str:
    return endpoint.text.rpartition("://")[2]
