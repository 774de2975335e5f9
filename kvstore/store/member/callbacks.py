"""Completion callbacks, which need neither a task nor a future, and an adapter for coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from kvstore.errors import EtcdError

type Done[T] = Callable[[T | None, EtcdError | None], None]
"""A callback that is called exactly once, with (value, None) or (None, error)."""


def converted[T, U](convert: Callable[[T], U], done: Done[U]) -> Done[T]:
    """Returns a callback that passes its value through `convert` to `done`."""
    return lambda value, error: done(None if value is None else convert(value), error)


async def awaited[T](
    begin: Callable[[Done[T]], None], abandoned: Callable[[T], None] | None = None
) -> T:
    """Calls `begin` with a callback, and returns the callback's value or raises its error.

    If the caller has been canceled, the value is passed to `abandoned` instead.
    """
    # An error that the future itself raised would form a reference cycle with this frame.
    outcome: asyncio.Future[tuple[T | None, EtcdError | None]]
    outcome = asyncio.get_running_loop().create_future()

    def done(value: T | None, error: EtcdError | None) -> None:
        if not outcome.done():
            outcome.set_result((value, error))
        elif error is None and abandoned is not None:
            abandoned(cast("T", value))

    begin(done)
    try:
        result, failure = await outcome
    except asyncio.CancelledError:
        if not outcome.cancelled():
            done(*outcome.result())
        raise
    if failure is not None:
        # Copy the error, so that the shared instance does not accumulate tracebacks.
        raise failure.copy()
    return cast("T", result)
