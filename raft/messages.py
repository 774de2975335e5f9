"""Raft messages, one NamedTuple per type, and their wire format.

Every message starts with `sender, to, term`. The transport may drop, delay, reorder and duplicate
messages. `state` determines what must be durable before a message is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, cast

from raft.errors import WireError
from raft.limits import WIRE_INTEGER_MAX
from raft.types import ConfState, Entry, EntryKind, SnapshotMeta, new_entry, new_tuple

__all__ = (
    "Append",
    "AppendReply",
    "CommitNotice",
    "ForwardConfChange",
    "ForwardProposal",
    "ForwardRead",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "Message",
    "PreVoteReply",
    "ReadReply",
    "RequestPreVote",
    "RequestVote",
    "TimeoutNow",
    "VoteReply",
    "from_wire",
    "to_wire",
)


class RequestPreVote(NamedTuple):
    """A request to learn whether the receiver would grant its vote. Changes no state (thesis
    9.6)."""

    sender: int
    to: int
    term: int
    """The term in which the sender would campaign: its current term plus one."""
    last_index: int
    last_term: int


class PreVoteReply(NamedTuple):
    """A pre-vote reply. `term` is the requested term if granted, and the sender's own otherwise."""

    sender: int
    to: int
    term: int
    granted: bool


class RequestVote(NamedTuple):
    """A vote request. The sender has persisted this term and its own vote (thesis 3.4)."""

    sender: int
    to: int
    term: int
    last_index: int
    last_term: int
    forced: bool
    """Whether the previous leader requested this election, which overrides an active leader."""


class VoteReply(NamedTuple):
    """A vote reply. A grant is sent only after the term and vote are on disk."""

    sender: int
    to: int
    term: int
    granted: bool


class Append(NamedTuple):
    """Entries that follow the one at (prev_index, prev_term). An empty append is a probe."""

    sender: int
    to: int
    term: int
    prev_index: int
    prev_term: int
    commit: int
    """The leader's commit index. The receiver commits only as far as this message proves that the
    logs match."""
    entries: Sequence[Entry]


class AppendReply(NamedTuple):
    """The reply to an append.

    If accepted, all entries up to `index` are on disk. If rejected, the entry at `index` is missing
    or has a different term.
    """

    sender: int
    to: int
    term: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    rejected: bool
    hint_index: int
    """If rejected: the highest index at which the logs could match. The follower has `hint_term`
    there."""
    hint_term: int


class CommitNotice(NamedTuple):
    """A notification that the entries acknowledged by the receiver are committed up to `commit`.

    The leader sends it when it has no append to carry the commit index, and expects no reply. If it
    is lost, the next append or heartbeat carries the same information.
    """

    sender: int
    to: int
    term: int
    commit: int


class Heartbeat(NamedTuple):
    """A leader heartbeat. `commit` never exceeds the index that the receiver has acknowledged."""

    sender: int
    to: int
    term: int
    commit: int
    read_id: int
    """The read round that the reply confirms; 0 if there is none."""


class HeartbeatReply(NamedTuple):
    """A heartbeat reply. It confirms the leader, or deposes it if `term` is higher."""

    sender: int
    to: int
    term: int
    read_id: int
    commit: int
    """The sender's commit index."""


class InstallSnapshot(NamedTuple):
    """The metadata of a snapshot that has been received and verified."""

    sender: int
    to: int
    term: int
    meta: SnapshotMeta


class ForwardProposal(NamedTuple):
    """Proposals forwarded by a follower. `epoch` and `serial` identify duplicates."""

    sender: int
    to: int
    term: int
    epoch: int
    serial: int
    datas: Sequence[bytes]


class ForwardConfChange(NamedTuple):
    """A membership change forwarded by a follower. `data` is an encoded ConfChange."""

    sender: int
    to: int
    term: int
    epoch: int
    serial: int
    data: bytes


class ForwardRead(NamedTuple):
    """A follower's request for a read index for these attempts."""

    sender: int
    to: int
    term: int
    contexts: Sequence[int]


class ReadReply(NamedTuple):
    """The read index for these attempts, confirmed by a quorum after the leader received them."""

    sender: int
    to: int
    term: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    contexts: Sequence[int]


class TimeoutNow(NamedTuple):
    """An instruction to campaign immediately, sent to transfer leadership (thesis 3.10).

    A node that is repairing its log also sends it, to the leader of a lower term.
    """

    sender: int
    to: int
    term: int


type Message = (
    RequestPreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | Append
    | AppendReply
    | CommitNotice
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | ForwardProposal
    | ForwardConfChange
    | ForwardRead
    | ReadReply
    | TimeoutNow
)


def _describe(value: object) -> str:
    """Formats an integer, or only the type of other values, which may be huge or unprintable."""
    return str(value) if type(value) is int else type(value).__name__


def _integer(value: object) -> int:
    if type(value) is not int or not 0 <= value <= WIRE_INTEGER_MAX:
        raise WireError(f"{_describe(value)} is not an unsigned 64-bit integer")
    return value


def _flag(value: object) -> bool:
    if type(value) is not bool:
        raise WireError(f"{_describe(value)} is not a boolean")
    return value


def _data(value: object) -> bytes:
    if type(value) is not bytes:
        raise WireError(f"expected bytes, got {type(value).__name__}")
    return value


