"""Decodes requests and encodes responses in jute, ZooKeeper's serialization format. Does no I/O.

A frame is a 32-bit length and a body. The decoders take a body, and the encoders return whole
frames. Integers are big-endian, and a length of -1 means null. As in ZooKeeper, bytes after the
last field are ignored.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final, cast

from kvstore.extensions.zookeeper.messages import (
    AddAuth,
    AddWatch,
    CheckWatches,
    CloseSession,
    ConnectRequest,
    Exists,
    GetAcl,
    GetAllChildrenNumber,
    GetChildren,
    GetData,
    GetEphemerals,
    Multi,
    MultiRead,
    OpCode,
    Ping,
    Request,
    Sasl,
    SetWatches,
    Sync,
    Unsupported,
    WhoAmI,
    Write,
)
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.acls import ACL_ENTRIES_MAX
from kvstore.store.statemachine.znodes.records import new_tuple
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Check,
    Create,
    Delete,
    Identity,
    Operation,
    OpResult,
    SetAcl,
    SetData,
    Stat,
)

_INT: Final = struct.Struct(">i")
_LONG: Final = struct.Struct(">q")
_REQUEST_HEADER: Final = struct.Struct(">ii")
_RESPONSE_HEADER: Final = struct.Struct(">iiqi")
"""The frame's length, the xid, the zxid and the error code."""
_MULTI_HEADER: Final = struct.Struct(">i?i")
_CONNECT_REQUEST: Final = struct.Struct(">iqiq")
_STAT: Final = struct.Struct(">qqqqiiiqiiq")
# Compiled code would look up these attributes by name at every use.
_pack_int: Final = _INT.pack
_pack_stat: Final = _STAT.pack
_pack_response_header: Final = _RESPONSE_HEADER.pack
_pack_multi_header: Final = _MULTI_HEADER.pack
_unpack_int: Final = _INT.unpack_from
_unpack_request_header: Final = _REQUEST_HEADER.unpack_from
_unpack_multi_header: Final = _MULTI_HEADER.unpack_from
_REQUEST_HEADER_BYTES: Final = _REQUEST_HEADER.size
_MULTI_HEADER_BYTES: Final = _MULTI_HEADER.size
_NULL: Final = _pack_int(-1)
MULTI_END: Final = _pack_multi_header(-1, True, -1)
_EVENT_XID: Final = -1
_SYNC_CONNECTED: Final = 3
_CREATES_WITH_STAT: Final = frozenset((OpCode.CREATE2, OpCode.CREATE_CONTAINER, OpCode.CREATE_TTL))
_SETS: Final = frozenset((OpCode.SET_DATA, OpCode.SET_ACL))
_OPEN_ACL: Final = struct.pack(">iii5si6s", 1, 31, 5, b"world", 6, b"anyone")
_CREATE: Final = int(OpCode.CREATE)
_CREATE2: Final = int(OpCode.CREATE2)
_SLICE_BYTES: Final = 16 * 1024
_SLICE_RESULTS: Final = 1024


class JuteError(Exception):
    """A frame is malformed."""


class _SliceEndedError(Exception):
    """The reader has stopped in a list, and can resume there."""


