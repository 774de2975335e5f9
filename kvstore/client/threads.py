"""Thread and stream helpers for the blocking client. Every wait for a thread has a timeout.

A thread can get stuck in grpcio. If a stopping server rejects a stream, grpcio transparently
reopens it, and a cancellation at that moment does not wake the reading thread. Such a thread is
abandoned: it stays idle and exits when its channel is closed.
"""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from queue import SimpleQueue
from typing import Any

import grpc

from kvstore.client.limits import SHUTDOWN_TIMEOUT_S
from kvstore.client.transport.forks import install_hooks, is_patched, no_fork, untrack_channel

__all__ = (
    "Stream",
    "StreamClosedError",
    "close_channels",
    "finite_timeout",
    "start_thread",
    "join_threads",
    "cooperate_with_gevent",
    "is_patched",
    "spawn_from_signal_handler",
)

logger = logging.getLogger("kvstore.client")

install_hooks()


def finite_timeout(timeout: float | None) -> float | None:
    """Converts math.inf to None, because threading and grpcio raise OverflowError for it."""
    return None if timeout == math.inf else timeout


def start_thread(work: Callable[[], None], name: str) -> threading.Thread:
    """Starts a daemon thread."""
    thread = threading.Thread(target=work, name=name, daemon=True)
    thread.start()
    return thread


def join_threads(
    threads: Iterable[threading.Thread], timeout_s: float = SHUTDOWN_TIMEOUT_S
) -> None:
    """Joins the threads, except the current one, for at most `timeout_s` seconds in total."""
    until = time.monotonic() + timeout_s
    for thread in threads:
        if thread is not threading.current_thread():
            thread.join(max(until - time.monotonic(), 0.0))
            if thread.is_alive():
                logger.debug("%s did not exit within %g s; abandoning it", thread, timeout_s)


def close_channels(channels: Iterable[Any]) -> None:
    """Closes channels in separate threads, because grpcio blocks until their calls finish."""
    join_threads([start_thread(partial(_close, each), "kvstore-close") for each in channels])


def _close(channel: Any) -> None:
    with no_fork():
        channel.close()
        untrack_channel(channel)


class StreamClosedError(grpc.RpcError):  # type: ignore[misc]
    """The final status of a stream. Unlike grpcio's error, it does not reference the call."""

    def __init__(self, code: Any, details: str | None, trailing_metadata: Any = None) -> None:
        super().__init__(details)
        self._code = code
        self._details = details
        self._trailing_metadata = trailing_metadata

    def code(self) -> Any:
        return self._code

    def details(self) -> str | None:
        return self._details

    def trailing_metadata(self) -> Any:
        return self._trailing_metadata


class Stream(Iterator[Any]):
    """An iterator over the responses of a streaming call. The reader must cancel it.

    A failed stream raises `StreamClosedError`. grpcio's calls take a lock when they are finalized.
    At interpreter shutdown, a killed grpcio daemon thread may hold that lock, which would hang the
    process. No call may therefore be left to the final garbage collection.
    """

    def __init__(self, call: Any, requests: SimpleQueue[Any] | None = None) -> None:
        """Wraps `call`, which sends the items of `requests` until it reads None."""
        self._call: Any = call
        self._requests = requests
        # grpcio references the callbacks of an active call, and through them the call. This
        # prevents its finalization if the reader is never resumed.
        call.add_done_callback(lambda _call: None)

    def __next__(self) -> Any:
        call = self._call
        if call is None:
            raise StopIteration
        try:
            return next(call)
        except grpc.RpcError as failure:
            error = StreamClosedError(
                failure.code(), failure.details(), failure.trailing_metadata()
            )
            # The exception is the call itself. Break the reference cycle through its traceback.
            failure.__traceback__ = None
        self._call = call = None
        raise error

    def write(self, request: Any) -> None:
        """Sends a request on a client-streaming call."""
        if self._requests is not None:
            self._requests.put(request)

    def cancel(self) -> None:
        """Cancels the call. Thread-safe and idempotent."""
        self.write(None)
        call, self._call = self._call, None
        if call is not None and not sys.is_finalizing():
            call.cancel()


# ---- greenlets ----------------------------------------------------------------------------------
# Makes the blocking client work in an application that gevent has patched.
#
# Under gevent every thread is a greenlet. grpcio waits for network events inside C code, which
# would block all greenlets forever. Its gevent mode moves that wait to gevent's pool of native
# threads.


def cooperate_with_gevent() -> None:
    """Enables grpcio's gevent mode if gevent has patched threads."""
    if is_patched():
        _enable_gevent_mode()


def spawn_from_signal_handler(work: Callable[[], None]) -> None:
    """Starts a greenlet without blocking: a handler may run in gevent's event loop.

    Unlike a thread, the greenlet passes a SystemExit on to the main greenlet.
    """
    gevent = sys.modules["gevent"]
    gevent.get_hub().loop.run_callback_threadsafe(gevent.spawn, work)


@cache
def _enable_gevent_mode() -> None:
    from grpc.experimental.gevent import init_gevent

    init_gevent()
