"""Measures the space that a store loses to partly filled pages.

Revisions are stored in the order of their writes, so a compaction can leave three quarters of each
page empty, and no later write fills it. Only a defragmentation does. Deletions thin out the other
tables in the same way. Those also receive inserts between their records, and the first insert into
a full page splits it. Repacking them is therefore pointless unless they are less than half full.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.store.member.core import MemberCore
from kvstore.store.member.limits import DEAD_SCAN_DELAY_S
from kvstore.store.statemachine.tables import KEYS, LEASE_KEYS, LEASES, REVISIONS


async def measure_sparse_bytes(core: MemberCore, stop: Callable[[], bool] = lambda: False) -> None:
    """Sets the state machine's `sparse_bytes`, unless the store is replaced meanwhile."""
    machine = core.machine

    async def may_continue() -> bool:
        await asyncio.sleep(DEAD_SCAN_DELAY_S)
        return not stop() and core.machine is machine and not core.jobs.paused

    if not await may_continue():
        return
    sparse_bytes = slack_bytes = 0
    for table in (REVISIONS, KEYS, LEASES, LEASE_KEYS):
        packed_bytes, position = machine.measure(table, 0, b"")
        while position is not None:
            if not await may_continue():
                return
            packed_bytes, position = machine.measure(table, packed_bytes, position)
        gap_bytes = max(machine.table_bytes(table) - packed_bytes, 0)
        sparse_bytes += gap_bytes
        if table != REVISIONS:
            slack_bytes += min(gap_bytes, packed_bytes)
    machine.sparse_bytes, machine.slack_bytes = sparse_bytes, slack_bytes
