"""Runs recipe generators in the calling task."""

from __future__ import annotations

from typing import Any, cast

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.lease import AsyncLease
from kvstore.client.aio.platform import Signal
from kvstore.client.aio.watch import AsyncWatch
from kvstore.client.call import Unary
from kvstore.client.errors import (
    DeadlineError,
    LockTimeoutError,
    UnavailableError,
    WatchCompacted,
)
from kvstore.client.recipes.steps import (
    UNLIMITED,
    Bounded,
    Grant,
    Limits,
    RecipeGenerator,
    Revoke,
    RunInBackground,
    Sleep,
    Step,
    WaitChange,
    WaitDeleted,
)

__all__ = ("run_recipe",)


async def run_recipe[T](connection: AsyncConnection, generator: RecipeGenerator[T]) -> T:
    """Executes each step that the generator yields, and returns the generator's result."""
    try:
        step = next(generator)
        while True:
            try:
                step_result = await _run_step(connection, step, UNLIMITED)
            except BaseException as error:
                # Forward cancellation and Ctrl-C too, so that the generator can clean up.
                step = generator.throw(error)
            else:
                step = generator.send(step_result)
    except StopIteration as done:
        result: T = done.value
        return result


async def _run_step(connection: AsyncConnection, step: Step, limits: Limits) -> Any:
    if isinstance(step, Bounded):
        return await _run_step(connection, step.step, limits.joined(step.limits))
    stop_error = limits.reason()
    if stop_error is not None:
        raise stop_error
    try:
        match step:
            case Unary():
                return await connection.call(step, limits.deadline)
            case Grant():
                remaining_s = max(
                    min(limits.deadline - connection.clock(), connection.timeout_s), 0.0
                )
                return await AsyncLease(connection, ttl=step.ttl_s, timeout=remaining_s)._grant()
            case Revoke():
                return await cast("AsyncLease", step.lease)._revoke(limits.deadline)
            case RunInBackground():
                generator = step.program
                return connection.spawn(
                    lambda: run_recipe(connection, generator), "kvstore-cleanup"
                )
            case Sleep() | WaitDeleted() | WaitChange():
                closing = Limits(stops=(connection.closing,))
                return await _wait(connection, step, limits.joined(closing))
    except (DeadlineError, UnavailableError) as error:
        if connection.clock() < limits.deadline:
            raise
        raise LockTimeoutError("timed out waiting for the server", outcome=error.outcome) from error


async def _wait(
    connection: AsyncConnection, step: Sleep | WaitDeleted | WaitChange, limits: Limits
) -> None:
    """Returns when the expected change may have happened, or raises if a limit is reached."""
    remaining_s = limits.left_s(connection.clock())
    if isinstance(step, Sleep):
        woken = Signal()
        with limits.telling(woken.fire):
            await woken.wait_for(limits.reason, remaining_s)
    else:
        watch = AsyncWatch(connection, step.request())
        try:
            with limits.telling(watch._stop):
                if await watch.get(remaining_s) is not None:
                    return
        except WatchCompacted:
            return
        finally:
            watch._stop()
    raise limits.reason() or LockTimeoutError("timed out")
