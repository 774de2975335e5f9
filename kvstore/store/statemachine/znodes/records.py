"""The stored values of nodes, child counters and sessions.

An etcd client can write anything under the prefix, so decoding never fails. A foreign value at a
node's key is the data of a persistent node with an open ACL, and foreign counters are ignored.
"""

from __future__ import annotations

import struct
from typing import Any, Final, cast

import msgpack

from kvstore.base.protobuf_wire import read_varint
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.znodes.acls import ACL_ENTRIES_MAX
from kvstore.store.statemachine.znodes.types import OPEN_ACL, READ_ACL, Acl, SessionRecord, Stat

# The kinds of nodes, with the values of CreateMode. They are persisted.
PERSISTENT: Final = 0
EPHEMERAL: Final = 1
CONTAINER: Final = 4
TTL: Final = 5

BUILT_IN: Final = {"/": 1, "/zookeeper": 2, "/zookeeper/config": 0, "/zookeeper/quota": 0}
"""The nodes that exist without a key, and the number of such nodes among their children."""

_MAGIC: Final = b"\xffZK\x01"
"""The start of every value of ZooKeeper's tree. It is not valid UTF-8, so it starts no text."""
_NODE: Final = struct.Struct(">4sB?qqqiiqI")
"""Magic, kind, whether the data is null, mzxid, ctime, mtime, version, aversion, owner or TTL, and
the length of the ACL. The ACL (empty if it is open) and the data follow."""
_COUNTERS: Final = struct.Struct(">4sii")
_SESSION: Final = struct.Struct(">4si")
_pack_node: Final = _NODE.pack
_pack_counters: Final = _COUNTERS.pack
_unpack_node: Final = _NODE.unpack_from
_unpack_counters: Final = _COUNTERS.unpack
_NODE_BYTES: Final = _NODE.size
_COUNTERS_BYTES: Final = _COUNTERS.size
# The tags of the fields of a KeyValue.
_KEY_TAG: Final = 0x0A
_CREATE_TAG: Final = 0x10
_MOD_TAG: Final = 0x18
_VERSION_TAG: Final = 0x20
_VALUE_TAG: Final = 0x2A
_THIS_REVISION: Final = -1
"""The stored mzxid of a put that changed the data."""
new_tuple: Final[Any] = tuple.__new__
"""Builds a named tuple from its class and all its fields, without running Python code."""


class NodeRecord:
    """A node without its child counters."""

    __slots__ = (
        "acl",
        "aversion",
        "ctime",
        "czxid",
        "data",
        "kind",
        "mtime",
        "mzxid",
        "owner",
        "version",
    )

    def __init__(self, data: bytes | None, acl: tuple[Acl, ...], zxid: int, time_ms: int) -> None:
        self.data = data
        self.acl = acl
        self.czxid = zxid
        self.mzxid = zxid
        self.ctime = time_ms
        self.mtime = time_ms
        self.version = 0
        self.aversion = 0
        self.kind = PERSISTENT
        self.owner = 0
        """The session of an ephemeral node, or the lifetime of a TTL node in milliseconds."""

    def with_data(self, data: bytes | None, mzxid: int, mtime: int) -> NodeRecord:
        """Returns a modified copy."""
        node = NodeRecord(data, self.acl, self.czxid, self.ctime)
        node.mzxid, node.mtime, node.version = mzxid, mtime, self.version
        node.aversion, node.kind, node.owner = self.aversion, self.kind, self.owner
        return node


class Counters:
    """The child counters of a node."""

    __slots__ = ("children", "pzxid", "sequence")

    def __init__(self, sequence: int, children: int, pzxid: int) -> None:
        self.sequence = sequence
        """The number of children ever created, which is also the next sequence number."""
        self.children = children
        self.pzxid = pzxid
        """The revision of the last change; 0 if there was none."""


class _Pair:
    """A stored KeyValue without its key and lease. Protobuf takes several times as long to allocate
    a message and to look up its fields by name."""

    __slots__ = ("create_revision", "mod_revision", "value", "version")

    def __init__(self, stored: bytes) -> None:
        self.create_revision = self.mod_revision = self.version = 0
        self.value = b""
        at, end = 0, len(stored)
        while at < end:
            tag, number = stored[at], stored[at + 1]
            if number < 0x80:
                at += 2
            else:
                number, at = read_varint(stored, at + 1, end)
            if tag == _KEY_TAG:
                at += number
            elif tag == _CREATE_TAG:
                self.create_revision = number
            elif tag == _MOD_TAG:
                self.mod_revision = number
            elif tag == _VERSION_TAG:
                self.version = number
            elif tag == _VALUE_TAG:
                self.value = stored[at : at + number]
                at += number


def int32(value: int) -> int:
    """Wraps a number as Java's `int` does."""
    return (value + 0x80000000 & 0xFFFFFFFF) - 0x80000000


