"""Builds the server and client SSL contexts."""

from __future__ import annotations

import os
import ssl

from kvstore.base.tls_contexts import new_context
from kvstore.security.settings import TlsSettings

_VERSIONS = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}


def server_context(
    settings: TlsSettings, pair: bytes, authorities: str, protocols: tuple[str, ...]
) -> ssl.SSLContext:
    """Creates the context for a listener that offers `protocols` through ALPN."""
    context = new_context(ssl.PROTOCOL_TLS_SERVER)
    _restrict_protocol(context, settings)
    context.options |= ssl.OP_NO_RENEGOTIATION
    _load_key_pair(context, pair)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    if settings.demands_certificates:
        context.verify_mode = ssl.CERT_REQUIRED
        _trust(context, authorities, ssl.Purpose.CLIENT_AUTH)
    return context


def client_context(settings: TlsSettings, pair: bytes | None, authorities: str) -> ssl.SSLContext:
    """Creates the context for outgoing connections."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    _restrict_protocol(context, settings)
    if pair is not None:
        _load_key_pair(context, pair)
    if settings.self_signed is not None:
        # Every member has its own self-signed certificate. This prevents eavesdropping but not
        # impersonation.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        _trust(context, authorities, ssl.Purpose.SERVER_AUTH)
    return context


def _restrict_protocol(context: ssl.SSLContext, settings: TlsSettings) -> None:
    context.minimum_version = _VERSIONS[settings.oldest_version]
    context.maximum_version = _VERSIONS[settings.newest_version]
    if settings.ciphers:
        context.set_ciphers(settings.ciphers)


def _trust(context: ssl.SSLContext, authorities: str, purpose: ssl.Purpose) -> None:
    if authorities:
        context.load_verify_locations(cadata=authorities)
        # As in Go, every CA in the file is a trust anchor, even if it is not self-signed.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    else:
        context.load_default_certs(purpose)


def _load_key_pair(context: ssl.SSLContext, pair: bytes) -> None:
    """Loads a certificate and key into the context.

    OpenSSL only reads files. An in-memory file ensures that it loads exactly the validated bytes.
    """
    descriptor = os.memfd_create("certificate")
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(pair)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=_no_password)
    finally:
        os.close(descriptor)


def _no_password() -> str:
    raise ValueError("the key is password-protected")
