"""How a member begins: as part of a new cluster, by joining one, or from its own files.

*New*: every member computes the same ids and the same first state from --initial-cluster, and their
logs begin behind that state. Before that, each asks the others whether it may begin (`founding`).
A single member has no others, and listens for former peers instead (`first_member`).
*Join*: the cluster already knows this member (`member add`). The member asks for the ids, and
whether it may begin. Then it gets the state as a snapshot from the leader.
*Restart*: the files decide (`recovery`). If --initial-cluster is given, it is only compared, to
notice the files of another cluster.

If a member has run before but its files are gone, or its log alone, it must not begin again under
its old id, because it would have forgotten its votes. It is refused, with the advice to replace it.
Only a beginning that was interrupted before there was a log is begun anew.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.store.machine import Machine
from kvstore.store.machine.membership import Member
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.data.directory import MemberFiles
from kvstore.store.node.data.first_member import ConflictMarker, wait_for_former_peers
from kvstore.store.node.data.force_new_cluster import forced_start
from kvstore.store.node.data.founding import GENESIS, Beginning, Tell, may_begin, may_join
from kvstore.store.node.data.joining import ClusterSearch
from kvstore.store.node.data.recovery import Start, recover
from kvstore.store.node.errors import BadConfiguration, ForeignDataDir, NotAMember
from kvstore.store.node.host import Host
from kvstore.store.node.limits import JOIN_ATTEMPT_PAUSE_S, JOIN_TIMEOUT_S
from kvstore.store.node.member_checks import cluster_id_of, member_id_of
from kvstore.store.node.threads import Worker
from kvstore.store.node.transport import Cluster, PeerNetwork
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.store import Store
from kvstore.store.storage.wal import Wal, WalIdentity
from raft.types import ConfState

__all__ = ("Opened", "first_members", "open_member")

_LOG = logging.getLogger(__name__)


@dataclass(slots=True)
class Opened:
    """The open files of a member and what they hold."""

    files: MemberFiles
    cluster_id: int
    member_id: int
    wal: Wal
    start: Start
    machine: Machine
    seeds: tuple[Member, ...]
    """Members to connect to until the state itself names some."""
    leads: bool = False
    """This member asks for votes as soon as a majority of a new cluster is connected."""

    @property
    def store(self) -> Store:
        """The open store."""
        return self.files.store


async def open_member(
    config: NodeConfig,
    host: Host,
    worker: Worker,
    network: PeerNetwork,
    tell: Tell = lambda _whom: None,
) -> Opened:
    """Locks the data directory, and opens or creates everything in it.

    `tell` gets a text about the members for whom this one waits. Raises StartupError
    or a StorageError.
    """
    if config.initial_cluster_state not in ("new", "existing"):
        raise BadConfiguration(
            f"--initial-cluster-state is {config.initial_cluster_state!r}; it must be 'new' or "
            "'existing'."
        )
    files = await worker.run(lambda: MemberFiles.lock(config, host))
    try:
        if await worker.run(files.has_log):
            return await _restart(config, host, files, worker, network)
        own = _own_urls(config)
        if config.initial_cluster_state == "existing":
            return await _join(config, files, worker, network, own, tell)
        return await _found(config, host, files, worker, network, own, tell)
    except BaseException:
        await worker.run(files.close)
        raise


def _own_urls(config: NodeConfig) -> tuple[str, ...]:
    """This member's peer URLs as they are in --initial-cluster, checked against its own flags."""
    if not config.initial_cluster:
        return config.advertise_peer_urls
    urls = config.initial_cluster.get(config.name)
    if urls is None:
        known = ", ".join(sorted(config.initial_cluster))
        raise BadConfiguration(
            f"this member is called {config.name!r}, but --initial-cluster names {known}. Make "
            "--name one of them, or add this member to --initial-cluster."
        )
    if sorted(urls) != sorted(config.advertise_peer_urls):
        raise BadConfiguration(
            f"--initial-cluster has {config.name} at {', '.join(urls)}, but "
            f"--initial-advertise-peer-urls is {', '.join(config.advertise_peer_urls)}. They "
            "must be the same."
        )
    return tuple(urls)


# ---- a new cluster ----------------------------------------------------------------------------


