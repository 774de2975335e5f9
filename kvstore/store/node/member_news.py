"""How the news of a membership change gets around, and who waits until it has.

At first only the leader knows that a change is committed. If it failed then, the others would count
on the votes of members that are gone. So a client is told that a change is made, and a removed
member ends, only once a majority has the change on disk. And a member that has no leader, but has a
change in its log that may be committed, asks the others what they know about it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvstore.errors import EtcdError, detach
from kvstore.store.machine.membership import Member
from kvstore.store.node.interfaces import ClusterMember, StateReader
from kvstore.store.node.limits import NEWS_PAUSE_S, REMOVAL_CHECK_ELECTIONS
from kvstore.store.node.member_calls import UNREADABLE_ANSWER, UNREADABLE_QUESTION, integers_of

if TYPE_CHECKING:
    from kvstore.store.node.lifecycle import Running

__all__ = ("MemberNews",)

_LOG = logging.getLogger(__name__)
_COMMITTED: Final = "committed"
"""This asks, with [index, term] of a log's last entry, which entry is the last one of that log that
is committed. Earlier versions do not know the question."""
_REMINDER_ROUNDS: Final = 60
"""A removed member that has to stay says so after five elections, and again
after this many rounds."""

Members = Mapping[int, Member]


class _Member(ClusterMember, StateReader, Protocol):
    """The part of `Node` that membership propagation uses."""


class MemberNews:
    """Tells the other members news about members, and asks them for it."""

    def __init__(self, node: _Member, running: Running) -> None:
        self._node = node
        self._running = running

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """The questions that other members may ask."""

        async def committed(question: Any) -> list[int]:
            last = integers_of(question)
            if len(last) != 2:
                raise UNREADABLE_QUESTION
            return list(self._running.core.raft.committed_within(*last))

        return {_COMMITTED: committed}

    # ---- a change was made -----------------------------------------------------------------

    async def spread(self, member_id: int, deadline: float) -> None:
        """Returns when a majority has the change of this member on disk, as it is known here.

        A member that never started has nothing to forget. At the deadline the change is made all
        the same, and is only less safe.
        """
        node, running = self._node, self._running
        while node.clock() < deadline:
            voters = [m for m in _voters(node.machine.members) if m.name]
            near = [m for m in voters if running.peers.active_since(m.id) is not None]
            told = await self._ask(near)
            present = _vote_of(member_id, node.machine.members)
            knowing = sum(
                view is not None and _vote_of(member_id, view) == present for view in told
            )
            if _vote_of(member_id, running.lasting_members()) == present:
                # A member that was just removed has no say any more.
                knowing += any(m.id == node.member_id for m in voters)
                if knowing > len(voters) // 2:
                    return
            await asyncio.sleep(NEWS_PAUSE_S)
        _LOG.warning("most members do not confirm the last change of members yet")

    async def _ask(self, members: Iterable[Member]) -> list[Members | None]:
        """The members that each of these knows. None stands for one that does not answer soon."""

        async def ask(member: Member) -> Members | None:
            for url in member.peer_urls:
                with contextlib.suppress(OSError, EOFError, TimeoutError):
                    asking = self._running.network.fetch_cluster(url)
                    cluster = await asyncio.wait_for(asking, self._running.timing.election_s)
                    if cluster.cluster_id == self._node.cluster_id:
                        return {each.id: each for each in cluster.members}
            return None

        return await asyncio.gather(*map(ask, members))

    # ---- this member was removed -----------------------------------------------------------

    async def leave_when_removed(self) -> None:
        """Ends this member once it was removed and the others can do without it.

        It may have been down or cut off when that was decided. So it asks the others when one of
        them refuses it for that reason, or when it has had no leader for a while. It goes if most
        of them do not have it among the members. (A single one may lag behind the entry that added
        this member, or have been forced into a cluster of its own.)
        """
        node, running = self._node, self._running
        patience = rounds = 0
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(running.told_removed.wait(), running.timing.election_s)
            patience = 0 if node.leader_id else patience + 1
            told, removed = running.told_removed.is_set(), self._removed
            running.told_removed.clear()
            if removed or (node.joined and (told or patience >= REMOVAL_CHECK_ELECTIONS)):
                patience = 0
                if await self._most_do_without():
                    running.retire(at_once=not removed)
                    return
            rounds += removed
            if removed and rounds % _REMINDER_ROUNDS == REMOVAL_CHECK_ELECTIONS:
                _LOG.warning(
                    "this member was removed; it ends when most of the others have that on disk, "
                    "for until then they may need its vote"
                )

    @property
    def _removed(self) -> bool:
        return self._node.member_id in self._node.machine.removed_members

    async def _most_do_without(self) -> bool:
        """Whether a majority of the others does not have this member any more.

        If this member knows that it is removed, the majority may also be one of the newest members,
        because those that it remembers may have been replaced since.
        """
        own_id = self._node.member_id
        others = {id_: m for id_, m in self._node.machine.members.items() if id_ != own_id}
        views: list[Members] = [others]
        for view in views:
            voters = _voters(view)
            without = [told for told in await self._ask(voters) if told and own_id not in told]
            if len(without) > len(voters) // 2:
                return True
            if self._removed:
                for told in without:
                    if told not in views:
                        views.append(told)
        return False

    # ---- without a leader ------------------------------------------------------------------

    async def ask_without_leader(self) -> None:
        """While no leader says whether a change in this member's log is committed, finds that
        out from the others."""
        node, running = self._node, self._running
        while True:
            await asyncio.sleep(running.timing.election_s)
            raft = running.core.raft
            for member_id in node.remote_members:
                if node.leader_id or not raft.conf_in_doubt:
                    break
                last = raft.last_index
                try:
                    question = [last, raft.term_at(last) or 0]
                    found = await node.calls.ask(
                        member_id, _COMMITTED, question, running.timing.election_s
                    )
                    if len(integers_of(found)) != 2:
                        raise UNREADABLE_ANSWER
                except EtcdError as error:
                    detach(error)
                    continue
                raft.learn_commit(*found)
                running.loop.wake()


def _vote_of(member_id: int, members: Members) -> bool | None:
    """Whether it has a vote. None if it is no member."""
    member = members.get(member_id)
    return None if member is None else not member.is_learner


def _voters(members: Members) -> Sequence[Member]:
    return [member for member in members.values() if not member.is_learner]
