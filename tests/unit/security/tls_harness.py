"""A TLS-protected echo server on its own event loop, and client helpers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from kvstore.base.network.tls_contexts import web_context
from kvstore.security.credentials import Credentials
from kvstore.security.server_tls import TlsDialer
from kvstore.security.settings import TlsSettings, certificate_user
from kvstore.security.tls_acceptor import TlsAcceptor, TlsAcceptorShared
from tests.support.certificates import CertificateAuthority, IssuedCertificate

__all__ = ("TlsHarness", "settings_of")


def settings_of(
    authority: CertificateAuthority, own: IssuedCertificate, **more: Any
) -> TlsSettings:
    """Returns the settings of a listener that requires client certificates."""
    return TlsSettings(
        **{
            "prefix": "",
            "certificate": str(own.cert),
            "key": str(own.key),
            "authorities": str(authority.file),
            "demands_certificates": True,
            "names_users": True,
            **more,
        }
    )


class Echo(asyncio.Protocol):
    """Sends a greeting with the user's name and then echoes all data."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(f"hello {certificate_user(transport)}\n".encode())

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class TlsHarness:
    """Runs `Echo` servers behind a TLS acceptor."""

    def __init__(self, make_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        self.loop = make_loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        self.shared = TlsAcceptorShared(log_interval_s=0.01)

    def run(self, work: Any) -> Any:
        """Runs a coroutine on the server's event loop and returns its result."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(20)

    @contextlib.contextmanager
    def open(self, settings: TlsSettings, kind: str = "grpc", **more: Any) -> Iterator[int]:
        """Yields the port of a new listener and closes it afterward."""
        credentials = Credentials(settings)
        self.run(credentials.open())
        acceptor = TlsAcceptor(self.shared, credentials, kind, more.pop("plaintext_response", b""))
        server = self.run(self._listen(acceptor.wrap(Echo, **more)))
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            self.loop.call_soon_threadsafe(server.close)

    async def _listen(self, make: Callable[[], asyncio.Protocol]) -> asyncio.Server:
        return await self.loop.create_server(make, "127.0.0.1", 0)

    def dialer(self, settings: TlsSettings) -> TlsDialer:
        credentials = Credentials(settings)
        self.run(credentials.open())
        return TlsDialer(self.shared.handshake_pool, credentials)

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.shared.close)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


def client_context(
    trusted: Path, certificate: IssuedCertificate | None = None, alpn: tuple[str, ...] = ()
) -> ssl.SSLContext:
    """Returns a client context that trusts the given CA."""
    context = web_context(str(trusted))
    if certificate is not None:
        context.load_cert_chain(certificate.cert, certificate.key)
    if alpn:
        context.set_alpn_protocols(list(alpn))
    return context


def connect(
    port: int, context: ssl.SSLContext, payload: bytes = b""
) -> tuple[bytes, str | None, bytes]:
    """Connects and returns the greeting, the ALPN protocol and the server's DER certificate."""
    with (
        socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
        context.wrap_socket(raw, server_hostname="127.0.0.1") as tls,
    ):
        certificate = tls.getpeercert(binary_form=True) or b""
        greeting = tls.recv(100)
        if payload:
            tls.sendall(payload)
            echoed = b""
            while len(echoed) < len(payload):
                echoed += tls.recv(1 << 20)
            assert echoed == payload
        return greeting, tls.selected_alpn_protocol(), certificate
