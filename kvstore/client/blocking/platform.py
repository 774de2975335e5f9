"""What threads do in their own way: their start and end, waiting, and the channels of a client.

`kvstore.client.aio.platform` has the same names for tasks. So these two modules are written by
hand, and `scripts/unasync.py` makes the rest of the blocking client from the asyncio client.
"""

from __future__ import annotations

import atexit
import os
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar

import grpc

from kvstore.client.base import ConnectionBase, method_on
from kvstore.client.call import Effect, Method, Unary
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientClosedError, KvError, UnavailableError
from kvstore.client.greenlets import cooperate_with_gevent, is_patched, spawn_from_signal_handler
from kvstore.client.logins import Metadata
from kvstore.client.threads import Stream, close_channels, in_time, start_thread, wait_ended

__all__ = (
    "CLOSED_CHANNEL",
    "Lock",
    "Signal",
    "Thread",
    "Transport",
    "Work",
    "acquired",
    "begun",
    "cancel",
    "current_thread",
    "in_thread",
    "time_limit",
    "together",
)

P = ParamSpec("P")
T = TypeVar("T")

Thread: TypeAlias = threading.Thread
Work: TypeAlias = Callable[[], None]
"""What a thread does."""

Lock = threading.RLock
"""It is held during a call. The handler of a signal may interrupt the call, and make another."""

CLOSED_CHANNEL: Final = (ValueError,)
"""What grpcio raises on a channel that was closed meanwhile."""

current_thread = threading.current_thread


