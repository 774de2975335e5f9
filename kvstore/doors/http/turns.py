"""Time slicing for long responses, so that they do not block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from time import perf_counter
from typing import Final, TypeVar

__all__ = ("TURN_S", "Turn", "in_turns")

T = TypeVar("T")

TURN_S: Final = 0.002
"""How long a handler may run before yielding to the event loop."""


class Turn:
    """One time slice of a long computation. At each safe point, write `if turn.due: await
    turn.pause()`."""

    def __init__(self) -> None:
        self._ends = 0.0
        self.begin()

    def begin(self) -> None:
        """Starts a new time slice."""
        self._ends = perf_counter() + TURN_S

    @property
    def due(self) -> bool:
        """Whether the time slice has expired."""
        return perf_counter() > self._ends

    async def pause(self) -> None:
        """Yields to the event loop and starts a new time slice."""
        await asyncio.sleep(0)
        self.begin()


async def in_turns(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterates over `items`, yielding to the event loop whenever the time slice expires."""
    turn = Turn()
    for item in items:
        yield item
        if turn.due:
            await turn.pause()
