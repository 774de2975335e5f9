"""Connection settings of the generator: optional TLS and an optional authentication token."""

from __future__ import annotations

import socket
import ssl
from dataclasses import dataclass

from kvstore.base.network.tls_contexts import web_context

__all__ = ("PLAINTEXT", "ConnectionSettings")


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """The TLS and authentication settings for connecting to a server."""

    authority: str = ""
    """The path of the CA certificate that signed the server's, or empty for plaintext."""
    token: str = ""
    """The token to send with each call, or empty for none."""
    identity: tuple[str, str] | None = None
    """The paths of a client certificate and its key."""

    def connect(self, port: int) -> socket.socket | TlsSocket:
        """Opens a connection with a 10-second timeout."""
        sock = socket.create_connection(("127.0.0.1", port), timeout=10)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return TlsSocket(sock, self) if self.authority else sock


PLAINTEXT = ConnectionSettings()


class TlsSocket:
    """A TLS connection with the non-blocking semantics of a plain socket.

    `recv` drains OpenSSL's buffer, because polling would not report data left in it.
    """

    def __init__(self, sock: socket.socket, settings: ConnectionSettings) -> None:
        context = web_context(settings.authority)
        if settings.identity is not None:
            context.load_cert_chain(*settings.identity)
        context.set_alpn_protocols(["h2"])
        self._tls = context.wrap_socket(sock, server_hostname="127.0.0.1")
        self.fileno = self._tls.fileno
        self.setblocking = self._tls.setblocking
        self.sendall = self._tls.sendall
        self.close = self._tls.close

    def recv(self, size: int) -> bytes:
        """Returns all available data, even beyond `size`. Raises BlockingIOError if there is
        none."""
        parts: list[bytes] = []
        try:
            while part := self._tls.recv(size):
                parts.append(part)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            if not parts:
                raise BlockingIOError from None
        return b"".join(parts)

    def send(self, data: bytes) -> int:
        """Returns the number of bytes sent. The next call must start with the unsent remainder."""
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.send(rest) :]
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            pass
        return len(data) - len(rest)
