"""Reads /metrics from a client port, for members whose diagnostics RPC is missing or denied."""

from __future__ import annotations

import http.client
import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import closing
from email.utils import parsedate_to_datetime
from typing import Any, Final, NamedTuple

from kvstore.base.tls_contexts import web_context
from kvstore.client.endpoints import Endpoint

__all__ = ("Scrape", "scrape")

_BODY_BYTES_MAX: Final = 16 * 1024**2


class Scrape(NamedTuple):
    """The result of a request for /metrics."""

    text: str
    clock: tuple[float, float] | None
    """The offset of the server's clock and its maximum error, from the Date header."""
    certificate_expiry: float | None


def scrape(address: str, tls: Mapping[str, Any], timeout_s: float) -> Scrape:
    """Raises OSError, HTTPException or ValueError. Sends no password or token."""
    endpoint = Endpoint.parse(address, secure=bool(tls["ca"] or tls["cert"]))
    is_unix = endpoint.target.startswith("unix:")
    target = "localhost" if is_unix else endpoint.target
    with closing(http.client.HTTPConnection(target, timeout=timeout_s)) as connection:
        if is_unix:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(endpoint.target.removeprefix("unix:"))
        else:
            connection.connect()
        expiry = None
        if endpoint.secure:
            secured = _context(tls).wrap_socket(connection.sock, server_hostname=connection.host)
            connection.sock = secured
            expiry = _expiry(secured.getpeercert(binary_form=True))
        sent = time.time()
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        received = time.time()
        if response.status != http.HTTPStatus.OK:
            raise ValueError(f"/metrics returned HTTP status {response.status}")
        clock = None
        if date := response.getheader("Date"):
            # The header is rounded down to a second.
            offset = parsedate_to_datetime(date).timestamp() + 0.5 - (sent + received) / 2
            clock = offset, 0.5 + (received - sent) / 2
        return Scrape(response.read(_BODY_BYTES_MAX).decode(errors="replace"), clock, expiry)


def _context(tls: Mapping[str, Any]) -> ssl.SSLContext:
    context = web_context(tls["ca"])
    if not tls["verify"]:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if tls["cert"]:
        context.load_cert_chain(tls["cert"], tls["key"])
    return context


def _expiry(certificate: bytes | None) -> float | None:
    from cryptography import x509

    if certificate is None:
        return None
    return x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp()
