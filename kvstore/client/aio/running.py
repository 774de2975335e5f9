"""Runs recipe generators in the calling task."""

from __future__ import annotations

from typing import Any, TypeVar, cast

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
    Idle,
    Later,
    Limits,
    Program,
    Revoke,
    Step,
    WaitChange,
    WaitDeleted,
)

__all__ = ("run_program",)

T = TypeVar("T")


async def run_program(connection: AsyncConnection, program: Program[T]) -> T:
    """Executes each step that the generator yields, and returns the generator's result."""
    try:
        step = next(program)
        while True:
            try:
                answer = await _do(connection, step, UNLIMITED)
            except BaseException as error:
                # Forward cancellation and Ctrl-C too, so that the generator can clean up.
                step = program.throw(error)
            else:
                step = program.send(answer)
    except StopIteration as done:
        result: T = done.value
        return result


async def _do(connection: AsyncConnection, step: Step, limits: Limits) -> Any:
    if isinstance(step, Bounded):
        return await _do(connection, step.step, limits.joined(step.limits))
    why = limits.reason()
    if why is not None:
        raise why
    try:
        match step:
            case Unary():
                return await connection.call(step, limits.deadline)
            case Grant():
                left_s = max(min(limits.deadline - connection.clock(), connection.timeout_s), 0.0)
                return await AsyncLease(connection, ttl=step.ttl_s, timeout=left_s)._grant()
            case Revoke():
                return await cast("AsyncLease", step.lease)._revoke(limits.deadline)
            case Later():
                program = step.program
                return connection.spawn(lambda: run_program(connection, program), "kvstore-cleanup")
            case Idle() | WaitDeleted() | WaitChange():
                closing = Limits(stops=(connection.closing,))
                return await _wait(connection, step, limits.joined(closing))
    except (DeadlineError, UnavailableError) as error:
        if connection.clock() < limits.deadline:
            raise
        raise LockTimeoutError("timed out waiting for the server", outcome=error.outcome) from error


async def _wait(
    connection: AsyncConnection, step: Idle | WaitDeleted | WaitChange, limits: Limits
) -> None:
    """Returns when the expected change may have happened, or raises if a limit is reached."""
    left_s = limits.left_s(connection.clock())
    if isinstance(step, Idle):
        woken = Signal()
        with limits.telling(woken.fire):
            await woken.wait_for(limits.reason, left_s)
    else:
        watch = AsyncWatch(connection, step.request())
        try:
            with limits.telling(watch._stop):
                if await watch.get(left_s) is not None:
                    return
        except WatchCompacted:
            return
        finally:
            watch._stop()
    raise limits.reason() or LockTimeoutError("timed out")
