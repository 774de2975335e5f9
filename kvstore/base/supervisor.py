"""Starts, retries, reports and stops the background tasks of a member."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any, Final, Self

from prometheus_client import Counter

from kvstore.base.backoff import Backoff
from kvstore.base.tasks import cancel_and_wait
from kvstore.errors import EtcdError, detach

_LOG = logging.getLogger(__name__)

RETRY_MIN_S: Final = 0.1
RETRY_MAX_S: Final = 1.0
"""The range of the backoff. The maximum is short, because most failures end with an election."""
REPORT_INTERVAL_S: Final = 60.0
"""The minimum interval between log messages about the same failure of a task."""

type Work = Callable[[], Awaitable[object]]


class Supervisor:
    """Owns tasks, and nested scopes that can be stopped earlier.

    An `EtcdError`, such as a timeout without a leader, is an expected failure of a task. Any other
    exception is logged as an error with its traceback, and counted.

    A task inherits no context variables, so it never acts for the request that has started it.
    Leaving an `async with` block stops the supervisor.
    """

    def __init__(self, failures: Counter, prefix: str = "") -> None:
        """`failures` has one label, for the name of a task. `prefix` begins every such name."""
        self._failures = failures
        self._prefix = prefix
        self._is_stopped = False
        # These keep their order, so that the simulator can replay a shutdown.
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._scopes: list[Supervisor] = []
        self._logged_at: dict[tuple[str, str], float] = {}
        """When each recent failure was logged, by task name and error, oldest first."""

    def scope(self, name: str) -> Supervisor:
        """Returns a supervisor for one component. It stops with this one at the latest."""
        scope = Supervisor(self._failures, f"{self._prefix}{name}/")
        scope._is_stopped = self._is_stopped
        self._scopes = [each for each in self._scopes if not each._is_finished]
        self._scopes.append(scope)
        return scope

    def tasks(self) -> Iterator[asyncio.Task[None]]:
        """Yields the tasks of this supervisor, and then those of its scopes."""
        yield from self._tasks
        for scope in self._scopes:
            yield from scope.tasks()

    # ---- starting --------------------------------------------------------------------------

    def start(self, name: str, work: Work) -> asyncio.Task[None]:
        """Runs `work` in a task, and calls it again after every failure, until it returns.

        `name` becomes the label of a metric, so it must be a constant. Tasks may share a name.
        """
        name = self._prefix + name
        return self._create_task(name, self._run_with_retries(name, work))

    def start_once(self, name: str, work: Work) -> asyncio.Task[None]:
        """Like `start`, for work that must not be retried, because it may then be outdated."""
        name = self._prefix + name
        return self._create_task(name, self._run_once(name, work))

    @asynccontextmanager
    async def running(self, name: str, work: Work) -> AsyncIterator[None]:
        """Starts a task on entry. On exit, cancels it and waits until it has finished."""
        task = self.start(name, work)
        try:
            yield
        finally:
            await cancel_and_wait(task)

    def _create_task(self, name: str, run: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # Prometheus sees the first failure as an increase only if the series has been 0 before.
        self._failures.labels(name)
        task = asyncio.get_running_loop().create_task(run, name=name, context=Context())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self._is_stopped:
            task.cancel()
        return task

    # ---- failures --------------------------------------------------------------------------

    async def _run_with_retries(self, name: str, work: Work) -> None:
        loop = asyncio.get_running_loop()
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        task = asyncio.current_task()
        assert task is not None
        while True:
            started_at = loop.time()
            try:
                await work()
                return
            except asyncio.CancelledError as error:
                if task.cancelling():
                    raise
                self._report(name, error, "retrying")  # It has awaited something that was canceled.
            except Exception as error:
                if task.cancelling():  # Its cleanup has failed.
                    self._report(name, error, "stopping")
                    return
                self._report(name, error, "retrying")
            if loop.time() - started_at > RETRY_MAX_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())

    async def _run_once(self, name: str, work: Work) -> None:
        try:
            await work()
        except Exception as error:
            self._report(name, error, "not retrying")

    def _report(self, name: str, error: BaseException, next_step: str) -> None:
        message = "background task %r failed: %s; %s"
        if isinstance(error, EtcdError):
            detach(error)
            if self._is_report_due(name, error.message):
                _LOG.info(message, name, error.message, next_step)
        else:
            self._failures.labels(name).inc()
            if self._is_report_due(name, repr(error)):
                _LOG.error(message, name, repr(error), next_step, exc_info=error)

    def _is_report_due(self, name: str, error: str) -> bool:
        """Returns whether to log a failure now, and if so, records that."""
        now = asyncio.get_running_loop().time()
        logged_at = self._logged_at
        while logged_at and now - logged_at[oldest := next(iter(logged_at))] >= REPORT_INTERVAL_S:
            del logged_at[oldest]
        if (name, error) in logged_at:
            return False
        logged_at[name, error] = now
        return True

    # ---- stopping --------------------------------------------------------------------------

    def cancel(self) -> None:
        """Cancels all tasks without waiting for them. Tasks that are started later never run."""
        if self._is_stopped:
            return  # Another cancellation would interrupt the cleanup of a task.
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        for scope in self._scopes:
            scope.cancel()

    async def stop(self) -> None:
        """Cancels all tasks, and waits until they have finished. Idempotent."""
        self.cancel()
        await asyncio.gather(*self.tasks(), return_exceptions=True)

    @property
    def _is_finished(self) -> bool:
        return self._is_stopped and not any(self.tasks())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.stop()
