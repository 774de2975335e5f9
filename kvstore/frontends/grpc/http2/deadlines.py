"""Tracks the deadlines of many calls with a single timer.

Deadlines are grouped into coarse buckets, so adding and removing a call is cheap.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvstore.frontends.grpc.http2 import limits


class Expirable(Protocol):
    """A call that has a deadline."""

    def expire(self) -> None:
        """Called when the deadline has passed."""


Bucket = dict[int, Expirable]
"""Calls whose deadlines fall in the same time step, keyed by `id()`."""


class Deadlines:
    """Expires calls up to one step late, and never early. `schedule(delay,
    function)` sets a timer."""

    def __init__(
        self,
        clock: Callable[[], float],
        schedule: Callable[[float, Callable[[], None]], object],
        step_s: float = limits.DEADLINE_STEP_S,
    ) -> None:
        self._clock = clock
        self._schedule = schedule
        self._step_s = step_s
        self._buckets: dict[int, Bucket] = {}
        self._timer_running = False

    def add(self, call: Expirable, seconds: float) -> Bucket:
        """Adds a call that expires in `seconds`. Returns the bucket to pass to `remove`."""
        number = int((self._clock() + seconds) / self._step_s) + 1
        bucket = self._buckets.setdefault(number, {})
        bucket[id(call)] = call
        if not self._timer_running:
            self._timer_running = True
            self._schedule(self._step_s, self._tick)
        return bucket

    @staticmethod
    def remove(call: Expirable, bucket: Bucket) -> None:
        """Removes a call that completed before its deadline."""
        bucket.pop(id(call), None)

    def _tick(self) -> None:
        now = int(self._clock() / self._step_s)
        for number in [number for number in self._buckets if number <= now]:
            for call in list(self._buckets.pop(number).values()):
                call.expire()
        for number in [number for number, bucket in self._buckets.items() if not bucket]:
            del self._buckets[number]
        self._timer_running = bool(self._buckets)
        if self._timer_running:
            self._schedule(self._step_s, self._tick)