def stat_of(node: NodeRecord, counters: Counters) -> Stat:
    """Returns a node's `Stat`, in which cversion counts both creations and deletions."""
    fields = (
        node.czxid,
        node.mzxid,
        node.ctime,
        node.mtime,
        node.version,
        int32(2 * counters.sequence - counters.children),
        node.aversion,
        node.owner if node.kind == EPHEMERAL else 0,
        len(node.data or b""),
        counters.children,
        counters.pzxid or node.czxid,
    )
    return cast("Stat", new_tuple(Stat, fields))


def is_due(node: NodeRecord, counters: Counters, time_ms: int) -> bool:
    """Returns whether a node is a container or TTL node that must be deleted."""
    if counters.children:
        return False
    if node.kind == CONTAINER:
        return counters.sequence > 0
    return node.kind == TTL and time_ms - node.mtime > node.owner


def node_value(node: NodeRecord, zxid: int) -> bytes:
    """Encodes a node for a put at revision `zxid`."""
    acl: bytes = b"" if node.acl is OPEN_ACL or node.acl == OPEN_ACL else msgpack.packb(node.acl)
    header = _pack_node(
        _MAGIC,
        node.kind,
        node.data is None,
        _THIS_REVISION if node.mzxid == zxid else node.mzxid,
        node.ctime,
        node.mtime,
        node.version,
        node.aversion,
        node.owner,
        len(acl),
    )
    return header + acl + (node.data or b"")


def read_node(path: str, stored: bytes | None) -> NodeRecord | None:
    """Decodes a node from its encoded KeyValue, which is None if the key does not exist."""
    if stored is None:
        if path not in BUILT_IN:
            return None
        node = NodeRecord(b"", OPEN_ACL, 0, 0)
        if path == "/zookeeper/config":
            node.acl, node.aversion = READ_ACL, -1
        return node
    pair, is_built_in = _Pair(stored), path in BUILT_IN
    value = pair.value
    node = NodeRecord(value, OPEN_ACL, 0 if is_built_in else pair.create_revision, 0)
    node.mzxid = pair.mod_revision
    if len(value) < _NODE_BYTES or not value.startswith(_MAGIC):
        node.version = int32(pair.version - 1)
        return node
    header: tuple[bytes, int, bool, int, int, int, int, int, int, int] = _unpack_node(value)
    _, kind, null, mzxid, ctime, mtime, version, aversion, owner, size = header
    node.ctime, node.mtime, node.version, node.aversion = ctime, mtime, version, aversion
    if not is_built_in:
        node.kind, node.owner = kind, owner
    if mzxid != _THIS_REVISION:
        node.mzxid = mzxid
    if size:
        node.acl = _read_acl(value[_NODE_BYTES : _NODE_BYTES + size])
    node.data = None if null else value[_NODE_BYTES + size :]
    return node


def _read_acl(encoded: bytes) -> tuple[Acl, ...]:
    """Decodes an ACL. An invalid one is empty, and so grants nothing."""
    try:
        entries = msgpack.unpackb(encoded, use_list=False, max_array_len=ACL_ENTRIES_MAX)
        acl = tuple([Acl(*entry) for entry in entries])
    except ValueError, TypeError:
        return ()
    for entry in acl:
        if tuple(map(type, entry)) != (int, str, str) or entry.perms != int32(entry.perms):
            return ()
    return acl


def counters_value(counters: Counters) -> bytes:
    """Encodes child counters. The pzxid is the revision of the put."""
    return _pack_counters(_MAGIC, counters.sequence, min(counters.children, 0x7FFFFFFF))


def read_counters(path: str, stored: bytes | None) -> Counters:
    """Like `read_node`, for child counters."""
    if stored is not None:
        pair = _Pair(stored)
        if len(pair.value) == _COUNTERS_BYTES and pair.value.startswith(_MAGIC):
            fields: tuple[bytes, int, int] = _unpack_counters(pair.value)
            _, sequence, children = fields
            return Counters(sequence, max(children, 0), pair.mod_revision)
    return Counters(0, BUILT_IN.get(path, 0), 0)


def session_value(timeout_ms: int, secret: bytes) -> bytes:
    """Encodes a session. Its epoch is the revision of the put."""
    return _SESSION.pack(_MAGIC, timeout_ms) + secret


def read_session(session_id: int, stored: bytes | None) -> SessionRecord | None:
    """Like `read_node`, for a session. A key without its lease would never expire, so it is not a
    session."""
    if stored is None or not session_id:
        return None
    pair = KeyValue.FromString(stored)
    value: bytes = pair.value
    if pair.lease != session_id or len(value) < _SESSION.size or not value.startswith(_MAGIC):
        return None
    return SessionRecord(_SESSION.unpack_from(value)[1], value[_SESSION.size :], pair.mod_revision)
