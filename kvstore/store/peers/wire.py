"""The frames that members exchange: their form, their kinds, and what a handshake says.

A frame is a length and a CRC-32C, 4 bytes each and big-endian, and then as many bytes of msgpack as
the length says: an array whose first element is the kind. The checksum covers the length and the
array, because TCP's own checksum is weak, and a follower puts what it reads here into its log as
the truth.

A connection begins with a HELLO of the side that has dialled, and a WELCOME or REFUSED of the
other. Nothing else counts before that. A member that is not connected to the cluster yet may send
ASK_CLUSTER instead. It gets one CLUSTER, and nothing else. A member that has not begun answers only
those that have not begun either.

    after the handshake     dialling side           accepting side
    purpose PEER            MESSAGES, PING, CALL    PONG, ANSWER, FAILURE
    purpose BULK            MESSAGES, PING          PONG, TAKEN …
    purpose SNAPSHOT        SNAPSHOT, CHUNK …       TAKEN …, RECEIVED

PEER and BULK are two connections to the same member. Large frames have one of their own, so that no
member seems dead because a large entry is under way. Members that do not know the purpose BULK
refuse it, and get all messages on the other connection.

Parsing is pure, and handles any input: bytes are whole frames, the beginning of one, or a
FrameError.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import google_crc32c
import msgpack

from kvstore.store.machine import Member
from kvstore.store.node.transport import ANYBODY, Cluster, Place, Standing
from kvstore.store.peers.limits import FRAME_BYTES_MAX
from raft.messages import Append, Message, to_wire
from raft.types import Entry

__all__ = (
    "MAGIC",
    "VERSION",
    "FrameError",
    "FrameReader",
    "Hello",
    "Kind",
    "MessageFrames",
    "Purpose",
    "ask_frame",
    "check_types",
    "cluster_frame",
    "frame",
    "hello_frame",
    "read_asker",
    "read_cluster",
    "read_hello",
    "unpack",
)

MAGIC: Final = "kvstore peer"
VERSION: Final = 1
"""The version of this protocol. Both sides must speak the same."""

_LENGTH_BYTES: Final = 4
_HEAD_BYTES: Final = _LENGTH_BYTES + 4


class FrameError(ValueError):
    """Bytes that no member sends."""


class Kind(IntEnum):
    """What a frame is. Its fields are described behind it."""

    HELLO = 1
    """magic, version, purpose, cluster id, sender, target, sender's peer URLs"""
    WELCOME = 2
    """cluster id, member id"""
    REFUSED = 3
    """text"""
    ASK_CLUSTER = 4
    """magic, asker (the first versions take every asker for ANYBODY)"""
    CLUSTER = 5
    """cluster id, members; for others than ANYBODY also standing, term, leader id"""
    MESSAGES = 6
    """Raft messages as `raft.messages.to_wire` makes them"""
    PING = 7
    """number"""
    PONG = 8
    """the ping's number"""
    CALL = 9
    """number, method, payload"""
    ANSWER = 10
    """the call's number, payload"""
    FAILURE = 11
    """the call's number, gRPC code, text"""
    SNAPSHOT = 12
    """InstallSnapshot as `to_wire` makes it, size of the file in bytes"""
    CHUNK = 13
    """CRC-32C, bytes of the file"""
    TAKEN = 14
    """how many bytes of this connection the receiver has taken; without a
    number: it is still busy"""
    RECEIVED = 15
    """whether the snapshot is whole and was taken, text if not"""


_MESSAGES: Final = int(Kind.MESSAGES)


class Purpose(IntEnum):
    """What a connection is for."""

    PEER = 1
    SNAPSHOT = 2
    BULK = 3


class Hello(NamedTuple):
    """Who dials whom, and what for."""

    version: int
    purpose: int
    cluster_id: int
    sender: int
    target: int
    peer_urls: tuple[str, ...]
    """Where the sender can be reached, for a receiver that has not heard of it yet."""


def frame(kind: Kind, *fields: Any) -> bytes:
    """Encodes a frame. Raises FrameError if it is larger than a receiver would take."""
    return _framed(kind, msgpack.packb((int(kind), *fields)))


def _framed(kind: Kind, packed: bytes) -> bytes:
    if len(packed) > FRAME_BYTES_MAX:
        raise FrameError(f"a {kind.name} frame of {len(packed)} bytes")
    length = len(packed).to_bytes(_LENGTH_BYTES, "big")
    return b"".join((length, _checksum(length, packed), packed))


def _checksum(length: bytes, packed: bytes) -> bytes:
    crc: int = google_crc32c.extend(google_crc32c.value(length), packed)
    return crc.to_bytes(4, "big")


class MessageFrames:
    """Makes frames of messages. Entries that go to several members are packed once."""

    __slots__ = ("_entries", "_pack", "_packed")

    def __init__(self) -> None:
        self._entries: Sequence[Entry] = ()
        """The entries that were packed last. Raft gives the same list to all who need the same."""
        self._packed = b""
        self._pack = msgpack.Packer().pack

    def frame(self, messages: Sequence[Message]) -> bytes:
        """A frame with these messages. Raises FrameError if it is too large."""
        message = messages[0]
        if len(messages) > 1:
            return frame(Kind.MESSAGES, [to_wire(each) for each in messages])
        if not isinstance(message, Append) or not message.entries:
            return _framed(Kind.MESSAGES, self._pack((_MESSAGES, (to_wire(message),))))
        if message.entries is not self._entries:
            self._packed = msgpack.packb(message.entries)
            self._entries = message.entries
        # The entries are the last thing in the frame, so they can take the place of a None, which
        # is one byte.
        head: bytes = self._pack((_MESSAGES, ((*to_wire(message)[:-1], None),)))
        return _framed(Kind.MESSAGES, head[:-1] + self._packed)


