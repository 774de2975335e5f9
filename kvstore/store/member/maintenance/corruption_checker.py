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

A member that receives a snapshot during the alarm has a copy of one side's data, so its agreement
proves nothing. A second alarm names it, which tells every later leader not to count it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from kvstore.pb import rpc_pb2
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.limits import DEFERRED_SEND_DELAY_S, PEER_CALL_TIMEOUT_S
from kvstore.store.member.maintenance.history_comparison import Agreement, HistoryComparison
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST
from kvstore.store.member.roles import WritingMember
from kvstore.store.member.runtime import MemberRuntime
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
        member: WritingMember,
        runtime: MemberRuntime,
        raise_alarm: Callable[[rpc_pb2.AlarmType, int], Awaitable[None]],
    ) -> None:
        self._member = member
        self._runtime = runtime
        self._raise_alarm = raise_alarm
        self._resolving = asyncio.Lock()
        self.comparison = HistoryComparison(member)
        member.cluster.register_rpc(OUTVOTED, self._on_outvoted)
        runtime.sender.subscribe_to_copies(self._name_copy)

    async def run(self) -> None:
        """Runs the leader's periodic check."""
        if not (await self.comparison.run(self._member.revision, paced=True)).is_unanimous:
            await self.resolve()

    @property
    def can_resolve_alarm(self) -> bool:
        """Whether a CORRUPT alarm is active that `resolve` may be able to clear."""
        member, named = self._member, self._named
        return member.member_id in named or (bool(named) and member.is_leader)

    async def differing(self) -> list[int]:
        """Runs the check at startup, and returns the members whose history differs from ours.

        The result is empty if a majority agrees with this member.
        """
        own_id = self._member.member_id
        agreement = await self._compare()
        others = sorted(each for group in agreement.groups if own_id not in group for each in group)
        if others and own_id in (self._majority(agreement) or ()):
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
        member = self._member
        async with self._resolving:
            agreement = await self._compare()
            if agreement.is_unanimous:
                return
            if (majority := self._majority(agreement)) is not None:
                await self._repair(agreement.members - majority, majority, agreement.where)
            elif member.is_leader:
                _LOG.critical(
                    "the members' data differs %s, and no majority identifies the corrupt one: %s",
                    agreement.where,
                    " against ".join(map(_names, agreement.groups)),
                )
                await self._raise_alarm(rpc_pb2.CORRUPT, UNKNOWN_MEMBER)

    @property
    def _voters(self) -> tuple[int, ...]:
        return self._member.machine.conf_state().voters

    @property
    def _named(self) -> set[int]:
        """The member IDs of the CORRUPT alarms."""
        return {member for member, alarm in self._member.machine.alarms if alarm == rpc_pb2.CORRUPT}

    def _majority(self, agreement: Agreement) -> frozenset[int] | None:
        named = self._named
        return agreement.majority(self._voters, named if UNKNOWN_MEMBER in named else ())

    def _name_copy(self, member_id: int) -> None:
        """Keeps a member that was sent disputed data from counting toward a majority."""
        named = self._named
        if UNKNOWN_MEMBER in named and member_id not in named:
            _LOG.warning("member %x has copied data on which no majority agrees", member_id)
            payload = _alarm_request(rpc_pb2.AlarmRequest.ACTIVATE, member_id)
            self._member.write(CommandKind.ALARM, payload, lambda _result, _error: None, MEMBER)

    async def _compare(self) -> Agreement:
        """Compares again if there is no majority, because a member may have missed a request, or
        may have reached the revision in the middle of the comparison."""
        until = self._member.revision
        for _ in range(_ATTEMPTS):
            agreement = await self.comparison.run(until, paced=False)
            if agreement.is_unanimous or self._majority(agreement):
                break
        return agreement

    async def _repair(self, outvoted: frozenset[int], majority: frozenset[int], where: str) -> None:
        member, runtime = self._member, self._runtime
        is_outvoted = member.member_id in outvoted
        if not (is_outvoted or member.is_leader):
            return
        _LOG.critical("the data of %s differs from the majority's %s", _names(outvoted), where)
        cleared = [UNKNOWN_MEMBER, *sorted(majority | {member.member_id})]
        for member_id in sorted(outvoted - {member.member_id}):
            if await member.peer_rpc.try_call(member_id, OUTVOTED, where, PEER_CALL_TIMEOUT_S):
                cleared.append(member_id)
            elif not is_outvoted:
                await self._force_snapshot(member_id)
                cleared.append(member_id)
        try:
            for member_id in cleared:
                if member_id in self._named:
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
            await self._member.linearize()
            runtime.core.raft.compact_log(runtime.core.raft.applied_index)
            await asyncio.sleep(2 * DEFERRED_SEND_DELAY_S)
        finally:
            runtime.muted_peers.discard(member_id)

    async def _clear_alarm(self, member_id: int) -> None:
        payload = _alarm_request(rpc_pb2.AlarmRequest.DEACTIVATE, member_id)
        await self._member.write_async(CommandKind.ALARM, payload, MEMBER)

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


def _alarm_request(action: rpc_pb2.AlarmRequest.AlarmAction, member_id: int) -> bytes:
    request = rpc_pb2.AlarmRequest(action=action, memberID=member_id, alarm=rpc_pb2.CORRUPT)
    return request.SerializeToString()


def _names(member_ids: Iterable[int]) -> str:
    return ", ".join(f"{each:x}" for each in sorted(member_ids))
