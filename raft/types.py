"""Value types shared by the log, the wire format and the caller.

These are tuples, not dataclasses: every node creates an Entry for every write, a NamedTuple costs a
third as much as a frozen dataclass, and msgpack serializes it directly.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple, cast

__all__ = (
    "EMPTY_HARD_STATE",
    "NO_NODE",
    "ConfChange",
    "ConfChangeKind",
    "ConfState",
    "Entry",
    "EntryKind",
    "Fetch",
    "HardState",
    "ReadState",
    "Role",
    "SnapshotMeta",
    "UnloadedLog",
    "new_entry",
    "new_tuple",
)

NO_NODE: Final = 0
"""The node ID for no vote or no known leader. Real IDs are never 0."""


class EntryKind(IntEnum):
    """The type of an entry. A new leader's empty entry is NORMAL with no data."""

    NORMAL = 0
    CONF_CHANGE = 1


class Entry(NamedTuple):
    """An entry in the replicated log (thesis 3.5)."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    term: int
    kind: int
    data: bytes


new_entry: Final = cast("Callable[[Iterable[object]], Entry]", partial(tuple.__new__, Entry))
"""Creates an entry from a sequence of fields. It avoids the Python-level constructor of
`Entry(...)` and costs a third as much."""


new_tuple: Final[Any] = tuple.__new__
"""`new_tuple(Kind, fields)` creates any named tuple in the same way, on paths that every write
takes."""


class UnloadedLog(NamedTuple):
    """The metadata of the part of the log that is in the caller's files but not in memory."""

    floor: tuple[int, int]
    """The index and term of the entry before the first."""
    terms: Sequence[tuple[int, int]]
    """The index and term of the first entry of each term that starts after the floor."""
    changes: Sequence[int]
    """The indexes of membership changes."""


class Fetch(NamedTuple):
    """A request to read entries `first` to `last` from the caller's files, up to `max_bytes`."""

    peer: int
    """The node that needs the entries: a follower, or this node in order to apply them."""
    first: int
    last: int
    max_bytes: int
    """Reading stops once this size is reached."""


class HardState(NamedTuple):
    """The state to persist before sending dependent replies (thesis figure 3.1)."""

    term: int
    vote: int
    commit: int


EMPTY_HARD_STATE: Final = HardState(0, NO_NODE, 0)


class ConfState(NamedTuple):
    """A configuration: the IDs of the voters and the learners, each sorted in ascending order."""

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


class SnapshotMeta(NamedTuple):
    """The last entry that a snapshot covers, and the configuration as of that entry."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    term: int
    conf: ConfState


class ReadState(NamedTuple):
    """The result of one read_index attempt.

    A read is linearizable once the state machine has applied `index`. If `index` is None, the
    leader or term changed before a quorum confirmed it, and the attempt has failed.
    """

    context: int
    index: int | None  # type: ignore[assignment]  # shadows tuple.index


class Role(IntEnum):
    """A node's role (thesis figure 3.3, plus the pre-vote phase from section 9.6)."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class ConfChangeKind(IntEnum):
    """The types of single-node membership changes (thesis 4.1). The values match etcd's."""

    ADD_VOTER = 0
    """Adds a voter, or promotes a learner to one."""
    REMOVE = 1
    UPDATE = 2
    """Changes only the metadata in `context`, such as addresses, and not the configuration."""
    ADD_LEARNER = 3


_CONF_CHANGE_HEAD: Final = struct.Struct(">BQ")


class ConfChange(NamedTuple):
    """A membership change. `context` is opaque data for the caller."""

    kind: ConfChangeKind
    node_id: int
    context: bytes = b""

    def encode(self) -> bytes:
        """Returns the data of a CONF_CHANGE entry."""
        return _CONF_CHANGE_HEAD.pack(self.kind, self.node_id) + self.context

    @classmethod
    def decode(cls, data: bytes) -> ConfChange:
        """Parses the output of `encode`. Raises ValueError if it is invalid."""
        if len(data) < _CONF_CHANGE_HEAD.size:
            raise ValueError(f"a configuration change of {len(data)} bytes is too short")
        kind, node_id = _CONF_CHANGE_HEAD.unpack_from(data)
        return cls(ConfChangeKind(kind), node_id, data[_CONF_CHANGE_HEAD.size :])
