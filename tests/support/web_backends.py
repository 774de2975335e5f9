"""Small HTTP backends for proxy tests that echo the requests they receive."""

from __future__ import annotations

import json
import ssl
import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from tests.support.certificates import IssuedCertificate


class EchoBackend(ThreadingHTTPServer):
    """Responds to every request with its own name and the request's path and headers."""

    daemon_threads = True

    def __init__(self, name: str, issued: IssuedCertificate | None = None) -> None:
        """Serves HTTPS if given a certificate."""
        super().__init__(("127.0.0.1", 0), _Handler)
        if issued:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(issued.cert, issued.key)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.name = name
        self.status = 200
        """Status of subsequent responses."""
        self.wait_s = 0.0
        """Delay before subsequent responses."""
        self.headers: dict[str, str] = {}
        """Extra headers for subsequent responses."""
        self.hang_ups = 0
        """The number of upcoming requests whose connection is closed without a response."""
        self.requests: list[str] = []
        """The paths of all requests, in order."""
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def handle_error(self, *_: Any) -> None:
        """Ignores client disconnects, which tests cause on purpose."""

    def stop(self) -> None:
        self.shutdown()
        self.server_close()

    def reset(self) -> None:
        self.status, self.wait_s, self.headers = 200, 0.0, {}
        self.hang_ups = 0
        self.requests.clear()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        backend = self.server
        assert isinstance(backend, EchoBackend)
        if not self._read_body():
            self.close_connection = True
            return
        backend.requests.append(self.path)
        if backend.hang_ups:
            backend.hang_ups -= 1
            self.close_connection = True
            return
        time.sleep(backend.wait_s)
        headers = {name.lower(): ",".join(self.headers.get_all(name, [])) for name in self.headers}
        echo = {"program": backend.name, "path": self.path, "headers": headers}
        body = json.dumps(echo).encode()
        self.send_response(backend.status)
        for name, text in backend.headers.items():
            self.send_header(name, text)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _read_body(self) -> bool:
        """Returns False if a proxy aborts the request, as it does for an oversized body."""
        if self.headers.get("transfer-encoding") != "chunked":
            self.rfile.read(int(self.headers.get("content-length", 0)))
            return True
        try:
            while size := int(self.rfile.readline(), 16):
                self.rfile.read(size + 2)
            return bool(self.rfile.readline())
        except (OSError, ValueError):
            return False

    def do_POST(self) -> None:
        self.do_GET()

    def do_OPTIONS(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any) -> None:
        """Suppresses the request log."""


class BackendResponse(NamedTuple):
    """An HTTP response."""

    status: int
    text: str
    headers: dict[str, str]

    @property
    def payload(self) -> Any:
        return json.loads(self.text)

    @property
    def program(self) -> str:
        """The name of the backend that responded, or an empty string."""
        return str(self.payload["program"]) if self.text.startswith("{") else ""


def http_request(
    address: tuple[str, int],
    path: str = "/",
    headers: dict[str, str] | None = None,
    method: str = "GET",
) -> BackendResponse:
    """Sends one request on a new connection."""
    connection = HTTPConnection(*address, timeout=20)
    try:
        connection.request(method, path, headers=headers or {})
        response = connection.getresponse()
        response_headers = {name.lower(): value for name, value in response.getheaders()}
        return BackendResponse(response.status, response.read().decode(), response_headers)
    finally:
        connection.close()
