"""Defragments a member's store when free pages take much of its file.

A member announces its intent, and then asks all others whether they can spare it. Of two members
that do so concurrently, at least one sees the other's intent. No leader is involved, so a leader
change cannot start a second defragmentation.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.store.node.limits import DEFRAG_CHECK_S, DEFRAG_RETRY_S, PEER_CALL_TIMEOUT_S
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

if TYPE_CHECKING:
    from kvstore.store.node.lifecycle import MemberRuntime

_LOG = logging.getLogger(__name__)
_METHOD: Final = "can_spare"


class AutoDefrag:
    """Defragments this member, and responds when the others intend to."""

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._intends = False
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
        runtime = self._runtime
        while True:
            # The different intervals keep two members from declining each other every time.
            rank = sum(member < runtime.member_id for member in runtime.core.machine.members)
            await asyncio.sleep(DEFRAG_CHECK_S * (1 + rank / 10))
            total, in_use = runtime.opened.files.store_sizes()
            if self._is_needed(total, in_use) and runtime.snapshots.request_space(in_use):
                self._intends = True
                try:
                    await self._defragment()
                except EtcdError as error:
                    detach(error)
                    self._intends = False
                    _LOG.warning("automatic defragmentation failed: %s", error)
                    await asyncio.sleep(DEFRAG_RETRY_S)
                finally:
                    self._intends = False

    def _is_needed(self, total: int, in_use: int) -> bool:
        runtime = self._runtime
        quota = max(runtime.config.quota_bytes, 0) or DEFAULT_QUOTA_BYTES
        packed = in_use - runtime.core.machine.repacking_gain_bytes
        return (
            # A store far above the quota must gain more, or the copy would leave its gaps.
            total - packed >= max(quota, packed) // 4
            and (total >= quota * 0.9 or in_use <= total // 4)
            and runtime.core.machine.swept
            and not (runtime.disk_monitor.problem or runtime.repairing or runtime.swaps.is_active)
        )

    async def _defragment(self) -> None:
        runtime, core = self._runtime, self._runtime.core
        others = sorted(core.machine.members.keys() - {runtime.member_id})
        if runtime.connected_members != others or not all(
            await asyncio.gather(*map(self._is_spared_by, others))
        ):
            return
        if core.is_leader and len(core.raft.conf.voters) > 1:
            await runtime.hand_over(runtime.disk_monitor.leader_candidates)
            if core.is_leader:
                return
        before = runtime.opened.files.store_sizes().total_bytes
        await runtime.swaps.defragment()
        after = runtime.opened.files.store_sizes().total_bytes
        _LOG.info("defragmented the store from %d to %d MiB", before >> 20, after >> 20)

    async def _is_spared_by(self, member_id: int) -> bool:
        try:
            peer_rpc = self._runtime.peer_rpc
            return await peer_rpc.call(member_id, _METHOD, None, PEER_CALL_TIMEOUT_S) is True
        except EtcdError as error:
            detach(error)
            _LOG.debug("member %x prevents automatic defragmentation: %s", member_id, error)
            return False