def first_members(initial_cluster: Mapping[str, tuple[str, ...]], token: str) -> dict[int, Member]:
    """The members of a new cluster, by ids that all of them compute alike."""
    members: dict[int, Member] = {}
    for name, urls in initial_cluster.items():
        member_id = member_id_of(urls, token)
        if member_id in members:
            raise BadConfiguration(
                f"--initial-cluster gives {name} and {members[member_id].name} the same peer URLs."
            )
        # The URLs are sorted, because each founder has them from its own flags, and all must begin
        # with the same state.
        members[member_id] = Member(member_id, name, tuple(sorted(urls)))
    return members


async def _found(
    config: NodeConfig,
    host: Host,
    files: MemberFiles,
    worker: Worker,
    network: PeerNetwork,
    own: tuple[str, ...],
    tell: Tell,
) -> Opened:
    cluster = config.initial_cluster or {config.name: own}
    members = first_members(cluster, config.initial_cluster_token)
    member_id = member_id_of(own, config.initial_cluster_token)
    cluster_id = cluster_id_of(members)

    def create(beginning: Beginning) -> Opened:
        hard_state = beginning.hard_state
        files.begin(beginning.votes_from_term)
        machine = Machine(files.open_store(), files.machine_config)
        machine.bootstrap(members.values(), index=GENESIS[0], term=GENESIS[1])
        disk_point("bootstrap.store_made", config.data_dir)
        # The log comes last, because the directory counts only once there is a log.
        files.write_snapshot(cluster_id)
        disk_point("bootstrap.snapshot_made", config.data_dir)
        wal = files.create_log(WalIdentity(cluster_id, member_id), GENESIS, hard_state)
        voting = beginning.votes_from_term
        start = Start(hard_state, machine.conf_state(), GENESIS, [], votes_from_term=voting)
        seeds = tuple(members.values())
        return Opened(files, cluster_id, member_id, wal, start, machine, seeds, beginning.leads)

    if len(members) == 1:
        marker = ConflictMarker(config, host, worker, member_id)
        await marker.check()
        await wait_for_former_peers(config, network, members[member_id], marker)
    async with may_begin(config, network, members, member_id, tell) as beginning:
        _LOG.info("new cluster %x, this is member %x", cluster_id, member_id)
        return await worker.run(lambda: create(beginning))


# ---- joining ----------------------------------------------------------------------------------


async def _join(
    config: NodeConfig,
    files: MemberFiles,
    worker: Worker,
    network: PeerNetwork,
    own: tuple[str, ...],
    tell: Tell,
) -> Opened:
    # Ask the other members who belongs to the cluster.
    others = _other_urls(config)
    if not others:
        raise BadConfiguration(
            "--initial-cluster-state=existing, but --initial-cluster names no other member."
        )
    cluster, member = await ClusterSearch(config, network, own, others).run(tell, JOIN_TIMEOUT_S)
    # Create the files. The state comes later, from the leader.
    beginning = await may_join(config, network, cluster, member.id, tell)
    _LOG.info("joining cluster %x as member %x", cluster.cluster_id, member.id)

    def create() -> Opened:
        files.begin(beginning.votes_from_term)
        machine = Machine(files.open_store(), files.machine_config)
        disk_point("bootstrap.store_made", config.data_dir)
        identity = WalIdentity(cluster.cluster_id, member.id)
        hard_state, voting = beginning.hard_state, beginning.votes_from_term
        wal = files.create_log(identity, (0, 0), hard_state)
        start = Start(hard_state, ConfState(()), (0, 0), [], votes_from_term=voting)
        return Opened(files, cluster.cluster_id, member.id, wal, start, machine, cluster.members)

    return await worker.run(create)


def _other_urls(config: NodeConfig) -> list[str]:
    return [
        url for name, urls in config.initial_cluster.items() if name != config.name for url in urls
    ]