class RequestDecoder:
    """Decodes one frame, in slices if it has long lists. The methods that read a field raise
    struct.error or JuteError at its end."""

    __slots__ = ("_lists", "_slice_end", "at", "frame")

    def __init__(self, frame: bytes, at: int = 0) -> None:
        self.frame = frame
        self.at = at
        self._slice_end = _SLICE_BYTES
        self._lists: dict[int, tuple[list[Any], int]] = {}
        """By the offset of each list, the items that have been read and the offset after them."""

    def step(self) -> tuple[int, Request] | None:
        """Returns the xid and the request, or None if it must be called again. Raises JuteError."""
        self.at = _REQUEST_HEADER_BYTES
        try:
            xid, opcode = _unpack_request_header(self.frame)
            decode = _REQUESTS.get(opcode)
            return xid, Unsupported(opcode) if decode is None else decode(self)
        except struct.error:
            raise JuteError("frame ends before its last field") from None
        except _SliceEndedError:
            return None

    def items(self, count: int, read: Callable[[RequestDecoder], Any]) -> tuple[Any, ...]:
        """Reads `count` items, or until `read` returns None. Skips what earlier slices read."""
        start = self.at
        found, self.at = self._lists.get(start, ([], start))
        while len(found) < count and (item := read(self)) is not None:
            found.append(item)
            self._lists[start] = found, self.at
            if self.at > self._slice_end:
                self._slice_end = self.at + _SLICE_BYTES
                raise _SliceEndedError
        return tuple(found)

    def integer(self) -> int:
        value: int = _unpack_int(self.frame, self.at)[0]
        self.at += 4
        return value

    def long(self) -> int:
        value: int = _LONG.unpack_from(self.frame, self.at)[0]
        self.at += 8
        return value

    def boolean(self) -> bool:
        if self.at >= len(self.frame):
            raise JuteError("frame ends before its last field")
        self.at += 1
        return self.frame[self.at - 1] != 0

    def buffer(self) -> bytes | None:
        length: int = _unpack_int(self.frame, self.at)[0]
        start = self.at + 4
        if length == -1:
            self.at = start
            return None
        self.at = end = start + length
        if length < 0 or end > len(self.frame):
            raise JuteError(f"field length {length} does not fit the frame")
        return self.frame[start:end]

    def string(self) -> str:
        """Reads null as "". As in Java, invalid UTF-8 becomes U+FFFD, which no path may contain."""
        return (self.buffer() or b"").decode("utf-8", "replace")

    def strings(self) -> tuple[str, ...]:
        return self.items(self.integer(), RequestDecoder.string)

    def acl(self) -> tuple[Acl, ...]:
        if self.frame.startswith(_OPEN_ACL, self.at):
            self.at += len(_OPEN_ACL)
            return OPEN_ACL
        entries = self.items(self.integer(), _acl_entry)
        if len(entries) > ACL_ENTRIES_MAX:
            # Duplicates do not count, and one entry too many is as invalid as any number.
            return tuple(islice(dict.fromkeys(entries), ACL_ENTRIES_MAX + 1))
        return entries


def _acl_entry(r: RequestDecoder) -> Acl:
    return Acl(r.integer(), r.string(), r.string())


# ---- requests ----------------------------------------------------------------------------


def _create(r: RequestDecoder) -> Create:
    return cast("Create", new_tuple(Create, (r.string(), r.buffer(), r.acl(), r.integer(), -1)))


_OPERATIONS: Final[dict[int, Callable[[RequestDecoder], Operation]]] = {
    OpCode.CREATE: _create,
    OpCode.CREATE2: _create,
    OpCode.CREATE_CONTAINER: _create,
    OpCode.CREATE_TTL: lambda r: Create(r.string(), r.buffer(), r.acl(), r.integer(), r.long()),
    OpCode.DELETE: lambda r: new_tuple(Delete, (r.string(), r.integer())),
    OpCode.SET_DATA: lambda r: new_tuple(SetData, (r.string(), r.buffer(), r.integer())),
    OpCode.CHECK: lambda r: new_tuple(Check, (r.string(), r.integer())),
}
"""The operations that a multi can contain."""


def _next_opcode(r: RequestDecoder) -> int | None:
    """Reads the header of the next operation in a multi. Returns None after the last one."""
    header: tuple[int, bool, int] = _unpack_multi_header(r.frame, r.at)
    opcode, done, _ = header
    r.at += _MULTI_HEADER_BYTES
    return None if done else opcode


def _next_write(r: RequestDecoder) -> tuple[int, Operation] | None:
    if (opcode := _next_opcode(r)) is None:
        return None
    if opcode not in _OPERATIONS:
        raise JuteError(f"a multi cannot contain a request of type {opcode}")
    return opcode, _OPERATIONS[opcode](r)


