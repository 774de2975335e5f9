"""Tests that streams release their calls promptly, because finalizing one at exit can hang."""

from __future__ import annotations

import gc
import socket
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from kvstore.client.threads import Stream, StreamClosedError
from tests.support.time_limits import until


class FakeCall(grpc.RpcError):
    """A call that, like grpcio's, raises itself as its error."""

    def __init__(self, *messages: str) -> None:
        self.messages = list(messages)
        self.canceled = 0

    def __next__(self) -> str:
        if not self.messages:
            raise self
        return self.messages.pop(0)

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "gone"

    def trailing_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()

    def cancel(self) -> None:
        self.canceled += 1

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Does not retain the callback, like a call that has finished."""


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
    """Uses a real call, because what references the callbacks is up to grpcio."""
    # The server never responds, so the call stays active.
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        grpc.insecure_channel(
            f"127.0.0.1:{server.getsockname()[1]}", [("grpc.enable_http_proxy", 0)]
        ) as channel,
    ):
        call = channel.unary_stream("/test/Stream")(b"", wait_for_ready=True)
        alive = weakref.ref(call)
        Stream(call)
        del call
        gc.collect()
        assert alive() is not None
        assert alive().is_active()

    def released() -> bool:
        gc.collect()
        return alive() is None

    until(released)
