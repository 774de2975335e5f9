"""An event loop that skips idle time.

Timers fire immediately, in order and at the correct loop time. While a thread or executor job is
running, time passes normally, so no timeout overtakes a disk write. Both ends of a socket must be
on this loop.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable
from typing import Any

from kvstore.store.node.host import OsHost
from kvstore.store.node.threads import Report, ThreadWorker

__all__ = ("LeapingHost", "LeapingLoop")


class _Leaps(selectors.DefaultSelector):
    """A selector that blocks only for sockets and threads."""

    working = 0
    """The number of thread jobs whose completion the loop has not seen yet."""
    leapt_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None or timeout <= 0 or self.working:
            return super().select(timeout)
        ready = super().select(0)
        if not ready:
            self.leapt_s += timeout
        return ready


class LeapingLoop(asyncio.SelectorEventLoop):
    """An event loop that skips idle time. See the module docstring."""

    def __init__(self) -> None:
        self.leaps = _Leaps()
        self._real_time: Callable[[], float] = super().time
        super().__init__(self.leaps)

    def time(self) -> float:
        return self._real_time() + self.leaps.leapt_s

    def ignore_real_time(self) -> None:
        """From now on only leaps advance the clock, so that a slow host changes no duration."""
        now = self._real_time()
        self._real_time = lambda: now

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        self.leaps.working += 1
        future = super().run_in_executor(executor, func, *args)
        future.add_done_callback(self._on_job_done)
        return future

    def _on_job_done(self, _: object) -> None:
        self.leaps.working -= 1


class _Worker:
    """A worker thread whose jobs keep the loop from skipping time."""

    def __init__(self, name: str, leaps: _Leaps) -> None:
        self._thread = ThreadWorker(name)
        self._leaps = leaps

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        def on_done(value: Any, error: BaseException | None) -> None:
            self._leaps.working -= 1
            report(value, error)

        self._leaps.working += 1
        self._thread.submit(job, on_done)

    async def run(self, job: Callable[[], Any]) -> Any:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        def report(value: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(value)

        self.submit(job, report)
        return await future

    async def close(self) -> None:
        self._leaps.working += 1
        await self._thread.close()
        self._leaps.working -= 1


class LeapingHost(OsHost):
    """The host of a member on a `LeapingLoop`."""

    def __init__(self) -> None:
        """Must be called on the loop."""
        super().__init__()
        loop = asyncio.get_running_loop()
        assert isinstance(loop, LeapingLoop)
        self._leaps = loop.leaps

    def worker(self, name: str) -> _Worker:
        return _Worker(name, self._leaps)

    def wall_s(self) -> float:
        return super().wall_s() + self._leaps.leapt_s

    def expect_writes(self, wal_idle: Callable[[], bool]) -> None:
        """Disables busy polling."""
