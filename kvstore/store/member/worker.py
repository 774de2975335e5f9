"""Worker threads that run blocking jobs in order and report results on the event loop.

A member has four. One only writes the WAL, so that no copy can delay an fsync. One reads the WAL,
one writes and reads snapshot files, and one assembles large responses. The loop's default executor
is not used for critical work, because a library's blocked job there must not stall a write.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Protocol

Report = Callable[[Any, BaseException | None], None]


class Worker(Protocol):
    """A thread with a job queue. Callers limit the queue's length (one write, one copy)."""

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        """Queues `job`, and calls `report(value, error)` on the loop when it completes."""

    async def run[T](self, job: Callable[[], T]) -> T:
        """Runs `job` and returns its result. The job continues if the caller is canceled."""

    async def close(self) -> None:
        """Stops the thread after all queued jobs have completed."""


class ThreadWorker:
    """A `Worker` backed by a named thread."""

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Report] | None] = SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._worker = threading.Thread(target=self._work, name=name, daemon=True)
        self._worker.start()

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        self._jobs.put((job, report))

    async def run[T](self, job: Callable[[], T]) -> T:
        # A variable would form a reference cycle with the traceback of the future's error.
        return await self._start(job)

    def _start[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        future: asyncio.Future[T] = self._loop.create_future()

        def report(value: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(value)

        self.submit(job, report)
        return future

    async def close(self) -> None:
        try:
            await self.run(lambda: None)
        finally:
            self._jobs.put(None)

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, report = item
            value: Any = None
            error: BaseException | None = None
            try:
                value = job()
            # Report every error, because the loop decides how to handle it.
            except BaseException as raised:
                error = raised
            try:
                self._loop.call_soon_threadsafe(report, value, error)
            except RuntimeError:
                return
            # Release these now: they may be large, and the next job may not come for a long time.
            del item, job, report, value, error
