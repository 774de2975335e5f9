"""Fair scheduling of output among streams."""

from __future__ import annotations

import pytest

from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.output import Output, SendState
from kvstore.frontends.grpc.http2.sender import Sender


class Stream:
    """A fake stream that returns the given states in order and then repeats the last."""

    def __init__(self, *states: SendState) -> None:
        self.open = False
        self.delta = 0
        self.drains = 0
        self._states = states

    def drain(self) -> SendState:
        self.drains += 1
        return self._states[min(self.drains, len(self._states)) - 1]

    def data(self, payload: bytes, size: int, end: bool) -> None: ...

    def half_closed(self) -> None: ...

    def increase_window(self, increment: int) -> bool:
        return True

    def lost(self) -> None: ...

    def stop(self) -> None: ...

    def expire(self) -> None: ...


class Counter:
    count = 0

    def __call__(self) -> None:
        self.count += 1


def test_many_streams_are_served_over_several_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ITERATION_STREAMS", 10)
    announced = Counter()
    output = Output(announced)
    streams = [Stream(SendState.IDLE) for _ in range(25)]
    for number, stream in enumerate(streams):
        output.mark_ready(number, stream)
    announced.count = 0
    for turn, done in ((1, 10), (2, 20), (3, 25)):
        output.pump()
        assert sum(stream.drains for stream in streams) == done
        assert announced.count == min(turn, 2), "remaining streams trigger another flush"
    output.pump()
    assert all(stream.drains == 1 for stream in streams)


def test_starved_stream_resumes_when_capacity_returns() -> None:
    announced = Counter()
    output = Output(announced)
    stream = Stream(SendState.STARVED, SendState.STARVED, SendState.IDLE)
    output.mark_ready(1, stream)
    output.paused = True
    output.pump()
    output.flushed()
    output.pump()
    assert stream.drains == 1
    output.resume()
    output.pump()
    output.send_window = 0
    output.flushed()
    output.pump()
    assert stream.drains == 2, "an empty window must not wake the stream"
    output.send_window = 1
    announced.count = 0
    output.flushed()
    assert announced.count == 1
    output.pump()
    assert stream.drains == 3


def started_sender() -> tuple[Output, Sender]:
    output = Output(Counter())
    sender = Sender(output, 1)
    sender.send([b"first"])
    output.flushed()
    return output, sender


@pytest.mark.parametrize("table_update_pending", [False, True])
def test_fast_path_sends_the_response_headers_like_send(table_update_pending: bool) -> None:
    fast, regular = Output(Counter()), Output(Counter())
    fast._table_update_pending = regular._table_update_pending = table_update_pending
    assert Sender(fast, 1).try_send(b"first")
    Sender(regular, 1).send([b"first"])
    assert b"".join(fast.out) == b"".join(regular.out)
    assert (fast.sent, fast.send_window) == (regular.sent, regular.send_window)


def test_fast_path_produces_same_output_as_send() -> None:
    (one, quick), (other, regular) = started_sender(), started_sender()
    assert quick.try_send(b"second")
    regular.send([b"second"])
    assert b"".join(one.out) == b"".join(other.out)
    assert (quick.delta, one.send_window, one.iteration_budget, one.sent) == (
        regular.delta, other.send_window, other.iteration_budget, other.sent,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("name", "value"),
    [("send_window", 10), ("initial_window", 20), ("iteration_budget", 10), ("paused", True)],
)
def test_fast_path_requires_capacity(name: str, value: int) -> None:
    output, sender = started_sender()
    assert hasattr(output, name)
    setattr(output, name, value)
    assert not sender.try_send(b"second")
    assert not output.out


def test_fast_path_preserves_order_and_frame_size() -> None:
    output, sender = started_sender()
    assert not sender.try_send(bytes(16_380))
    output.paused = True
    sender.send([b"waits"])
    output.paused = False
    assert not sender.try_send(b"later")
    assert not output.out
