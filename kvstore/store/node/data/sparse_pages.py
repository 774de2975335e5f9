"""Measures the space that a store loses to partly filled pages.

Revisions are stored in the order of their writes, so a compaction can leave three quarters of each
page empty, and no later write fills it. Only a defragmentation does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.store.node.limits import DEAD_SCAN_DELAY_S
from kvstore.store.node.member import MemberCore


async def measure_sparse_bytes(core: MemberCore, stop: Callable[[], bool] = lambda: False) -> None:
    """Sets the state machine's `sparse_bytes`, unless the store is replaced meanwhile."""
    machine, packed_bytes = core.machine, 0
    position: bytes | None = b""
    while position is not None:
        await asyncio.sleep(DEAD_SCAN_DELAY_S)
        if stop() or core.machine is not machine or core.jobs.paused:
            return
        packed_bytes, position = machine.measure_revisions(packed_bytes, position)
