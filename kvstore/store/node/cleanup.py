"""Background removal of the records that extensions store, through ordinary writes.

A cleanup writes only if there is something to delete, and several members may run it at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvstore.errors import EtcdError
from kvstore.store.node.node import Node
from kvstore.store.node.peer_rpc import integer_of

_LOG = logging.getLogger(__name__)

_FIRST_DELAY_S: Final = 60.0
_INTERVAL_S: Final = 3600.0
_CLOCK_RPC: Final = "wall_clock"


@asynccontextmanager
async def cleaning_up(node: Node, cleanup: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Runs `cleanup` soon after the start, and then periodically."""

    async def wall_ms(_request: object) -> int:
        return node.wall_ms()

    async def run() -> None:
        await asyncio.sleep(_FIRST_DELAY_S)
        while True:
            try:
                await cleanup()
            except EtcdError as error:
                _LOG.debug("cannot delete expired records: %s", error)
            except Exception:
                _LOG.exception("cannot delete expired records")
            await asyncio.sleep(_INTERVAL_S)

    node.register_rpc(_CLOCK_RPC, wall_ms)
    task = asyncio.create_task(run(), name="cleanup")
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def earliest_clock_ms(node: Node) -> int:
    """Returns the earliest Unix time of the members that respond, so that one clock that is ahead
    deletes nothing early."""
    times = [node.wall_ms()]
    for member_id in node.connected_members:
        with suppress(EtcdError):  # Older versions do not serve this RPC.
            times.append(integer_of(await node.peer_rpc.call(member_id, _CLOCK_RPC, None)))
    return min(times)
