"""Deadlines that propagate to nested calls.

    with deadline(2.0):
        stub.Charge(request, timeout=timeout_s())    # gRPC propagates it to the server
        urlopen(url, timeout=timeout_s(at_most=0.5))

The deadline is stored in a context variable, so it applies to the current thread, or to the current
task and the tasks that it starts.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import overload

from kvstore.client.errors import DeadlineError

__all__ = ("deadline", "deadline_at", "timeout_s")

_current_deadline: ContextVar[float] = ContextVar("kvstore_deadline", default=math.inf)


@contextmanager
def deadline(
    seconds: float | None, *, clock: Callable[[], float] = time.monotonic
) -> Iterator[None]:
    """Sets a deadline for a `with` block. It can shorten an enclosing deadline but not extend it.

    Args:
        seconds: Time limit of the block, or None to keep the enclosing deadline.
        clock: Monotonic clock in seconds.
    """
    token = _current_deadline.set(deadline_at(seconds, clock=clock))
    try:
        yield
    finally:
        _current_deadline.reset(token)


def deadline_at(
    seconds: float | None = None, *, clock: Callable[[], float] = time.monotonic
) -> float:
    """Returns the earlier of the current deadline and `seconds` from now, as a time on `clock`."""
    current = _current_deadline.get()
    return current if seconds is None else min(current, clock() + seconds)


@overload
def timeout_s(at_most: float, *, clock: Callable[[], float] = ...) -> float: ...
@overload
def timeout_s(
    at_most: float | None = None, *, clock: Callable[[], float] = ...
) -> float | None: ...
def timeout_s(
    at_most: float | None = None, *, clock: Callable[[], float] = time.monotonic
) -> float | None:
    """Returns the time until the current deadline, for use as the timeout of a call.

    Args:
        at_most: Upper limit on the result.
        clock: Monotonic clock in seconds.

    Returns:
        The remaining seconds, or None if there is neither a deadline nor `at_most`.

    Raises:
        DeadlineError: The deadline has passed.
    """
    now = clock()
    remaining_s = _current_deadline.get() - now
    if remaining_s <= 0:
        raise DeadlineError("the deadline has passed")
    if at_most is not None:
        return min(remaining_s, at_most)
    return None if math.isinf(remaining_s) else remaining_s
