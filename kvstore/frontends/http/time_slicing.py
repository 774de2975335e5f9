"""Time slicing for long responses, so that they do not block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Generator, Iterable
from time import perf_counter
from typing import Final

TIME_SLICE_S: Final = 0.002
"""How long a handler may run before yielding to the event loop."""


class TimeSlice:
    """One time slice of a long computation. At each safe point, call `yield_to_loop` if it has
    `expired`."""

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        """Starts a new time slice."""
        self._deadline = perf_counter() + TIME_SLICE_S

    @property
    def expired(self) -> bool:
        """Whether the time slice has expired."""
        return perf_counter() > self._deadline

    async def yield_to_loop(self) -> None:
        """Yields to the event loop and starts a new time slice."""
        await asyncio.sleep(0)
        self.restart()


async def time_sliced[T](
    items: Iterable[T], time_slice: TimeSlice | None = None
) -> AsyncIterator[T]:
    """Iterates over `items`, yielding to the event loop whenever the time slice expires."""
    time_slice = time_slice or TimeSlice()
    for item in items:
        yield item
        if time_slice.expired:
            await time_slice.yield_to_loop()


async def run_sliced[T](job: Generator[None, None, T]) -> T:
    """Runs a generator that yields at its safe points, and returns its result."""
    time_slice = TimeSlice()
    try:
        while True:
            next(job)
            if time_slice.expired:
                await time_slice.yield_to_loop()
    except StopIteration as stop:
        result: T = stop.value
        return result
