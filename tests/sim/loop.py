"""An asyncio event loop driven by the simulator, without real time, sockets or threads.

Each loop belongs to one process incarnation and uses that process's clock. When stepped, it runs
ready callbacks in FIFO order. After the process dies, nothing runs and new callbacks are ignored,
as after a SIGKILL.
"""

from __future__ import annotations

import asyncio
import heapq
import warnings
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

__all__ = ("SimLoop",)

_CLOCK_GRAIN_S = 1e-9
_THREAD_S = 1e-3
_TASKS_SWEPT_AT = 256
_CLOSE_ATTEMPTS = 50


class SimLoop(asyncio.AbstractEventLoop):
    """The subset of the event loop API that servers use, excluding I/O."""

    def __init__(
        self,
        clock: Callable[[], float],
        on_scheduled: Callable[[], None],
        failed: Callable[[str, BaseException | None], None],
    ) -> None:
        """Creates a loop. `clock()` returns seconds, `on_scheduled()` is called when work is
        scheduled, and `failed(what, error)` on an unhandled exception."""
        self.time = clock  # type: ignore[method-assign]
        self._on_scheduled = on_scheduled
        self._failed = failed
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timers_made = 0
        self._tasks: list[asyncio.Task[Any]] = []
        self._sweep_tasks_at = _TASKS_SWEPT_AT
        self._in_iteration = False
        self.dead = False

    # ---- interface for the simulator

    @property
    def busy(self) -> bool:
        """Whether a callback is ready to run."""
        return bool(self._ready)

    def next_due(self) -> float | None:
        """Returns the process clock time of the next timer, or None if there is none."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        return timers[0][0] if timers else None

    def run_once(self) -> bool:
        """Runs due timers and ready callbacks. Returns whether there were any."""
        ready, timers = self._ready, self._timers
        if timers:
            now = self.time() + _CLOCK_GRAIN_S
            while timers and timers[0][0] <= now:
                handle = heapq.heappop(timers)[2]
                if not handle._cancelled:
                    ready.append(handle)
        count = len(ready)
        if not count:
            return False
        self._in_iteration = True
        asyncio._set_running_loop(self)
        try:
            for _ in range(count):
                handle = ready.popleft()
                if handle._cancelled:
                    continue
                try:
                    handle._context.run(handle._callback, *handle._args)
                except BaseException as error:
                    if not self.dead:
                        self._failed(f"in {handle!r}", error)
                if self.dead:
                    break
        finally:
            asyncio._set_running_loop(None)
            self._in_iteration = False
        return True

    def die(self) -> None:
        """Stops the loop permanently and drops all scheduled work."""
        self.dead = True
        self._ready.clear()
        self._timers.clear()

    def dispose(self) -> None:
        """Closes a dead loop's tasks without warnings or side effects."""
        assert self.dead, "only a dead loop can be disposed of"
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            if task.done():
                continue
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with warnings.catch_warnings():
                # Suppress warnings about coroutines that were never awaited.
                warnings.simplefilter("ignore", RuntimeWarning)
                for _ in range(_CLOSE_ATTEMPTS):  # each `finally` that awaits defeats one close()
                    try:
                        task.get_coro().close()
                    except BaseException:
                        continue
                    break

    # ---- asyncio interface

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self.dead:
            self._ready.append(handle)
            if not self._in_iteration:
                self._on_scheduled()
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if not self.dead:
            self._timers_made += 1
            heapq.heappush(self._timers, (when, self._timers_made, handle))
            if not self._in_iteration:
                self._on_scheduled()
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Does nothing. Canceled timers are skipped when they come due."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        if len(self._tasks) >= self._sweep_tasks_at:
            self._tasks = [each for each in self._tasks if not each.done()]
            self._sweep_tasks_at = 2 * len(self._tasks) + _TASKS_SWEPT_AT
        self._tasks.append(task)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._in_iteration

    def is_closed(self) -> bool:
        return self.dead

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.dead:
            self._failed(str(context.get("message", "")), context.get("exception"))

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        """Runs `func` at a single simulated instant. Work that uses the disk needs a Worker
        instead."""
        future = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.call_later(_THREAD_S, work)
        return future
