"""Tests that streams release their calls promptly, because finalizing one at exit can hang."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from kvstore.client.threads import Stream, StreamClosedError


class FakeCall(grpc.RpcError):
    """A call that, like grpcio's, raises itself as its error."""

    def __init__(self, *messages: str) -> None:
        self.messages = list(messages)
        self.canceled = 0
        self.callbacks: list[Callable[[Any], None]] = []

    def __next__(self) -> str:
        if not self.messages:
            raise self
        return self.messages.pop(0)

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "gone"

    def cancel(self) -> None:
        self.canceled += 1

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self.callbacks.append(callback)


@pytest.fixture(autouse=True)
def _no_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_stream_raises_its_final_status() -> None:
    stream = Stream(FakeCall("a", "b"))
    assert [next(stream), next(stream)] == ["a", "b"]
    with pytest.raises(StreamClosedError) as raised:
        next(stream)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert raised.value.details() == "gone"
    assert list(stream) == []


def test_failed_stream_releases_call_while_error_is_referenced() -> None:
    call = FakeCall("a")
    gone, stream = weakref.ref(call), Stream(call)
    del call
    with pytest.raises(StreamClosedError) as raised:
        list(stream)
    assert raised.value.__traceback__ is not None
    assert raised.value.__context__ is None
    assert gone() is None


def test_cancel_releases_the_call() -> None:
    call = FakeCall("a")
    gone, stream = weakref.ref(call), Stream(call)
    stream.cancel()
    stream.cancel()
    assert call.canceled == 1
    del call
    assert gone() is None
    assert list(stream) == []


def test_stream_registers_callback_that_keeps_call_alive() -> None:
    call = FakeCall()
    Stream(call)
    (callback,) = call.callbacks
    callback(call)
