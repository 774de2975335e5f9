"""Small HTTP backends for proxy tests that echo the requests they receive."""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import takewhile
from socketserver import BaseRequestHandler, StreamRequestHandler, ThreadingTCPServer
from typing import Any, NamedTuple

from tests.support.certificates import IssuedCertificate


class LoopbackServer(ThreadingTCPServer):
    """A TCP server in a background thread. Unlike `serve_forever`, it does not poll while idle."""

    allow_reuse_address = daemon_threads = True

    def __init__(
        self,
        handler: type[BaseRequestHandler],
        port: int = 0,
        issued: IssuedCertificate | None = None,
    ) -> None:
        """Uses TLS if given a certificate."""
        super().__init__(("127.0.0.1", port), handler)
        if issued:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(issued.cert, issued.key)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.server_port: int = self.server_address[1]
        self._is_stopped = False
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def _serve(self) -> None:
        while not self._is_stopped:
            self.handle_request()

    def handle_error(self, *_: Any) -> None:
        """Ignores client disconnects, which tests cause on purpose."""

    def stop(self) -> None:
        self._is_stopped = True
        with suppress(OSError):  # already stopped
            self.socket.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self._thread.join()
        self.server_close()


class EchoBackend(LoopbackServer):
    """Responds to every request with its own name and the request's path and headers."""

    def __init__(self, name: str, issued: IssuedCertificate | None = None) -> None:
        """Serves HTTPS if given a certificate."""
        super().__init__(_Handler, issued=issued)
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
        self.last_head = b""
        """The request line and the headers of the last request, as they were received."""
        self.start()

    def reset(self) -> None:
        self.status, self.wait_s, self.headers = 200, 0.0, {}
        self.hang_ups = 0
        self.requests.clear()


class _Handler(StreamRequestHandler):
    """Parses HTTP itself, because `http.server` takes longer for a request than Envoy does.

    Malformed input, such as a body that a proxy has aborted, raises and closes the connection.
    """

    disable_nagle_algorithm = True

    def handle(self) -> None:
        backend = self.server
        assert isinstance(backend, EchoBackend)
        while first := self.rfile.readline():
            method, path, version = first.decode("latin-1").removesuffix("\r\n").split(" ")
            if version not in ("HTTP/1.0", "HTTP/1.1"):
                return
            lines = list(takewhile(bytes.strip, self.rfile))
            backend.last_head = b"".join((first, *lines, b"\r\n"))
            headers = self._parse_headers(lines)
            if not self._read_body(headers):
                return
            backend.requests.append(path)
            if backend.hang_ups:
                backend.hang_ups -= 1
                return
            if backend.wait_s:
                time.sleep(backend.wait_s)
            body = json.dumps({"program": backend.name, "path": path, "headers": headers})
            fields = {**backend.headers, "content-length": len(body)}
            head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
            body = "" if method == "HEAD" else body
            self.wfile.write(f"HTTP/1.1 {backend.status} -\r\n{head}\r\n{body}".encode("latin-1"))
            if version == "HTTP/1.0" or headers.get("connection") == "close":
                return

    def _parse_headers(self, lines: list[bytes]) -> dict[str, str]:
        values: dict[str, list[str]] = {}
        for line in lines:
            name, _, value = line.decode("latin-1").partition(":")
            values.setdefault(name.lower(), []).append(value.strip(" \t\r\n"))
        return {name: ",".join(each) for name, each in values.items()}

    def _read_body(self, headers: dict[str, str]) -> bool:
        """Returns False if a chunked body lacks its end."""
        if headers.get("transfer-encoding") != "chunked":
            self.rfile.read(int(headers.get("content-length", 0)))
            return True
        while size := int(self.rfile.readline(), 16):
            self.rfile.read(size + 2)
        return bool(self.rfile.readline())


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
    (response,) = http_requests(1, address, path, headers, method)
    return response


def http_requests(
    count: int,
    address: tuple[str, int],
    path: str = "/",
    headers: dict[str, str] | None = None,
    method: str = "GET",
) -> Iterator[BackendResponse]:
    """Sends the same request `count` times on one connection."""
    with closing(HTTPConnection(*address, timeout=20)) as connection:
        for _ in range(count):
            connection.request(method, path, headers=headers or {})
            response = connection.getresponse()
            response_headers = {name.lower(): value for name, value in response.getheaders()}
            yield BackendResponse(response.status, response.read().decode(), response_headers)
