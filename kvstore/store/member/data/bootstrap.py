"""Starts a member: by bootstrapping a new cluster, joining one, or restarting from its files.

- *New*: all members derive the same IDs and initial state from --initial-cluster, and their logs
  start after that state. Each first checks with the others that it may start (`empty_start`).
  A single member has no peers to query, so it listens for former peers instead (`first_member`).
- *Join*: the member has been added with `member add`. It requests the IDs and permission to start,
  and then receives a snapshot from the leader.
- *Restart*: the files are authoritative (`recovery`). --initial-cluster is only used to detect a
  data directory of another cluster.

A member that has run before and lost its whole data or WAL directory must not restart under its old
ID, because it has lost the record of its votes. It fails with instructions for replacing it. A
bootstrap is retried only if it was interrupted before the WAL was created.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.base.tasks import running
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.cluster_search import ClusterSearch
from kvstore.store.member.data.empty_start import (
    GENESIS,
    Admission,
    ReportWaiting,
    has_run,
    wait_to_bootstrap,
    wait_to_join,
)
from kvstore.store.member.data.first_member import ConflictMarker, wait_for_former_peers
from kvstore.store.member.data.force_new_cluster import forced_start
from kvstore.store.member.data.log_repair import how_to_salvage
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.recovery import RaftStartState, recover
from kvstore.store.member.data.second_bootstrap import reject_second_bootstrap
from kvstore.store.member.errors import (
    ConfigurationError,
    DataDirUnusableError,
    ForeignDataDirError,
    NotAMemberError,
)
from kvstore.store.member.host import Host
from kvstore.store.member.limits import JOIN_RETRY_S, JOIN_TIMEOUT_S
from kvstore.store.member.membership.validator import cluster_id_of, member_id_of
from kvstore.store.member.transport import Cluster, PeerNetwork
from kvstore.store.member.worker import Worker
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.store import Store
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.types import ConfState

_LOG = logging.getLogger(__name__)


@dataclass(slots=True)
class OpenedMember:
    """A member's open files and recovered state."""

    files: MemberFiles
    cluster_id: int
    member_id: int
    wal: Wal
    start: RaftStartState
    machine: StateMachine
    seeds: tuple[MemberRecord, ...]
    """The peers to connect to until the state machine lists members."""
    campaigns_first: bool = False
    """Whether to campaign as soon as a majority of the new cluster is connected."""
    directory_id: int = 0
    """The ID that `snapshot restore` has given the data directory, or 0."""

    @property
    def store(self) -> Store:
        return self.files.store


async def open_member(
    config: MemberConfig,
    host: Host,
    worker: Worker,
    network: PeerNetwork,
    report_waiting: ReportWaiting = lambda _status: None,
) -> OpenedMember:
    """Locks the data directory, and opens or creates its contents.

    `report_waiting` receives a description of the members being waited for. Raises StartupError or
    StorageError.
    """
    if config.initial_cluster_state not in ("new", "existing"):
        raise ConfigurationError(
            f"--initial-cluster-state is {config.initial_cluster_state!r}; it must be 'new' or "
            "'existing'."
        )
    files = await worker.run(lambda: MemberFiles.lock(config, host))
    try:
        if await worker.run(files.has_log):
            return await _restart(config, host, files, worker, network)
        own = _own_urls(config)
        if config.initial_cluster_state == "existing":
            return await _join(config, files, worker, network, own, report_waiting)
        await worker.run(lambda: _reject_nearby_member(config, files))
        return await _bootstrap(config, host, files, worker, network, own, report_waiting)
    except BaseException:
        await worker.run(files.close)
        raise


