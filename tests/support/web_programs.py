"""Small HTTP backends for proxy tests that echo the requests they receive."""

from __future__ import annotations

import json
import ssl
import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from tests.support.certificates import Issued


class Program(ThreadingHTTPServer):
    """Responds to every request with its own name and the request's path and headers."""

    daemon_threads = True

    def __init__(self, name: str, issued: Issued | None = None) -> None:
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
        threading.Thread(target=self.serve_forever, daemon=True).start()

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
        program = self.server
        assert isinstance(program, Program)
        self.rfile.read(int(self.headers.get("content-length", 0)))
        program.requests.append(self.path)
        if program.hang_ups:
            program.hang_ups -= 1
            self.close_connection = True
            return
        time.sleep(program.wait_s)
        headers = {name.lower(): ",".join(self.headers.get_all(name, [])) for name in self.headers}
        told = {"program": program.name, "path": self.path, "headers": headers}
        body = json.dumps(told).encode()
        self.send_response(program.status)
        for name, text in program.headers.items():
            self.send_header(name, text)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def do_OPTIONS(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any) -> None:
        """Suppresses the request log."""


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    text: str
    headers: dict[str, str]

    @property
    def told(self) -> Any:
        return json.loads(self.text)

    @property
    def program(self) -> str:
        """The name of the backend that responded, or an empty string."""
        return str(self.told["program"]) if self.text.startswith("{") else ""


def ask(
    address: tuple[str, int],
    path: str = "/",
    headers: dict[str, str] | None = None,
    method: str = "GET",
) -> Answer:
    """Sends one request on a new connection."""
    connection = HTTPConnection(*address, timeout=20)
    try:
        connection.request(method, path, headers=headers or {})
        answer = connection.getresponse()
        told = {name.lower(): value for name, value in answer.getheaders()}
        return Answer(answer.status, answer.read().decode(), told)
    finally:
        connection.close()
