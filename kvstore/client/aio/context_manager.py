"""Base classes for the asyncio client's context managers."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Self

from kvstore.client.errors import preserve_error

__all__ = ("AutoStarted", "ContextManagerBase")


class ContextManagerBase:
    """A context manager that calls `_on_enter` on entry and always calls `_on_exit` on exit."""

    async def _on_enter(self) -> object:
        """Runs on entry. Overrides must do nothing if the object is already active."""

    async def _on_exit(self) -> object:
        raise AssertionError(f"{type(self).__name__} must override this method")

    async def __aenter__(self) -> Self:
        await self._on_enter()
        return self

    async def __aexit__(self, kind: object, failure: object, trace: object) -> None:
        with preserve_error(failure):
            await self._on_exit()


class AutoStarted(ContextManagerBase):
    """A context manager that the client starts on the caller's behalf.

    With asyncio, it starts when it is awaited or entered.
    """

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()