def _own_urls(config: MemberConfig) -> tuple[str, ...]:
    """Returns this member's peer URLs, after checking them against --initial-cluster."""
    if not config.initial_cluster:
        return config.advertise_peer_urls
    urls = config.initial_cluster.get(config.name)
    if urls is None:
        names = ", ".join(sorted(config.initial_cluster))
        raise ConfigurationError(
            f"this member is named {config.name!r}, but --initial-cluster lists {names}. Set "
            "--name to one of them, or add this member to --initial-cluster."
        )
    if sorted(urls) != sorted(config.advertise_peer_urls):
        raise ConfigurationError(
            f"--initial-cluster lists {config.name} at {', '.join(urls)}, but "
            f"--initial-advertise-peer-urls is {', '.join(config.advertise_peer_urls)}. They must "
            "be the same."
        )
    return tuple(urls)


# ---- a new cluster ----------------------------------------------------------------------------


def _reject_nearby_member(config: MemberConfig, files: MemberFiles) -> None:
    """Rejects a bootstrap if --data-dir misses a member's directory by one level.

    The packages use the subdirectory `data` of their volume, which is easily confused with it.
    """
    for directory in (config.data_dir.absolute().parent, config.data_dir / "data"):
        if files.disk.exists(Layout(directory).store_mark):
            raise ForeignDataDirError(
                f"cannot bootstrap a new cluster in {config.data_dir}: {directory} contains a "
                f"member's data. To use it, move {directory / 'member'} to {config.data_dir} in "
                f"place of the empty one, or set --data-dir={directory}. Otherwise choose another "
                "--data-dir."
            )


def initial_members(
    initial_cluster: Mapping[str, tuple[str, ...]], token: str
) -> dict[int, MemberRecord]:
    """Returns the initial members by ID. Every member derives the same IDs."""
    members: dict[int, MemberRecord] = {}
    for name, urls in initial_cluster.items():
        member_id = member_id_of(urls, token)
        if member_id in members:
            raise ConfigurationError(
                f"--initial-cluster lists the same peer URLs for {name} and "
                f"{members[member_id].name}."
            )
        # Sort the URLs, so that the initial state does not depend on their order in each member's
        # flags.
        members[member_id] = MemberRecord(member_id, name, tuple(sorted(urls)))
    return members


async def _bootstrap(
    config: MemberConfig,
    host: Host,
    files: MemberFiles,
    worker: Worker,
    network: PeerNetwork,
    own: tuple[str, ...],
    report_waiting: ReportWaiting,
) -> OpenedMember:
    cluster = config.initial_cluster or {config.name: own}
    members = initial_members(cluster, config.initial_cluster_token)
    member_id = member_id_of(own, config.initial_cluster_token)
    cluster_id = cluster_id_of(members)

    def create(admission: Admission) -> OpenedMember:
        hard_state = admission.hard_state
        files.begin_bootstrap(admission.votes_from_term)
        machine = StateMachine(files.open_store(), files.machine_config)
        machine.bootstrap(members.values(), index=GENESIS[0], term=GENESIS[1])
        disk_point("bootstrap.store_made", config.data_dir)
        # Create the WAL last, because its existence marks the directory as initialized.
        files.write_snapshot(cluster_id)
        disk_point("bootstrap.snapshot_made", config.data_dir)
        wal = files.create_log(WalIdentity(cluster_id, member_id), GENESIS, hard_state)
        start = RaftStartState(
            hard_state, machine.conf_state(), GENESIS, [], votes_from_term=admission.votes_from_term
        )
        seeds = tuple(members.values())
        return OpenedMember(
            files, cluster_id, member_id, wal, start, machine, seeds, admission.campaigns_first
        )

    if len(members) == 1:
        marker = ConflictMarker(config, host, worker, member_id)
        await marker.check()
        await wait_for_former_peers(config, network, members[member_id], marker)
    async with wait_to_bootstrap(config, network, members, member_id, report_waiting) as admission:
        _LOG.info("bootstrapping cluster %x as member %x", cluster_id, member_id)
        return await worker.run(lambda: create(admission))


# ---- joining ----------------------------------------------------------------------------------


