"""Defragments a member's store when free pages take much of its file.

A member announces its intent, and then asks all others whether they can spare it. Of two members
that do so concurrently, at least one sees the other's intent. No leader is involved, so a leader
change cannot start a second defragmentation.

A member does not ask if its file is close to its limit, or its disk needs the space (see
`disk_space`), because it would soon stop serving anyway.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError, detach
from kvstore.store.node.limits import (
    DEFRAG_CHECK_S,
    DEFRAG_RETRY_S,
    PEER_CALL_TIMEOUT_S,
    SPACE_WAIT_S,
)
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

if TYPE_CHECKING:
    from kvstore.store.node.lifecycle import MemberRuntime

_LOG = logging.getLogger(__name__)
_METHOD: Final = "can_spare"
_NEAR_LIMIT: Final = 1.5
"""The multiple of the quota from which a file is close to its limit."""
_WORTHWHILE_BYTES: Final = 64 * 1024**2
"""The free pages for which a member with little disk space defragments its store."""


class AutoDefrag:
    """Defragments this member, and responds when the others intend to."""

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._intends = False
        self._retry_at = 0.0
        runtime.register_rpc(_METHOD, self._can_spare)

    async def _can_spare(self, _request: Any) -> bool:
        """Returns whether this member is healthy and up to date."""
        runtime = self._runtime
        if self._intends or runtime.swaps.is_active or runtime.disk_monitor.problem:
            return False
        await runtime.loop.linearize()
        return not runtime.repairing

    async def run(self) -> None:
        """Checks the store until it is canceled."""
        runtime, growth = self._runtime, self._runtime.space.growth
        while True:
            # The different intervals keep two members from declining each other every time.
            rank = sum(member < runtime.member_id for member in runtime.core.machine.members)
            await wait_event(growth.limit_reached, DEFRAG_CHECK_S * (1 + rank / 10))
            await self._wait_for_snapshot()
            if runtime.swaps.is_active:
                await runtime.swaps.wait_idle()
                growth.limit_reached.clear()  # The next tick examines the new store.
            elif growth.limit_reached.is_set():
                await self._attempt(is_urgent=True)
            elif runtime.core.clock() >= self._retry_at and runtime.core.machine.swept:
                await self._check()

    async def _wait_for_snapshot(self) -> None:
        """The file grows while a snapshot reads it. If the defragmentation that this causes
        canceled the snapshot, the next snapshot would cause another."""
        snapshots = self._runtime.snapshots
        if snapshots.is_writing:
            while snapshots.is_writing:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(SPACE_WAIT_S)
            self._runtime.space.growth.reader_ended()

    async def _check(self) -> None:
        runtime = self._runtime
        total, in_use = runtime.opened.files.store_sizes()
        quota = max(runtime.config.quota_bytes, 0) or DEFAULT_QUOTA_BYTES
        packed = in_use - runtime.core.machine.repacking_gain_bytes
        # A store far above the quota must gain more, or the copy would leave its gaps.
        is_needed = total - packed >= max(quota, packed) // 4 and (
            total >= quota * 0.9 or in_use <= total // 4
        )
        is_near_limit = (
            is_needed and total >= quota * _NEAR_LIMIT and runtime.space.growth.has_limit
        )
        if is_near_limit or (
            runtime.space.account.is_tight and total - in_use >= _WORTHWHILE_BYTES
        ):
            await self._attempt(is_urgent=True)
        elif is_needed and not (runtime.disk_monitor.problem or runtime.repairing):
            await self._attempt(is_urgent=False)

    async def _attempt(self, *, is_urgent: bool) -> None:
        runtime = self._runtime
        before = runtime.opened.files.store_sizes().total_bytes
        overshoot_bytes = runtime.space.growth.overshoot_bytes
        self._intends = True
        try:
            if not (is_urgent or await self._take_turn()):
                return
            await runtime.swaps.defragment(essential=is_urgent)
            after = runtime.opened.files.store_sizes().total_bytes
            _LOG.info("defragmented the store from %d to %d MiB", before >> 20, after >> 20)
        except EtcdError as error:
            detach(error)
            _LOG.warning("automatic defragmentation failed: %s", error)
            self._retry_at = runtime.core.clock() + DEFRAG_RETRY_S
        finally:
            self._intends = False
        if not runtime.swaps.is_active:
            runtime.space.growth.defragmented(overshoot_bytes)

    async def _take_turn(self) -> bool:
        """Returns whether the cluster can spare this member, which then no longer leads."""
        runtime, core = self._runtime, self._runtime.core
        others = sorted(core.machine.members.keys() - {runtime.member_id})
        if runtime.connected_members != others or not all(
            await asyncio.gather(*map(self._is_spared_by, others))
        ):
            return False
        if core.is_leader and len(core.raft.conf.voters) > 1:
            await runtime.hand_over(runtime.disk_monitor.leader_candidates)
            return not core.is_leader
        return True

    async def _is_spared_by(self, member_id: int) -> bool:
        try:
            peer_rpc = self._runtime.peer_rpc
            return await peer_rpc.call(member_id, _METHOD, None, PEER_CALL_TIMEOUT_S) is True
        except EtcdError as error:
            detach(error)
            _LOG.debug("member %x prevents automatic defragmentation: %s", member_id, error)
            return False