class Signal(threading.Condition):
    """Lets threads wait until a condition that other threads change has become true.

    A thread holds it while it looks at what it is about, or changes that.
    """

    def fire(self) -> None:
        """Something changed: every waiter looks at its condition again."""
        with self:
            self.notify_all()

    def wait_for(self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        """Return once `predicate()` holds, or when `timeout` seconds passed before."""
        with self:
            return super().wait_for(predicate, in_time(timeout))


def begun(thing: AbstractContextManager[T]) -> T:
    """`thing`, which begins here and not first when it is entered."""
    return thing.__enter__()


def cancel(thread: Thread | None) -> None:
    """A thread cannot be interrupted: it ends when it sees that it is to end."""


def acquired(lock: threading.RLock, within_s: float) -> bool:
    """Acquire the lock; False if it was not free within so many seconds."""
    return lock.acquire(timeout=min(max(within_s, 0.0), threading.TIMEOUT_MAX))


def in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Do what would block a loop: this thread may be blocked."""
    return work(*args, **kwargs)


def time_limit(seconds: float | None) -> AbstractContextManager[None]:
    """A thread cannot be interrupted, so what is inside keeps to its time by itself."""
    return nullcontext()


def together(works: Iterable[Work], within_s: float) -> None:
    """Do all of this at once; return when it is done, or after so many seconds."""
    wait_ended([start_thread(work, "kvstore-work") for work in works], within_s)


_open: weakref.WeakSet[Transport] = weakref.WeakSet()


@atexit.register
def _prepare_last_calls() -> None:
    for transport in list(_open):
        transport.prepare_last_calls()


class Transport(ConnectionBase):
    """The channels and the threads of one client."""

    def __post_init__(self) -> None:
        cooperate_with_gevent()
        super().__post_init__()
        self._threads: weakref.WeakSet[Thread] = weakref.WeakSet()
        self._last_channels: dict[str, Any] = {}
        self._over = threading.Event()
        self.closing.subscribe(self._over.set)
        _open.add(self)

    def close(self) -> None:
        """End everything that is under way; twice is fine."""
        if sys.is_finalizing():
            return  # there is nothing left to end, and nobody to wait for
        _open.discard(self)
        if self.deserted:
            self.closed = True
            return  # the channels belong to the parent process
        with self.lock:
            self.closed = True
            threads = list(self._threads)
        channels, self._channels = list(self._channels.values()), {}
        self.closing.ring()
        close_channels(channels)
        wait_ended(threads)

    def spawn(self, work: Work, name: str) -> Thread:
        """Begin `work` in a thread of its own, for whose end `close` waits.

        Raises UnavailableError if this machine has no thread left.
        """
        if sys.is_finalizing():
            raise ClientClosedError("the interpreter is ending, no thread can begin")
        try:
            thread = start_thread(work, name)
        except RuntimeError as error:
            raise _no_thread(error) from error
        with self.lock:
            self._threads.add(thread)
        return thread

    def starter(self, work: Work, name: str) -> Callable[[], None]:
        """What begins `work` from the handler of a signal."""

        def start() -> None:
            # Not in the handler: it has interrupted the main thread, which may hold a lock.
            if is_patched():
                spawn_from_signal_handler(work)
            else:
                start_thread(work, name)

        return start

    def join(self, thread: Thread | None) -> None:
        """Return when a thread that `spawn` has begun has ended; at once in that thread itself."""
        if thread is not None and not self.deserted:
            wait_ended((thread,))

    def pause(self, seconds: float) -> None:
        """Wait so long, or until the client is closed."""
        self._over.wait(seconds)

    def make_channel(self, endpoint: Endpoint) -> Any:
        if endpoint.secure and self.tls.verify:
            return grpc.secure_channel(endpoint.target, self.tls.credentials, self.options)
        return grpc.insecure_channel(self.plain_target(endpoint), self.options)

    def failed(self, status: Any, endpoint: Endpoint, effect: Effect = Effect.READ) -> KvError:
        """As `failure`; asks the server why there is no connection, if that may be due to TLS."""
        error = self.failure(status, endpoint, effect)
        return error if sys.is_finalizing() else self.explained(error, endpoint)

    def answer(
        self, call: Unary[Any], endpoint: Endpoint, timeout_s: float | None, metadata: Metadata
    ) -> Any:
        """The answer to one request. Raises grpc.RpcError or ClientClosedError."""
        unary = self._last_unary if sys.is_finalizing() else self.unary
        try:
            return unary(endpoint, call.method)(call.request, timeout=timeout_s, metadata=metadata)
        except ValueError:  # what grpcio raises on a channel that was closed meanwhile
            if not self.closed:
                raise
            raise ClientClosedError("the client is closed") from None

    def ask(
        self,
        call: Unary[Any],
        endpoint: Endpoint,
        timeout_s: float,
        metadata: Metadata,
        answered: Callable[[Any], None],
    ) -> None:
        """Send one request and return. `answered` is called with the answer or its exception.

        Raises KvError if the request cannot be sent. No thread of ours waits for the answer.
        """
        try:
            future = self.begin(
                lambda: self.unary(endpoint, call.method).future(
                    call.request, timeout=timeout_s, metadata=metadata
                )
            )
        except ValueError:  # what grpcio raises on a channel that was closed meanwhile
            raise ClientClosedError("the client is closed") from None
        future.add_done_callback(lambda done: answered(_answer_of(done)))

    def streamed(
        self,
        endpoint: Endpoint,
        method: Method,
        request: Any = None,
        *,
        kind: str = "unary_stream",
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Stream:
        """A call whose answers are a stream; their reader cancels the call at the end.

        A `stream_stream` without a `request` sends what is given to its `write`.
        """
        requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        sent = iter(requests.get, None) if request is None else request
        try:
            call = self.begin(
                lambda: self.stream(endpoint, method, kind)(
                    sent, timeout=in_time(timeout), metadata=metadata
                )
            )
        except BaseException:
            requests.put(None)  # a thread of grpcio may wait for it already
            raise
        return Stream(call, requests)

    def begin(self, call: Callable[[], T]) -> T:
        """Make a call that grpcio serves in a thread. Raises UnavailableError as `spawn` does."""
        try:
            return call()
        except RuntimeError as error:
            self._leave_channels()  # grpcio takes the thread for started, and waits for it
            raise _no_thread(error) from error

    def prepare_last_calls(self) -> None:
        """Open what `_last_unary` needs, while that is still possible."""
        if self._channels and self.pid == os.getpid():
            # Not when they are needed: grpcio imports as it goes, which is not possible then.
            self._last_channels = {each.text: self.make_channel(each) for each in self.rotation.all}

    def _last_unary(self, endpoint: Endpoint, method: Method) -> Any:
        """As `unary`, for what finalizers call when the interpreter has killed all threads.

        Over other channels: a thread may have been killed while it held a lock of a channel.
        """
        self.check_usable()
        channel = self._last_channels.get(endpoint.text)
        if channel is None:
            raise ClientClosedError("the interpreter is ending")
        return method_on(channel, method)


def _no_thread(error: RuntimeError) -> UnavailableError:
    return UnavailableError(f"no thread can be started here: {error}")


def _answer_of(future: Any) -> Any:
    """What a future of grpcio that is done has: the answer, or the exception."""
    if future.cancelled():
        return UnavailableError("the call was canceled")
    failure = future.exception()
    return future.result() if failure is None else failure
