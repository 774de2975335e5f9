"""What a member and its connections to the other members expect of each other.

The server's connections are in `kvstore.store.peers`; tests and the simulator have their own. Here
is also what members tell one that has an empty disk about its place in their cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final, Protocol

from kvstore.base.metrics import Metrics
from kvstore.store.machine import Member
from kvstore.store.node.config import NodeConfig
from raft.messages import InstallSnapshot, Message
from raft.types import SnapshotMeta

__all__ = (
    "ANYBODY",
    "Cluster",
    "LocalMember",
    "PeerNetwork",
    "PeerTransport",
    "Place",
    "Standing",
    "TellPlace",
    "WHO_LEADS",
    "WaitingPort",
    "knows_nobody",
    "ready_at_once",
)

ANYBODY: Final = 1
"""This asker wants to know the members, and no more."""
WHO_LEADS: Final = 2
"""This asker also wants to know the leader. Every other asker is a member with an empty
disk, and gives its id."""


class Standing(IntEnum):
    """What a member knows of another one that has an empty disk."""

    UNDECIDED = 0
    """There are entries, and nobody can tell now whether that member had a part in them."""
    EMPTY = 1
    """This member knows nothing, because it has no entry itself."""
    LET_IN = 2
    """That member may begin in the given term, but has no vote left in it."""
    HAS_RUN = 3
    """That member has run in this cluster before, and has lost what it promised."""
    REMOVED = 4
    """That member was removed from the cluster."""

    @classmethod
    def told(cls, number: int) -> Standing:
        """Reads the answer of another member. A number that only later versions know
        decides nothing here."""
        return cls(number) if number in tuple(cls) else cls.UNDECIDED


@dataclass(frozen=True, slots=True)
class Place:
    """The standing of another member, as one member sees it."""

    standing: Standing
    term: int = 0
    """The term of the member that answers; 0 if it has not begun itself."""
    leader_id: int = 0
    """The leader that it knows; 0 if it knows none."""


TellPlace = Callable[[int], Awaitable[Place]]
"""Returns the standing of an asker."""


async def knows_nobody(_asker: int) -> Place:
    """Answers for a member that cannot tell yet."""
    return Place(Standing.UNDECIDED)


class WaitingPort(Protocol):
    """The peer port of a member that has not begun yet."""

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> Member | None:
        """The ID and URLs of a peer that dials this member of this cluster. Returns None after
        the time within which a running peer would have done so."""

    async def stop(self) -> None:
        """Frees the port for the member."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """What a member tells about its cluster to somebody who is not connected yet."""

    cluster_id: int
    members: tuple[Member, ...]
    place: Place | None = None
    """The standing of an asker that is more than ANYBODY. Members of the first
    versions do not tell it."""


async def ready_at_once(_meta: SnapshotMeta, _path: Path) -> None:
    """For a member that has nothing to prepare."""


@dataclass(frozen=True, slots=True)
class LocalMember:
    """This member, as its transport sees it. All functions are called on the loop."""

    cluster_id: int
    member_id: int
    config: NodeConfig
    metrics: Metrics
    snapshot_dir: Path
    """The directory for received snapshot files. They get the names that storage gives them."""
    on_messages: Callable[[Sequence[Message]], None]
    on_unreachable: Callable[[int], None]
    """A peer's connection was lost, or messages to it were dropped."""
    on_snapshot: Callable[[InstallSnapshot, Path], None]
    """A whole and verified snapshot file has arrived."""
    answers: Mapping[str, Callable[[bytes], Awaitable[bytes]]]
    """The questions that peers may ask, by method name. The function gets the question and
    returns the answer."""
    cluster: Callable[[], Cluster]
    """The present members, for those who ask."""
    place: TellPlace = knows_nobody
    """The standing of somebody who asks for the cluster and is not ANYBODY."""
    removed: Callable[[int], bool] = lambda _member_id: False
    """Whether a member was removed. It may not come back, whatever it says."""
    on_removed: Callable[[], None] = lambda: None
    """A peer says that this member was removed."""
    prepare_snapshot: Callable[[SnapshotMeta, Path], Awaitable[None]] = ready_at_once
    """Called before `on_snapshot`; raises StorageError if the snapshot cannot be taken now."""
    admits: Callable[[int, Sequence[str]], bool] = lambda _member_id, _urls: True
    """Whether a peer that is not a known member may connect, given its ID and peer URLs."""


class PeerTransport(Protocol):
    """Connections to the other members. Only the coroutines here wait."""

    async def start(self) -> None:
        """Begins to listen; raises OSError if an address cannot be had."""

    async def stop(self) -> None:
        """Closes everything."""

    def update(self, members: Sequence[Member]) -> None:
        """Takes the present list of other members. Connections to any others end."""

    def send(self, peer_id: int, messages: Sequence[Message]) -> None:
        """Sends messages that came out of one turn, all together, or drops them."""

    async def send_snapshot(self, peer_id: int, message: InstallSnapshot, path: Path) -> bool:
        """Sends a snapshot file with its message in front. Returns True when the
        peer has all of it."""

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Asks a peer; raises OSError, EOFError or TimeoutError if no answer came."""

    def active_since(self, peer_id: int) -> float | None:
        """Since when the peer has been connected, in loop time; None if it is not."""


class PeerNetwork(Protocol):
    """How members reach each other."""

    async def fetch_cluster(self, url: str, asker: int = ANYBODY) -> Cluster:
        """Asks the member behind a peer URL; raises OSError, EOFError or TimeoutError.

        It also raises if that member has not begun, unless the asker is a member with
        an empty disk, too.
        """

    async def wait(self, config: NodeConfig, answer: Callable[[int], Cluster]) -> WaitingPort:
        """Listens for a member that has not begun. `answer` gives what a member with an empty disk
        is told, by its id. Raises OSError if an address cannot be had."""

    def connect(self, local: LocalMember) -> PeerTransport:
        """Makes the transport of one member."""
