"""Keeps a restarting member out of a cluster that was bootstrapped again while it was down.

A majority of the initial members that have lost their disks derive the same IDs again, and their
log has the same indexes and terms as the original one. Raft would therefore accept this member with
its different data, which may be the last copy. The new cluster's leader reveals itself by admitting
this member as one that has never run (see `empty_start`). A leader of the original cluster never
does so once this member's own state says otherwise, because it has all committed entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from kvstore.base.tasks import running
from kvstore.store.member.data.empty_start import has_run
from kvstore.store.member.data.first_member import ConflictMarker, fetch_from_peer
from kvstore.store.member.errors import NotAMemberError
from kvstore.store.member.limits import RESTART_CHECK_S
from kvstore.store.member.transport import Cluster, JoinState, PeerNetwork
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.storage.wal.log import WalIdentity

_VERDICTS: Final = (JoinState.HAS_RUN, JoinState.REMOVED, JoinState.ADMITTED)


async def reject_second_bootstrap(
    network: PeerNetwork,
    identity: WalIdentity,
    members: Mapping[int, MemberRecord],
    marker: ConflictMarker,
) -> None:
    """Raises NotAMember if the leader of the other `members` has never seen this member run."""
    own = members.get(identity.member_id)
    voters = _voters(members.values())
    if own is None or not has_run(own) or len(voters) <= 2:
        return
    cluster = await _first_verdict(network, identity, [each for each in voters if each != own])
    if cluster is None or not _is_admitted_by_leader(cluster):
        return
    await marker.write()
    raise NotAMemberError(
        f"member {own.id:x} has run in this cluster before, but the other members have no record "
        "of it: they have lost their data and bootstrapped the cluster again. This member may have "
        "the only copy of the original data. To keep it, stop the other members, move their data "
        f"directories away, delete {marker.path}, and start this member with --force-new-cluster. "
        f"To keep the new cluster instead, run `kvstore member replace {own.id:x}` there."
    )


async def _first_verdict(
    network: PeerNetwork, identity: WalIdentity, peers: Iterable[MemberRecord]
) -> Cluster | None:
    """Returns the first response that says whether this member has run, or None."""
    queries = [
        fetch_from_peer(network, peer.peer_urls, identity.cluster_id, identity.member_id)
        for peer in peers
    ]
    done: set[asyncio.Task[Cluster | None]] = set()
    with running(*queries) as tasks, suppress(TimeoutError):
        async with asyncio.timeout(RESTART_CHECK_S):
            while tasks := [each for each in tasks if each not in done]:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                # Iterate in request order instead of set order, to keep tests deterministic.
                for cluster in (each.result() for each in tasks if each in done):
                    if cluster is not None and cluster.requested_status.state in _VERDICTS:
                        return cluster
    return None


def _is_admitted_by_leader(cluster: Cluster) -> bool:
    """One of two voters admits the other without asking the leader, and its state may lag."""
    status = cluster.requested_status
    is_admitted = status.state is JoinState.ADMITTED and bool(status.leader_id)
    return is_admitted and len(_voters(cluster.members)) > 2


def _voters(members: Iterable[MemberRecord]) -> list[MemberRecord]:
    return [each for each in members if not each.is_learner]
