"""Base classes for the asyncio client's context managers."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Self

from kvstore.client.leaving import leaving

__all__ = ("Begun", "Entered")


class Entered:
    """A context manager that calls `_come` on entry and always calls `_go` on exit."""

    async def _come(self) -> object:
        """Runs on entry. Overrides must do nothing if the object is already active."""

    async def _go(self) -> object:
        raise AssertionError(f"{type(self).__name__} must override this method")

    async def __aenter__(self) -> Self:
        await self._come()
        return self

    async def __aexit__(self, kind: object, failure: object, trace: object) -> None:
        with leaving(failure):
            await self._go()


class Begun(Entered):
    """A context manager that the client starts on the caller's behalf.

    With asyncio, it starts when it is awaited or entered.
    """

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()
