"""Concurrency primitives and gRPC transport for threads.

`kvstore.client.aio.platform` provides the same names for asyncio. These two modules are written by
hand; `scripts/unasync.py` generates the rest of the blocking client from the asyncio client.
"""

from __future__ import annotations

import atexit
import math
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import grpc

from kvstore.client.base import ConnectionBase, method_on
from kvstore.client.call import Effect, Method, Unary
from kvstore.client.errors import ClientClosedError, KvError, UnavailableError
from kvstore.client.logins import Metadata
from kvstore.client.threads import (
    Stream,
    close_channels,
    cooperate_with_gevent,
    finite_timeout,
    is_patched,
    join_threads,
    spawn_from_signal_handler,
    start_thread,
)
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.forks import no_fork, reset_in_child, track_stream

__all__ = (
    "CLOSED_CHANNEL",
    "Lock",
    "Signal",
    "Thread",
    "Transport",
    "Work",
    "acquire_within",
    "auto_start",
    "cancel",
    "current_thread",
    "in_thread",
    "look_up",
    "time_limit",
    "run_concurrently",
)


type Thread = threading.Thread
type Work = Callable[[], None]
"""The function that a thread runs."""

Lock = threading.RLock
"""A lock held across an RPC. Reentrant, because a signal handler may start another RPC."""

CLOSED_CHANNEL: Final = (ValueError,)
"""The exceptions that grpcio raises when a channel has been closed."""

current_thread = threading.current_thread

_SIGNAL_CHECK_S: Final = 0.5
"""The longest time for which a wait in the main thread delays a signal handler."""


