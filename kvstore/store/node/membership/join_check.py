"""Answers join checks from members that start with an empty data directory.

It also warns about initial members that have never started. `node.data.empty_start` implements the
requesting side and explains why the protocol is safe.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.store.node.data.empty_start import GENESIS, has_run
from kvstore.store.node.interfaces import WritingMember
from kvstore.store.node.lifecycle import MemberRuntime
from kvstore.store.node.limits import (
    JOIN_CHECK_TIMEOUT_S,
    UNSTARTED_MEMBERS_CHECK_S,
    UNSTARTED_MEMBERS_WARN_S,
)
from kvstore.store.node.peer_rpc import integer_of, integers_of
from kvstore.store.node.transport import LEADER_QUERY, JoinState, JoinStatus
from kvstore.store.statemachine import Member, member_attributes_payload
from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry

_LOG = logging.getLogger(__name__)
_ADMIT: Final = "member_let_in"


class JoinChecker:
    """Decides, on behalf of the cluster, whether a member with no data may start."""

    def __init__(self, node: WritingMember, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._node = node
        node.cluster.register_rpc(_ADMIT, self._serve_admit)

    async def _serve_admit(self, request: Any) -> list[int]:
        status = await self._admit(integer_of(request))
        return [int(status.state), status.term]

    async def join_status(self, requester_id: int) -> JoinStatus:
        """Returns the status of a member that has no data, or only the leader for
        `LEADER_QUERY`."""
        node = self._node
        raft = self._runtime.core.raft
        on_disk = await self._conf_changes_on_disk() if requester_id in raft.conf.voters else []
        local_status = self._local_status(requester_id)
        if local_status is not None:
            state = local_status
        elif requester_id == LEADER_QUERY or self._runtime.repairing:
            state = JoinState.UNDECIDED
        elif raft.last_index == GENESIS[0] and not node.leader_id:
            # Fewer entries would mean that this member was added and awaits a snapshot, which
            # implies that the cluster already exists.
            state = JoinState.EMPTY
        elif self._is_safe_without(requester_id, on_disk):
            state = JoinState.ADMITTED
        elif node.leader_id:
            return await self._forward_to_leader(requester_id)
        else:
            state = JoinState.UNDECIDED
        return JoinStatus(state, node.term, node.leader_id)

    def _local_status(self, member_id: int) -> JoinState | None:
        """Returns the member's status if local state determines it. Both results are permanent."""
        machine = self._node.machine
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
        node, raft = self._node, self._runtime.core.raft
        voters = raft.conf.voters
        voters_uncertain = (
            raft.voters_in_doubt(member_id, on_disk)
            or node.machine.applied_index < raft.commit_index
        )
        if node.member_id not in voters or voters_uncertain:
            return False
        can_decide = bool(self._node.leader_id) and len(voters) > 2
        return member_id in voters and len(voters) % 2 == 0 and not can_decide

    async def _forward_to_leader(self, requester_id: int) -> JoinStatus:
        try:
            async with asyncio.timeout(JOIN_CHECK_TIMEOUT_S):
                response = await self._node.peer_rpc.call_leader(_ADMIT, requester_id)
            state, term = integers_of(response)
            return JoinStatus(JoinState.from_wire(state), term, self._node.leader_id)
        except (EtcdError, TimeoutError) as error:
            if isinstance(error, EtcdError):
                detach(error)
            _LOG.info(
                "cannot admit member %x with an empty data directory yet: %r", requester_id, error
            )
        return self._undecided

    @property
    def _undecided(self) -> JoinStatus:
        return JoinStatus(JoinState.UNDECIDED, self._node.term, self._node.leader_id)

    async def _admit(self, member_id: int) -> JoinStatus:
        """Commits an entry without the member, which makes anything that it did earlier irrelevant.

        The entry is a no-op: it republishes this member's attributes.
        """
        node = self._node
        await node.linearize()
        local_status = self._local_status(member_id)
        if local_status is not None:
            return JoinStatus(local_status, node.term, node.leader_id)
        if member_id not in node.machine.members:
            return self._undecided
        term = node.term
        own = node.config.name, tuple(node.config.advertise_client_urls)
        await node.write_async(
            CommandKind.MEMBER_ATTRIBUTES, member_attributes_payload(node.member_id, *own)
        )
        if node.term != term:
            return self._undecided  # The entry may be from an earlier term.
        _LOG.info(
            "admitted member %x, which has never run and has an empty data directory", member_id
        )
        return JoinStatus(JoinState.ADMITTED, term, node.leader_id)

    # ---- initial members that never started ------------------------------------------------

    async def warn_about_unstarted(self) -> None:
        """Periodically warns, on the leader, about initial members that have never started.

        While such a member exists, a member that lost its disk is indistinguishable from a new one.
        """
        warned_at: dict[int, float] = {}
        while True:
            await asyncio.sleep(UNSTARTED_MEMBERS_CHECK_S)
            now = self._node.clock()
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

    def _never_started(self) -> list[Member]:
        """Returns the initial members that have never started: they have a name but no client
        URLs."""
        node = self._node
        if not node.is_leader:
            return []
        others = sorted(node.machine.members.values())
        return [m for m in others if m.name and not has_run(m) and m.id != node.member_id]
