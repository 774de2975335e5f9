"""A fake event loop with a manually advanced clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from typing import Any


class HandLoop:
    """The scheduling methods of an event loop, driven by `run`."""

    def __init__(self) -> None:
        self.now = 100.0
        self._due: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = count()

    def time(self) -> float:
        return self.now

    def call_soon(self, call: Callable[..., None], *args: Any) -> None:
        self.call_later(0, call, *args)

    def call_later(self, delay_s: float, call: Callable[..., None], *args: Any) -> None:
        heapq.heappush(self._due, (self.now + delay_s, next(self._order), call, args))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._due and self._due[0][0] <= end:
            self.now, _, call, args = heapq.heappop(self._due)
            call(*args)
        self.now = end