def _sequence(value: object) -> Sequence[Any]:
    if not isinstance(value, (list, tuple)):
        raise WireError(f"expected a list, got {type(value).__name__}")
    return value


def _integers(value: object) -> list[int]:
    return [_integer(item) for item in _sequence(value)]


def _datas(value: object) -> list[bytes]:
    return [_data(item) for item in _sequence(value)]


def _entries(value: object) -> list[Entry]:
    entries = []
    for item in _sequence(value):
        if len(_sequence(item)) != _ENTRY_FIELDS:
            raise WireError(f"invalid entry with {len(item)} fields")
        index, term, kind, data = item
        # These checks are inlined because they run for every received entry.
        if type(index) is not int or type(term) is not int or type(data) is not bytes:
            raise WireError("entry has fields of the wrong type")
        if type(kind) is not int or kind not in _ENTRY_KINDS:
            raise WireError(f"unknown entry kind {_describe(kind)}")
        entries.append(new_entry(item))
    return entries


def _meta(value: object) -> SnapshotMeta:
    fields = _sequence(value)
    if len(fields) != len(SnapshotMeta._fields):
        raise WireError(f"invalid snapshot metadata with {len(fields)} fields")
    conf = _sequence(fields[2])
    if len(conf) != len(ConfState._fields):
        raise WireError(f"invalid configuration with {len(conf)} fields")
    voters, learners = tuple(_integers(conf[0])), tuple(_integers(conf[1]))
    if not voters or 0 in voters + learners or len({*voters, *learners}) != len(voters + learners):
        raise WireError("configuration is empty or contains an invalid or duplicate node")
    index, term = _integer(fields[0]), _integer(fields[1])
    return SnapshotMeta(index, term, ConfState(tuple(sorted(voters)), tuple(sorted(learners))))


_ENTRY_KINDS: Final = frozenset(int(kind) for kind in EntryKind)
_ENTRY_FIELDS: Final = 4
_HEAD: Final = (_integer, _integer, _integer)
type _Readers = tuple[Callable[[object], Any], ...]

# These numbers are part of the wire protocol. Never change or reuse them.
_KINDS: Final[dict[int, tuple[type[Any], _Readers]]] = {
    1: (RequestPreVote, (*_HEAD, _integer, _integer)),
    2: (PreVoteReply, (*_HEAD, _flag)),
    3: (RequestVote, (*_HEAD, _integer, _integer, _flag)),
    4: (VoteReply, (*_HEAD, _flag)),
    5: (Append, (*_HEAD, _integer, _integer, _integer, _entries)),
    6: (AppendReply, (*_HEAD, _integer, _flag, _integer, _integer)),
    7: (Heartbeat, (*_HEAD, _integer, _integer)),
    8: (HeartbeatReply, (*_HEAD, _integer, _integer)),
    9: (InstallSnapshot, (*_HEAD, _meta)),
    10: (ForwardProposal, (*_HEAD, _integer, _integer, _datas)),
    11: (ForwardConfChange, (*_HEAD, _integer, _integer, _data)),
    12: (ForwardRead, (*_HEAD, _integers)),
    13: (ReadReply, (*_HEAD, _integer, _integers)),
    14: (TimeoutNow, _HEAD),
    15: (CommitNotice, (*_HEAD, _integer)),
}
_NUMBER_OF: Final = {cls: number for number, (cls, _) in _KINDS.items()}


def to_wire(message: Message) -> tuple[Any, ...]:
    """Returns the message as nested tuples for msgpack, starting with its type number."""
    return (_NUMBER_OF[type(message)], *message)


def from_wire(sequence: object) -> Message:
    """Parses the output of `to_wire` from lists or tuples. Raises WireError if it is invalid.

    In addition to types, it checks what any correct sender guarantees: nonzero sender and receiver
    IDs, contiguous entries after prev_index, and terms that neither decrease nor exceed the
    message's term.
    """
    fields = _sequence(sequence)
    number = fields[0] if fields else None
    if type(number) is not int or number not in _KINDS:
        raise WireError(f"unknown message kind {_describe(number)}")
    cls, readers = _KINDS[number]
    if len(fields) != len(readers) + 1:
        raise WireError(f"{cls.__name__} with {len(fields) - 1} fields instead of {len(readers)}")
    values = list(fields[1:])
    for position, read in enumerate(readers):
        value = values[position]
        # Most fields are valid integers, so avoid a function call for those.
        if read is not _integer or type(value) is not int or not 0 <= value <= WIRE_INTEGER_MAX:
            values[position] = read(value)
    message = new_tuple(cls, values)
    if message.sender == 0 or message.to == 0:
        raise WireError(f"{cls.__name__} has no sender or no receiver")
    if cls is Append:
        _check_entries(message)
    elif cls is InstallSnapshot and message.meta.term > message.term:
        raise WireError("snapshot term is higher than the message term")
    return cast("Message", message)


def _check_entries(message: Append) -> None:
    index, term = message.prev_index, message.prev_term
    for entry in message.entries:
        index += 1
        if entry[0] != index:
            raise WireError(f"expected entry {index}, got entry {entry[0]}")
        if entry[1] < term:
            raise WireError(f"entry {index} of term {entry[1]} follows an entry of term {term}")
        term = entry[1]
    if term > message.term:
        raise WireError(f"entry of term {term} from a leader of term {message.term}")
