"""A fake event loop with a manually advanced clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from typing import Any


class Handle:
    """A scheduled call."""

    def __init__(self, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.call, self.args, self.canceled = call, args, False

    def cancel(self) -> None:
        self.canceled = True


class HandLoop:
    """The scheduling methods of an event loop, driven by `run`."""

    def __init__(self) -> None:
        self.now = 100.0
        self._due: list[tuple[float, int, Handle]] = []
        self._order = count()

    def time(self) -> float:
        return self.now

    def call_soon(self, call: Callable[..., None], *args: Any) -> None:
        self.call_later(0, call, *args)

    def call_later(self, delay_s: float, call: Callable[..., None], *args: Any) -> Handle:
        handle = Handle(call, args)
        heapq.heappush(self._due, (self.now + delay_s, next(self._order), handle))
        return handle

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._due and self._due[0][0] <= end:
            self.now, _, handle = heapq.heappop(self._due)
            if not handle.canceled:
                handle.call(*handle.args)
        self.now = end
