"""The gRPC server's behavior with real clients, including socket edge cases."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc
import pytest

from kvstore.errors import EMPTY_KEY, Code, EtcdError
from kvstore.frontends.grpc.address import ListenError
from kvstore.frontends.grpc.call import Call, MethodTable, StreamWriter
from tests.support.ports import free_ports
from tests.support.time_limits import until, within_s
from tests.unit.frontends.grpc.http2.raw import Raw
from tests.unit.frontends.grpc.serving import (
    MAX_REQUEST_BYTES,
    UNLIMITED,
    LoopThread,
    served,
    transport,
)

PATH = "/test.Service/"


def table(**handlers: Any) -> Callable[[], MethodTable]:
    """A table with the given unary handlers."""

    def build() -> MethodTable:
        methods = MethodTable()
        for name, handler in handlers.items():
            methods.unary(PATH + name, handler)
        return methods

    return build


def status(call: Callable[[], Any]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as raised:
        call()
    error: Any = raised.value
    return error.code(), error.details()


# Responding and failing


def test_handlers_can_respond_directly_by_task_or_by_callback() -> None:
    later: list[Call] = []

    def direct(call: Call) -> bytes:
        return call.payload[::-1]

    async def in_a_task(call: Call) -> bytes:
        await asyncio.sleep(0.001)
        return call.payload[::-1]

    def keep(call: Call) -> None:
        later.append(call)
        asyncio.get_running_loop().call_later(0.01, lambda: call.reply(call.payload[::-1]))

    def reply_inside(call: Call) -> None:
        call.reply(call.payload[::-1])
        call.reply(b"twice does no harm")
        call.fail(EMPTY_KEY)

    names = {"A": direct, "B": in_a_task, "C": keep, "D": reply_inside}
    with served(table(**names)) as server:
        for name in names:
            assert server.unary(PATH + name, b"abc") == b"cba"
        method = server.table.get(PATH + "C")
        assert method is not None
        assert (method.started, method.received, method.sent, method.handled[0]) == (1, 1, 1, 1)
    assert later[0].finished


def test_handler_failures_become_status_codes() -> None:
    def raising(call: Call) -> bytes:
        raise EMPTY_KEY

    async def raising_in_a_task(call: Call) -> bytes:
        raise EMPTY_KEY

    def failing(call: Call) -> None:
        call.fail(EMPTY_KEY)

    def crashing(call: Call) -> bytes:
        raise ZeroDivisionError("a secret")

    def odd(call: Call) -> None:
        call.fail(EtcdError(Code.UNKNOWN, "grüße %\n"))

    names: dict[str, Any] = {"A": raising, "B": raising_in_a_task, "C": failing}
    with served(table(**names, Crash=crashing, Odd=odd)) as server:
        for name in names:
            got = status(partial(server.unary, PATH + name))
            assert got == (grpc.StatusCode.INVALID_ARGUMENT, EMPTY_KEY.message)
        code, text = status(lambda: server.unary(PATH + "Crash"))
        assert code == grpc.StatusCode.INTERNAL
        assert "secret" not in text
        assert status(lambda: server.unary(PATH + "Odd"))[1] == "grüße %\n"
        code, text = status(lambda: server.unary(PATH + "Nope"))
        assert code == grpc.StatusCode.UNIMPLEMENTED
        assert text == "unknown method Nope for service test.Service"
        assert status(lambda: server.unary("/no.Such/Nope"))[1] == "unknown service no.Such"
        method = server.table.get(PATH + "C")
        assert method is not None
        assert method.handled[Code.INVALID_ARGUMENT] == 1


def test_shared_error_objects_do_not_accumulate_tracebacks() -> None:
    def raising(call: Call) -> bytes:
        raise EMPTY_KEY

    with served(table(A=raising)) as server:
        for _ in range(5):
            status(lambda: server.unary(PATH + "A"))
    depth, trace = 0, EMPTY_KEY.__traceback__
    while trace is not None:
        depth, trace = depth + 1, trace.tb_next
    assert depth <= 2, "the traceback grows with each rejected request"


def test_hot_handlers_run_without_a_task() -> None:
    def handler(call: Call) -> bytes:
        return b"no" if asyncio.current_task() is None else b"yes"

    with served(table(A=handler)) as server:
        assert server.unary(PATH + "A") == b"no"


def test_metadata_peer_and_deadline() -> None:
    seen: list[Call] = []

    def handler(call: Call) -> bytes:
        seen.append(call)
        return b""

    with served(table(A=handler)) as server:
        server.unary(PATH + "A", metadata=[("token", "t"), ("twice", "1"), ("twice", "2")])
        server.channel.unary_unary(PATH + "A")(b"")
    with_deadline, without = seen
    assert with_deadline.metadata["token"] == "t"
    assert with_deadline.metadata["twice"] == "2"
    assert "127.0.0.1" in with_deadline.peer
    assert with_deadline.deadline is not None
    assert 5 < with_deadline.deadline < 11  # gRPC rounds up on the wire
    assert without.deadline is None


# Cancellation


@pytest.mark.parametrize(
    "mode",
    [
        pytest.param(
            "deadline", marks=pytest.mark.no_pauses("the call must arrive before its deadline")
        ),
        "cancel",
    ],
)
def test_client_cancellation_or_deadline_cancels_the_call(mode: str) -> None:
    arrived, gone = threading.Event(), threading.Event()
    calls: list[Call] = []

    def keeping(call: Call) -> None:
        calls.append(call)
        arrived.set()

    async def waiting(call: Call) -> bytes:
        arrived.set()
        try:
            await asyncio.sleep(30)
        finally:
            gone.set()
        return b""

    with served(table(Keeping=keeping, Waiting=waiting)) as server:
        for name in ("Keeping", "Waiting"):
            arrived.clear()
            gone.clear()
            timeout = 0.2 if mode == "deadline" else 10
            call = server.channel.unary_unary(PATH + name).future(b"", timeout=timeout)
            assert arrived.wait(5)
            if mode == "cancel":
                call.cancel()
            if name == "Waiting":
                assert gone.wait(5)
        until(lambda: calls[0].cancelled)
        server.thread.call(calls[0].reply, b"too late")  # a late reply is ignored


# Streams


def streaming(handler: Any) -> Callable[[], MethodTable]:
    def build() -> MethodTable:
        methods = MethodTable()
        methods.stream(PATH + "Stream", handler)
        methods.unary(PATH + "Ping", lambda call: b"pong")
        return methods

    return build


def test_stream_closes_with_ok_or_its_error() -> None:
    async def handler(call: Call) -> AsyncIterator[bytes]:
        for number in range(200):
            yield b"%d" % number
        if call.payload == b"fail":
            raise EMPTY_KEY

    with served(streaming(handler)) as server:
        stream = server.channel.unary_stream(PATH + "Stream")
        assert len(list(stream(b"", timeout=10))) == 200
        received: list[bytes] = []

        def drain() -> None:
            for message in stream(b"fail", timeout=10):
                received.append(message)  # noqa: PERF402 - keeps what came before the error

        assert status(drain) == (grpc.StatusCode.INVALID_ARGUMENT, EMPTY_KEY.message)
        assert len(received) == 200, "messages sent before the error are delivered"


def test_stalled_reader_blocks_no_other_call_and_loses_nothing() -> None:
    closed = threading.Event()

    async def handler(call: Call) -> AsyncIterator[bytes]:
        try:
            for number in range(500):
                yield b"%06d" % number + bytes(60_000)
        finally:
            closed.set()

    with served(streaming(handler)) as server:
        stalled = server.channel.unary_stream(PATH + "Stream")(b"", timeout=30)
        left = server.channel.unary_stream(PATH + "Stream")(b"", timeout=30)
        next(left)
        time.sleep(0.1)
        start = time.monotonic()
        for _ in range(50):
            assert server.unary(PATH + "Ping") == b"pong"
        assert time.monotonic() - start < within_s(2)
        assert not closed.is_set(), "the producer must wait until the 30 MB are read"
        left.cancel()
        assert closed.wait(5), "the handler of a canceled call is closed"
        numbers = [int(message[:6]) for message in stalled]
        assert numbers == list(range(500))


class Echo:
    """An echo session that stops accepting requests while it holds `limit` messages."""

    def __init__(self, writer: StreamWriter, limit: int = 4) -> None:
        self.writer = writer
        self.limit = limit
        self.held: list[bytes] = []
        self.most = 0
        self.taking = True
        self.was_closed = 0

    @property
    def accepting(self) -> bool:
        return len(self.held) < self.limit

    def received(self, payload: bytes) -> None:
        if payload == b"fail":
            raise EMPTY_KEY
        self.held.append(payload)
        self.most = max(self.most, len(self.held))
        self.writer.wake()

    def half_closed(self) -> None:
        self.writer.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        if not self.taking:
            return []
        taken, self.held = self.held[:max_messages], self.held[max_messages:]
        return taken

    def closed(self) -> None:
        self.was_closed += 1


def sessions(opened: list[Echo]) -> Callable[[], MethodTable]:
    def build() -> MethodTable:
        def handler(writer: StreamWriter) -> Echo:
            if writer.metadata.get("refuse"):
                raise EMPTY_KEY
            opened.append(Echo(writer))
            return opened[-1]

        methods = MethodTable()
        methods.session(PATH + "Echo", handler)
        return methods

    return build


def test_bidi_stream_echoes_closes_and_fails() -> None:
    opened: list[Echo] = []
    with served(sessions(opened)) as server:
        echo = server.channel.stream_stream(PATH + "Echo")
        messages = [b"%d" % number for number in range(300)]
        assert list(echo(iter(messages), timeout=10)) == messages
        got = status(lambda: list(echo(iter([b"1", b"fail"]), timeout=10)))
        assert got == (grpc.StatusCode.INVALID_ARGUMENT, EMPTY_KEY.message)
        got = status(lambda: list(echo(iter([]), timeout=10, metadata=[("refuse", "1")])))
        assert got == (grpc.StatusCode.INVALID_ARGUMENT, EMPTY_KEY.message)
        method = server.table.get(PATH + "Echo")
        assert method is not None
        assert method.handled[Code.OK] == 1
        assert method.handled[Code.INVALID_ARGUMENT] == 2
    assert [session.was_closed for session in opened] == [1, 1]


def test_reading_pauses_while_session_is_not_accepting() -> None:
    opened: list[Echo] = []
    with served(sessions(opened)) as server:
        released = threading.Event()

        def requests() -> Any:
            yield b"first"
            released.wait(5)
            yield from (b"x" for _ in range(50))

        call = server.channel.stream_stream(PATH + "Echo")(requests(), timeout=10)
        assert next(call) == b"first"
        session = opened[0]
        server.thread.call(setattr, session, "taking", False)
        released.set()
        until(lambda: session.most == session.limit, "the session is full")
        time.sleep(0.1)
        assert session.most == session.limit, "reading stops while the session is full"
        server.thread.call(setattr, session, "taking", True)
        server.thread.call(session.writer.wake)
        assert len(list(call)) == 50, "reading resumes when there is capacity"


# Edge cases


def test_port_bound_with_reuseport_is_reported_as_in_use() -> None:
    """gRPC servers set SO_REUSEPORT by default, so two of them would silently share a port."""
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        thread = LoopThread()
        with pytest.raises(ListenError, match=f"127.0.0.1:{port}: address already in use"):
            thread.run(transport(MethodTable()).listen(f"127.0.0.1:{port}"))
        thread.close()


@pytest.mark.parametrize("target", ["nonsense", "host:99999", "no.such.host.invalid:1"])
def test_invalid_listen_target_is_reported(target: str) -> None:
    thread = LoopThread()
    with pytest.raises(ListenError, match="listen"):
        thread.run(transport(MethodTable()).listen(target))
    thread.close()


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def test_localhost_is_every_loopback_address() -> None:
    thread = LoopThread()
    server: Any = None

    async def start() -> list[str]:
        nonlocal server
        server = transport(table(A=lambda call: b"here")())
        bound: list[str] = await server.listen(f"localhost:{free_ports(1)[0]}")
        await server.start()
        return bound

    bound = thread.run(start())
    assert len(bound) == (2 if has_ipv6() else 1)
    for address in bound:
        with grpc.insecure_channel(address) as channel:
            assert channel.unary_unary(PATH + "A")(b"", timeout=5) == b"here"
    thread.run(server.stop(0))
    thread.close()


def test_more_than_1024_calls_on_one_connection() -> None:
    total = 1_100
    held: list[Call] = []

    def handler(call: Call) -> None:
        held.append(call)
        if len(held) == total:
            for one in held:
                one.reply(b"all here")

    with served(table(A=handler)) as server:
        method = server.channel.unary_unary(PATH + "A")
        calls = [method.future(b"", timeout=20) for _ in range(total)]
        assert {call.result() for call in calls} == {b"all here"}


def test_calls_wait_while_the_loop_is_busy() -> None:
    """By default, grpcio's server cancels some of the calls beyond the first thousand."""
    busy = threading.Event()

    def hold(call: Call) -> bytes:
        busy.set()
        time.sleep(1)  # blocks the event loop
        return b"held"

    build = table(Hold=hold, Echo=lambda call: call.payload)
    with served(build) as server:
        held = server.channel.unary_unary(PATH + "Hold").future(b"")
        assert busy.wait(10)
        echo = server.channel.unary_unary(PATH + "Echo")
        calls = [echo.future(b"%d" % number) for number in range(1_200)]
        assert [call.result(20) for call in calls] == [b"%d" % n for n in range(1_200)]
        assert held.result(20) == b"held"


