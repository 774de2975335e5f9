"""Tests when the CLI sends a request again, on servers that misbehave.

`tests/compat/etcd/test_cli_connections.py` covers TLS, clusters and etcd.
"""

from __future__ import annotations

import socket
import struct
import threading
import typing
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import h2.config
import h2.connection
import h2.events
import pytest

from kvstore.client.registry import Check, Instance
from tests.support.cli_output import run
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.time_limits import within_s

PATIENT = ("--command-timeout=60s", "--dial-timeout=30s")


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("member")) as running:
        yield running


def test_lazily_imported_types_resolve_in_annotations() -> None:
    assert typing.get_type_hints(Instance)["checks"] == tuple[Check, ...]


Reaction = Callable[[socket.socket, h2.connection.H2Connection, int], object]
"""Responds to a complete request. A true result closes the connection."""


class Scripted:
    """A gRPC server, built on the `h2` library, that records requests and reacts as instructed."""

    def __init__(self, reactions: tuple[Reaction, ...]) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.reactions = reactions
        self.requests: list[dict[bytes, bytes]] = []

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                sock = self.listener.accept()[0]
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, sock: socket.socket) -> None:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        request: dict[bytes, bytes] = {}
        with sock, suppress(OSError):
            sock.sendall(connection.data_to_send())
            while data := sock.recv(1 << 16):
                for event in connection.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        request = {**dict(event.headers), b"body": b""}
                    elif isinstance(event, h2.events.DataReceived):
                        request[b"body"] += event.data
                        connection.acknowledge_received_data(len(event.data), event.stream_id)
                    elif isinstance(event, h2.events.StreamEnded):
                        react = self.reactions[min(len(self.requests), len(self.reactions) - 1)]
                        self.requests.append(request)
                        if react(sock, connection, event.stream_id):
                            return
                sock.sendall(connection.data_to_send())


@contextmanager
def scripted(*reactions: Reaction) -> Iterator[Scripted]:
    """Runs a server that uses one reaction per request, and repeats the last."""
    server = Scripted(reactions)
    thread = threading.Thread(target=server.accept)
    thread.start()
    try:
        yield server
    finally:
        server.listener.shutdown(socket.SHUT_RDWR)
        thread.join()
        server.listener.close()


def respond(status: str = "0", message: str = "", body: bytes = b"") -> Reaction:
    def react(_sock: socket.socket, connection: h2.connection.H2Connection, stream: int) -> None:
        connection.ping(b"12345678")
        connection.send_headers(stream, [(":status", "200"), ("content-type", "application/grpc")])
        if status == "0":
            connection.send_data(stream, struct.pack(">BL", 0, len(body)) + body)
        trailers = {"grpc-status": status, "grpc-message": message}
        connection.send_headers(stream, list(trailers.items()), end_stream=True)

    return react


def goaway(last_stream: int) -> Reaction:
    def react(sock: socket.socket, _connection: object, _stream: int) -> bool:
        sock.sendall(struct.pack(">LBLLL", 8 << 8 | 7, 0, 0, last_stream, 0))
        return close(sock)

    return react


def close(sock: socket.socket, *_: object) -> bool:
    sock.shutdown(socket.SHUT_WR)
    while sock.recv(1 << 16):  # closing with unread data would reset the connection
        pass
    return True


def reset(code: int) -> Reaction:
    return lambda _sock, connection, stream: connection.reset_stream(stream, code)


UNKNOWN_OUTCOMES: dict[str, Reaction] = {
    "closed": close,
    "GOAWAY after accepting": goaway(1),
    "internal error": reset(2),
    "refused": reset(7),
    "canceled": reset(8),
    "timed out": respond("14", "etcdserver: request timed out"),
    "escaped message": respond("2", "caf%C3%A9 100%25"),
    "undecodable": respond(body=b"\xff"),
    "not found": lambda _, h2, stream: h2.send_headers(stream, [(":status", "404")], True),
}


@pytest.mark.parametrize("name", UNKNOWN_OUTCOMES)
def test_a_write_that_may_have_been_applied_is_not_sent_again(name: str) -> None:
    with scripted(UNKNOWN_OUTCOMES[name], respond()) as first, scripted(respond()) as second:
        at = f"--endpoints={first.address},{second.address}"
        assert run(at, *PATIENT, "put", "k", "v").code != 0
        assert (len(first.requests), len(second.requests)) == (1, 0)


def test_a_read_fails_over_after_it_was_sent() -> None:
    with scripted(close) as first, scripted(respond()) as second:
        assert run(f"--endpoints={first.address},{second.address}", *PATIENT, "get", "k").code == 0
        assert (len(first.requests), len(second.requests)) == (1, 1)


@pytest.mark.parametrize("rejection", [goaway(0), respond("14", "etcdserver: no leader")])
def test_a_write_that_was_not_processed_is_retried(rejection: Reaction) -> None:
    with scripted(rejection, respond()) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "put", "k", "v"
        assert run(*argv).stdout == b"OK\n"
        assert len(server.requests) == 2


def test_a_stale_token_is_replaced() -> None:
    login = respond(body=b"\x12\x03new")
    stale = respond("16", "etcdserver: invalid auth token")
    with scripted(respond(body=b"\x12\x03old"), stale, login, respond()) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "--user=a:b", "put", "k", "v"
        assert run(*argv).code == 0
    assert [each.get(b"token") for each in server.requests] == [None, b"old", None, b"new"]


@pytest.mark.no_pauses("the keepalive timeout of 100 ms must expire after the request is sent")
def test_keepalive_detects_a_server_that_hangs_during_a_write() -> None:
    released = threading.Event()
    with scripted(lambda *_: released.wait(within_s(60))) as server:
        flags = "--keepalive-time=100ms", "--keepalive-timeout=100ms"
        output = run(f"--endpoints={server.address}", *PATIENT, *flags, "put", "k", "v")
        released.set()
    assert "(ping timeout); the change may or may not have been applied" in output.stderr


@pytest.mark.parametrize("flag", ["--dial-timeout", "--keepalive-time", "--keepalive-timeout"])
def test_very_long_timeouts(member: MemberThread, flag: str) -> None:
    assert run(f"--endpoints={member.address}", *PATIENT, f"{flag}=1000h", "get", "x").code == 0


@pytest.mark.no_pauses("the live endpoint has the same dial timeout of 200 ms")
def test_a_write_fails_over_from_dead_and_hung_endpoints(member: MemberThread) -> None:
    with socket.socket() as dead, socket.create_server(("127.0.0.1", 0)) as hung:
        dead.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in (dead, hung)]
        at = f"--endpoints={','.join(addresses)},{member.address}"
        assert run(at, *PATIENT, "--dial-timeout=200ms", "put", "k", "v").stdout == b"OK\n"


def test_a_connection_lost_after_a_goaway_names_its_cause() -> None:
    with scripted(UNKNOWN_OUTCOMES["GOAWAY after accepting"]) as server:
        output = run(f"--endpoints={server.address}", *PATIENT, "put", "k", "v")
    assert f"lost the connection to {server.address} (Socket closed);" in output.stderr
