"""Concurrency primitives and gRPC transport for asyncio.

`kvstore.client.blocking.platform` provides the same names for threads. These two modules are
written by hand; `scripts/unasync.py` generates the rest of the blocking client from the asyncio
client.
"""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final, Self

import grpc

from kvstore.base.network.name_lookups import LOOKUPS
from kvstore.base.tasks import TaskSet
from kvstore.client.base import ConnectionBase, may_be_tls, unknown_if_write
from kvstore.client.call import Effect, Method, Unary
from kvstore.client.errors import ClientClosedError, KvError
from kvstore.client.logins import Metadata
from kvstore.client.threads import finite_timeout
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.forks import untrack_channel

__all__ = (
    "CLOSED_CHANNEL",
    "AsyncTransport",
    "Lock",
    "Signal",
    "Task",
    "Work",
    "acquire_within",
    "auto_start",
    "cancel",
    "current_task",
    "in_thread",
    "look_up",
    "time_limit",
    "run_concurrently",
)


type Task = asyncio.Task[None]
type Work = Callable[[], Coroutine[Any, Any, None]]
"""The function that a task runs."""

Lock = asyncio.Lock
"""A lock that may be held across an RPC."""

CLOSED_CHANNEL: Final = (asyncio.InvalidStateError, grpc.aio.UsageError)
"""The exceptions that grpc.aio raises when a channel or call has been closed."""