def _multi(r: RequestDecoder) -> Multi:
    writes = r.items(len(r.frame), _next_write)
    fields = tuple([each[0] for each in writes]), tuple([each[1] for each in writes])
    return cast("Multi", new_tuple(Multi, fields))


def _next_read(r: RequestDecoder) -> GetData | GetChildren | None:
    if (opcode := _next_opcode(r)) is None:
        return None
    if opcode not in (OpCode.GET_DATA, OpCode.GET_CHILDREN):
        raise JuteError(f"a read-only multi cannot contain a request of type {opcode}")
    kind = GetData if opcode == OpCode.GET_DATA else GetChildren
    return kind(r.string(), r.boolean())


def _add_auth(r: RequestDecoder) -> AddAuth:
    r.integer()  # an unused type
    return AddAuth(r.string(), r.buffer() or b"")


def _write(opcode: int) -> Callable[[RequestDecoder], Write]:
    decode = _OPERATIONS[opcode]
    return lambda r: new_tuple(Write, (opcode, decode(r)))


_REQUESTS: Final[dict[int, Callable[[RequestDecoder], Request]]] = {
    **{opcode: _write(opcode) for opcode in _OPERATIONS if opcode != OpCode.CHECK},
    OpCode.SET_ACL: lambda r: Write(OpCode.SET_ACL, SetAcl(r.string(), r.acl(), r.integer())),
    OpCode.MULTI: _multi,
    OpCode.MULTI_READ: lambda r: MultiRead(r.items(len(r.frame), _next_read)),
    OpCode.EXISTS: lambda r: new_tuple(Exists, (r.string(), r.boolean())),
    OpCode.GET_DATA: lambda r: new_tuple(GetData, (r.string(), r.boolean())),
    OpCode.GET_CHILDREN: lambda r: new_tuple(GetChildren, (r.string(), r.boolean(), False)),
    OpCode.GET_CHILDREN2: lambda r: new_tuple(GetChildren, (r.string(), r.boolean(), True)),
    OpCode.GET_ACL: lambda r: GetAcl(r.string()),
    OpCode.GET_ALL_CHILDREN_NUMBER: lambda r: GetAllChildrenNumber(r.string()),
    OpCode.GET_EPHEMERALS: lambda r: GetEphemerals(r.string()),
    OpCode.SYNC: lambda r: Sync(r.string()),
    OpCode.SET_WATCHES: lambda r: SetWatches(r.long(), r.strings(), r.strings(), r.strings()),
    OpCode.SET_WATCHES2: lambda r: SetWatches(r.long(), *[r.strings() for _ in range(5)]),
    OpCode.ADD_WATCH: lambda r: AddWatch(r.string(), r.integer()),
    OpCode.CHECK_WATCHES: lambda r: CheckWatches(r.string(), r.integer(), False),
    OpCode.REMOVE_WATCHES: lambda r: CheckWatches(r.string(), r.integer(), True),
    OpCode.AUTH: _add_auth,
    OpCode.SASL: lambda r: Sasl(r.buffer() or b""),
    OpCode.PING: lambda _: Ping(),
    OpCode.CLOSE_SESSION: lambda _: CloseSession(),
    OpCode.WHO_AM_I: lambda _: WhoAmI(),
}


def decode_connect(frame: bytes) -> ConnectRequest:
    """Decodes the first frame of a connection. Raises JuteError."""
    try:
        _, last_zxid, timeout_ms, session_id = _CONNECT_REQUEST.unpack_from(frame)
        reader = RequestDecoder(frame, _CONNECT_REQUEST.size)
        password = reader.buffer() or b""
    except struct.error:
        raise JuteError("connect request ends before its last field") from None
    read_only = reader.boolean() if reader.at < len(frame) else None
    return ConnectRequest(last_zxid, timeout_ms, session_id, password, read_only)


# ---- frames ------------------------------------------------------------------------------


