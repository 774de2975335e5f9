"""Prevents the first member of a grown cluster from bootstrapping a second time.

Its --initial-cluster lists only itself, so after losing its disk it has no peer to query, and it
derives the same cluster and member IDs again. Its former peers keep dialing it, however. It
therefore listens before it creates any data, and refuses to start if one of them connects.

`member.membership.peer_history` handles peers that are unreachable during that time. Both checks
leave a marker file. Without it, a supervisor that restarts the process would eventually start it
while no peer is reachable.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.errors import NotAMemberError, how_to_replace
from kvstore.store.member.host import Host
from kvstore.store.member.membership.validator import cluster_id_of
from kvstore.store.member.transport import (
    MEMBERS_QUERY,
    Cluster,
    JoinState,
    JoinStatus,
    PeerNetwork,
)
from kvstore.store.member.worker import Worker
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.layout import Layout

_LOG = logging.getLogger(__name__)


class ConflictMarker:
    """A file that records that another cluster already uses this member's ID."""

    def __init__(self, config: MemberConfig, host: Host, worker: Worker, member_id: int) -> None:
        self._config = config
        self._disk = host.disk(sync=not config.unsafe_no_fsync)
        self._worker = worker
        self._member_id = member_id
        self.path = Layout(config.data_dir).member / f"superseded-{member_id:x}"
        """It includes the member ID, so that the file does not affect a replacement."""

    async def write(self) -> None:
        """Creates the file durably. A failure is only logged, because the member stops anyway."""

        def create() -> None:
            if not self._disk.exists(self.path):
                self._disk.create(self.path).close()
            self._disk.sync_dir(self.path.parent)

        try:
            await self._worker.run(create)
        except (StorageError, OSError) as error:
            _LOG.error("cannot create %s: %s. Do not restart this member.", self.path, error)

    async def check(self) -> None:
        """Raises NotAMember if the file exists."""
        if await self._worker.run(lambda: self._disk.exists(self.path)):
            raise NotAMemberError(
                f"member {self._member_id:x} has run in this cluster before with different data "
                f"than {self._config.data_dir} contains, as an earlier start detected. "
                f"{self.remedy()}"
            )

    def remedy(self, members: Iterable[MemberRecord] = ()) -> str:
        """Returns recovery instructions. `members` are those of the other cluster, if known."""
        config = self._config
        replace = how_to_replace(self._member_id, config.name, config.advertise_peer_urls, members)
        return (
            f"{replace} If the other members are obsolete instead, stop them permanently and "
            f"delete {self.path}."
        )


async def fetch_from_peer(
    network: PeerNetwork, urls: Sequence[str], cluster_id: int, about: int
) -> Cluster | None:
    """Returns the first response from `urls` that carries `cluster_id`, or None."""
    for url in urls:
        try:
            cluster = await network.fetch_cluster(url, about)
        except (OSError, EOFError, TimeoutError) as error:
            _LOG.debug("no response from %s: %s", url, error)
        else:
            if cluster.cluster_id == cluster_id:
                return cluster
    return None


async def wait_for_former_peers(
    config: MemberConfig, network: PeerNetwork, member: MemberRecord, marker: ConflictMarker
) -> None:
    """Listens on the peer port; raises NotAMember if a peer already knows this member."""
    cluster_id = cluster_id_of([member.id])
    undecided = Cluster(cluster_id, (member,), JoinStatus(JoinState.UNDECIDED))
    port = await network.wait(config, lambda _member_id: undecided)
    try:
        peer = await port.wait_for_peer(cluster_id, member.id)
    finally:
        await port.stop()
    if peer is None:
        return
    await marker.write()
    # The connection is proof enough. The member list only supplies endpoints for the message.
    cluster = None
    with suppress(TimeoutError):
        async with asyncio.timeout(config.election_ms / 1000):
            cluster = await fetch_from_peer(network, peer.peer_urls, cluster_id, MEMBERS_QUERY)
    raise NotAMemberError(
        f"member {member.id:x} has run in this cluster before, but its data directory "
        f"{config.data_dir} is empty: member {peer.id:x} at {', '.join(peer.peer_urls)} still "
        f"connects to it. {marker.remedy(cluster.members if cluster else ())}"
    )