class FrameReader:
    """Cuts a stream of bytes into frames, in whatever pieces it comes."""

    __slots__ = ("_buffer", "limit_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self._buffer = bytearray()
        self.limit_bytes = limit_bytes
        """The largest frame that is taken. It is raised once the sender is known."""

    def feed(self, data: bytes) -> Iterable[bytes]:
        """The frames that `data` completes, still packed. Use all of them before feeding again.

        Raises FrameError behind the last sound frame.
        """
        if not self._buffer and (whole := self._whole(bytes(data))) is not None:
            return (whole,)
        return self._pieced(data)

    def _whole(self, data: bytes) -> bytes | None:
        """The frame that `data` is, if it is exactly one, and sound. Most reads bring that."""
        size_bytes = len(data) - _HEAD_BYTES
        length = data[:_LENGTH_BYTES]
        if int.from_bytes(length, "big") != size_bytes or size_bytes > self.limit_bytes:
            return None
        packed = data[_HEAD_BYTES:]
        return packed if data[_LENGTH_BYTES:_HEAD_BYTES] == _checksum(length, packed) else None

    def _pieced(self, data: bytes) -> Iterator[bytes]:
        buffer = self._buffer
        buffer += data
        start = 0
        while len(buffer) - start >= _LENGTH_BYTES:
            length = bytes(buffer[start : start + _LENGTH_BYTES])
            size_bytes = int.from_bytes(length, "big")
            if size_bytes > self.limit_bytes:
                raise FrameError(
                    f"a frame of {size_bytes} bytes, where at most {self.limit_bytes} belong"
                )
            body = start + _HEAD_BYTES
            if len(buffer) < body + size_bytes:
                break
            packed = bytes(buffer[body : body + size_bytes])
            if buffer[start + _LENGTH_BYTES : body] != _checksum(length, packed):
                raise FrameError("a frame that does not match its checksum")
            start = body + size_bytes
            yield packed
        del buffer[:start]


def unpack(packed: bytes) -> tuple[int, list[Any]]:
    """The kind and the fields of a frame; raises FrameError."""
    try:
        fields = msgpack.unpackb(packed)
    except (ValueError, TypeError, OverflowError) as error:
        raise FrameError(f"a frame that is not msgpack ({type(error).__name__})") from error
    if type(fields) is not list or not fields or type(fields[0]) is not int:
        raise FrameError("a frame without a kind")
    return fields[0], fields[1:]


def check_types(fields: Sequence[Any], *types: type) -> None:
    """Checks the number and types of a frame's fields; raises FrameError."""
    if len(fields) != len(types):
        raise FrameError(f"{len(fields)} fields where {len(types)} belong")
    for value, wanted in zip(fields, types, strict=True):
        if type(value) is not wanted:
            raise FrameError(f"{type(value).__name__} where {wanted.__name__} belongs")


def hello_frame(hello: Hello) -> bytes:
    """The first frame of the side that dials."""
    return frame(Kind.HELLO, MAGIC, *hello)


def read_hello(fields: Sequence[Any]) -> Hello:
    """Reads the fields of HELLO. The caller has to judge what they claim. Raises FrameError."""
    if fields[:1] != [MAGIC]:
        raise FrameError("a HELLO of another protocol")
    if len(fields) > 1 and fields[1] != VERSION:
        # Only this much of it is the same in every version.
        version = fields[1] if type(fields[1]) is int else 0
        return Hello(version, 0, 0, 0, 0, ())
    check_types(fields[1:], int, int, int, int, int, list)
    version, purpose, cluster_id, sender, target, urls = fields[1:]
    return Hello(version, purpose, cluster_id, sender, target, _strings(urls))


def ask_frame(asker: int = ANYBODY) -> bytes:
    """The question about a member's cluster."""
    return frame(Kind.ASK_CLUSTER, MAGIC, asker)


def read_asker(fields: Sequence[Any]) -> int:
    """Reads who asks with ASK_CLUSTER; raises FrameError."""
    check_types(fields, str, int)
    if fields[0] != MAGIC:
        raise FrameError("a question of another protocol")
    asker: int = fields[1]
    return asker


def cluster_frame(cluster: Cluster) -> bytes:
    """The answer to ASK_CLUSTER."""
    members = [list(member) for member in cluster.members]
    place = cluster.place
    told = () if place is None else (int(place.standing), place.term, place.leader_id)
    return frame(Kind.CLUSTER, cluster.cluster_id, members, *told)


def read_cluster(fields: Sequence[Any]) -> Cluster:
    """Reads the fields of CLUSTER; raises FrameError."""
    place = None
    if len(fields) > 2:
        check_types(fields, int, list, int, int, int)
        standing, term, leader_id = fields[2:]
        place = Place(Standing.told(standing), term, leader_id)
    check_types(fields[:2], int, list)
    members = []
    for member in fields[1]:
        if type(member) is not list:
            raise FrameError("a member that is not a list")
        check_types(member, int, str, list, list, bool)
        id_, name, peer_urls, client_urls, is_learner = member
        members.append(Member(id_, name, _strings(peer_urls), _strings(client_urls), is_learner))
    return Cluster(fields[0], tuple(members), place)


def _strings(values: list[Any]) -> tuple[str, ...]:
    check_types(values, *[str] * len(values))
    return tuple(values)
