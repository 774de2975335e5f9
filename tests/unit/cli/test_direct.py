"""Compares the CLI's direct client with grpcio, on a member and on servers that misbehave.

`tests/compat/etcd/test_direct_cli.py` does the same with TLS, clusters and etcd.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
import threading
import typing
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from unittest import mock

import h2.config
import h2.connection
import h2.events
import hpack
import pytest

from kvstore.cli.direct import channel
from kvstore.cli.direct.http2 import OK_TRAILERS, Http2Client
from kvstore.client.registry import Check, Instance
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.tls import Tls
from tests.support.both_transports import run_direct, same
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.time_limits import within_s

PATIENT = ("--command-timeout=60s", "--dial-timeout=30s")


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("direct")) as running:
        running.register("payment-1")
        yield running


def test_commands_give_the_same_results(member: MemberThread) -> None:
    at = (f"--endpoints={member.address}", *PATIENT)
    value = os.urandom(300_000)
    assert same(*at, "put", "k", stdin=value).stdout == b"OK\n"
    assert same(*at, "get", "k", "--print-value-only").stdout == value + b"\n"
    for output in ("json", "fields", "protobuf"):
        assert same(*at, "get", "k", "--keys-only", "-w", output).code == 0
    assert same(*at, "del", "k", before=partial(run_direct, *at, "put", "k", "v")).stdout == b"1\n"
    assert b"payment-1" in same(*at, "service", "get", "payment", "-wjson").stdout
    assert "future revision" in same(*at, "get", "k", "--rev=999").stderr
    assert "lease not found" in same(*at, "put", "k", "v", "--lease=1").stderr


@pytest.mark.parametrize("command", ["put a b", "get a", "del a", "service get payment"])
def test_commands_import_nothing_slow(member: MemberThread, command: str) -> None:
    code = (
        # The C extension of protobuf 7.37 imports the pure Python runtime for any schema.
        "from google._upb._message import DescriptorPool\n"
        "DescriptorPool().AddSerializedFile(b'')\n"
        "import atexit, sys, click, socket; before = set(sys.modules)\n"
        "atexit.register(lambda: print(*set(sys.modules) - before, file=sys.stderr))\n"
        "from kvstore.cli.main import main; main()"
    )
    argv = [sys.executable, "-c", code, f"--endpoints={member.address}", *PATIENT, *command.split()]
    variables = {name: text for name, text in os.environ.items() if not name.startswith("GRPC_")}
    done = subprocess.run(argv, capture_output=True, text=True, check=True, env=variables)
    modules = set(done.stderr.split())
    slow = {"grpc", "asyncio", "logging", "hpack", "ssl", "json", "shutil", "encodings.idna"}
    slow |= {"google.protobuf.descriptor_pool", "kvstore.extensions", "kvstore.client.values"}
    slow |= {f"kvstore.client.registry.{each}" for each in ("details", "results", "values")}
    assert "kvstore.cli.direct.client" in modules
    assert not modules & slow
    ours = sorted(each for each in modules if each.startswith("kvstore"))
    assert len(ours) <= 60, ours


def test_lazily_imported_types_resolve_in_annotations() -> None:
    assert typing.get_type_hints(Instance)["checks"] == tuple[Check, ...]


def test_known_trailers_mean_success() -> None:
    for block in OK_TRAILERS:
        assert dict(hpack.Decoder().decode(block))["grpc-status"] == "0"


Reaction = Callable[[socket.socket, h2.connection.H2Connection, int], object]
"""Responds to a complete request. A true result closes the connection."""


class Scripted:
    """A gRPC server, built on the `h2` library, that records requests and reacts as instructed."""

    def __init__(self, reactions: tuple[Reaction, ...], greeting: bytes) -> None:
        self.greeting = greeting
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
            sock.sendall(connection.data_to_send() + self.greeting)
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
def scripted(*reactions: Reaction, greeting: bytes = b"") -> Iterator[Scripted]:
    """Runs a server that uses one reaction per request, and repeats the last. It sends `greeting`
    with its settings."""
    server = Scripted(reactions, greeting)
    thread = threading.Thread(target=server.accept)
    thread.start()
    try:
        yield server
    finally:
        server.listener.shutdown(socket.SHUT_RDWR)
        thread.join()
        server.listener.close()


def respond(
    status: str = "0", message: str = "", body: bytes = b"", pad: int | None = None, **more: str
) -> Reaction:
    def react(_sock: socket.socket, connection: h2.connection.H2Connection, stream: int) -> None:
        connection.ping(b"12345678")
        connection.send_headers(stream, [(":status", "200"), ("content-type", "application/grpc")])
        if status == "0":
            connection.send_data(stream, struct.pack(">BL", 0, len(body)) + body, pad_length=pad)
        trailers = {"grpc-status": status, "grpc-message": message, **more}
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
        assert same(at, *PATIENT, "put", "k", "v", before=first.requests.clear).code != 0
        assert (len(first.requests), len(second.requests)) == (1, 0)


def test_a_read_fails_over_after_it_was_sent() -> None:
    with scripted(close) as first, scripted(respond()) as second:
        assert same(f"--endpoints={first.address},{second.address}", *PATIENT, "get", "k").code == 0
        assert (len(first.requests), len(second.requests)) == (2, 2)


@pytest.mark.parametrize("rejection", [goaway(0), respond("14", "etcdserver: no leader")])
def test_a_write_that_was_not_processed_is_retried(rejection: Reaction) -> None:
    with scripted(rejection, respond()) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "put", "k", "v"
        assert same(*argv, delegates=True, before=server.requests.clear).stdout == b"OK\n"
        assert len(server.requests) == 2


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">LBL", len(payload) << 8 | kind, flags, stream) + payload


def setting(name: int, value: int) -> bytes:
    return frame(4, 0, 0, struct.pack(">HL", name, value))


def raw(*frames: bytes) -> Reaction:
    return lambda sock, *_: sock.sendall(b"".join(frames))


def senders(server: Scripted) -> list[str]:
    names = (b"grpc-python" in each[b"user-agent"] for each in server.requests)
    return ["grpcio" if is_grpcio else "direct" for is_grpcio in names]


UNUSUAL_GREETINGS = {
    "no header table": setting(1, 0),
    "small header table": setting(1, 4095),
    "no streams yet": setting(3, 0) + setting(3, 1),
    "small header list": setting(6, 4096),
    "unknown setting": setting(0xABCD, 1),
    "unknown frame": frame(0xC, 0, 0, b""),
}


@pytest.mark.parametrize("name", UNUSUAL_GREETINGS)
def test_unusual_servers_are_left_to_grpcio(name: str) -> None:
    with scripted(respond(), greeting=UNUSUAL_GREETINGS[name]) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "put", "k", "v"
        assert run_direct(*argv, delegates=True).stdout == b"OK\n"
    assert senders(server) == ["grpcio"]


def test_a_call_survives_unusual_settings_and_the_next_uses_grpcio() -> None:
    def login(sock: socket.socket, connection: h2.connection.H2Connection, stream: int) -> None:
        connection.update_settings({1: 0})
        respond(body=b"\x12\x01t")(sock, connection, stream)

    with scripted(login, respond()) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "--user=a:b", "put", "k", "v"
        assert run_direct(*argv, delegates=True).stdout == b"OK\n"
    assert senders(server) == ["direct", "grpcio"]


UNUSUAL_RESPONSES: dict[str, Reaction] = {
    "unknown header index": raw(frame(1, 5, 1, b"\xfe")),
    "compressed": raw(frame(0, 0, 1, b"\1\0\0\0\0"), frame(1, 5, 1, OK_TRAILERS[0])),
    "push": raw(frame(5, 4, 1, bytes(4))),
    "stream protocol error": reset(1),
    "compression error": lambda sock, *_: (
        sock.sendall(frame(7, 0, 0, struct.pack(">LL", 1, 9))) or close(sock)
    ),
}


@pytest.mark.parametrize("name", UNUSUAL_RESPONSES)
def test_after_an_unusual_response_grpcio_repeats_only_a_read(name: str) -> None:
    with scripted(UNUSUAL_RESPONSES[name], respond()) as server:
        at = f"--endpoints={server.address}", *PATIENT
        assert run_direct(*at, "get", "k", delegates=True).code == 0
        assert senders(server) == ["direct", "grpcio"]
        server.requests.clear()
        assert run_direct(*at, "put", "k", "v", delegates=True).code != 0
        assert senders(server) == ["direct"]


def test_trailers_may_refer_to_earlier_headers() -> None:
    encoder = hpack.Encoder()  # ignores the client's table size
    headers = encoder.encode([(":status", "200"), ("server", "proxy")])
    trailers = encoder.encode([("server", "proxy"), ("grpc-status", "0")])
    frames = frame(1, 4, 1, headers), frame(0, 0, 1, bytes(5)), frame(1, 5, 1, trailers)
    with scripted(raw(*frames)) as server:
        assert run_direct(f"--endpoints={server.address}", *PATIENT, "put", "k", "v").code == 0


def test_flow_control_padding_and_continuation_frames() -> None:
    token, value = "t" * 17_000, os.urandom(200_000)
    with scripted(respond(pad=3, filler="~" * 10_500)) as server:
        argv = f"--endpoints={server.address}", *PATIENT, f"--token={token}", "put", "k"
        assert run_direct(*argv, stdin=value).stdout == b"OK\n"
    (request,) = server.requests
    assert (request[b"token"], request[b"body"][-len(value) :]) == (token.encode(), value)
    assert 0 < int(request[b"grpc-timeout"].removesuffix(b"m")) <= 60_000


def test_a_stale_token_is_replaced() -> None:
    login = respond(body=b"\x12\x03new")
    stale = respond("16", "etcdserver: invalid auth token")
    with scripted(respond(body=b"\x12\x03old"), stale, login, respond()) as server:
        argv = f"--endpoints={server.address}", *PATIENT, "--user=a:b", "put", "k", "v"
        assert same(*argv, before=server.requests.clear).code == 0
    assert [each.get(b"token") for each in server.requests] == [None, b"old", None, b"new"]


@pytest.mark.no_pauses("the keepalive timeout of 100 ms must expire after the request is sent")
def test_keepalive_detects_a_server_that_hangs_during_a_write() -> None:
    released = threading.Event()
    with scripted(lambda *_: released.wait(within_s(60))) as server:
        flags = "--keepalive-time=100ms", "--keepalive-timeout=100ms"
        output = run_direct(f"--endpoints={server.address}", *PATIENT, *flags, "put", "k", "v")
        released.set()
    assert "(ping timeout); the change may or may not have been applied" in output.stderr


def test_keepalive_does_not_interrupt_a_slow_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each write to the socket takes a second, and the server is silent until the last one."""
    sock, http2 = mock.Mock(), Http2Client()
    sock.send.side_effect = lambda data: min(len(data), 1000)
    sock.recv.side_effect = [
        struct.pack(">LBL", 7 << 8, 0, 1) + b"\0\0\0\0\2ok",
        struct.pack(">LBL", len(OK_TRAILERS[0]) << 8 | 1, 5, 1) + OK_TRAILERS[0],
    ]
    http2.ready = True
    monkeypatch.setattr(channel, "time", mock.Mock(monotonic=lambda: sock.send.call_count))
    monkeypatch.setattr(channel.Channel, "_connect", lambda *_: (sock, http2))
    options = defaultdict(lambda: 3000)
    slow = channel.Channel(Endpoint.parse("127.0.0.1"), Tls(), options)
    assert slow.call("/a", bytes(60_000), 100, ()) == b"ok"


