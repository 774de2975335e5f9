"""Keeps two histories with the same cluster ID apart.

Histories diverge in two ways, and in both a member meets a peer that it does not know:

- A single-member cluster that is bootstrapped (or restored) twice gets the same cluster and member
  IDs both times. The first member's ID is the only one that the two histories share.
- --force-new-cluster removes the members that the survivor knows. The old history may have added
  others, which still dial the survivor.

A member cannot reject all unknown peers, because it may lag behind the entry that added the current
leader. Added members have random IDs, however. A peer that was added later in the same history
knows this member and all its voters, as current or removed members. A peer from another history
does not know those that were added since the split, so a peer is rejected until it has shown that
it knows them all.

The only voter of a cluster applies every change first, so it never needs an unknown peer. A member
that is not the first and has never seen a removal cannot be part of a split, and checks nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.supervisor import Supervisor
from kvstore.store.member.data.empty_start import has_run
from kvstore.store.member.data.first_member import ConflictMarker, fetch_from_peer
from kvstore.store.member.data.storage_context import RaftMember
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.membership.validator import cluster_id_of
from kvstore.store.member.transport import MEMBERS_QUERY, Cluster, JoinState, PeerNetwork

_CHECKS_MAX: Final = 16
"""Limit on concurrent checks. Further peers are checked when they dial again."""
_VERIFIED_MAX: Final = 256
"""Limit on cached results. The oldest one is evicted."""


class _Runtime(RaftMember, Protocol):
    """The part of `MemberRuntime` that the peer history check uses."""

    network: PeerNetwork

    @property
    def repairing(self) -> bool: ...


class PeerHistoryCheck:
    """Decides whether a peer that is not in this member's state may connect."""

    def __init__(
        self,
        runtime: _Runtime,
        supervisor: Supervisor,
        marker: ConflictMarker,
        fail: Callable[[StopReason], None],
    ) -> None:
        self._runtime = runtime
        self._supervisor = supervisor
        self._marker = marker
        self._fail = fail
        self._is_first_member = cluster_id_of([runtime.member_id]) == runtime.cluster_id
        self._last_index_at_start = runtime.core.raft.last_index
        self._verified: BoundedCache[int, bool] = BoundedCache(_VERIFIED_MAX)
        self._checks: dict[int, asyncio.Task[None]] = {}

    def admits(self, sender_id: int, urls: Sequence[str]) -> bool:
        """Returns whether the peer may connect now. If not, starts a check for its next attempt."""
        machine = self._runtime.core.machine
        is_known = sender_id in machine.members or self._verified.get(sender_id)
        if is_known or not (self._is_first_member or machine.removed_members):
            return True
        if self._runtime.repairing and len(self._runtime.core.raft.conf.voters) <= 1:
            return True  # The repair has taken the state back to a time without witnesses.
        if sender_id not in self._checks and len(self._checks) < _CHECKS_MAX:
            task = self._supervisor.start_once("check", partial(self._try_check, sender_id, urls))
            self._checks[sender_id] = task
            task.add_done_callback(lambda _task: self._checks.pop(sender_id))
        return False

    def close(self) -> None:
        """Cancels the checks in progress."""
        self._supervisor.cancel()

    def _other_ids(self) -> set[int]:
        """Returns the IDs of all other current and removed members."""
        machine = self._runtime.core.machine
        return {*machine.members, *machine.removed_members} - {self._runtime.member_id}

    async def _try_check(self, sender_id: int, urls: Sequence[str]) -> None:
        with suppress(ConnectionError):
            await self._check(sender_id, urls)

    async def _check(self, sender_id: int, urls: Sequence[str]) -> None:
        runtime = self._runtime
        # While the log is being replayed, the lack of a witness proves nothing.
        replayed = runtime.core.machine.applied_index >= self._last_index_at_start
        known_ids = self._other_ids()
        witnesses = {*runtime.core.raft.conf.voters, runtime.member_id}
        cluster = await fetch_from_peer(runtime.network, urls, runtime.cluster_id, MEMBERS_QUERY)
        if cluster is None or all(member.id != sender_id for member in cluster.members):
            return
        listed = {member.id for member in cluster.members}
        verdicts = [await self._has_removed(urls, each) for each in sorted(witnesses - listed)]
        if len(witnesses) > 1 and all(verdicts):
            self._verified.put(sender_id, True)
        elif self._is_first_member and (known_ids or replayed) and known_ids.isdisjoint(listed):
            # A peer that shares any past member is from before --force-new-cluster, and obsolete.
            for member_id in sorted(known_ids):
                if await self._has_removed(urls, member_id):
                    return
            if known_ids == self._other_ids() and _has_state(cluster, sender_id):
                await self._stop(sender_id, urls, cluster)

    async def _has_removed(self, urls: Sequence[str], member_id: int) -> bool:
        """Returns whether the peer has removed a member. Raises ConnectionError if it is silent."""
        reply = await fetch_from_peer(
            self._runtime.network, urls, self._runtime.cluster_id, member_id
        )
        if reply is None:
            raise ConnectionError
        return reply.requested_status.state is JoinState.REMOVED

    async def _stop(self, sender_id: int, urls: Sequence[str], other: Cluster) -> None:
        runtime = self._runtime
        if runtime.repairing:
            return  # Its state may be too old to share a member with the peer's.
        if all(member.id != runtime.member_id for member in other.members):
            return  # The other cluster has removed this ID and will stop dialing shortly.
        await self._marker.write()
        message = (
            f"member {runtime.member_id:x} has run in this cluster before with different data: "
            f"member {sender_id:x} at {', '.join(urls)} has the same cluster ID but a different "
            f"history. Writes that this member accepted exist only in {runtime.config.data_dir} "
            "and on members added through it; keep a copy if you need them. "
            f"{self._marker.remedy(other.members)}"
        )
        self._fail(StopReason(StopKind.DIVERGED, message))


def _has_state(cluster: Cluster, member_id: int) -> bool:
    """Returns whether a peer's response reflects its own state.

    Until its first snapshot, a peer knows no removed members and only echoes a member list in which
    it has not run yet.
    """
    return any(member.id == member_id and has_run(member) for member in cluster.members)
