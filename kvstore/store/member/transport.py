"""The interfaces between a member and its peer transport.

`kvstore.store.peers` implements them for the server; tests and the simulator have their own
implementations. This module also defines the join status that members report to a peer with no
data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final, Protocol

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine import MemberRecord
from kvstore.store.statemachine.incarnation import NEVER_RESTORED, Incarnation, RestoreIdentity
from raft.messages import InstallSnapshot, Message
from raft.types import SnapshotMeta

MEMBERS_QUERY: Final = 1
"""The requester ID for fetching only the member list."""
LEADER_QUERY: Final = 2
"""The requester ID for fetching the leader too. Any other ID is that of a member with no data."""


class JoinState(IntEnum):
    """A member's verdict on a requester that has no data."""

    UNDECIDED = 0
    """The cluster has entries, and it is not yet known whether the requester contributed to
    them."""
    EMPTY = 1
    """The responder has no entries either."""
    ADMITTED = 2
    """The requester may start in the given term, but must not vote in it."""
    HAS_RUN = 3
    """The requester has run in this cluster before, and has lost its votes and entries."""
    REMOVED = 4
    """The requester was removed from the cluster."""

    @classmethod
    def from_wire(cls, number: int) -> JoinState:
        """Decodes a wire value. Values from later versions are treated as UNDECIDED."""
        return cls(number) if number in tuple(cls) else cls.UNDECIDED


@dataclass(frozen=True, slots=True)
class JoinStatus:
    """A requester's join status, according to one member."""

    state: JoinState
    term: int = 0
    """The responder's term, or 0 if it has not started."""
    leader_id: int = 0
    """The leader that the responder knows, or 0."""


JoinStatusLookup = Callable[[int], Awaitable[JoinStatus]]
"""A function that returns the join status for a requester ID."""


async def undecided(_requester_id: int) -> JoinStatus:
    """Returns UNDECIDED, for a member that cannot determine a status yet."""
    return JoinStatus(JoinState.UNDECIDED)


class WaitingPort(Protocol):
    """The peer port of a member that has not bootstrapped yet."""

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> MemberRecord | None:
        """Returns the ID and URLs of a peer that dials this member of this cluster.

        Returns None once a running peer would have done so.
        """

    async def stop(self) -> None:
        """Releases the port, so that the started member can bind it."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """The cluster information that a member returns without a peer handshake."""

    cluster_id: int
    members: tuple[MemberRecord, ...]
    join_status: JoinStatus | None = None
    """The requester's join status. None for `MEMBERS_QUERY`."""

    @property
    def requested_status(self) -> JoinStatus:
        """The join status in the response to any other query. A missing one decides nothing."""
        return self.join_status or JoinStatus(JoinState.UNDECIDED)


async def accept_version(_peer_id: int) -> str:
    """The default for `LocalMember.version_rejection`."""
    return ""


type OfferHandler = Callable[[int, asyncio.Future[None]], Awaitable[bool]]


async def accept_offer(_size_bytes: int, _transfer: asyncio.Future[None]) -> bool:
    """An `OfferHandler` for a disk that is large enough."""
    return True


async def no_preparation(_meta: SnapshotMeta, _path: Path) -> None:
    """Does nothing, for a member that needs no snapshot preparation."""


