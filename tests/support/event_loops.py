"""Runs coroutine tests, by default in simulated time.

Under `on_loop`, only timers advance the clock, and they fire as soon as the loop is idle.
Computation, executor jobs and members' disk writes take no time, so a slow or paused host changes
nothing. Both ends of each socket must be on the loop. A test that waits for anything else, such as
a process, a thread or grpcio, needs `in_real_time`, and the loop says so when it notices one.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import wraps
from queue import SimpleQueue
from typing import Any, NoReturn

from kvstore.frontends.dns import time_budget
from kvstore.frontends.dns.time_budget import TimeBudget
from kvstore.store.member import worker
from kvstore.store.member.host import OsHost
from kvstore.store.storage.lmdb import store as lmdb_store

Test = Callable[..., Coroutine[Any, Any, None]]

SIMULATED_LIMIT_S = 600.0
REAL_LIMIT_S = 90.0
"""Shorter than pytest's timeout, whose traceback would not show where the test waits."""
_ROUNDING_S = 1e-8
"""Keeps a rounding error, which depends on the host's uptime, from making a timer early."""


def on_loop(test: Test, limit_s: float = SIMULATED_LIMIT_S) -> Callable[..., None]:
    """Runs a coroutine test in simulated time."""

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        _run_test(run_simulated, test(*args, **kwargs), limit_s)

    return run


def in_real_time(
    reason: str, limit_s: float = REAL_LIMIT_S
) -> Callable[[Test], Callable[..., None]]:
    """Runs a coroutine test on asyncio's own loop. `reason` says why `on_loop` cannot."""
    assert isinstance(reason, str), 'in_real_time lacks a reason; write @in_real_time("...")'

    def decorate(test: Test) -> Callable[..., None]:
        @wraps(test)
        def run(*args: Any, **kwargs: Any) -> None:
            _run_test(asyncio.run, test(*args, **kwargs), limit_s)

        return run

    return decorate