async def _join(
    config: MemberConfig,
    files: MemberFiles,
    worker: Worker,
    network: PeerNetwork,
    own: tuple[str, ...],
    report_waiting: ReportWaiting,
) -> OpenedMember:
    # Fetch the member list from the other members.
    others = _other_urls(config)
    if not others:
        raise ConfigurationError(
            "--initial-cluster-state is existing, but --initial-cluster lists no other member."
        )
    cluster, member = await ClusterSearch(config, network, own, others).run(
        report_waiting, JOIN_TIMEOUT_S
    )
    # Create the files. The leader sends the state later.
    admission = await wait_to_join(config, network, cluster, member.id, report_waiting)
    _LOG.info("joining cluster %x as member %x", cluster.cluster_id, member.id)

    def create() -> OpenedMember:
        files.begin_bootstrap(admission.votes_from_term)
        machine = StateMachine(files.open_store(), files.machine_config)
        disk_point("bootstrap.store_made", config.data_dir)
        identity = WalIdentity(cluster.cluster_id, member.id)
        wal = files.create_log(identity, (0, 0), admission.hard_state)
        start = RaftStartState(
            admission.hard_state,
            ConfState(()),
            (0, 0),
            [],
            votes_from_term=admission.votes_from_term,
        )
        return OpenedMember(
            files, cluster.cluster_id, member.id, wal, start, machine, cluster.members
        )

    return await worker.run(create)


def _other_urls(config: MemberConfig) -> list[str]:
    return [
        url for name, urls in config.initial_cluster.items() if name != config.name for url in urls
    ]


async def _query_any(network: PeerNetwork, urls: list[str], timeout_s: float) -> Cluster | None:
    """Returns the first response from any of the URLs, or None on timeout."""

    async def query(url: str) -> Cluster:
        while True:
            try:
                return await network.fetch_cluster(url)
            except (OSError, EOFError, TimeoutError) as error:
                _LOG.debug("no response from %s: %s", url, error)
            await asyncio.sleep(JOIN_RETRY_S)

    with running(*map(query, urls)) as tasks:
        done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        # Iterate in request order instead of set order, to keep tests deterministic.
        return next((task.result() for task in tasks if task in done), None)


# ---- restarting -------------------------------------------------------------------------------


def _after_recovery(config: MemberConfig, files: MemberFiles, start: RaftStartState) -> None:
    if not config.force_new_cluster:
        files.record_forced(forced=False)
    files.check_snapshot_headers()
    if not start.repair_term:
        files.trim_damaged()


async def _restart(
    config: MemberConfig, host: Host, files: MemberFiles, worker: Worker, network: PeerNetwork
) -> OpenedMember:
    wal, start, machine = await worker.run(lambda: recover(files, config))
    marker = ConflictMarker(config, host, worker, wal.identity.member_id)
    await marker.check()
    if not machine.incarnation.id:  # The handshake keeps the members of a restored cluster apart.
        await reject_second_bootstrap(network, wal.identity, machine.members, marker)
    if start.repair_term:
        await _pace_repair(config, files, await worker.run(files.was_forced))
    if config.force_new_cluster:
        start = await forced_start(config, host, files, worker, network, wal, start, machine)
    await worker.run(lambda: _after_recovery(config, files, start))
    cluster_id, member_id = wal.identity.cluster_id, wal.identity.member_id
    seeds = tuple(machine.members.values())
    if member_id in machine.removed_members and not await _is_still_listed(
        network, member_id, seeds
    ):
        raise NotAMemberError(
            f"member {member_id:x} was removed from its cluster. To reuse this host, move the "
            f"data directory {config.data_dir} away, run `member add`, and start with "
            "--initial-cluster-state=existing."
        )
    if not start.repair_term:  # A repair may have taken the member list back to any earlier time.
        _reject_foreign(config, cluster_id, member_id, seeds)
    if not seeds and _other_urls(config):
        # The member crashed before it received its first snapshot.
        cluster = await _query_any(network, _other_urls(config), JOIN_TIMEOUT_S)
        if cluster is not None and cluster.cluster_id == cluster_id:
            seeds = cluster.members
    _LOG.info(
        "restarting member %x of cluster %x at index %d, term %d",
        member_id,
        cluster_id,
        machine.applied_index,
        start.hard_state.term,
    )
    directory_id = await worker.run(files.directory_id)
    return OpenedMember(
        files, cluster_id, member_id, wal, start, machine, seeds, directory_id=directory_id
    )


