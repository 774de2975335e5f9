"""A network without peers, for single-member clusters."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvstore.base.metrics import Metrics
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.member import Member
from kvstore.store.member.transport import MEMBERS_QUERY, Cluster, LocalMember, SnapshotContent
from kvstore.store.statemachine import MemberRecord
from raft.messages import InstallSnapshot, Message


class NoPeers:
    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    def update(self, members: Sequence[MemberRecord]) -> None: ...
    def send(self, peer_id: int, messages: Sequence[Message]) -> None: ...
    async def send_snapshot(
        self, peer_id: int, message: InstallSnapshot, content: SnapshotContent
    ) -> bool:
        return False

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        raise OSError("no peers")

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> None:
        return None

    def active_since(self, peer_id: int) -> float | None:
        return None


class NoNetwork:
    async def fetch_cluster(self, url: str, requester_id: int = MEMBERS_QUERY) -> Cluster:
        raise OSError("no peers")

    async def wait(self, config: MemberConfig, respond: Callable[[int], Cluster]) -> NoPeers:
        return NoPeers()

    def connect(self, local: LocalMember) -> NoPeers:
        return NoPeers()


def lonely_member(config: MemberConfig, metrics: Metrics) -> Member:
    return Member(config, metrics, network=NoNetwork())