class Signal:
    """A condition variable for tasks.

    Its counterpart for threads must be held while the shared state is read or modified. An event
    loop runs one task at a time, so this version takes no lock.
    """

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: object) -> None:
        """Does nothing, because no lock is held."""

    def fire(self) -> None:
        """Wakes all waiters so that they check their conditions again."""
        waiters, self._waiters = self._waiters, set()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait(self, timeout: float | None = None) -> None:
        """Waits for the next `fire`, for at most `timeout` seconds.

        The caller must hold the signal, so that the version for threads misses no `fire`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._fired()

    async def wait_for(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Waits until `condition()` is true. Returns False after `timeout` seconds."""
        try:
            async with asyncio.timeout(finite_timeout(timeout)):
                while not condition():
                    await self._fired()
        except TimeoutError:
            return bool(condition())
        return True

    async def _fired(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            self._waiters.discard(waiter)


def auto_start[T](resource: T) -> T:
    """Returns `resource` unchanged: with asyncio it starts when it is awaited or entered."""
    return resource


def current_task() -> Task:
    """Returns the running task."""
    task = asyncio.current_task()
    assert task is not None
    return task


def cancel(task: Task | None) -> None:
    """Cancels a task started by `AsyncTransport.spawn`."""
    if task is not None:
        task.cancel()


async def acquire_within(lock: Lock, timeout_s: float) -> bool:
    """Acquires the lock. Returns False if that takes longer than `timeout_s` seconds."""
    try:
        async with asyncio.timeout(finite_timeout(timeout_s)):
            return await lock.acquire()
    except TimeoutError:
        return False


async def look_up[T](work: Callable[..., T], *args: object) -> T:
    """Calls a function that resolves names, in a thread that no other work waits for."""
    return await asyncio.get_running_loop().run_in_executor(LOOKUPS, work, *args)


async def in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a blocking function in a worker thread."""
    return await asyncio.to_thread(work, *args, **kwargs)


def time_limit(seconds: float | None) -> asyncio.Timeout:
    """Returns a context manager that cancels its body with TimeoutError after `seconds`."""
    return asyncio.timeout(seconds)


async def run_concurrently(functions: Iterable[Work], timeout_s: float) -> None:
    """Runs the functions concurrently and waits at most `timeout_s` seconds for them."""
    tasks = [asyncio.ensure_future(work()) for work in functions]
    if tasks:
        await asyncio.wait(tasks, timeout=timeout_s)


async def _connected(channel: Any, timeout_s: float | None) -> float | None:
    """Waits while a channel is connecting, and returns the rest of the timeout.

    A forked child continues to connect, and would also send a request that gRPC has queued.
    """
    if channel is None or channel.get_state() not in _CONNECTING:
        return timeout_s
    loop = asyncio.get_running_loop()
    started = loop.time()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while (state := channel.get_state(try_to_connect=True)) in _CONNECTING:
                await channel.wait_for_state_change(state)
    return None if timeout_s is None else timeout_s - (loop.time() - started)


_CONNECTING: Final = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


class AsyncTransport(ConnectionBase):
    """Owns a client's gRPC channels and background tasks."""

    uses_aio = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._tasks = TaskSet()
        self._shutdown_tasks = TaskSet()
        """Tasks that `close` waits for instead of canceling."""
        self._loop: asyncio.AbstractEventLoop | None = None

    def check_loop(self) -> None:
        """Raises ClientClosedError if the client has outlived the event loop of its first use."""
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        loop = self._loop = self._loop or running
        if loop is not None and not loop.is_running() and (running or loop.is_closed()):
            raise ClientClosedError(
                "cannot use an AsyncClient after its event loop has stopped; create a client in "
                "each event loop, or give the HTTP transport a function that creates one"
            )

    async def close(self) -> None:
        """Stops the background tasks and closes the channels. Idempotent."""
        if self.threads_gone:
            self.closed = True
            return  # the channels belong to the parent process
        with self.lock:
            self.closed = True
            channels, self._channels = list(self._channels.values()), {}
            self._callables.clear()  # they would keep grpc.aio running
        self.closing.trigger()
        for task in self._tasks:
            task.cancel()
        if tasks := self._tasks | self._shutdown_tasks:
            await asyncio.wait(tasks)
        for channel in channels:
            await channel.close()
            untrack_channel(channel)

    def spawn(self, work: Work, name: str) -> Task:
        """Runs `work` in a new task, which `close` cancels."""
        return self._tasks.spawn(work(), name)

    def signal_safe_starter(self, work: Work, name: str) -> Callable[[], None]:
        """Returns a function that starts `work` and is safe to call from a signal handler.

        `close` waits for the work to finish.
        """
        loop = asyncio.get_running_loop()

        def start() -> None:
            # A signal handler can interrupt the event loop anywhere, so only schedule a callback.
            if not loop.is_closed():
                loop.call_soon_threadsafe(lambda: self._shutdown_tasks.spawn(work(), name))

        return start

    async def join(self, task: Task | None) -> None:
        """Waits for a task started by `spawn`, unless called from that task."""
        if task is not None and task is not asyncio.current_task():
            await asyncio.wait((task,))

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def make_channel(self, endpoint: Endpoint) -> Any:
        self.check_loop()
        if endpoint.secure and self.tls.verify:
            return grpc.aio.secure_channel(
                endpoint.target, self.tls.credentials, self.options_for(endpoint)
            )
        return grpc.aio.insecure_channel(self.insecure_target(endpoint), self.options_for(endpoint))

    async def handle_failure(
        self, status: Any, endpoint: Endpoint, effect: Effect = Effect.READ
    ) -> KvError:
        """Like `failure`, but also probes the server if the error may be caused by TLS."""
        error = self.failure(status, endpoint, effect)
        return (
            await asyncio.to_thread(self.diagnose_tls, error, endpoint)
            if may_be_tls(error)
            else error
        )

    async def send(
        self, call: Unary[Any], endpoint: Endpoint, timeout_s: float | None, metadata: Metadata
    ) -> Any:
        """Sends one request and returns the response.

        Raises grpc.RpcError or ClientClosedError.
        """
        try:
            method = self.unary(endpoint, call.method)
            if call.effect is not Effect.READ:
                timeout_s = await _connected(self._channels.get(endpoint.text), timeout_s)
            return await method(call.request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.UsageError:  # the channel was closed concurrently
            raise ClientClosedError("the client is closed") from None
        except asyncio.CancelledError:
            # Closing a channel cancels its calls. Propagate the error only if this task itself was
            # canceled.
            task = asyncio.current_task()
            if not self.closed or task is None or task.cancelling():
                raise
            raise ClientClosedError(
                "the client was closed", outcome=unknown_if_write(call.effect)
            ) from None

    def send_nowait(
        self,
        call: Unary[Any],
        endpoint: Endpoint,
        timeout_s: float,
        metadata: Metadata,
        callback: Callable[[Any], None],
    ) -> None:
        """Sends one request without waiting; passes the response or exception to `callback`."""

        async def wait() -> None:
            try:
                response = await self.send(call, endpoint, timeout_s, metadata)
            except (grpc.RpcError, KvError) as failure:
                response = failure
            callback(response)

        self.spawn(wait, "kvstore-call")

    def open_stream(
        self,
        endpoint: Endpoint,
        method: Method,
        request: Any = None,
        *,
        kind: str = "unary_stream",
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Any:
        """Starts a call with a streaming response. The caller must cancel it when done.

        For a `stream_stream` call without a `request`, send messages with its `write` method.
        """
        return self.stream(endpoint, method, kind)(
            request, timeout=finite_timeout(timeout), metadata=metadata
        )
