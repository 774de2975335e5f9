"""Keeps two histories with the same cluster ID apart.

A single-member cluster that is bootstrapped (or restored) twice gets the same cluster and member
IDs both times. Members added later get random IDs. The first member's ID is therefore the only one
that the two histories share, and every connection between them has the first member at one end and
a peer that it does not know at the other. It is enough that the first member checks unknown peers,
and the peers may run any version.

It cannot reject them all, because it may lag behind the entry that added the current leader. A peer
that was added later in the same history knows every member that this one knows, as a current or
removed member, whereas a peer from another history knows none of them. One random ID, the
*witness*, therefore decides, and the peer is rejected until it has shown that it knows the witness.

The only voter of a cluster applies every change first, so it never needs an unknown peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from kvstore.store.node.data.empty_start import has_run
from kvstore.store.node.data.first_member import ConflictMarker, fetch_from_peer
from kvstore.store.node.data.interfaces import RaftMember
from kvstore.store.node.errors import StopKind, StopReason
from kvstore.store.node.member_checks import cluster_id_of
from kvstore.store.node.transport import MEMBERS_QUERY, Cluster, JoinState, PeerNetwork

__all__ = ("PeerHistoryCheck",)

_CHECKS_MAX: Final = 16
"""Limit on concurrent checks. Further peers are checked when they dial again."""
_VERIFIED_MAX: Final = 256
"""Limit on cached results. The oldest one is evicted."""


class _Runtime(RaftMember, Protocol):
    """The part of `MemberRuntime` that the peer history check uses."""

    network: PeerNetwork


class PeerHistoryCheck:
    """Decides whether a peer that is not in this member's state may connect."""

    def __init__(
        self, running: _Runtime, marker: ConflictMarker, fail: Callable[[StopReason], None]
    ) -> None:
        self._running = running
        self._marker = marker
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._is_first_member = cluster_id_of([running.member_id]) == running.cluster_id
        self._last_index_at_start = running.core.raft.last_index
        self._verified: dict[int, None] = {}
        self._checks: dict[int, asyncio.Task[None]] = {}
        self._closed = False

    def admits(self, sender_id: int, urls: Sequence[str]) -> bool:
        """Returns whether the peer may connect now. If not, starts a check for its next attempt."""
        if not self._is_first_member or sender_id in self._running.core.machine.members:
            return True
        if sender_id in self._verified:
            return self._running.core.raft.conf.voters != (self._running.member_id,)
        if not self._closed and sender_id not in self._checks and len(self._checks) < _CHECKS_MAX:
            task = self._loop.create_task(self._check(sender_id, urls))
            self._checks[sender_id] = task
            task.add_done_callback(lambda _task: self._checks.pop(sender_id))
        return False

    def close(self) -> None:
        """Cancels the checks in progress."""
        self._closed = True
        for task in self._checks.values():
            task.cancel()

    def _other_ids(self) -> set[int]:
        """Returns the IDs of all other current and removed members."""
        machine = self._running.core.machine
        return {*machine.members, *machine.removed_members} - {self._running.member_id}

    async def _check(self, sender_id: int, urls: Sequence[str]) -> None:
        running = self._running
        # While the log is being replayed, the lack of a witness proves nothing.
        replayed = running.core.machine.applied_index >= self._last_index_at_start
        known_ids = self._other_ids()
        cluster = await fetch_from_peer(running.network, urls, running.cluster_id, MEMBERS_QUERY)
        if cluster is None or all(member.id != sender_id for member in cluster.members):
            return
        shared = any(member.id in known_ids for member in cluster.members)
        if known_ids and not shared:
            # The peer may have removed all of them, which can be queried for only one ID at a time.
            reply = await fetch_from_peer(running.network, urls, running.cluster_id, min(known_ids))
            if reply is None or reply.join_status is None:
                return
            shared = reply.join_status.state is JoinState.REMOVED
        if shared:
            if len(self._verified) >= _VERIFIED_MAX:
                del self._verified[next(iter(self._verified))]
            self._verified[sender_id] = None
        elif (
            (known_ids or replayed)
            and known_ids == self._other_ids()
            and _has_state(cluster, sender_id)
        ):
            await self._stop(sender_id, urls, cluster)

    async def _stop(self, sender_id: int, urls: Sequence[str], other: Cluster) -> None:
        running = self._running
        if all(member.id != running.member_id for member in other.members):
            return  # The other cluster has removed this ID and will stop dialing shortly.
        await self._marker.write()
        message = (
            f"member {running.member_id:x} has run in this cluster before with different data: "
            f"member {sender_id:x} at {', '.join(urls)} has the same cluster ID but a different "
            f"history. Writes that this member accepted exist only in {running.config.data_dir} "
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
