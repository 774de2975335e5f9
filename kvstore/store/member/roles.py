"""The interfaces through which the components of a member use `Member`.

Each component depends only on the roles that it needs, so none of them imports `Member`.
"""

from __future__ import annotations

from typing import Protocol

from kvstore.store.member.callbacks import Done
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.peer_rpc import Handler, PeerRpcClient
from kvstore.store.member.reads.read_jobs import Caller, Reading
from kvstore.store.statemachine import ApplyResult, Principal, StateMachine


class ClusterView(Protocol):
    """The part of `Member.cluster` that components use."""

    @property
    def id(self) -> int: ...

    @property
    def is_learner(self) -> bool: ...

    @property
    def joined(self) -> bool: ...

    @property
    def remote_members(self) -> list[int]: ...

    @property
    def connected_members(self) -> list[int]: ...

    def register_rpc(self, method: str, handler: Handler) -> None: ...


class ClusterMember(Protocol):
    """A member's identity, its role in the cluster, and RPCs to its peers."""

    config: MemberConfig
    member_id: int

    @property
    def peer_rpc(self) -> PeerRpcClient: ...

    @property
    def cluster(self) -> ClusterView: ...

    @property
    def term(self) -> int: ...

    @property
    def leader_id(self) -> int: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def stopped(self) -> bool: ...

    def clock(self) -> float: ...


class StateReader(Protocol):
    """The part of `Member.kv` that components use."""

    start_revision: int

    def read[T](
        self,
        start: Reading[T],
        done: Done[T],
        *,
        linearizable: bool,
        caller: Caller | None = None,
        short: bool = False,
    ) -> None: ...

    async def read_async[T](
        self, start: Reading[T], *, linearizable: bool, caller: Caller | None = None
    ) -> T: ...


class ReadingMember(ClusterMember, Protocol):
    """A member of the cluster that reads its state."""

    @property
    def kv(self) -> StateReader: ...

    @property
    def machine(self) -> StateMachine: ...

    @property
    def revision(self) -> int: ...

    async def linearize(self) -> None: ...


class WritingMember(ReadingMember, Protocol):
    """A member of the cluster that reads its state, proposes changes and responds to clients."""

    def wall_ms(self) -> int: ...

    def header(self, revision: int) -> bytes: ...

    def write(
        self, kind: int, payload: bytes, done: Done[ApplyResult], principal: Principal | None = None
    ) -> None: ...

    async def write_async(
        self, kind: int, payload: bytes, principal: Principal | None = None
    ) -> ApplyResult: ...