async def _ask_any(network: PeerNetwork, urls: list[str], patience_s: float) -> Cluster | None:
    """The first answer of any of these members. None if there is none in time."""

    async def ask(url: str) -> Cluster:
        while True:
            try:
                return await network.fetch_cluster(url)
            except (OSError, EOFError, TimeoutError) as error:
                _LOG.debug("no answer from %s: %s", url, error)
            await asyncio.sleep(JOIN_ATTEMPT_PAUSE_S)

    tasks = [asyncio.ensure_future(ask(url)) for url in urls]
    try:
        done, _ = await asyncio.wait(tasks, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
        # The answers are tried in the order of the questions, not in that of a set, so that a test
        # gets the same result each time.
        return next((task.result() for task in tasks if task in done), None)
    finally:
        for task in tasks:
            task.cancel()


# ---- restarting -------------------------------------------------------------------------------


def _after_recovery(config: NodeConfig, files: MemberFiles) -> None:
    if not config.force_new_cluster:
        files.note_force(obeyed=False)
    files.glance_at_snapshots()


async def _restart(
    config: NodeConfig, host: Host, files: MemberFiles, worker: Worker, network: PeerNetwork
) -> Opened:
    wal, start, machine = await worker.run(lambda: recover(files, config))
    await ConflictMarker(config, host, worker, wal.identity.member_id).check()
    if config.force_new_cluster:
        start = await forced_start(config, files, worker, network, wal, start, machine)
    await worker.run(lambda: _after_recovery(config, files))
    cluster_id, member_id = wal.identity.cluster_id, wal.identity.member_id
    seeds = tuple(machine.members.values())
    if member_id in machine.removed_members and not await _is_missed(network, member_id, seeds):
        raise NotAMember(
            f"member {member_id:x} was removed from its cluster. To use this machine again, move "
            f"the data directory {config.data_dir} aside, run `member add`, and start it with "
            "--initial-cluster-state=existing."
        )
    _refuse_foreign(config, cluster_id, member_id, seeds)
    if not seeds:
        # It crashed before the leader's first snapshot arrived.
        cluster = await _ask_any(network, _other_urls(config), JOIN_TIMEOUT_S)
        if cluster is not None and cluster.cluster_id == cluster_id:
            seeds = cluster.members
    _LOG.info(
        "restarting member %x of cluster %x at index %d, term %d",
        member_id,
        cluster_id,
        machine.applied_index,
        start.hard_state.term,
    )
    return Opened(files, cluster_id, member_id, wal, start, machine, seeds)


async def _is_missed(network: PeerNetwork, member_id: int, members: tuple[Member, ...]) -> bool:
    """Whether somebody still counts on this removed member. It may have died before the others knew
    of its removal, and then it runs until they do (see `member_news`)."""
    urls = [url for member in members for url in member.peer_urls]
    cluster = await _ask_any(network, urls, JOIN_TIMEOUT_S) if urls else None
    return cluster is not None and any(member.id == member_id for member in cluster.members)


def _refuse_foreign(
    config: NodeConfig, cluster_id: int, member_id: int, members: tuple[Member, ...]
) -> None:
    """Refuses files that have nothing in common with the cluster that is to be founded.

    Flags that merely went out of date (because a member was added or moved since) are normal and
    only noted, because after the first start the files know better. The only member of a cluster
    may also come back under its name at another address, because nobody else could miss it.
    """
    if config.initial_cluster_state != "new" or not config.initial_cluster:
        return
    wanted = first_members(config.initial_cluster, config.initial_cluster_token)
    if cluster_id_of(wanted) == cluster_id:
        return
    known_urls = {url for member in members for url in member.peer_urls}
    wanted_urls = {url for urls in config.initial_cluster.values() for url in urls}
    if known_urls == wanted_urls:
        return  # After a restore, the ids also depend on the backup.
    moved = len(members) == len(wanted) == 1 and members[0].name in config.initial_cluster
    if moved or config.force_new_cluster:
        own = [url for member in members if member.id == member_id for url in member.peer_urls]
        _LOG.warning(
            "this member is known at %s, not at %s; tell the cluster by `member update %x` before "
            "others are added",
            ", ".join(own),
            ", ".join(config.advertise_peer_urls),
            member_id,
        )
        return
    if members and known_urls.isdisjoint(wanted_urls):
        raise ForeignDataDir(
            f"the data directory {config.data_dir} belongs to member {member_id:x} of cluster "
            f"{cluster_id:x}, which has none of the peer URLs of --initial-cluster. Start with "
            "the right --data-dir, or move this one aside to found a new cluster. If it is the "
            "right one and all addresses have changed, start it once with --force-new-cluster and "
            "add the others anew."
        )
    _LOG.warning("--initial-cluster differs from the members in the data directory: not used")