def connect_response(
    request: ConnectRequest, timeout_ms: int, session_id: int, password: bytes
) -> bytes:
    """Encodes the response to `request`. A timeout of 0 means that the session has expired."""
    body = struct.pack(">iiq", 0, timeout_ms, session_id) + buffer_body(password)
    return buffer_body(body if request.read_only is None else body + b"\x00")


def response(xid: int, zxid: int, code: int = 0, body: bytes = b"") -> bytes:
    """Encodes a response. `body` comes from one of the functions below, unless `code` is set."""
    return _pack_response_header(16 + len(body), xid, zxid, code) + body


def event(kind: int, path: str, zxid: int = -1) -> bytes:
    """Encodes a watch event. The frame is the same for all clients."""
    body = _REQUEST_HEADER.pack(kind, _SYNC_CONNECTED) + string_body(path)
    return response(_EVENT_XID, zxid, 0, body)


# ---- response bodies ---------------------------------------------------------------------


def buffer_body(data: bytes | None) -> bytes:
    """Encodes a buffer. A failed SASL step needs a null one: Java's client ignores the code."""
    return _NULL if data is None else _pack_int(len(data)) + data


def int_body(value: int) -> bytes:
    """For getAllChildrenNumber, and for addWatch with the value 0."""
    return _pack_int(value)


def string_body(text: str) -> bytes:
    """For sync."""
    data = text.encode()
    return _pack_int(len(data)) + data


def stat_body(stat: Stat) -> bytes:
    """For exists."""
    return _pack_stat(*stat)


def data_body(data: bytes | None, stat: Stat) -> bytes:
    """For getData."""
    return buffer_body(data) + _pack_stat(*stat)


def children_body(names: Sequence[str]) -> bytes:
    """For getEphemerals."""
    return _pack_int(len(names)) + b"".join(map(string_body, names))


def acl_body(acl: Sequence[Acl], stat: Stat) -> bytes:
    """For getACL."""
    entries = (
        _pack_int(perms) + string_body(scheme) + string_body(id) for perms, scheme, id in acl
    )
    return _pack_int(len(acl)) + b"".join(entries) + _pack_stat(*stat)


def identities_body(identities: Sequence[Identity]) -> bytes:
    """For whoAmI. Each identity is a scheme and a user name."""
    entries = (string_body(scheme) + string_body(user) for scheme, user in identities)
    return _pack_int(len(identities)) + b"".join(entries)


def write_body(opcode: int, result: OpResult) -> bytes:
    """For a write that succeeded."""
    if opcode == _CREATE:
        return string_body(result.path)
    if result.stat is None:
        return b""
    if opcode in _SETS:
        return _pack_stat(*result.stat)
    if opcode in _CREATES_WITH_STAT:
        return string_body(result.path) + _pack_stat(*result.stat)
    return b""


def _failure(code: int) -> bytes:
    return _pack_multi_header(-1, False, code) + _pack_int(code)


def multi_body(opcodes: Sequence[int], results: Sequence[OpResult]) -> Job[bytes]:
    """For a multi, whether or not it succeeded. The code of the response is OK in both cases.

    The last result of a failed multi is an error (see `Outcome`).
    """
    failed = bool(results) and results[-1].code != 0
    parts: list[bytes] = []
    for at, opcode in enumerate(opcodes):
        if failed:
            parts.append(_failure(results[at].code))
        else:
            kind = _CREATE2 if opcode in _CREATES_WITH_STAT else opcode
            parts.append(_pack_multi_header(kind, False, 0) + write_body(opcode, results[at]))
        if (at + 1) % _SLICE_RESULTS == 0:
            yield
    parts.append(MULTI_END)
    return b"".join(parts)


def multi_read_result(read: GetData | GetChildren, code: int, body: bytes) -> bytes:
    """For one read of a read-only multi. MULTI_END follows the last one."""
    opcode = OpCode.GET_DATA if isinstance(read, GetData) else OpCode.GET_CHILDREN
    return _failure(code) if code else _pack_multi_header(opcode, False, 0) + body