async def _pace_repair(config: MemberConfig, files: MemberFiles, was_forced: bool) -> None:
    """Waits until a repair from peers may begin. Raises DataDirUnusableError if there are none."""
    if config.force_new_cluster and not was_forced:
        raise DataDirUnusableError(
            "--force-new-cluster cannot be used, because this member has lost part of its log. Use "
            f"the flag on an intact member, or {how_to_salvage(config)}."
        )
    if delay_s := files.repairs.delay_s():
        _LOG.warning("waiting %.0f s because of repeated repairs; replace the disk", delay_s)
        await asyncio.sleep(delay_s)


async def _is_still_listed(
    network: PeerNetwork, member_id: int, members: tuple[MemberRecord, ...]
) -> bool:
    """Returns whether a peer still lists this removed member.

    The member may have crashed before its peers learned of the removal. It must then run until they
    do (see `membership.propagation`).
    """
    urls = [url for member in members for url in member.peer_urls]
    cluster = await _query_any(network, urls, JOIN_TIMEOUT_S) if urls else None
    return cluster is not None and any(member.id == member_id for member in cluster.members)


def _reject_foreign(
    config: MemberConfig, cluster_id: int, member_id: int, members: tuple[MemberRecord, ...]
) -> None:
    """Rejects a data directory that is unrelated to the cluster in --initial-cluster.

    Outdated flags are normal after members were added or moved. They only cause a warning, because
    the files are authoritative after the first start. The sole member of a cluster may also restart
    under the same name at another address, because no peer depends on it. If it was restored and
    has not run yet, it takes both its name and its address from the flags.
    """
    if config.initial_cluster_state != "new" or not config.initial_cluster:
        return
    configured = initial_members(config.initial_cluster, config.initial_cluster_token)
    if cluster_id_of(configured) == cluster_id:
        return
    known_urls = {url for member in members for url in member.peer_urls}
    configured_urls = {url for urls in config.initial_cluster.values() for url in urls}
    if known_urls == configured_urls:
        return  # After a restore, the ids also depend on the backup.
    is_unused_restore = len(members) == 1 and not has_run(members[0])
    if is_unused_restore and len(configured) == 1:
        return
    if is_unused_restore and known_urls.isdisjoint(configured_urls):
        # Every host would otherwise serve a cluster of its own.
        raise ForeignDataDirError(
            f"the data directory {config.data_dir} was restored as a cluster of one member, but "
            f"--initial-cluster lists {len(configured)}. Move it away, and run `kvstore snapshot "
            "restore` again on each host with that member's --name, --initial-cluster and "
            "--initial-advertise-peer-urls. To run this member alone, list only it in "
            "--initial-cluster."
        )
    moved = len(members) == len(configured) == 1 and members[0].name in config.initial_cluster
    if moved or config.force_new_cluster:
        own = [url for member in members if member.id == member_id for url in member.peer_urls]
        _LOG.warning(
            "this member is registered at %s, not at %s; run `member update %x` before adding "
            "other members",
            ", ".join(own),
            ", ".join(config.advertise_peer_urls),
            member_id,
        )
        return
    if members and _addresses(known_urls).isdisjoint(_addresses(configured_urls)):
        raise ForeignDataDirError(
            f"the data directory {config.data_dir} belongs to member {member_id:x} of cluster "
            f"{cluster_id:x}, which has none of the peer URLs in --initial-cluster. Start with "
            "the correct --data-dir, or move this directory away to bootstrap a new cluster. If "
            "the directory is correct and all addresses have changed, start once with "
            "--force-new-cluster and add the other members again."
        )
    _LOG.warning("ignoring --initial-cluster, which differs from the members in the data directory")


def _addresses(urls: set[str]) -> set[str]:
    """Returns URLs without their schemes, which change when a cluster enables peer TLS."""
    return {url.partition("://")[2] for url in urls}