@pytest.mark.integration
def test_more_than_1024_streams_on_one_connection() -> None:
    total = 1_100
    opened: list[Echo] = []

    def build() -> MethodTable:
        def handler(writer: StreamWriter) -> Echo:
            session = Echo(writer)
            session.taking = False
            session.half_closed = lambda: None  # type: ignore[method-assign]
            opened.append(session)
            if len(opened) == total:
                for one in opened:
                    one.taking = True
                    one.writer.finish(None)
            return session

        methods = MethodTable()
        methods.session(PATH + "Echo", handler)
        return methods

    with served(build) as server:
        method = server.channel.unary_stream(PATH + "Echo")  # sends one message and half-closes
        calls = [method(b"m", timeout=30) for _ in range(total)]
        for call in calls:
            list(call)
        assert len(opened) == total


def test_pings_of_go_clients_are_allowed() -> None:
    with served(table(A=lambda call: b"")) as server, Raw(server.target) as client:
        for number in range(20):
            assert client.is_alive(number.to_bytes(8, "big"))


def test_oversized_message_does_not_affect_other_calls() -> None:
    with served(table(Length=lambda call: b"%d" % len(call.payload))) as server:
        limit = MAX_REQUEST_BYTES + 512 * 1024
        assert server.unary(PATH + "Length", bytes(limit)) == b"%d" % limit
        method = server.channel.unary_unary(PATH + "Length")
        small = [method.future(b"abc", timeout=20) for _ in range(20)]
        huge = [method.future(bytes(8 << 20), timeout=20) for _ in range(3)]
        small += [method.future(b"abc", timeout=20) for _ in range(20)]
        for call in huge:
            code, text = status(call.result)
            assert code == grpc.StatusCode.RESOURCE_EXHAUSTED
            assert "eceived message larger than max" in text
        assert {call.result() for call in small} == {b"3"}
        assert server.unary(PATH + "Length", b"after") == b"5"


