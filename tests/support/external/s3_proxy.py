"""An HTTP proxy in front of an S3 server that cuts connections and rejects requests."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from enum import Enum, auto
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.external.s3 import S3Server

__all__ = ("Cut", "S3Proxy", "s3_proxy")


class Cut(Enum):
    """When a connection is closed."""

    IN_REQUEST = auto()
    BEFORE_RESPONSE = auto()
    IN_RESPONSE = auto()


class S3Proxy(ThreadingHTTPServer):
    cut: Cut | None = None
    """Applies to every other attempt of each request."""
    max_response_bytes: int | None = None
    """Applies to every download of an object."""

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target = target
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.attempts: Counter[tuple[str, str]] = Counter()
        self.reject: Callable[[BaseHTTPRequestHandler], int] = lambda _request: 0
        """Returns the status with which to reject a request, or 0."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: S3Proxy

    def forward(self) -> None:
        proxy, self.close_connection = self.server, True
        proxy.attempts[self.command, self.path] += 1
        cut = proxy.cut if proxy.attempts[self.command, self.path] % 2 else None
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length // 2 if cut is Cut.IN_REQUEST else length)
        if cut is Cut.IN_REQUEST:
            return
        if status := proxy.reject(self):
            code = b"AccessDenied" if status == 403 else b"SlowDown"
            content, headers = b"<Error><Code>%s</Code></Error>" % code, []
        else:
            with closing(HTTPConnection(proxy.target)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                status, content, headers = response.status, response.read(), response.getheaders()
        if cut is Cut.BEFORE_RESPONSE:
            return
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Connection", "close")
        self.end_headers()
        if cut is Cut.IN_RESPONSE:
            content = content[: len(content) // 2]
        self.wfile.write(content if "?" in self.path else content[: proxy.max_response_bytes])

    do_GET = do_PUT = do_POST = do_DELETE = forward  # noqa: N815


@contextmanager
def s3_proxy(server: S3Server) -> Iterator[S3Proxy]:
    with S3Proxy(server.endpoint.removeprefix("http://")) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
