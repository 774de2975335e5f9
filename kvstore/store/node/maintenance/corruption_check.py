"""The corruption check, which has the majority repair the members whose data differs from its own.

The leader compares the members' histories in the background (`history_comparison`). At the first
difference, it compares them again without delays. Data is discarded only if a majority of the
voters agrees on the whole history. That majority can also elect a leader without the others, which
their repair needs.

An outvoted member stops, sets its store and snapshots aside, and repairs itself from its peers at
the next start (`log_repair`). Version 1.1 cannot do that, so the leader sends it a snapshot.

Without a majority, the CORRUPT alarm stops all changes. It names no member, because operators would
discard that member's data. A leader of version 1.1 also raises the alarm for an outvoted member.
Either alarm is cleared when a repair begins.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from kvstore.pb import rpc_pb2
from kvstore.store.node.errors import StopKind, StopReason
from kvstore.store.node.interfaces import WritingMember
from kvstore.store.node.lifecycle import MemberRuntime
from kvstore.store.node.limits import DEFERRED_SEND_DELAY_S, PEER_CALL_TIMEOUT_S
from kvstore.store.node.maintenance.history_comparison import Agreement, HistoryComparison
from kvstore.store.node.peer_rpc import MALFORMED_REQUEST
from kvstore.store.statemachine import MEMBER, CommandKind

_LOG = logging.getLogger(__name__)

UNKNOWN_MEMBER: Final = 0
"""The member ID in the alarm if hashes differ and there is no majority, as in etcd."""
OUTVOTED: Final = "outvoted"
"""The peer RPC that tells a member where it differs from the majority. Version 1.1 rejects it."""
_ATTEMPTS: Final = 3
"""How often the members are compared before the lack of a majority raises the alarm."""


class CorruptionChecker:
    """Decides which members are corrupt, and starts their repair."""

    def __init__(
        self,
        node: WritingMember,
        runtime: MemberRuntime,
        raise_alarm: Callable[[rpc_pb2.AlarmType, int], Awaitable[None]],
    ) -> None:
        self._node = node
        self._runtime = runtime
        self._raise_alarm = raise_alarm
        self._resolving = asyncio.Lock()
        self.comparison = HistoryComparison(node)
        node.cluster.register_rpc(OUTVOTED, self._on_outvoted)

    async def run(self) -> None:
        """Runs the leader's periodic check."""
        if not (await self.comparison.run(self._node.revision, paced=True)).is_unanimous:
            await self.resolve()

    @property
    def can_resolve_alarm(self) -> bool:
        """Whether a CORRUPT alarm is active that `resolve` may be able to clear."""
        node = self._node
        named = {member for member, alarm in node.machine.alarms if alarm == rpc_pb2.CORRUPT}
        return node.member_id in named or (bool(named) and node.is_leader)

    async def differing(self) -> list[int]:
        """Runs the check at startup, and returns the members whose history differs from ours.

        The result is empty if a majority agrees with this member.
        """
        own_id = self._node.member_id
        agreement = await self._compare()
        others = sorted(each for group in agreement.groups if own_id not in group for each in group)
        if others and own_id in (agreement.majority(self._voters) or ()):
            summary = _names(others)
            _LOG.critical(
                "the data of %s differs from that of this member and the majority", summary
            )
            return []
        return others

    async def resolve(self) -> None:
        """Compares the members without delays, and repairs this one if it is outvoted.

        The leader also repairs the others, or raises the alarm if no majority agrees.
        """
        node = self._node
        async with self._resolving:
            agreement = await self._compare()
            if agreement.is_unanimous:
                return
            if (majority := agreement.majority(self._voters)) is not None:
                await self._repair(agreement.members - majority, majority, agreement.where)
            elif node.is_leader:
                _LOG.critical(
                    "the members' data differs %s, and no majority identifies the corrupt one: %s",
                    agreement.where,
                    " against ".join(map(_names, agreement.groups)),
                )
                await self._raise_alarm(rpc_pb2.CORRUPT, UNKNOWN_MEMBER)

    @property
    def _voters(self) -> tuple[int, ...]:
        return self._node.machine.conf_state().voters

    async def _compare(self) -> Agreement:
        """Compares again if there is no majority, because a member may have missed a request, or
        may have reached the revision in the middle of the comparison."""
        until = self._node.revision
        for _ in range(_ATTEMPTS):
            agreement = await self.comparison.run(until, paced=False)
            if agreement.is_unanimous or agreement.majority(self._voters):
                break
        return agreement

    async def _repair(self, outvoted: frozenset[int], majority: frozenset[int], where: str) -> None:
        node, runtime = self._node, self._runtime
        is_outvoted = node.member_id in outvoted
        if not (is_outvoted or node.is_leader):
            return
        _LOG.critical("the data of %s differs from the majority's %s", _names(outvoted), where)
        repaired = [UNKNOWN_MEMBER, node.member_id] if is_outvoted else [UNKNOWN_MEMBER]
        for member_id in sorted(outvoted - {node.member_id}):
            if await node.peer_rpc.try_call(member_id, OUTVOTED, where, PEER_CALL_TIMEOUT_S):
                repaired.append(member_id)
            elif not is_outvoted:
                await self._force_snapshot(member_id)
        try:
            for member_id in repaired:
                if (member_id, rpc_pb2.CORRUPT) in node.machine.alarms:
                    await self._clear_alarm(member_id)
            if is_outvoted:
                await runtime.hand_over(majority & set(self._voters))
        finally:
            if is_outvoted:
                self._stop(where)

    async def _force_snapshot(self, member_id: int) -> None:
        """Makes a follower need a snapshot: it misses an entry, which then leaves this log.

        To Raft, these are lost messages and a compaction. The follower's linearizable reads wait
        for that entry, and thus for the snapshot.
        """
        _LOG.warning("replacing the data of member %x with a snapshot", member_id)
        runtime = self._runtime
        runtime.muted_peers.add(member_id)
        try:
            await self._clear_alarm(member_id)
            await self._node.linearize()
            runtime.core.raft.compact_log(runtime.core.raft.applied_index)
            await asyncio.sleep(2 * DEFERRED_SEND_DELAY_S)
        finally:
            runtime.muted_peers.discard(member_id)

    async def _clear_alarm(self, member_id: int) -> None:
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=rpc_pb2.CORRUPT
        )
        await self._node.write_async(CommandKind.ALARM, request.SerializeToString(), MEMBER)

    async def _on_outvoted(self, where: Any) -> bool:
        if type(where) is not str:
            raise MALFORMED_REQUEST
        self._stop(where)
        return True

    def _stop(self, where: str) -> None:
        message = (
            f"this member's data differs from the majority's {where}. It sets its store and "
            "snapshots aside, and the next start repairs it from its peers."
        )
        self._runtime.discard_state(StopReason(StopKind.OUTVOTED, message))


def _names(member_ids: Iterable[int]) -> str:
    return ", ".join(f"{each:x}" for each in sorted(member_ids))
