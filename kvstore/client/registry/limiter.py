"""A client-side rate limiter."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Self

from kvstore.client.registry.deadlines import timeout_s
from kvstore.client.registry.errors import RateLimitedError
from kvstore.client.transport.forks import reset_in_child

__all__ = ("RateLimiter", "RateLimitPermit")


class RateLimiter:
    """A limit on calls per second that can be shared between threads and event loops.

    Wrap each call in `with limiter.permit(): ...` or `async with`. Calls are spaced evenly.

    Args:
        per_s: Maximum calls per second; greater than 0.
        name: Name used in errors.
        burst: Number of calls that may start together after an idle period; at least 1.
        wait_s: Maximum seconds that a call may be delayed. The current `deadline` also applies.
        clock: Monotonic clock in seconds.
        sleep: Function that delays blocking calls.
    """

    def __init__(
        self,
        per_s: float,
        name: str = "",
        *,
        burst: int = 1,
        wait_s: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        if per_s <= 0 or burst < 1:
            raise ValueError(
                f"invalid rate limit: per_s must be positive and burst at least 1, not {per_s:g} "
                f"and {burst}"
            )
        self.name = name
        self.per_s = per_s
        self._early_s = (burst - 1) / per_s
        self._wait_s = wait_s
        self._clock = clock
        self._sleep = sleep
        self._next = clock()
        """The scheduled time of the next call. A burst may start up to `_early_s` before it."""
        self._lock = reset_in_child(threading.Lock())

    def permit(self) -> RateLimitPermit:
        """Returns a context manager that delays one call until the rate allows it.

        Entering it raises `RateLimitedError` immediately if the delay would be too long.
        """
        return RateLimitPermit(self)

    def _reserve(self) -> float:
        """Reserves the next slot and returns the delay until it. Raises RateLimitedError."""
        max_wait_s = timeout_s(self._wait_s, clock=self._clock) or 0.0
        with self._lock:
            now = self._clock()
            due = max(self._next, now)
            delay_s = max(due - self._early_s - now, 0.0)
            if delay_s > max_wait_s:
                name = f"rate limit {self.name}" if self.name else "rate limit"
                text = (
                    f"{name} of {self.per_s:g} calls per second exceeded; retry in {delay_s:.3g} s"
                )
                raise RateLimitedError(text, delay_s)
            self._next = due + 1 / self.per_s
            return delay_s


class RateLimitPermit:
    """A context manager that waits until the rate limiter allows one call."""

    __slots__ = ("_limiter",)

    def __init__(self, limiter: RateLimiter) -> None:
        self._limiter = limiter

    def __enter__(self) -> Self:
        if delay_s := self._limiter._reserve():
            self._limiter._sleep(delay_s)
        return self

    def __exit__(self, *failure: object) -> None:
        """Does nothing, because only the start of a call is limited."""

    async def __aenter__(self) -> Self:
        if delay_s := self._limiter._reserve():
            await asyncio.sleep(delay_s)
        return self

    async def __aexit__(self, *failure: object) -> None:
        """Does nothing, because only the start of a call is limited."""
