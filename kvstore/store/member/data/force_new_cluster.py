"""Implements --force-new-cluster, and guards against applying it by accident.

The flag is meant for a single start after the other members have been permanently lost, but it is
easily left in a unit file. Applying it again would split off a second cluster from the recovered
one. It therefore takes effect only on the first start, and is ignored until the member has been
started without it. It is also ignored while the other members have a leader.
"""

from __future__ import annotations

import asyncio
import logging

from kvstore.base.tasks import running, wait_event
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.first_member import fetch_from_peer
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.recovery import RaftStartState, force_single_member
from kvstore.store.member.host import Host
from kvstore.store.member.limits import (
    FORCED_ELECTIONS,
    FORCED_PEER_WAIT_S,
    JOIN_RETRY_S,
)
from kvstore.store.member.transport import LEADER_QUERY, PeerNetwork
from kvstore.store.member.worker import Worker
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.wal.log import Wal, WalIdentity

_LOG = logging.getLogger(__name__)


async def forced_start(
    config: MemberConfig,
    host: Host,
    files: MemberFiles,
    worker: Worker,
    network: PeerNetwork,
    wal: Wal,
    start: RaftStartState,
    machine: StateMachine,
) -> RaftStartState:
    """Returns the Raft state to start from: a one-member cluster, unless the flag is ignored."""
    if await worker.run(files.was_forced):
        _LOG.warning(
            "--force-new-cluster is ignored because it was already used at an earlier start; "
            "remove the flag. To force a new cluster again, first start this member once without "
            "it"
        )
        return start
    if await _LeaderProbe(config, network, machine, wal.identity).finds_leader():
        _LOG.warning(
            "--force-new-cluster is ignored because the other members have a leader; this member "
            "stays in their cluster. Remove the flag"
        )
    else:
        time_us = int(host.wall_s() * 1e6)
        start = await worker.run(lambda: force_single_member(config, wal, start, machine, time_us))
        try:
            # A repair from an older snapshot would bring the removed members back.
            await worker.run(lambda: files.write_snapshot(wal.identity.cluster_id, awaited=True))
        except StorageError as error:
            _LOG.warning("cannot create a snapshot: %s", error)
    # Record this last, so that an interrupted attempt is retried.
    await worker.run(lambda: files.record_forced(forced=True))
    return start


class _LeaderProbe:
    """Polls the other members to find out whether they have a leader."""

    def __init__(
        self,
        config: MemberConfig,
        network: PeerNetwork,
        machine: StateMachine,
        identity: WalIdentity,
    ) -> None:
        self._network = network
        self._cluster_id, self._own_id = identity.cluster_id, identity.member_id
        self._others = [each for each in machine.members.values() if each.id != self._own_id]
        self._election_s = config.election_ms / 1000
        self._has_response = False
        self._leader_found = asyncio.Event()

    async def finds_leader(self) -> bool:
        """Returns whether another member is the leader.

        If any member responds, this allows time for an election, because this member may have been
        the leader until a moment ago.
        """
        with running(*map(self._poll, self._others)):
            if not await self._wait_for_leader(FORCED_PEER_WAIT_S) and self._has_response:
                await self._wait_for_leader(FORCED_ELECTIONS * self._election_s)
            return self._leader_found.is_set()

    async def _wait_for_leader(self, timeout_s: float) -> bool:
        if self._others:
            await wait_event(self._leader_found, timeout_s)
        return self._leader_found.is_set()

    async def _poll(self, member: MemberRecord) -> None:
        while True:
            for url in member.peer_urls:
                cluster = await fetch_from_peer(
                    self._network, [url], self._cluster_id, LEADER_QUERY
                )
                if cluster is not None:
                    self._has_response = True
                    if cluster.requested_status.leader_id not in (0, self._own_id):
                        self._leader_found.set()
            await asyncio.sleep(JOIN_RETRY_S)
