"""Defragments a member's store when free pages take much of its file.

A member announces its intent, and then asks all others whether they can spare it. Of two members
that do so concurrently, at least one sees the other's intent. No leader is involved, so a leader
change cannot start a second defragmentation.

A member whose file is close to its limit waits only for other defragmentations. It does not ask at
all if the file is at its limit, or its disk needs the space (see `disk_space`), because it would
soon stop serving anyway.
"""

from __future__ import annotations

import asyncio
import logging
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.tasks import poll_until, wait_event
from kvstore.errors import EtcdError, detach
from kvstore.store.member.limits import (
    DEFRAG_CHECK_S,
    DEFRAG_RETRY_S,
    DISK_CHECK_S,
    PEER_CALL_TIMEOUT_S,
    SPACE_WAIT_S,
)
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

if TYPE_CHECKING:
    from kvstore.store.member.runtime import MemberRuntime

_LOG = logging.getLogger(__name__)
_METHOD: Final = "can_spare"
_NEAR_LIMIT: Final = 1.5
"""The multiple of the quota from which a file is close to its limit."""
_SWEEP_WAIT_S: Final = 2.0
"""How long a file at its limit waits for compacted versions to be removed before it is copied."""
_WORTHWHILE_BYTES: Final = 64 * 1024**2
"""The free pages for which a member with little disk space defragments its store."""


class _Urgency(Enum):
    ROUTINE = auto()
    NEAR_LIMIT = auto()
    IMMEDIATE = auto()


class AutoDefrag:
    """Defragments this member, and responds when the others intend to."""

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._intends = False
        self._retry_at = dict.fromkeys(_Urgency, 0.0)
        """A routine attempt may fail for lack of the space that an urgent one frees."""
        runtime.register_rpc(_METHOD, self._can_spare)

    async def _can_spare(self, _request: Any) -> bool:
        """Returns whether this member is healthy and up to date."""
        runtime = self._runtime
        is_busy = self._intends or runtime.swaps.is_active or runtime.space.growth.awaits_copy
        if is_busy or runtime.disk_monitor.problem:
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
            if growth.limit_reached.is_set():
                await poll_until(lambda: runtime.core.machine.swept, SPACE_WAIT_S, _SWEEP_WAIT_S)
            if runtime.swaps.is_active:
                await runtime.swaps.wait_idle()
                growth.limit_reached.clear()  # The next tick examines the new store.
            elif growth.limit_reached.is_set():
                await self._attempt(_Urgency.IMMEDIATE)
            elif (urgency := self._urgency()) and runtime.core.clock() >= self._retry_at[urgency]:
                await self._attempt(urgency)

    async def hand_over_while_waiting(self) -> None:
        """Transfers leadership while applies wait, because the leader then renews no lease."""
        runtime, monitor = self._runtime, self._runtime.disk_monitor
        while True:
            await asyncio.sleep(DISK_CHECK_S)
            if runtime.core.is_leader and runtime.space.growth.awaits_copy:
                responses = await self._ask(monitor.leader_candidates)
                if runtime.space.growth.awaits_copy:
                    await runtime.hand_over(each for each in responses if responses[each])

    async def _wait_for_snapshot(self) -> None:
        """The file grows while a snapshot reads it. If the defragmentation that this causes
        canceled the snapshot, the next snapshot would cause another."""
        snapshots = self._runtime.snapshots
        if snapshots.is_writing:
            while snapshots.is_writing:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(SPACE_WAIT_S)
            self._runtime.space.growth.reader_ended()

    def _urgency(self) -> _Urgency | None:
        """Returns None if no defragmentation is due."""
        runtime = self._runtime
        if not runtime.core.machine.swept:
            return None
        total, in_use = runtime.opened.files.store_sizes()
        quota = max(runtime.config.quota_bytes, 0) or DEFAULT_QUOTA_BYTES
        packed = in_use - runtime.core.machine.repacking_gain_bytes
        # A store far above the quota must gain more, or the copy would leave its gaps.
        is_needed = total - packed >= max(quota, packed) // 4 and (
            total >= quota * 0.9 or in_use <= total // 4
        )
        if runtime.space.account.is_tight and total - in_use >= _WORTHWHILE_BYTES:
            return _Urgency.IMMEDIATE
        if is_needed and total >= quota * _NEAR_LIMIT and runtime.space.growth.has_limit:
            return _Urgency.NEAR_LIMIT
        if is_needed and not (runtime.disk_monitor.problem or runtime.repairing):
            return _Urgency.ROUTINE
        return None

    async def _attempt(self, urgency: _Urgency) -> None:
        runtime = self._runtime
        before = runtime.opened.files.store_sizes().total_bytes
        overshoot_bytes = runtime.space.growth.overshoot_bytes
        self._intends = True
        try:
            if not await self._take_turn(urgency):
                return
            await runtime.swaps.defragment(essential=urgency is not _Urgency.ROUTINE)
            after = runtime.opened.files.store_sizes().total_bytes
            _LOG.info("defragmented the store from %d to %d MiB", before >> 20, after >> 20)
        except EtcdError as error:
            detach(error)
            _LOG.warning("automatic defragmentation failed: %s", error)
            self._retry_at[urgency] = runtime.core.clock() + DEFRAG_RETRY_S
        finally:
            self._intends = False
        if not runtime.swaps.is_active:
            runtime.space.growth.defragmented(overshoot_bytes)

    async def _take_turn(self, urgency: _Urgency) -> bool:
        """Returns whether the member may begin. If possible, it then no longer leads."""
        runtime, core = self._runtime, self._runtime.core
        if urgency is _Urgency.IMMEDIATE:
            return True
        if urgency is _Urgency.NEAR_LIMIT:
            responses = await self._ask(runtime.disk_monitor.leader_candidates)
            if False in responses.values():
                return False
            await runtime.hand_over(each for each in responses if responses[each])
            return True
        others = sorted(core.machine.members.keys() - {runtime.member_id})
        if runtime.connected_members != others or not all((await self._ask(others)).values()):
            return False
        if core.is_leader and len(core.raft.conf.voters) > 1:
            await runtime.hand_over(runtime.disk_monitor.leader_candidates)
            return not core.is_leader
        return True

    async def _ask(self, members: list[int]) -> dict[int, bool | None]:
        """Returns whether each member can spare this one, or None if it does not respond."""
        responses = await asyncio.gather(*map(self._is_spared_by, members))
        return dict(zip(members, responses, strict=True))

    async def _is_spared_by(self, member_id: int) -> bool | None:
        try:
            peer_rpc = self._runtime.peer_rpc
            return await peer_rpc.call(member_id, _METHOD, None, PEER_CALL_TIMEOUT_S) is True
        except EtcdError as error:
            detach(error)
            _LOG.debug("cannot ask member %x about a defragmentation: %s", member_id, error)
            return None
