"""Propagates committed membership changes, and waits until a majority has persisted them.

At first only the leader knows that a change is committed. If it failed at that point, the others
would still need the votes of removed members. The client therefore gets its response, and a removed
member exits, only once a majority has the change on disk. In addition, a member that has no leader
and a possibly committed change in its log queries the others about it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError, detach
from kvstore.store.member.limits import PROPAGATION_POLL_S, REMOVAL_CHECK_ELECTIONS
from kvstore.store.member.peer_rpc import integers_of
from kvstore.store.member.roles import ReadingMember
from kvstore.store.statemachine.membership import MemberRecord

if TYPE_CHECKING:
    from kvstore.store.member.runtime import MemberRuntime


_LOG = logging.getLogger(__name__)
_COMMITTED: Final = "committed"
"""The peer RPC that takes the [index, term] of a log's last entry, and returns the last committed
entry of that log."""
_REMINDER_ROUNDS: Final = 60
"""A removed member that must keep running logs this after five election timeouts, and then every
this many."""

Members = Mapping[int, MemberRecord]


class MembershipPropagation:
    """Exchanges the status of membership changes with the other members."""

    def __init__(self, member: ReadingMember, runtime: MemberRuntime) -> None:
        self._member = member
        self._runtime = runtime
        runtime.register_rpc(_COMMITTED, self._serve_committed)

    async def _serve_committed(self, request: Any) -> list[int]:
        index, term = integers_of(request, count=2)
        return list(self._runtime.core.raft.committed_within(index, term))

    # ---- after a change --------------------------------------------------------------------

    async def wait_for_majority(self, member_id: int, deadline: float) -> None:
        """Waits until a majority has persisted the latest change that affects `member_id`.

        Members that never started are not counted. At the deadline this returns anyway: the change
        is committed, just less robust against a leader failure.
        """
        member, runtime = self._member, self._runtime
        while member.clock() < deadline:
            voters = [m for m in _voters(member.machine.members) if m.name]
            connected = [m for m in voters if runtime.peers.active_since(m.id) is not None]
            views = await self._fetch_views(connected)
            expected = _vote_of(member_id, member.machine.members)
            confirmations = sum(
                view is not None and _vote_of(member_id, view) == expected for view in views
            )
            if _vote_of(member_id, runtime.durable_members()) == expected:
                # This member counts only if it is still a voter.
                confirmations += any(m.id == member.member_id for m in voters)
                if confirmations > len(voters) // 2:
                    return
            await asyncio.sleep(PROPAGATION_POLL_S)
        _LOG.warning("a majority has not confirmed the last membership change yet")

    async def _fetch_views(self, members: Iterable[MemberRecord]) -> list[Members | None]:
        """Returns the member list of each given member, or None for one that does not respond."""

        async def fetch(member: MemberRecord) -> Members | None:
            for url in member.peer_urls:
                with contextlib.suppress(OSError, EOFError, TimeoutError):
                    async with asyncio.timeout(self._runtime.timing.election_s):
                        cluster = await self._runtime.network.fetch_cluster(url)
                    # A member that is repairing its log lists no members.
                    if cluster.cluster_id == self._member.cluster.id and cluster.members:
                        return {each.id: each for each in cluster.members}
            return None

        return await asyncio.gather(*map(fetch, members))

    # ---- this member was removed -----------------------------------------------------------

    async def leave_when_removed(self) -> None:
        """Stops this member once it has been removed and the others no longer need it.

        It may have been down or partitioned during its removal, so it queries the others when a
        peer rejects it as removed, or after some time without a leader. It stops only if a majority
        does not list it, because a single peer may lag behind the entry that added this member or
        may have been forced into a cluster of its own.
        """
        member, runtime = self._member, self._runtime
        leaderless_rounds = rounds = 0
        while True:
            await wait_event(runtime.removal_notified, runtime.timing.election_s)
            leaderless_rounds = 0 if member.leader_id else leaderless_rounds + 1
            notified, removed = runtime.removal_notified.is_set(), self._removed
            runtime.removal_notified.clear()
            if removed or (
                member.cluster.joined and (notified or leaderless_rounds >= REMOVAL_CHECK_ELECTIONS)
            ):
                leaderless_rounds = 0
                if await self._majority_excludes_self():
                    runtime.retire(immediately=not removed)
                    return
            rounds += removed
            if removed and rounds % _REMINDER_ROUNDS == REMOVAL_CHECK_ELECTIONS:
                _LOG.warning(
                    "this member was removed, but keeps running until a majority of the others "
                    "has persisted the removal, because they may need its vote until then"
                )

    @property
    def _removed(self) -> bool:
        return self._member.member_id in self._member.machine.removed_members

    async def _majority_excludes_self(self) -> bool:
        """Returns whether a majority of the other members no longer lists this member.

        If this member knows that it was removed, a majority of a newer membership suffices, because
        the members that it knows may have been replaced since.
        """
        own_id = self._member.member_id
        others = {id_: m for id_, m in self._member.machine.members.items() if id_ != own_id}
        views: list[Members] = [others]
        for view in views:
            voters = _voters(view)
            without = [
                peer_view
                for peer_view in await self._fetch_views(voters)
                if peer_view and own_id not in peer_view
            ]
            if len(without) > len(voters) // 2:
                return True
            if self._removed:
                for peer_view in without:
                    if peer_view not in views:
                        views.append(peer_view)
        return False

    # ---- without a leader ------------------------------------------------------------------

    async def resolve_without_leader(self) -> None:
        """While there is no leader, queries peers about whether a pending change is committed."""
        member, runtime = self._member, self._runtime
        while True:
            await asyncio.sleep(runtime.timing.election_s)
            raft = runtime.core.raft
            for member_id in member.cluster.remote_members:
                if member.leader_id or not raft.conf_in_doubt:
                    break
                last = raft.last_index
                try:
                    request = [last, raft.term_at(last) or 0]
                    response = await member.peer_rpc.call(
                        member_id, _COMMITTED, request, runtime.timing.election_s
                    )
                    commit = integers_of(response, count=2)
                except EtcdError as error:
                    detach(error)
                    continue
                raft.learn_commit(*commit)
                runtime.loop.wake()


def _vote_of(member_id: int, members: Members) -> bool | None:
    """Returns whether the member is a voter, or None if it is not a member."""
    member = members.get(member_id)
    return None if member is None else not member.is_learner


def _voters(members: Members) -> Sequence[MemberRecord]:
    return [member for member in members.values() if not member.is_learner]
