"""Real Nodes on a loopback network and temporary directories, for asynchronous tests."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.indexes import indexer, key_indexer
from kvstore.store.member.limits import DEFERRED_SEND_DELAY_S
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from raft.types import Role
from tests.support.event_loops import SimulatedHost, SimulatedLoop
from tests.support.internals import runtime_of
from tests.support.ports import free_ports
from tests.support.time_limits import until_async
from tests.unit.store.member.loopback import LoopbackNetwork

FAST = {"heartbeat_ms": 20, "election_ms": 600}
"""Short timeouts for real-time loops. On a loop that skips time, waiting is free and heartbeats are
not. The election timeout must exceed the time to persist a vote."""
SEGMENT_BYTES = 2 * 1024**2
"""Every start reads a whole WAL segment, which at the default size takes longer than most tests."""


class Nodes:
    """Members by name. Calling `start` after `stop` restarts a member."""

    def __init__(self, directory: Path, network: Any = None, **settings: Any) -> None:
        self.directory = directory
        self.network = network or LoopbackNetwork()
        self.settings = settings
        self.by_name: dict[str, Member] = {}
        self._ports: dict[str, int] = {}

    def config(self, name: str, cluster: dict[str, tuple[str, ...]], **more: Any) -> MemberConfig:
        urls = cluster[name]
        config = MemberConfig(
            name=name,
            data_dir=self.directory / name,
            listen_peer_urls=urls,
            advertise_peer_urls=urls,
            advertise_client_urls=(f"http://{name}:2379",),
            initial_cluster=cluster,
            wal_segment_bytes=SEGMENT_BYTES,
        )
        pace = {} if isinstance(asyncio.get_running_loop(), SimulatedLoop) else FAST
        return dataclasses.replace(config, **{**pace, **self.settings, **more})

    def urls(self, *names: str) -> dict[str, tuple[str, ...]]:
        if isinstance(self.network, LoopbackNetwork):
            return {name: (f"http://{name}:2380",) for name in names}
        for name in names:
            self._ports.setdefault(name, free_ports(1)[0])
        return {name: (f"http://127.0.0.1:{self._ports[name]}",) for name in names}

    async def start(self, name: str, cluster: dict[str, tuple[str, ...]], **more: Any) -> Member:
        leaps = isinstance(asyncio.get_running_loop(), SimulatedLoop)
        host = SimulatedHost() if leaps else None
        node = Member(self.config(name, cluster, **more), network=self.network, host=host)
        await node.start()
        self.by_name[name] = node
        return node

    async def start_all(self, *names: str, **more: Any) -> list[Member]:
        """Starts the members, and returns once all of them follow one leader."""
        cluster = self.urls(*names)
        nodes = await asyncio.gather(*(self.start(name, cluster, **more) for name in names))
        if all(_waits_for_election_timeout(node) for node in nodes):
            first = runtime_of(nodes[0])
            first.core.raft.campaign()
            first.loop.wake()
        await self.leader_of_all()
        return list(nodes)

    async def leader(self) -> Member:
        async def find() -> Member | None:
            nodes = [node for node in self.by_name.values() if not node.stopped]
            leaders = [node for node in nodes if node.is_leader]
            followers = sum(1 for n in nodes if leaders and n.leader_id == leaders[0].member_id)
            return leaders[0] if leaders and 2 * followers > len(nodes) else None

        # On a busy host the first votes may be lost, which costs an election timeout.
        return await until_async(find, timeout_s=30.0)

    async def leader_of_all(self) -> Member:
        """Returns the leader once all members follow it, so that no election is pending."""

        async def find() -> Member | None:
            leader = await self.leader()
            nodes = [node for node in self.by_name.values() if not node.stopped]
            return leader if {node.leader_id for node in nodes} == {leader.member_id} else None

        return await until_async(find, timeout_s=30.0)

    async def have_lead(self, heir: Member) -> None:
        """Transfers leadership, retrying if an attempt times out on a busy host."""
        while (leader := await self.leader()) is not heir:
            with contextlib.suppress(EtcdError):
                await leader.cluster.move_leader(heir.member_id, 5.0)

    async def stop_all(self) -> None:
        await asyncio.gather(*(node.stop() for node in self.by_name.values()))


def _waits_for_election_timeout(node: Member) -> bool:
    """Returns whether a member is idle without a leader, as after a restart.

    While one member is slow to start, the others hold an election. A second campaign would unseat
    its winner, because the late member grants any pre-vote.
    """
    raft = runtime_of(node).core.raft
    return (
        raft.role is Role.FOLLOWER and not raft.leader_id and not runtime_of(node)._campaigns_first
    )


@asynccontextmanager
async def running(
    directory: Path, *names: str, network: Any = None, **settings: Any
) -> AsyncIterator[Nodes]:
    nodes = Nodes(directory, network, **settings)
    try:
        if names:
            await nodes.start_all(*names)
        yield nodes
    finally:
        await nodes.stop_all()


async def crash(node: Member) -> None:
    """Stops a member without a leadership transfer, and leaves its store marked as in use."""
    await node.maintenance.stop()
    await runtime_of(node).stop(clean=False)
    await node.supervisor.stop()


def stall(worker: Any) -> Callable[[], None]:
    """Holds back a `ThreadWorker`'s new jobs, and returns a function that releases them.

    Unlike a job that blocks its thread, this lets simulated time pass.
    """
    queue, held = worker._jobs, []
    worker._jobs = SimpleNamespace(put=held.append, get=queue.get)

    def release() -> None:
        worker._jobs = queue
        for job in held:
            queue.put(job)

    return release


def open_gap(node: Member) -> None:
    """Notifies the indexes as after a snapshot, or a commit with too many changes to list."""
    runtime_of(node).core.observers.changed(None)


def slice_finely(monkeypatch: Any, changes: int = 1) -> None:
    """Makes indexers read and apply this many changes per time slice."""
    for module in (indexer, key_indexer):
        monkeypatch.setattr(module, "SLICE_CHANGES", changes)
    monkeypatch.setattr(indexer, "CHUNK_CHANGES", changes)


async def put(node: Member, key: bytes, value: bytes = b"v", lease: int = 0) -> int:
    request = rpc_pb2.PutRequest(key=key, value=value, lease=lease)
    result = await node.write_async(CommandKind.PUT, request.SerializeToString())
    return int(result.revision)


async def forget_logs(leader: Member, *followers: Member) -> None:
    """Compacts these members' logs, so that a member that lacks a committed entry needs a snapshot.

    A write can return before the followers have applied it.
    """
    committed = runtime_of(leader).core.raft.commit_index
    for raft in (runtime_of(node).core.raft for node in (leader, *followers)):
        await until_async(lambda raft=raft: raft.applied_index >= committed)
        raft.compact_log(raft.applied_index)
    # A member restarts in no time, and would still receive the leader's deferred messages.
    await asyncio.sleep(2 * DEFERRED_SEND_DELAY_S)


async def get(node: Member, key: bytes, **fields: Any) -> Any:
    request = rpc_pb2.RangeRequest(key=key, **fields)
    answer = await awaited(lambda done: node.kv.range(request, done))
    return rpc_pb2.RangeResponse.FromString(node.header(answer.revision) + answer.body)


async def grant(node: Member, ttl: int) -> int:
    lease_id = node.leases.new_id()
    request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl)
    await node.write_async(CommandKind.LEASE_GRANT, request.SerializeToString())
    return lease_id


async def keep_alive(node: Member, lease_id: int) -> int:
    return await awaited(lambda done: node.leases.keep_alive(lease_id, done))
