"""Commands print their own errors, without the log of the gRPC library."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from socketserver import BaseRequestHandler, TCPServer

import pytest

from tests.support.time_limits import within_s

pytestmark = pytest.mark.fresh  # gRPC reads its settings once in a process


class Plaintext(BaseRequestHandler):
    def handle(self) -> None:
        self.request.recv(65536)
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.fixture
def endpoint() -> Iterator[str]:
    """An endpoint whose TLS handshakes fail, which gRPC logs by default."""
    with TCPServer(("127.0.0.1", 0), Plaintext) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


def error_output(endpoint: str, *flags: str) -> str:
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={endpoint}", *flags]
    return subprocess.run(
        [*command, "get", "key"],
        env={name: value for name, value in os.environ.items() if name != "GRPC_VERBOSITY"},
        capture_output=True,
        text=True,
        timeout=within_s(30),
    ).stderr


def test_a_failed_handshake_is_reported_once(endpoint: str) -> None:
    (line,) = error_output(endpoint).splitlines()
    assert line.startswith("Error: ")
    assert endpoint in line


def test_debug_shows_the_log(endpoint: str) -> None:
    assert "Handshake failed" in error_output(endpoint, "--debug")
