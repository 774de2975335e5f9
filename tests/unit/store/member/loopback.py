"""An in-process peer network that delivers messages through the loop and can be partitioned."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

import msgpack

from kvstore.errors import Code, EtcdError
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.transport import (
    LEADER_QUERY,
    MEMBERS_QUERY,
    Cluster,
    LocalMember,
    SnapshotContent,
)
from kvstore.store.statemachine import MemberRecord
from kvstore.store.storage.snapshot import snapshot_name
from raft.messages import (
    Append,
    CommitNotice,
    Heartbeat,
    InstallSnapshot,
    Message,
    from_wire,
    to_wire,
)


def _without_commit_updates(messages: Sequence[Message]) -> list[Message]:
    """Drops commit updates, so that an append commits only the entries before its own.

    A retransmitted append would otherwise carry a newer commit index.
    """
    left = []
    for message in messages:
        if type(message) is Append and message.entries:
            left.append(message._replace(commit=min(message.commit, message.prev_index)))
        elif type(message) not in (Append, CommitNotice, Heartbeat):
            left.append(message)
    return left


class LoopbackNetwork:
    def __init__(self) -> None:
        self.running: dict[int, LoopbackTransport] = {}
        self.cuts: set[frozenset[int]] = set()
        self.without_commit_updates: set[int] = set()
        """The members that learn of commits only from the next entry."""
        self.snapshots = 0
        self.waiting: dict[str, Callable[[int], Cluster]] = {}
        """The members that have not bootstrapped, by URL."""

    async def fetch_cluster(self, url: str, requester_id: int = MEMBERS_QUERY) -> Cluster:
        await asyncio.sleep(0)
        for transport in self.running.values():
            if url in transport.local.config.advertise_peer_urls:
                if requester_id == MEMBERS_QUERY:
                    return transport.local.cluster()
                place = await transport.local.join_status(requester_id)
                return replace(transport.local.cluster(), join_status=place)
        if url in self.waiting and requester_id not in (MEMBERS_QUERY, LEADER_QUERY):
            return self.waiting[url](requester_id)
        raise ConnectionRefusedError(url)

    async def wait(self, config: MemberConfig, respond: Callable[[int], Cluster]) -> LoopbackPort:
        return LoopbackPort(self, config, respond)

    def connect(self, local: LocalMember) -> LoopbackTransport:
        return LoopbackTransport(self, local)

    def isolate(self, member_id: int) -> None:
        self.cuts |= {frozenset((member_id, other)) for other in self.running}


class LoopbackPort:
    def __init__(
        self, network: LoopbackNetwork, config: MemberConfig, answer: Callable[[int], Cluster]
    ) -> None:
        self._network = network
        self._urls = config.advertise_peer_urls
        network.waiting.update(dict.fromkeys(self._urls, answer))

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> MemberRecord | None:
        for peer in self._network.running.values():
            local = peer.local
            if local.cluster_id == cluster_id and member_id in peer.members:
                return MemberRecord(local.member_id, peer_urls=local.config.advertise_peer_urls)
        return None

    async def stop(self) -> None:
        for url in self._urls:
            del self._network.waiting[url]


class LoopbackTransport:
    def __init__(self, network: LoopbackNetwork, local: LocalMember) -> None:
        self.network = network
        self.local = local
        self.members: dict[int, MemberRecord] = {}
        self.started = 0.0

    async def start(self) -> None:
        self.network.running[self.local.member_id] = self
        self.started = asyncio.get_running_loop().time()

    async def stop(self) -> None:
        self.network.running.pop(self.local.member_id, None)

    def update(self, members: Sequence[MemberRecord]) -> None:
        self.members = {member.id: member for member in members}

    def _peer(self, peer_id: int) -> LoopbackTransport | None:
        own = self.local.member_id
        peer = self.network.running.get(peer_id)
        if peer is None or frozenset((own, peer_id)) in self.network.cuts:
            return None
        # A member that knows no others yet dials back those that connect.
        knows = [other in each.members for each, other in ((self, peer_id), (peer, own))]
        is_answered = any(knows) and not (self.members and peer.members)
        return peer if all(knows) or is_answered else None

    def send(self, peer_id: int, messages: Sequence[Message]) -> None:
        peer = self._peer(peer_id)
        if peer is None:
            self.local.on_unreachable(peer_id)
            return
        if peer_id in self.network.without_commit_updates:
            messages = _without_commit_updates(messages)
        packed = msgpack.packb([to_wire(message) for message in messages])
        loop = asyncio.get_running_loop()
        loop.call_soon(self._deliver, peer_id, packed)

    def _deliver(self, peer_id: int, packed: bytes) -> None:
        peer = self._peer(peer_id)
        if peer is not None:
            peer.local.on_messages([from_wire(item) for item in msgpack.unpackb(packed)])

    async def send_snapshot(
        self, peer_id: int, message: InstallSnapshot, content: SnapshotContent
    ) -> bool:
        peer = self._peer(peer_id)
        if peer is None:
            return False
        self.network.snapshots += 1
        target = peer.local.snapshot_dir / snapshot_name(message.meta.index, message.meta.term)
        blocks = []
        while block := await content.read():
            blocks.append(block)
        target.write_bytes(b"".join(blocks))
        await asyncio.sleep(0)
        peer.local.on_snapshot(message, target)
        return True

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        peer = self._peer(peer_id)
        if peer is None:
            raise ConnectionRefusedError(peer_id)
        if method not in peer.local.rpc_handlers:
            raise EtcdError(Code.UNIMPLEMENTED, f"unknown peer method {method!r}")
        async with asyncio.timeout(timeout_s):
            return await peer.local.rpc_handlers[method](payload)

    def active_since(self, peer_id: int) -> float | None:
        peer = self._peer(peer_id)
        return None if peer is None else max(peer.started, self.started)
