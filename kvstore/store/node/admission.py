"""Answers join checks from members that start with an empty data directory.

It also warns about initial members that have never started. `node.data.founding` implements the
requesting side and explains why the protocol is safe.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from kvstore.errors import Code, EtcdError, detach
from kvstore.store.machine import Member, member_attributes_payload
from kvstore.store.machine.command import CommandKind
from kvstore.store.node.data.founding import GENESIS, has_run
from kvstore.store.node.interfaces import ClusterMember, Proposer, StateReader
from kvstore.store.node.lifecycle import Running
from kvstore.store.node.limits import (
    NEWCOMER_PATIENCE_S,
    UNSEEN_FOUNDERS_CHECK_S,
    UNSEEN_FOUNDERS_TOLD_S,
)
from kvstore.store.node.member_calls import integer_of, integers_of
from kvstore.store.node.transport import WHO_LEADS, Place, Standing
from raft.types import Entry

__all__ = ("Newcomers",)

_LOG = logging.getLogger(__name__)
_LET_IN: Final = "member_let_in"


class _Member(ClusterMember, StateReader, Proposer, Protocol):
    """The part of `Node` that join checks use."""


class Newcomers:
    """Decides, on behalf of the cluster, whether a member with no data may start."""

    def __init__(self, node: _Member, running: Running) -> None:
        self._running = running
        self._node = node

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """Returns the handlers of the peer RPCs that the leader serves."""

        async def let_in(question: Any) -> list[int]:
            place = await self._let_in(integer_of(question))
            return [int(place.standing), place.term]

        return {_LET_IN: let_in}

    async def place(self, asker: int) -> Place:
        """Returns the status of a member that has no data, or only the leader for `WHO_LEADS`."""
        node = self._node
        raft = self._running.core.raft
        filed = await self._filed_changes() if asker in raft.conf.voters else []
        known = self._known(asker)
        if known is not None:
            standing = known
        elif asker == WHO_LEADS:
            standing = Standing.UNDECIDED
        elif raft.last_index == GENESIS[0] and not node.leader_id:
            # Fewer entries would mean that this member was added and awaits a snapshot, which
            # implies that the cluster already exists.
            standing = Standing.EMPTY
        elif self._does_not_matter(asker, filed):
            standing = Standing.LET_IN
        elif node.leader_id:
            return await self._ask_leader(asker)
        else:
            standing = Standing.UNDECIDED
        return Place(standing, node.term, node.leader_id)

    def _known(self, member_id: int) -> Standing | None:
        """Returns the member's status if local state determines it. Both results are permanent."""
        machine = self._node.machine
        if member_id in machine.removed_members:
            return Standing.REMOVED
        member = machine.members.get(member_id)
        progress = self._running.core.raft.progress().get(member_id)
        has_acknowledged = progress is not None and progress.match > 0
        if has_acknowledged or (member is not None and has_run(member)):
            return Standing.HAS_RUN
        return None

    async def _filed_changes(self) -> list[Entry]:
        """Returns the uncommitted membership changes that have been only on disk since a
        restart."""
        running = self._running
        raft, reader = running.core.raft, running.opened.wal.reader
        indexes = raft.filed_conf_changes
        if not indexes or not raft.conf_in_doubt:
            return []
        result: asyncio.Future[list[Entry]] = asyncio.get_running_loop().create_future()

        def report(entries: Any, error: BaseException | None) -> None:
            if error is not None:
                _LOG.warning("cannot read a pending membership change from the log: %s", error)
            if not result.done():
                result.set_result(entries if error is None else [])

        running.ask_disk(lambda: [e for at in indexes for e in reader.read(at, at, 1)], report)
        return await result

    def _does_not_matter(self, member_id: int, filed: list[Entry]) -> bool:
        """Returns whether safety is independent of any vote that the member may have cast.

        With an even number of voters, any two majorities share at least one other voter. The member
        is admitted on this basis only if the cluster cannot decide without it and the set of voters
        is certain.
        """
        node, raft = self._node, self._running.core.raft
        voters = raft.conf.voters
        may_be_others = (
            raft.voters_in_doubt(member_id, filed) or node.machine.applied_index < raft.commit_index
        )
        if node.member_id not in voters or may_be_others:
            return False
        can_decide = bool(self._node.leader_id) and len(voters) > 2
        return member_id in voters and len(voters) % 2 == 0 and not can_decide

    async def _ask_leader(self, asker: int) -> Place:
        try:
            async with asyncio.timeout(NEWCOMER_PATIENCE_S):
                return await self._ask_leader_or_do_it(asker)
        except (EtcdError, TimeoutError) as error:
            if isinstance(error, EtcdError):
                detach(error)
            _LOG.info("cannot admit member %x with an empty data directory yet: %r", asker, error)
        return self._undecided

    @property
    def _undecided(self) -> Place:
        return Place(Standing.UNDECIDED, self._node.term, self._node.leader_id)

    async def _ask_leader_or_do_it(self, asker: int) -> Place:
        try:
            standing, term = integers_of(await self._node.calls.ask_leader(_LET_IN, asker))
            return Place(Standing.told(standing), term, self._node.leader_id)
        except EtcdError as error:
            if error.code is not Code.UNIMPLEMENTED:
                raise
            detach(error)
        # The leader runs an older version without this RPC, but it commits any member's proposal.
        return await self._let_in(asker)

    async def _let_in(self, member_id: int) -> Place:
        """Commits an entry without the member, which makes anything that it did earlier irrelevant.

        The entry is a no-op: it republishes this member's attributes.
        """
        node = self._node
        await node.linearize()
        known = self._known(member_id)
        if known is not None:
            return Place(known, node.term, node.leader_id)
        if member_id not in node.machine.members:
            return self._undecided
        term = node.term
        own = node.config.name, tuple(node.config.advertise_client_urls)
        await node.submit(
            CommandKind.MEMBER_ATTRIBUTES, member_attributes_payload(node.member_id, *own)
        )
        if node.term != term:
            return self._undecided  # The entry may be from an earlier term.
        _LOG.info(
            "admitted member %x, which has never run and has an empty data directory", member_id
        )
        return Place(Standing.LET_IN, term, node.leader_id)

    # ---- initial members that never started ------------------------------------------------

    async def watch(self) -> None:
        """Periodically warns, on the leader, about initial members that have never started.

        While such a member exists, a member that lost its disk is indistinguishable from a new one.
        """
        told: dict[int, float] = {}
        while True:
            await asyncio.sleep(UNSEEN_FOUNDERS_CHECK_S)
            now = self._node.clock()
            for member in self._unseen():
                if now - told.get(member.id, -UNSEEN_FOUNDERS_TOLD_S) < UNSEEN_FOUNDERS_TOLD_S:
                    continue
                told[member.id] = now
                _LOG.warning(
                    "%s (%s) has never run. Start it, or remove it with `kvstore member remove "
                    "%x`. Until then, it could bootstrap this cluster again together with a "
                    "member that lost its disk while the others are down",
                    member.name,
                    ", ".join(member.peer_urls),
                    member.id,
                )

    def _unseen(self) -> list[Member]:
        """Returns the initial members that have never started: they have a name but no client
        URLs."""
        node = self._node
        if not node.is_leader:
            return []
        others = sorted(node.machine.members.values())
        return [m for m in others if m.name and not has_run(m) and m.id != node.member_id]