@dataclass(frozen=True, slots=True)
class LocalMember:
    """The local member's interface to its transport. All callbacks are called on the loop."""

    cluster_id: int
    member_id: int
    config: MemberConfig
    metrics: Metrics
    supervisor: Supervisor
    snapshot_dir: Path
    """The directory for received snapshot files, which use the storage layer's names."""
    received_store: Path
    """The file to which a snapshot's store is extracted. `prepare_snapshot` takes it over."""
    on_messages: Callable[[Sequence[Message]], None]
    on_unreachable: Callable[[int], None]
    """Called when a peer's connection is lost or messages to it are dropped."""
    on_snapshot: Callable[[InstallSnapshot, Path], None]
    """Called when a complete, verified snapshot file has been received."""
    rpc_handlers: Mapping[str, Callable[[bytes], Awaitable[bytes]]]
    """The peer RPC handlers by method name. Each maps an encoded request to a response."""
    cluster: Callable[[], Cluster]
    """Returns the current member list for cluster queries."""
    join_status: JoinStatusLookup = undecided
    """Returns the join status of a requester other than `MEMBERS_QUERY`."""
    removed: Callable[[int], bool] = lambda _member_id: False
    """Returns whether a member was removed, in which case it may never connect again."""
    on_removed: Callable[[], None] = lambda: None
    """Called when a peer reports that this member was removed."""
    prepare_snapshot: Callable[[SnapshotMeta, Path], Awaitable[None]] = no_preparation
    """Called before `on_snapshot`. Raises StorageError if the snapshot cannot be accepted now."""
    on_snapshot_offered: OfferHandler = accept_offer
    """Reserves the disk space for a snapshot of this size until its transfer has ended. Returns
    whether there is also space to extract the store meanwhile. Raises StorageError."""
    admits: Callable[[int, Sequence[str]], bool] = lambda _member_id, _urls: True
    """Returns whether an unknown peer may connect, given its ID and peer URLs."""
    version_rejection: Callable[[int], Awaitable[str]] = accept_version
    """Queries a peer that has just been dialed. Returns the reason to reject it, or ""."""
    repairing: Callable[[], bool] = lambda: False
    """Returns whether a repair has taken the member list back, so that its URLs may be outdated."""
    incarnation: Callable[[], Incarnation] = lambda: NEVER_RESTORED
    """Returns the state of the latest restore."""
    directory_id: int = 0
    """The ID that `snapshot restore` has given the data directory, or 0."""

    def restore_identity(self) -> RestoreIdentity:
        """Returns what this member tells its peers about the restore that its data comes from."""
        return RestoreIdentity(self.incarnation().id, self.directory_id)


class SnapshotContent(Protocol):
    """The bytes of a snapshot file, which may be generated as they are read."""

    size_bytes: int

    async def read(self) -> bytes:
        """Returns the next block, or b"" at the end. Raises StorageError.

        The last block is returned only when all content is known to be intact.
        """


class PeerTransport(Protocol):
    """The connections to the other members. Only the coroutines may wait."""

    async def start(self) -> None:
        """Starts listening. Raises OSError if an address cannot be bound."""

    async def stop(self) -> None:
        """Closes all listeners and connections."""

    def update(self, members: Sequence[MemberRecord]) -> None:
        """Sets the list of peers, and closes the connections to any others."""

    def send(self, peer_id: int, messages: Sequence[Message]) -> None:
        """Sends one turn's messages to a peer as a batch. They may be dropped."""

    async def send_snapshot(
        self, peer_id: int, message: InstallSnapshot, content: SnapshotContent
    ) -> bool:
        """Sends a snapshot message and its file. Returns whether the peer accepted the snapshot."""

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Calls a peer. Raises OSError, EOFError or TimeoutError if there is no response."""

    def active_since(self, peer_id: int) -> float | None:
        """Returns the loop time since which the peer has been connected, or None."""


class PeerNetwork(Protocol):
    """The network through which members reach each other."""

    async def fetch_cluster(self, url: str, requester_id: int = MEMBERS_QUERY) -> Cluster:
        """Queries the member at a peer URL. Raises OSError, EOFError or TimeoutError.

        A member that has not bootstrapped responds only to other members that have no data.
        """

    async def wait(self, config: MemberConfig, respond: Callable[[int], Cluster]) -> WaitingPort:
        """Listens on the peer port before the member has bootstrapped. Raises OSError.

        `respond` returns the response for another member with no data, given its ID.
        """

    def connect(self, local: LocalMember) -> PeerTransport:
        """Creates the transport of one member."""
