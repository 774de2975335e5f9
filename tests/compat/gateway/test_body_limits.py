"""Tests a real gateway's limit on chunked bodies that arrive while a check is pending."""

from __future__ import annotations

import socket
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.mesh.checking_gateway import Site, custom, route
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat]

EVERYTHING = {"uri": {"prefix": "/"}}
CHECK_S = 0.1
"""Long enough for the first part of a body to arrive during a check."""


class Uploads(ThreadingHTTPServer):
    """Records the size of each chunked body, and whether it was complete, by path."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.started: defaultdict[str, threading.Event] = defaultdict(threading.Event)
        self.bodies: dict[str, tuple[int, bool]] = {}
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def handle_error(self, *_: Any) -> None:
        """Ignores the connections that the gateway aborts."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        assert isinstance(self.server, Uploads)
        self.server.started[self.path].set()
        total, size = 0, -1
        with suppress(OSError, ValueError):
            while size:
                size = int(self.rfile.readline(), 16)
                total += len(self.rfile.read(size))
                self.rfile.readline()
        self.server.bodies[self.path] = total, size == 0
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


@pytest.fixture(scope="module")
def uploads() -> Iterator[Uploads]:
    with Uploads() as server:
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, uploads: Uploads) -> Iterator[Site]:
    with ExitStack() as stack:
        found = Site(tmp_path_factory.mktemp("gateway"), stack, files=uploads.server_port)
        found.programs["a"].wait_s = found.programs["b"].wait_s = CHECK_S
        found.gateway.keys.wait_s = CHECK_S
        yield found


def chunk(size: int) -> bytes:
    return b"%x\r\n%s\r\n" % (size, b"x" * size)


def upload(site: Site, path: str, first: int, rest: int, go: threading.Event) -> int:
    """Sends `first` bytes with the head and `rest` bytes after `go`. Returns the status."""
    fields = {
        "host": "shop.test",
        "transfer-encoding": "chunked",
        "x-api-key": "good",
        **site.staff,
    }
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())

    def send() -> None:
        with suppress(OSError):
            connection.sendall(f"POST {path} HTTP/1.1\r\n{head}\r\n".encode() + chunk(first))
            go.wait()
            connection.sendall(chunk(rest) + chunk(0))

    with socket.create_connection(("127.0.0.1", site.gateway.port), timeout=20) as connection:
        sender = threading.Thread(target=send)
        sender.start()
        try:
            with closing(HTTPResponse(connection)) as response:
                response.begin()
                return response.status
        finally:
            go.set()
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            sender.join()


@pytest.mark.parametrize("check", ["none", "authorizer", "partial body", "token", "key", "all"])
def test_a_body_that_arrives_during_a_check(site: Site, uploads: Uploads, check: str) -> None:
    resources = {
        "authorizer": [custom("a")],
        "partial body": [custom("a")],
        "token": [site.tokens],
        "all": [custom("a"), custom("b"), site.tokens],
    }.get(check, [])
    partial = {"includeRequestBodyInCheck": {"maxRequestBytes": 100, "allowPartialMessage": True}}
    options: dict[str, Any] = partial if check == "partial body" else {}
    is_open = str(check not in ("key", "all"))

    def apply(limit: str) -> None:
        limited = route("files", EVERYTHING, to="files", max_body=limit, open=is_open)
        site.apply(limited, *resources, **options)

    def outcome(first: int, rest: int) -> tuple[int, int, bool]:
        path = f"/{check.replace(' ', '-')}/{first + rest}"
        status = upload(site, path, first, rest, uploads.started[path])
        until(lambda: path in uploads.bodies, "the application has read the body")
        return status, *uploads.bodies[path]

    apply("1500000")
    assert outcome(1_400_000, 100_000) == (200, 1_500_000, True)
    status, size, is_complete = outcome(1_400_000, 100_001)
    assert (status, is_complete) == (413, False) and size <= 1_500_000
    apply("1000")
    assert outcome(999, 1) == (200, 1_000, True)
    assert upload(site, "/oversized", 4_000, 1_000, threading.Event()) == 413


def test_an_authorizer_can_read_the_whole_body(site: Site, uploads: Uploads) -> None:
    limited = route("files", EVERYTHING, to="files", max_body="1000")
    site.apply(limited, custom("a"), includeRequestBodyInCheck={"maxRequestBytes": 10_000})
    now = threading.Event()
    now.set()
    assert [upload(site, f"/whole/{rest}", 999, rest, now) for rest in (2, 1)] == [413, 200]
    assert uploads.bodies["/whole/1"] == (1_000, True)


def test_the_limit_does_not_apply_to_other_routes(site: Site, uploads: Uploads) -> None:
    limited = route("limited", {"uri": {"prefix": "/limited"}}, to="files", max_body="10")
    site.apply(limited, route("files", EVERYTHING, to="files"))
    assert upload(site, "/other", 4_000, 1_000, uploads.started["/other"]) == 200


@pytest.mark.parametrize("kind", ["application/grpc-x", "application/grpc-web"])
def test_a_content_type_does_not_lift_the_limit(site: Site, kind: str) -> None:
    site.apply(route("files", EVERYTHING, to="files", max_body="1000"))
    headers = {"content-type": kind}
    sizes = (1_001, 1_000)
    assert [site.status(headers, body=iter([b"x" * size])) for size in sizes] == [413, 200]
