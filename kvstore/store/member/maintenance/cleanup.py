"""Background removal of the records that extensions store, through ordinary writes.

A cleanup writes only if there is something to delete, and several members may run it at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

from kvstore.store.member.member import Member

_FIRST_DELAY_S: Final = 60.0
_INTERVAL_S: Final = 3600.0


def cleaning_up(
    member: Member, name: str, cleanup: Callable[[], Awaitable[None]]
) -> AbstractAsyncContextManager[None]:
    """Runs `cleanup` soon after the start or a failure, and then periodically."""

    async def run() -> None:
        await asyncio.sleep(_FIRST_DELAY_S)
        while True:
            await cleanup()
            await asyncio.sleep(_INTERVAL_S)

    return member.supervisor.running(name, run)
