"""Keepalive enforcement, with real gRPC clients and a misbehaving one."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.connection import PingPolicy
from kvstore.frontends.grpc.http2.errors import ErrorCode, Http2Error
from tests.unit.frontends.grpc.http2.raw import PATH, Raw
from tests.unit.frontends.grpc.http2.test_transport import Running, running


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def pings(policy: PingPolicy, clock: Clock, gaps: list[float], *, busy: bool = True) -> int:
    """Returns how many pings are accepted when sent at these intervals."""
    for number, gap in enumerate(gaps):
        clock.now += gap
        try:
            policy.ping(7, busy)
        except Http2Error as error:
            assert (error.code, error.reason) == (ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")
            return number
    return len(gaps)


def test_two_premature_pings_are_tolerated() -> None:
    clock = Clock()
    assert pings(PingPolicy(clock, 5.0), clock, [1.0] * 10) == 3, (
        "the first ping and two premature ones"
    )
    assert pings(PingPolicy(clock, 5.0), clock, [5.0] * 10) == 10
    assert pings(PingPolicy(clock, 0.0), clock, [0.0] * 1000) == 1000


def test_idle_connection_allows_only_rare_pings() -> None:
    clock = Clock()
    assert pings(PingPolicy(clock, 5.0), clock, [60.0] * 10, busy=False) == 3
    assert pings(PingPolicy(clock, 5.0), clock, [limits.IDLE_PING_S] * 9, busy=False) == 9


def test_sending_to_the_client_resets_strikes() -> None:
    clock = Clock()
    policy = PingPolicy(clock, 5.0)
    for sent in range(100):
        for _ in range(1 + limits.PING_STRIKES):
            policy.ping(sent, True)


@pytest.fixture(scope="module")
def server() -> Iterator[Running]:
    with running(min_client_ping_ms=5_000) as one:
        yield one


@pytest.mark.parametrize("name", ["Keep", "Reflect", None])
def test_excessive_pings_cause_enhance_your_calm(server: Running, name: str | None) -> None:
    with Raw(server.target) as raw:
        if name is not None:
            raw.begin(1, name)
        raw.send(frames.ping(b"12345678", ack=False) * 10)
        answers = [raw.next() for _ in range(4)]
        assert [kind for kind, *_ in answers] == [frames.PING] * 3 + [frames.GOAWAY]
        reason = answers[-1][3]
        assert reason[4:8] == bytes((0, 0, 0, ErrorCode.ENHANCE_YOUR_CALM))
        assert reason[8:] == b"too_many_pings"
        assert raw.is_closed()


@pytest.mark.parametrize("name", ["Echo", "Count", "Reflect", "Fail"])
def test_ping_after_each_response_is_allowed(server: Running, name: str) -> None:
    """Go clients do this to estimate bandwidth."""
    with Raw(server.target) as raw:
        for number in range(4 * (1 + limits.PING_STRIKES)):
            raw.call(2 * number + 1, b"1", name)
            raw.response(2 * number + 1)
            assert raw.is_alive()


BDP_PING = bytes((2, 4, 16, 16, 9, 14, 7, 7))


@pytest.mark.patches
def test_bdp_ping_is_acknowledged_once_enough_was_sent(
    server: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BDP_ACK_DELAY_S", 3600.0)
    monkeypatch.setattr(limits, "BDP_ACK_BYTES", 100)
    with Raw(server.target) as raw:
        assert raw.is_alive()
        raw.send(frames.ping(BDP_PING, ack=False))
        raw.call(1, b"1")
        response = [frames.HEADERS, frames.DATA, frames.HEADERS]
        assert [raw.next()[0] for _ in range(3)] == response
        raw.call(3, bytes(100))
        assert [raw.next()[0] for _ in range(4)] == [*response, frames.PING]
        # A ping that follows a large response is not delayed, so that the client's window grows.
        raw.call(5, bytes(100))
        assert [raw.next()[0] for _ in range(3)] == response
        raw.send(frames.ping(BDP_PING, ack=False))
        assert raw.next()[3] == BDP_PING
        raw.send(frames.ping(BDP_PING, ack=False) + frames.ping(b"12345678", ack=False))
        assert [raw.next()[3] for _ in range(2)] == [BDP_PING, b"12345678"]


def test_bdp_ping_is_acknowledged_without_other_output(server: Running) -> None:
    with Raw(server.target) as raw:
        for _ in range(2):
            raw.send(frames.ping(BDP_PING, ack=False))
            assert raw.next() == (frames.PING, frames.ACK, 0, BDP_PING)


def ends(target: str, keepalive_ms: int) -> grpc.StatusCode | None:
    """Returns the status with which an idle stream fails at this keepalive interval, or None if it
    stays open."""
    options = [
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # the library rounds shorter intervals up to one second
        ("grpc.keepalive_time_ms", keepalive_ms),
    ]
    with grpc.insecure_channel(target, options=options) as channel:
        over = threading.Event()
        call = channel.unary_stream(PATH + "Ticks")(b"")
        call.add_done_callback(lambda _: over.set())
        code = call.code() if over.wait(7) else None
        call.cancel()
        return code


@pytest.mark.no_pauses("the intervals between pings are the subject")
def test_grpc_client_is_disconnected_only_if_it_pings_too_often() -> None:
    with running(min_client_ping_ms=1_400) as server, ThreadPoolExecutor() as pool:
        impatient = pool.submit(ends, server.target, 1_000)
        patient = pool.submit(ends, server.target, 2_500)
        assert impatient.result() == grpc.StatusCode.UNAVAILABLE
        assert patient.result() is None


def test_default_grpc_clients_are_never_disconnected(server: Running) -> None:
    """This holds even without responses, although gRPC's C library pings after some resets."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    codes = set()
    with grpc.insecure_channel(server.target, options=options) as channel:
        begun = time.monotonic()
        while time.monotonic() - begun < 0.5:
            large = channel.unary_unary(PATH + "Large").future(b"300000", timeout=10)
            kept = [channel.unary_unary(PATH + "Keep").future(b"", timeout=0.01) for _ in range(50)]
            codes |= {call.code() for call in kept}
            assert large.code() == grpc.StatusCode.OK
        for _ in range(5):
            kept = [channel.unary_unary(PATH + "Keep").future(b"", timeout=0.01) for _ in range(99)]
            codes |= {call.code() for call in kept}
    assert codes == {grpc.StatusCode.DEADLINE_EXCEEDED}