@pytest.mark.parametrize("flag", ["--dial-timeout", "--keepalive-time", "--keepalive-timeout"])
def test_very_long_timeouts(member: MemberThread, flag: str) -> None:
    assert same(f"--endpoints={member.address}", *PATIENT, f"{flag}=1000h", "get", "x").code == 0


@pytest.mark.no_pauses("the live endpoint has the same dial timeout of 200 ms")
def test_a_write_fails_over_from_dead_and_hung_endpoints(member: MemberThread) -> None:
    with socket.socket() as dead, socket.create_server(("127.0.0.1", 0)) as hung:
        dead.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in (dead, hung)]
        at = f"--endpoints={','.join(addresses)},{member.address}"
        assert same(at, *PATIENT, "--dial-timeout=200ms", "put", "k", "v").stdout == b"OK\n"


@pytest.mark.parametrize("flag", ["--debug", "--dial-timeout=0", "--keepalive-time=1ms"])
def test_other_settings_select_the_full_client(flag: str) -> None:
    assert "AssertionError" in run_direct("--endpoints=unix://none", flag, "get", "k").stderr


def test_a_connection_lost_after_a_goaway_names_its_cause() -> None:
    with scripted(UNKNOWN_OUTCOMES["GOAWAY after accepting"]) as server:
        output = run_direct(f"--endpoints={server.address}", *PATIENT, "put", "k", "v")
    assert f"lost the connection to {server.address} (Socket closed);" in output.stderr