class Signal(threading.Condition):
    """A condition variable. Hold it while reading or modifying the state that it protects."""

    def __init__(self) -> None:
        super().__init__(reset_in_child(threading.RLock()))

    def fire(self) -> None:
        """Wakes all waiters so that they check their conditions again."""
        with self:
            self.notify_all()

    def wait_for[T](self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        """Waits at most `timeout` seconds for `predicate()` to be true, and returns its value."""
        with self:
            timeout = finite_timeout(timeout)
            if threading.current_thread() is not threading.main_thread():
                return super().wait_for(predicate, timeout)
            # A signal does not end the wait if another thread receives it, or if it arrives just
            # before the wait begins. Its handler would not run until the timeout.
            deadline = time.monotonic() + (math.inf if timeout is None else timeout)
            while not (value := predicate()) and (left_s := deadline - time.monotonic()) > 0:
                self.wait(min(left_s, _SIGNAL_CHECK_S))
            return value


def auto_start[T](resource: AbstractContextManager[T]) -> T:
    """Starts `resource` immediately, without waiting for a `with` statement, and returns it."""
    return resource.__enter__()


def cancel(thread: Thread | None) -> None:
    """Does nothing. Threads cannot be interrupted, so they check a stop flag instead."""


def acquire_within(lock: threading.RLock, timeout_s: float) -> bool:
    """Acquires the lock. Returns False if that takes longer than `timeout_s` seconds."""
    return lock.acquire(timeout=min(max(timeout_s, 0.0), threading.TIMEOUT_MAX))


def in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a blocking function directly, because there is no event loop to stall."""
    return work(*args, **kwargs)


def look_up[T](work: Callable[..., T], *args: object) -> T:
    """Calls a function that resolves names. It must enforce its own timeout."""
    return work(*args)


def time_limit(seconds: float | None) -> AbstractContextManager[None]:
    """Does nothing. Threads cannot be interrupted, so the body must enforce its own timeout."""
    return nullcontext()


def run_concurrently(functions: Iterable[Work], timeout_s: float) -> None:
    """Runs the functions concurrently and waits at most `timeout_s` seconds for them."""
    join_threads([start_thread(work, "kvstore-work") for work in functions], timeout_s)


_open: weakref.WeakSet[Transport] = weakref.WeakSet()


@atexit.register
def _prepare_last_calls() -> None:
    for transport in list(_open):
        transport.prepare_last_calls()


class Transport(ConnectionBase):
    """Owns a client's gRPC channels and background threads."""

    def __post_init__(self) -> None:
        cooperate_with_gevent()
        super().__post_init__()
        self._threads: weakref.WeakSet[Thread] = weakref.WeakSet()
        self._last_channels: dict[str, Any] = {}
        self._beginning = threading.RLock()
        self._over = threading.Event()
        self.closing.subscribe(self._over.set)
        _open.add(self)

    def close(self) -> None:
        """Stops the background threads and closes the channels. Idempotent."""
        if sys.is_finalizing():
            return  # the interpreter has already stopped the threads
        _open.discard(self)
        if self.threads_gone:
            self.closed = True
            return  # the channels belong to the parent process
        with self.lock:
            self.closed = True
            threads = list(self._threads)
        channels, self._channels = list(self._channels.values()), {}
        self.closing.trigger()
        close_channels(channels)
        join_threads(threads)

    def check_loop(self) -> None:
        """Does nothing, because threads need no event loop."""

    def spawn(self, work: Work, name: str) -> Thread:
        """Runs `work` in a new thread, which `close` waits for.

        Raises UnavailableError if the thread cannot be started.
        """
        if sys.is_finalizing():
            raise ClientClosedError("cannot start a thread during interpreter shutdown")
        try:
            thread = start_thread(work, name)
        except RuntimeError as error:
            raise _no_thread(error) from error
        with self.lock:
            self._threads.add(thread)
        return thread

    def signal_safe_starter(self, work: Work, name: str) -> Callable[[], None]:
        """Returns a function that starts `work` and is safe to call from a signal handler."""

        def start() -> None:
            # Run outside the handler, because the interrupted main thread may hold a lock.
            if is_patched():
                spawn_from_signal_handler(work)
            else:
                start_thread(work, name)

        return start

    def join(self, thread: Thread | None) -> None:
        """Waits for a thread started by `spawn`, unless called from that thread."""
        if thread is not None and not self.threads_gone:
            join_threads((thread,))

    def sleep(self, seconds: float) -> None:
        """Sleeps for `seconds`, or until the client is closed."""
        self._over.wait(seconds)

    def make_channel(self, endpoint: Endpoint) -> Any:
        if endpoint.secure and self.tls.verify:
            return grpc.secure_channel(
                endpoint.target, self.tls.credentials, self.options_for(endpoint)
            )
        return grpc.insecure_channel(self.insecure_target(endpoint), self.options_for(endpoint))

    def handle_failure(
        self, status: Any, endpoint: Endpoint, effect: Effect = Effect.READ
    ) -> KvError:
        """Like `failure`, but also probes the server if the error may be caused by TLS."""
        error = self.failure(status, endpoint, effect)
        return error if sys.is_finalizing() else self.diagnose_tls(error, endpoint)

    def send(
        self, call: Unary[Any], endpoint: Endpoint, timeout_s: float | None, metadata: Metadata
    ) -> Any:
        """Sends one request and returns the response. Raises RpcError or ClientClosedError."""
        unary = self._last_unary if sys.is_finalizing() else self.unary
        try:
            with no_fork():
                method = unary(endpoint, call.method)
                return method(call.request, timeout=timeout_s, metadata=metadata)
        except ValueError:  # the channel may have been closed concurrently
            if not self.closed:
                raise
            raise ClientClosedError("the client is closed") from None

    def send_nowait(
        self,
        call: Unary[Any],
        endpoint: Endpoint,
        timeout_s: float,
        metadata: Metadata,
        callback: Callable[[Any], None],
    ) -> None:
        """Sends one request without waiting; passes the response or exception to `callback`.

        Raises KvError if the request cannot be sent. The callback runs in a grpcio thread.
        """
        try:
            future = self.begin(
                lambda: self.unary(endpoint, call.method).future(
                    call.request, timeout=timeout_s, metadata=metadata
                )
            )
        except ValueError:  # the channel was closed concurrently
            raise ClientClosedError("the client is closed") from None

        @no_fork(wait=False)  # a fork needs grpcio's thread to get past this callback
        def on_done(done: Any) -> None:
            callback(_answer_of(done))

        with no_fork():  # the callback runs in this thread if the call has already finished
            future.add_done_callback(on_done)

    def open_stream(
        self,
        endpoint: Endpoint,
        method: Method,
        request: Any = None,
        *,
        kind: str = "unary_stream",
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Stream:
        """Starts a call with a streaming response. The caller must cancel it when done.

        For a `stream_stream` call without a `request`, send messages with its `write` method.
        """
        requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        sent = iter(requests.get, None) if request is None else request
        try:
            call = self.begin(
                lambda: track_stream(
                    self.stream(endpoint, method, kind)(
                        sent, timeout=finite_timeout(timeout), metadata=metadata
                    )
                )
            )
        except BaseException:
            requests.put(None)  # a grpcio thread may already be reading the queue
            raise
        return Stream(call, requests)

    def begin[T](self, call: Callable[[], T]) -> T:
        """Starts a call that needs a grpcio thread. Raises UnavailableError like `spawn`."""
        # If the thread does not start, no other call may begin on that channel: it would hang.
        with no_fork(), nullcontext() if self.threads_gone else self._beginning:
            try:
                return call()
            except RuntimeError as error:
                self._retire_channels()
                raise _no_thread(error) from error

    def prepare_last_calls(self) -> None:
        """Opens the channels for `_last_unary` before the interpreter shuts down."""
        if self._channels and self.pid == os.getpid():
            # Opening them on demand would fail, because grpcio cannot import during shutdown.
            self._last_channels = {each.text: self.make_channel(each) for each in self.rotation.all}

    def _last_unary(self, endpoint: Endpoint, method: Method) -> Any:
        """Like `unary`, for calls from finalizers after the interpreter has killed all threads.

        Uses separate channels, because a killed thread may still hold a channel's lock.
        """
        self.check_usable()
        channel = self._last_channels.get(endpoint.text)
        if channel is None:
            raise ClientClosedError("the interpreter is shutting down")
        return method_on(channel, method)


def _no_thread(error: RuntimeError) -> UnavailableError:
    return UnavailableError(f"cannot start a thread: {error}")


def _answer_of(future: Any) -> Any:
    """Returns the response or the exception of a completed grpcio future."""
    if future.cancelled():
        return UnavailableError("the call was canceled")
    failure = future.exception()
    return future.result() if failure is None else failure
