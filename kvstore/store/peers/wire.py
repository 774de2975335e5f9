"""The wire format of the peer protocol.

A frame consists of a length and a CRC-32C (4 bytes each, big-endian), followed by a msgpack array
of that length whose first element is the frame kind. The checksum covers the length and the array,
because TCP's checksum is weak and a follower appends what it receives to its log.

A connection starts with HELLO from the dialing side, which is answered with WELCOME or REFUSED. No
other frames are accepted before that, except that a member that has not joined yet may send
CLUSTER_REQUEST instead, and receives a single CLUSTER. A member that has not bootstrapped responds
only to others that have not either.

    after the handshake     dialing side            accepting side
    purpose PEER            MESSAGES, PING, CALL    PONG, REPLY, FAILURE
    purpose BULK            MESSAGES, PING          PONG, TAKEN …
    purpose SNAPSHOT        SNAPSHOT, the file      READY, TAKEN …, RECEIVED
    purpose CHUNKS          SNAPSHOT, CHUNK …       TAKEN …, RECEIVED

PEER and BULK are two connections to the same member. Large frames have their own, so that a large
entry in flight does not make a member appear dead.

A snapshot file has its own checksums, so it follows READY as it is, without frames. Version 1.1
supports only CHUNKS, with which each side computes three checksums of every byte.

Parsing does no I/O and is safe for any input, which yields complete frames, an incomplete one, or a
FrameError.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import google_crc32c
import msgpack

from kvstore.store.member.transport import MEMBERS_QUERY, Cluster, JoinState, JoinStatus
from kvstore.store.peers.limits import FRAME_BYTES_MAX
from kvstore.store.statemachine import MemberRecord
from kvstore.store.statemachine.incarnation import RestoreIdentity
from raft.messages import Append, Message, to_wire
from raft.types import Entry

MAGIC: Final = "kvstore peer"
VERSION: Final = 1
"""The protocol version, which must be the same on both sides."""

_NOT_RESTORED: Final = RestoreIdentity()
_LENGTH_BYTES: Final = 4
_HEAD_BYTES: Final = _LENGTH_BYTES + 4
_PIECE_BYTES_MIN: Final = 4096
"""Smaller pieces of an incomplete frame are joined at once, which limits their overhead."""


class FrameError(ValueError):
    """A frame is malformed or violates the protocol."""


class FrameKind(IntEnum):
    """The frame kinds, each documented with its fields."""

    HELLO = 1
    """magic, version, purpose, cluster ID, sender, target, sender's peer URLs, restore identity"""
    WELCOME = 2
    """cluster ID, member ID, restore identity"""
    REFUSED = 3
    """reason"""
    CLUSTER_REQUEST = 4
    """magic, requester ID"""
    CLUSTER = 5
    """cluster ID, members; except for `MEMBERS_QUERY` also join state, term, leader ID"""
    MESSAGES = 6
    """Raft messages, encoded by `raft.messages.to_wire`"""
    PING = 7
    """sequence number"""
    PONG = 8
    """sequence number of the ping"""
    CALL = 9
    """call ID, method, payload"""
    REPLY = 10
    """call ID, payload"""
    FAILURE = 11
    """call ID, gRPC code, message"""
    SNAPSHOT = 12
    """InstallSnapshot encoded by `to_wire`, file size in bytes"""
    CHUNK = 13
    """CRC-32C, file data"""
    TAKEN = 14
    """total bytes received on this connection; without fields, a keepalive"""
    RECEIVED = 15
    """whether the snapshot was accepted, error message"""
    READY = 16
    """no fields; the receiver takes all further bytes as the snapshot file"""


_MESSAGES: Final = int(FrameKind.MESSAGES)
_CHUNK: Final = int(FrameKind.CHUNK)
_CHUNK_FIELDS: Final = struct.Struct(">3sIcI")
"""What precedes the data in the payload of a CHUNK frame: `_CHUNK_PREFIX`, the CRC, `_BIN_32` and
the length. msgpack would copy the data, so these fields are encoded and decoded without it."""
_CHUNK_PREFIX: Final = bytes((0x93, _CHUNK, 0xCE))
"""In msgpack, an array of three elements, the kind, and the type of a 32-bit integer."""
_BIN_32: Final = b"\xc6"


