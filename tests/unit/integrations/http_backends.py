"""HTTP servers on loopback that record requests and fail on demand."""

from __future__ import annotations

import socket
import ssl
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from tests.support.ports import free_ports

__all__ = ("Backend", "Received")


class Received(NamedTuple):
    method: str
    path: str
    headers: Message
    body: bytes


class Backend(ThreadingHTTPServer):
    """Responds according to `behavior`: a status, "drop", "reset", "hang", "endless 503", "no body"
    or "slow body". The path /status/N overrides it."""

    request_queue_size = 64

    def __init__(
        self,
        behavior: int | str = 200,
        host: str = "127.0.0.1",
        tls: ssl.SSLContext | None = None,
        port: int = 0,
    ) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port or free_ports(1)[0]), _Handler)
        self.behavior = behavior
        self.on_stall: Callable[[], object] = lambda: None
        """Called when a request hangs, and before a slow body is sent."""
        self.tls = tls
        self.received: list[Received] = []
        self.connections = 0
        self.open: set[socket.socket] = set()
        self._thread = threading.Thread(target=self._accept)
        self._thread.start()

    def server_bind(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)  # without the base class's reverse lookup
        self.host, self.port = self.socket.getsockname()[:2]

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self.process_request(*self.get_request())

    def finish_request(self, request: Any, client_address: Any) -> None:
        self.connections += 1
        with suppress(OSError):
            if self.tls:
                request = self.tls.wrap_socket(request, server_side=True)
            self.open.add(request)
            with request:
                super().finish_request(request, client_address)
        self.open.discard(request)

    def stop(self) -> None:
        for each in (self.socket, *self.open):
            with suppress(OSError):
                socket.socket.shutdown(each, socket.SHUT_RDWR)
        self._thread.join()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Backend

    def respond(self) -> None:
        behavior = self.server.behavior
        self.server.received.append(Received(self.command, self.path, self.headers, self.body()))
        if self.path.startswith("/status/"):
            behavior = int(self.path.removeprefix("/status/"))
        if behavior == "reset":
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if behavior in ("drop", "reset", "hang"):
            self.close_connection = True
            if behavior == "hang":
                self.server.on_stall()
                self.rfile.read()
            return
        status = {"endless 503": 503, "slow body": 200, "no body": 200}.get(behavior, behavior)
        body = str(self.server.port).encode().ljust(70_000 if behavior == "slow body" else 0)
        target = self.path.partition("/redirect?to=")[2]
        self.send_response(302 if target else status)
        if target:
            self.send_header("Location", target)
            self.send_header("Set-Cookie", "session=1; Path=/")
        if status == 401:
            self.send_header("WWW-Authenticate", 'Digest realm="r", nonce="n", qop="auth"')
        self.send_header("Content-Type", "text/plain; charset=utf-8")  # detection is slow
        self.send_header("Content-Length", str(len(body) + (behavior == "endless 503")))
        self.end_headers()
        if behavior == "no body":
            self.close_connection = True
            return
        if behavior == "slow body":
            self.server.on_stall()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = respond  # noqa: N815

    def body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(chunks)

    def log_message(self, *arguments: Any) -> None:
        pass
