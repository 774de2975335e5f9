"""Answers join checks from members that start with an empty data directory.

It also warns about initial members that have never started. `member.data.empty_start` implements
the requesting side and explains why the protocol is safe.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.store.member.data.empty_start import GENESIS, has_run
from kvstore.store.member.limits import (
    JOIN_CHECK_TIMEOUT_S,
    UNSTARTED_MEMBERS_CHECK_S,
    UNSTARTED_MEMBERS_WARN_S,
)
from kvstore.store.member.peer_rpc import integer_of, integers_of
from kvstore.store.member.roles import WritingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.member.transport import LEADER_QUERY, JoinState, JoinStatus
from kvstore.store.statemachine import MemberRecord, member_attributes_payload
from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry

_LOG = logging.getLogger(__name__)
_ADMIT: Final = "member_let_in"


class JoinChecker:
    """Decides, on behalf of the cluster, whether a member with no data may start."""

    def __init__(self, member: WritingMember, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._member = member
        member.cluster.register_rpc(_ADMIT, self._serve_admit)

    async def _serve_admit(self, request: Any) -> list[int]:
        status = await self._admit(integer_of(request))
        return [int(status.state), status.term]

    async def join_status(self, requester_id: int) -> JoinStatus:
        """Returns the status of a member that has no data, or only the leader for
        `LEADER_QUERY`."""
        member = self._member
        raft = self._runtime.core.raft
        on_disk = await self._conf_changes_on_disk() if requester_id in raft.conf.voters else []
        local_status = self._local_status(requester_id)
        if local_status is not None:
            state = local_status
        elif requester_id == LEADER_QUERY or self._runtime.repairing:
            state = JoinState.UNDECIDED
        elif raft.last_index == GENESIS[0] and not member.leader_id:
            # Fewer entries would mean that this member was added and awaits a snapshot, which
            # implies that the cluster already exists.
            state = JoinState.EMPTY
        elif self._is_safe_without(requester_id, on_disk):
            state = JoinState.ADMITTED
        elif member.leader_id:
            return await self._forward_to_leader(requester_id)
        else:
            state = JoinState.UNDECIDED
        return JoinStatus(state, member.term, member.leader_id)

    def _local_status(self, member_id: int) -> JoinState | None:
        """Returns the member's status if local state determines it. Both results are permanent."""
        machine = self._member.machine
        if member_id in machine.removed_members:
            return JoinState.REMOVED
        member = machine.members.get(member_id)
        progress = self._runtime.core.raft.progress().get(member_id)
        has_acknowledged = progress is not None and progress.match > 0
        if has_acknowledged or (member is not None and has_run(member)):
            return JoinState.HAS_RUN
        return None

    async def _conf_changes_on_disk(self) -> list[Entry]:
        """Returns the uncommitted membership changes that have been only on disk since a
        restart."""
        runtime = self._runtime
        raft, reader = runtime.core.raft, runtime.opened.wal.reader
        indexes = raft.unloaded_conf_changes
        if not indexes or not raft.conf_in_doubt:
            return []
        try:
            return await runtime.log_reads.run(
                lambda: [e for at in indexes for e in reader.read(at, at, 1)]
            )
        except Exception as error:
            _LOG.warning("cannot read a pending membership change from the log: %s", error)
            return []

    def _is_safe_without(self, member_id: int, on_disk: list[Entry]) -> bool:
        """Returns whether safety is independent of any vote that the member may have cast.

        With an even number of voters, any two majorities share at least one other voter. The member
        is admitted on this basis only if the cluster cannot decide without it and the set of voters
        is certain.
        """
        member, raft = self._member, self._runtime.core.raft
        voters = raft.conf.voters
        voters_uncertain = (
            raft.voters_in_doubt(member_id, on_disk)
            or member.machine.applied_index < raft.commit_index
        )
        if member.member_id not in voters or voters_uncertain:
            return False
        can_decide = bool(self._member.leader_id) and len(voters) > 2
        return member_id in voters and len(voters) % 2 == 0 and not can_decide

    async def _forward_to_leader(self, requester_id: int) -> JoinStatus:
        try:
            async with asyncio.timeout(JOIN_CHECK_TIMEOUT_S):
                response = await self._member.peer_rpc.call_leader(_ADMIT, requester_id)
            state, term = integers_of(response)
            return JoinStatus(JoinState.from_wire(state), term, self._member.leader_id)
        except (EtcdError, TimeoutError) as error:
            if isinstance(error, EtcdError):
                detach(error)
            _LOG.info(
                "cannot admit member %x with an empty data directory yet: %r", requester_id, error
            )
        return self._undecided

    @property
    def _undecided(self) -> JoinStatus:
        return JoinStatus(JoinState.UNDECIDED, self._member.term, self._member.leader_id)

    async def _admit(self, member_id: int) -> JoinStatus:
        """Commits an entry without the member, which makes anything that it did earlier irrelevant.

        The entry is a no-op: it republishes this member's attributes.
        """
        member = self._member
        await member.linearize()
        local_status = self._local_status(member_id)
        if local_status is not None:
            return JoinStatus(local_status, member.term, member.leader_id)
        if member_id not in member.machine.members:
            return self._undecided
        term = member.term
        own = member.config.name, tuple(member.config.advertise_client_urls)
        await member.write_async(
            CommandKind.MEMBER_ATTRIBUTES, member_attributes_payload(member.member_id, *own)
        )
        if member.term != term:
            return self._undecided  # The entry may be from an earlier term.
        _LOG.info(
            "admitted member %x, which has never run and has an empty data directory", member_id
        )
        return JoinStatus(JoinState.ADMITTED, term, member.leader_id)

    # ---- initial members that never started ------------------------------------------------

    async def warn_about_unstarted(self) -> None:
        """Periodically warns, on the leader, about initial members that have never started.

        While such a member exists, a member that lost its disk is indistinguishable from a new one.
        """
        warned_at: dict[int, float] = {}
        while True:
            await asyncio.sleep(UNSTARTED_MEMBERS_CHECK_S)
            now = self._member.clock()
            for member in self._never_started():
                if (
                    now - warned_at.get(member.id, -UNSTARTED_MEMBERS_WARN_S)
                    < UNSTARTED_MEMBERS_WARN_S
                ):
                    continue
                warned_at[member.id] = now
                _LOG.warning(
                    "%s (%s) has never run. Start it, or remove it with `kvstore member remove "
                    "%x`. Until then, it could bootstrap this cluster again together with a "
                    "member that lost its disk while the others are down",
                    member.name,
                    ", ".join(member.peer_urls),
                    member.id,
                )

    def _never_started(self) -> list[MemberRecord]:
        """Returns the initial members that have never started: they have a name but no client
        URLs."""
        member = self._member
        if not member.is_leader:
            return []
        others = sorted(member.machine.members.values())
        return [m for m in others if m.name and not has_run(m) and m.id != member.member_id]