class Purpose(IntEnum):
    """The kind of traffic that a connection carries."""

    PEER = 1
    CHUNKS = 2
    BULK = 3
    SNAPSHOT = 4


TRANSFERS: Final = (Purpose.SNAPSHOT, Purpose.CHUNKS)
"""The purposes of connections that carry a snapshot."""

UNKNOWN_PURPOSE: Final = "no connection serves the purpose"
"""The start of the reason with which a member rejects a purpose of a later version."""


class Hello(NamedTuple):
    """The handshake of the dialing side."""

    version: int
    purpose: int
    cluster_id: int
    sender: int
    target: int
    peer_urls: tuple[str, ...]
    """The sender's peer URLs, for a receiver that does not know the sender yet."""
    restore: RestoreIdentity = _NOT_RESTORED


class Welcome(NamedTuple):
    """The handshake of the accepting side."""

    cluster_id: int
    member_id: int
    restore: RestoreIdentity = _NOT_RESTORED


def frame(kind: FrameKind, *fields: Any) -> bytes:
    """Encodes a frame. Raises FrameError if it exceeds the maximum frame size."""
    return _framed(kind, msgpack.packb((int(kind), *fields)))


def chunk_frame_start(chunk: bytes | memoryview) -> bytes:
    """Returns the part of a CHUNK frame that precedes `chunk`, which is thus never copied."""
    crc: int = google_crc32c.value(chunk)
    start = _CHUNK_FIELDS.pack(_CHUNK_PREFIX, crc, _BIN_32, len(chunk))
    length = (len(start) + len(chunk)).to_bytes(_LENGTH_BYTES, "big")
    return length + _checksum(length + start, chunk) + start


def _framed(kind: FrameKind, packed: bytes) -> bytes:
    if len(packed) > FRAME_BYTES_MAX:
        raise FrameError(f"{kind.name} frame of {len(packed)} bytes is too large")
    length = len(packed).to_bytes(_LENGTH_BYTES, "big")
    return b"".join((length, _checksum(length, packed), packed))


def _checksum(length: bytes, packed: bytes | memoryview) -> bytes:
    crc: int = google_crc32c.extend(google_crc32c.value(length), packed)
    return crc.to_bytes(4, "big")


class MessageFrames:
    """Encodes Raft messages as frames. Entries that go to several peers are encoded once."""

    __slots__ = ("_entries", "_pack", "_packed")

    def __init__(self) -> None:
        self._entries: Sequence[Entry] = ()
        """The last encoded entries. Raft passes the same list to all peers that need them."""
        self._packed = b""
        self._pack = msgpack.Packer().pack

    def frame(self, messages: Sequence[Message]) -> bytes:
        """Encodes messages as one frame. Raises FrameError if it is too large."""
        message = messages[0]
        if len(messages) > 1:
            return frame(FrameKind.MESSAGES, [to_wire(each) for each in messages])
        if not isinstance(message, Append) or not message.entries:
            return _framed(FrameKind.MESSAGES, self._pack((_MESSAGES, (to_wire(message),))))
        if message.entries is not self._entries:
            self._packed = self._pack(message.entries)
            self._entries = message.entries
        # The entries are last in the frame, so they can replace a trailing None, which is one byte.
        head: bytes = self._pack((_MESSAGES, ((*to_wire(message)[:-1], None),)))
        return _framed(FrameKind.MESSAGES, head[:-1] + self._packed)