def _run_test(run: Callable[..., None], test: Coroutine[Any, Any, None], limit_s: float) -> None:
    """Also fails the test if a callback or a task raises an exception that nothing handles."""
    unhandled: list[dict[str, Any]] = []
    tasks: weakref.WeakSet[asyncio.Task] = weakref.WeakSet()

    def record(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # grpcio's loops share one queue, which can still hold an event for an earlier test's loop.
        if "PollerCompletionQueue" not in context["message"]:
            unhandled.append(context)
        loop.default_exception_handler(context)

    def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task:
        tasks.add(task := asyncio.Task(work, loop=loop, **options))
        return task

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(record)
        asyncio.get_running_loop().set_task_factory(create_task)
        await asyncio.wait_for(test, limit_s)

    run(main())
    # asyncio reports a task in a reference cycle only when the garbage collector finds it.
    unhandled += [{"task": task} for task in tasks if task._log_traceback]
    assert not unhandled, f"unhandled exception in the event loop: {unhandled[0]}"


def run_simulated[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, in simulated time."""
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        loop, result = runner.get_loop(), runner.run(main)
    assert isinstance(loop, SimulatedLoop)
    assert not loop.foreign_work, _needs_real_time(loop.foreign_work)
    return result


def _needs_real_time(what: str) -> str:
    return f'simulated time does not wait for {what}; mark the test with @in_real_time("reason")'


class _Selector(selectors.DefaultSelector):
    """Advances the loop's clock instead of waiting for a timer."""

    def __init__(self, loop: SimulatedLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None or timeout <= 0 or self._loop.jobs:
            return super().select(timeout)
        ready = super().select(0)
        if not ready:
            self._loop.skip(timeout + _ROUNDING_S)
        return ready


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop in simulated time. See the module docstring."""

    def __init__(self) -> None:
        self.jobs = 0
        """The number of thread jobs whose completion the loop has not seen yet."""
        self.hosts = 0
        self.skipped_s = 0.0
        self.foreign_work = ""
        """What ran outside the loop while time was skipped, and so raced the loop's timers."""
        self._own_threads = set(threading.enumerate())
        self._started = time.monotonic()
        self._counts_real_time = False
        self._thread_count = len(self._own_threads)
        super().__init__(_Selector(self))

    def time(self) -> float:
        return (time.monotonic() if self._counts_real_time else self._started) + self.skipped_s

    def count_real_time(self) -> None:
        """From now on, real time advances the clock too. For tests that block a job until a timer
        fires, or that measure how long the loop is busy. A slow host affects them."""
        self.skipped_s -= time.monotonic() - self._started
        self._counts_real_time = True

    def skip(self, duration_s: float) -> None:
        """Advances the clock. Called from a callback, it simulates a stall of the loop."""
        self.skipped_s += duration_s
        if threading.active_count() != self._thread_count:
            self._thread_count = threading.active_count()
            for thread in set(threading.enumerate()) - self._own_threads:
                # A thread loses its target when it ends.
                if (work := vars(thread).get("_target")) and "ThreadWorker" not in repr(work):
                    self.foreign_work = f"the thread {thread.name!r}"

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        before = set(threading.enumerate())
        future = super().run_in_executor(executor, func, *args)
        self._own_threads |= set(threading.enumerate()) - before
        self.jobs += 1
        future.add_done_callback(self._on_job_done)
        return future

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        self.jobs += 1
        await super().shutdown_default_executor(*timeout)
        self.jobs -= 1

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        if "PollerCompletionQueue" in repr(callback):
            self.foreign_work = "grpcio"
        super().add_reader(fd, callback, *args)

    def _make_socket_transport(self, sock: socket.socket, *args: Any, **kwargs: Any) -> Any:
        """Disables Nagle's algorithm, which would hold data back until a real timer fires."""
        with suppress(OSError):  # not a TCP socket
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return super()._make_socket_transport(sock, *args, **kwargs)

    async def _make_subprocess_transport(self, *_: Any, **__: Any) -> NoReturn:
        raise AssertionError(_needs_real_time("a process"))

    def _on_job_done(self, _: object) -> None:
        self.jobs -= 1


class _CountedJobs(SimpleQueue):
    """The queue of a `ThreadWorker`. Simulated time stands still until its jobs have ended."""

    _is_closed = False

    def put(self, item: tuple[Callable[[], Any], worker.Report] | None) -> None:
        loop = asyncio._get_running_loop()
        self._is_closed |= item is None
        if self._is_closed or not isinstance(loop, SimulatedLoop):
            super().put(item)
            return
        job, report = item

        def on_done(value: Any, error: BaseException | None) -> None:
            loop.jobs -= 1
            report(value, error)

        loop.jobs += 1
        super().put((job, on_done))


class _CountedExecutor(ThreadPoolExecutor):
    """The thread of the store's long commits. Simulated time stands still during them."""

    def submit[T](self, job: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        loop, before = asyncio._get_running_loop(), set(threading.enumerate())
        future = super().submit(job, *args, **kwargs)
        if isinstance(loop, SimulatedLoop):
            loop._own_threads |= set(threading.enumerate()) - before
            loop.jobs += 1
            # The only thread runs this after the job's callbacks.
            super().submit(loop.call_soon_threadsafe, loop._on_job_done, None)
        return future


# Unlike methods, these names can be replaced in the compiled build too.
worker.SimpleQueue = _CountedJobs
lmdb_store.ThreadPoolExecutor = _CountedExecutor


def _refill_in_simulated_time(clock: Callable[[], float], *args: Any, **kwargs: Any) -> TimeBudget:
    """Replaces the DNS scheduler's budgets, which would stay empty while it sleeps in no time."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, SimulatedLoop):
        return TimeBudget(lambda: clock() + loop.skipped_s, *args, **kwargs)
    return TimeBudget(clock, *args, **kwargs)


time_budget.TimeBudget = _refill_in_simulated_time


class SimulatedHost(OsHost):
    """The host of a member on a `SimulatedLoop`."""

    def __init__(self) -> None:
        """Must be called on the loop."""
        super().__init__()
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        self._loop = loop
        loop.hosts += 1
        self._rng.seed(loop.hosts)  # the same election timeouts in every run

    def wall_s(self) -> float:
        return super().wall_s() + self._loop.skipped_s