def test_large_responses_are_not_limited() -> None:
    with served(table(A=lambda call: bytes(6 << 20))) as server:
        assert len(server.unary(PATH + "A")) == 6 << 20


def test_stop_fails_open_calls_and_frees_the_port() -> None:
    arrived = threading.Event()

    def keeping(call: Call) -> None:
        arrived.set()

    with served(table(A=keeping)) as server:
        call = server.channel.unary_unary(PATH + "A").future(b"", timeout=10)
        assert arrived.wait(5)
        server.thread.run(server.transport.stop(0.05))
        assert status(call.result)[0] in (
            grpc.StatusCode.UNAVAILABLE,
            grpc.StatusCode.CANCELLED,
        )
        thread = LoopThread()
        again = transport(MethodTable())
        assert thread.run(again.listen(server.target)) == [server.target]
        thread.close()


def test_concurrent_clients_get_their_own_responses() -> None:
    with served(table(Echo=lambda call: call.payload)) as server:
        wrong: list[bytes] = []

        def work(name: int) -> None:
            with grpc.insecure_channel(server.target, options=UNLIMITED) as channel:
                method = channel.unary_unary(PATH + "Echo")
                for number in range(30):
                    payload = b"%d-%d" % (name, number)
                    if method(payload, timeout=10) != payload:
                        wrong.append(payload)

        threads = [threading.Thread(target=work, args=(name,)) for name in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
        assert not wrong
        method = server.table.get(PATH + "Echo")
        assert method is not None
        assert method.handled[0] == 180