class FrameReader:
    """Splits a byte stream into frames. It copies a large payload only once."""

    __slots__ = ("_head", "_missing_bytes", "_pieces", "limit_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self._head = b""
        """The length and checksum of an incomplete frame, as far as they have arrived."""
        self._pieces: list[bytes | memoryview] = []
        self._missing_bytes = 0
        """What has arrived of its payload, and the size of the rest."""
        self.limit_bytes = limit_bytes
        """The maximum frame size. It is raised after the handshake."""

    def feed(self, data: bytes) -> Iterable[bytes]:
        """Returns the payloads of the frames that `data` completes. Consume them before the next
        call.

        Iteration raises FrameError after the last valid frame.
        """
        data = bytes(data)
        if not self._head and (payload := self._single_frame(data)) is not None:
            return (payload,)
        return self._frames(data)

    def _single_frame(self, data: bytes) -> bytes | None:
        """Returns the payload if `data` is exactly one valid frame, which is the common case."""
        size_bytes = len(data) - _HEAD_BYTES
        length = data[:_LENGTH_BYTES]
        if int.from_bytes(length, "big") != size_bytes or size_bytes > self.limit_bytes:
            return None
        packed = data[_HEAD_BYTES:]
        return packed if data[_LENGTH_BYTES:_HEAD_BYTES] == _checksum(length, packed) else None

    def _frames(self, data: bytes) -> Iterator[bytes]:
        start = 0
        if self._missing_bytes:
            start = min(self._missing_bytes, len(data))
            self._add_piece(memoryview(data)[:start])
            if self._missing_bytes:
                return
            packed = b"".join(self._pieces)
            self._pieces.clear()
            yield _verified(self._head, packed)
        else:
            data = self._head + data
        while len(data) - start >= _LENGTH_BYTES:
            size_bytes = int.from_bytes(data[start : start + _LENGTH_BYTES], "big")
            if size_bytes > self.limit_bytes:
                raise FrameError(
                    f"frame of {size_bytes} bytes exceeds the limit of {self.limit_bytes}"
                )
            body = start + _HEAD_BYTES
            if len(data) < body:
                break
            if len(data) < body + size_bytes:
                self._missing_bytes = size_bytes
                self._add_piece(memoryview(data)[body:])
                break
            yield _verified(data[start:body], data[body : body + size_bytes])
            start = body + size_bytes
        self._head = data[start : start + _HEAD_BYTES]

    def _add_piece(self, piece: memoryview) -> None:
        self._missing_bytes -= len(piece)
        if self._pieces and len(self._pieces[-1]) + len(piece) < _PIECE_BYTES_MIN:
            self._pieces[-1] = b"".join((self._pieces[-1], piece))
        else:
            self._pieces.append(piece)


def _verified(head: bytes, packed: bytes) -> bytes:
    """Returns the payload of a frame with this length and checksum. Raises FrameError."""
    if head[_LENGTH_BYTES:] != _checksum(head[:_LENGTH_BYTES], packed):
        raise FrameError("frame checksum mismatch")
    return packed


def unpack(packed: bytes) -> tuple[int, list[Any]]:
    """Decodes a payload into the frame's kind and fields. Raises FrameError."""
    if packed.startswith(_CHUNK_PREFIX) and len(packed) >= _CHUNK_FIELDS.size:
        _, crc, data_type, size_bytes = _CHUNK_FIELDS.unpack_from(packed)
        chunk = memoryview(packed)[_CHUNK_FIELDS.size :]
        if data_type == _BIN_32 and size_bytes == len(chunk):
            return _CHUNK, [crc, chunk]
    try:
        fields = msgpack.unpackb(packed)
    except (ValueError, TypeError, OverflowError) as error:
        raise FrameError(f"frame is not valid msgpack ({type(error).__name__})") from error
    if type(fields) is not list or not fields or type(fields[0]) is not int:
        raise FrameError("frame has no kind")
    return fields[0], fields[1:]


def check_types(fields: Sequence[Any], *types: type) -> None:
    """Checks the number and types of a frame's fields. Raises FrameError."""
    if len(fields) != len(types):
        raise FrameError(f"expected {len(types)} fields, got {len(fields)}")
    for value, expected in zip(fields, types, strict=True):
        if type(value) is not expected:
            raise FrameError(f"expected {expected.__name__}, got {type(value).__name__}")


def read_chunk(fields: Sequence[Any]) -> tuple[int, bytes | memoryview]:
    """Decodes the fields of CHUNK, which the caller must still verify. Raises FrameError."""
    is_view = bool(fields) and type(fields[-1]) is memoryview
    check_types(fields, int, memoryview if is_view else bytes)
    return fields[0], fields[1]


def hello_frame(hello: Hello) -> bytes:
    """Encodes a HELLO frame."""
    return frame(FrameKind.HELLO, MAGIC, *hello[:-1], *_restore_fields(hello.restore))


def _restore_fields(restore: RestoreIdentity) -> list[int]:
    """Returns the last fields of a handshake. Only the members of a restored cluster send them,
    because version 1.1 rejects additional fields."""
    return [] if restore == _NOT_RESTORED else [restore.incarnation_id, restore.directory_id]


def _read_restore(fields: Sequence[Any]) -> RestoreIdentity:
    if not fields:
        return _NOT_RESTORED
    check_types(fields, int, int)
    return RestoreIdentity(fields[0], fields[1])


def read_hello(fields: Sequence[Any]) -> Hello:
    """Decodes the fields of HELLO, which the caller must still validate. Raises FrameError."""
    if fields[:1] != [MAGIC]:
        raise FrameError("HELLO of another protocol")
    if len(fields) > 1 and fields[1] != VERSION:
        # Only the magic and the version are common to all protocol versions.
        version = fields[1] if type(fields[1]) is int else 0
        return Hello(version, 0, 0, 0, 0, ())
    check_types(fields[1:7], int, int, int, int, int, list)
    version, purpose, cluster_id, sender, target, urls = fields[1:7]
    restore = _read_restore(fields[7:])
    return Hello(version, purpose, cluster_id, sender, target, _strings(urls), restore)


def welcome_frame(welcome: Welcome) -> bytes:
    """Encodes a WELCOME frame."""
    restore_fields = _restore_fields(welcome.restore)
    return frame(FrameKind.WELCOME, welcome.cluster_id, welcome.member_id, *restore_fields)


def read_welcome(fields: Sequence[Any]) -> Welcome:
    """Decodes the fields of WELCOME. Raises FrameError."""
    check_types(fields[:2], int, int)
    return Welcome(fields[0], fields[1], _read_restore(fields[2:]))


def cluster_query_frame(requester_id: int = MEMBERS_QUERY) -> bytes:
    """Encodes a CLUSTER_REQUEST frame."""
    return frame(FrameKind.CLUSTER_REQUEST, MAGIC, requester_id)


def read_requester_id(fields: Sequence[Any]) -> int:
    """Decodes the requester ID of CLUSTER_REQUEST. Raises FrameError."""
    check_types(fields, str, int)
    if fields[0] != MAGIC:
        raise FrameError("CLUSTER_REQUEST of another protocol")
    requester_id: int = fields[1]
    return requester_id


def cluster_frame(cluster: Cluster) -> bytes:
    """Encodes a CLUSTER frame."""
    members = [list(member) for member in cluster.members]
    status = cluster.join_status
    status_fields = () if status is None else (int(status.state), status.term, status.leader_id)
    return frame(FrameKind.CLUSTER, cluster.cluster_id, members, *status_fields)


def read_cluster(fields: Sequence[Any]) -> Cluster:
    """Decodes the fields of CLUSTER. Raises FrameError."""
    status = None
    if len(fields) > 2:
        check_types(fields, int, list, int, int, int)
        state, term, leader_id = fields[2:]
        status = JoinStatus(JoinState.from_wire(state), term, leader_id)
    check_types(fields[:2], int, list)
    members = []
    for member in fields[1]:
        if type(member) is not list:
            raise FrameError("member record is not a list")
        check_types(member, int, str, list, list, bool)
        id_, name, peer_urls, client_urls, is_learner = member
        members.append(
            MemberRecord(id_, name, _strings(peer_urls), _strings(client_urls), is_learner)
        )
    return Cluster(fields[0], tuple(members), status)


def _strings(values: list[Any]) -> tuple[str, ...]:
    check_types(values, *[str] * len(values))
    return tuple(values)
