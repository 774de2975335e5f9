"""Encodes ZooKeeper requests and parses replies, for the benchmark and the simulator.

This module does not use the product's codec, so that a mistake there cannot cancel itself out.
Request functions return the operation code and the body; `frame` adds the length and the xid.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

EPHEMERAL: Final = 1
SEQUENTIAL: Final = 2
NO_NODE, NO_AUTH, BAD_VERSION, NODE_EXISTS, SESSION_EXPIRED = -101, -102, -103, -110, -112
RUNTIME_INCONSISTENCY, NO_CHILDREN_FOR_EPHEMERALS, NOT_EMPTY, INVALID_ACL = -2, -108, -111, -114
EVENT_XID, PING_XID, AUTH_XID, SET_WATCHES_XID = -1, -2, -4, -8
CREATED, DELETED, DATA_CHANGED, CHILDREN_CHANGED = 1, 2, 3, 4

_INT: Final = struct.Struct(">i")
_HEADER: Final = struct.Struct(">iqi")
_STAT: Final = struct.Struct(">qqqqiiiqiiq")


def _buffer(value: bytes) -> bytes:
    return _INT.pack(len(value)) + value


def _text(value: str) -> bytes:
    return _buffer(value.encode())


Acl = tuple[tuple[int, str, str], ...]
"""The permission bits, scheme and ID of each entry."""


def _acl(acl: Acl) -> bytes:
    entries = (_INT.pack(perms) + _text(scheme) + _text(name) for perms, scheme, name in acl)
    return _INT.pack(len(acl)) + b"".join(entries)


READ, WRITE, CREATE, DELETE, ADMIN, ALL = 1, 2, 4, 8, 16, 31
OPEN_ACL: Final = ((ALL, "world", "anyone"),)
_OPEN_ACL: Final = _acl(OPEN_ACL)
PING: Final = _INT.pack(11)
CLOSE: Final = _INT.pack(-11)


def frame(request: bytes, xid: int = 1) -> bytes:
    return _buffer(_INT.pack(xid) + request)


def connect(
    timeout_ms: int, session: int = 0, password: bytes = bytes(16), last_zxid: int = 0
) -> bytes:
    """Returns the complete first frame of a connection."""
    fields = struct.pack(">iqiq", 0, last_zxid, timeout_ms, session)
    return _buffer(fields + _buffer(password) + b"\0")


def create(path: str, data: bytes = b"", flags: int = 0, acl: Acl = OPEN_ACL) -> bytes:
    encoded = _OPEN_ACL if acl is OPEN_ACL else _acl(acl)
    return _INT.pack(1) + _text(path) + _buffer(data) + encoded + _INT.pack(flags)


def delete(path: str, version: int = -1) -> bytes:
    return _INT.pack(2) + _text(path) + _INT.pack(version)


def exists(path: str, *, watch: bool = False) -> bytes:
    return _INT.pack(3) + _text(path) + bytes([watch])


def get_data(path: str, *, watch: bool = False) -> bytes:
    return _INT.pack(4) + _text(path) + bytes([watch])


def set_data(path: str, data: bytes, version: int = -1) -> bytes:
    return _INT.pack(5) + _text(path) + _buffer(data) + _INT.pack(version)


def get_acl(path: str) -> bytes:
    return _INT.pack(6) + _text(path)


def set_acl(path: str, acl: Acl, version: int = -1) -> bytes:
    return _INT.pack(7) + _text(path) + _acl(acl) + _INT.pack(version)


def check(path: str, version: int = -1) -> bytes:
    return _INT.pack(13) + _text(path) + _INT.pack(version)


def add_auth(credentials: str) -> bytes:
    return struct.pack(">ii", 100, 0) + _text("digest") + _text(credentials)


def sync(path: str) -> bytes:
    return _INT.pack(9) + _text(path)


def get_children(path: str, *, watch: bool = False) -> bytes:
    """Returns a getChildren2 request, whose reply has the names and the parent's Stat."""
    return _INT.pack(12) + _text(path) + bytes([watch])


def multi(requests: Iterable[bytes]) -> bytes:
    parts = b"".join(each[:4] + b"\0" + _INT.pack(-1) + each[4:] for each in requests)
    return _INT.pack(14) + parts + struct.pack(">i?i", -1, True, -1)


def multi_read(requests: Iterable[bytes]) -> bytes:
    return _INT.pack(22) + multi(requests)[4:]


def set_watches(zxid: int, data: Sequence[str], children: Sequence[str]) -> bytes:
    lists = (_INT.pack(len(each)) + b"".join(map(_text, each)) for each in (data, (), children))
    return struct.pack(">iq", 101, zxid) + b"".join(lists)


def set_watches2(
    zxid: int,
    data: Sequence[str],
    children: Sequence[str],
    persistent: Sequence[str],
    recursive: Sequence[str],
) -> bytes:
    lists = (_INT.pack(len(each)) + b"".join(map(_text, each)) for each in (persistent, recursive))
    return _INT.pack(105) + set_watches(zxid, data, children)[4:] + b"".join(lists)


def add_persistent_watch(path: str, *, recursive: bool = False) -> bytes:
    return _INT.pack(106) + _text(path) + _INT.pack(recursive)


def remove_persistent_watch(path: str, *, recursive: bool = False) -> bytes:
    return _INT.pack(18) + _text(path) + _INT.pack(4 + recursive)


def split(received: bytes) -> tuple[list[bytes], bytes]:
    """Returns the complete frames without their lengths, and the remaining bytes."""
    frames, start, size = [], 0, len(received)
    while start + 4 <= size:
        end = start + 4 + _INT.unpack_from(received, start)[0]
        if end > size:
            break
        frames.append(received[start + 4 : end])
        start = end
    return frames, received[start:]


class Stat(NamedTuple):
    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    owner: int
    data_length: int
    children: int
    pzxid: int


class Connected(NamedTuple):
    """The reply to `connect`. A timeout of 0 means that the session has expired."""

    timeout_ms: int
    session: int
    password: bytes

    @classmethod
    def parse(cls, reply: bytes) -> Connected:
        _, timeout_ms, session, size = struct.unpack_from(">iiqi", reply)
        return cls(timeout_ms, session, reply[20 : 20 + size])


class Reply:
    """A reply or a watch event. The methods read the body's fields in order."""

    def __init__(self, reply: bytes) -> None:
        self.xid, self.zxid, self.error = _HEADER.unpack_from(reply)
        self._bytes, self._offset = reply, _HEADER.size

    def _take(self, size: int) -> bytes:
        self._offset += size
        return self._bytes[self._offset - size : self._offset]

    def integer(self) -> int:
        return int.from_bytes(self._take(4), signed=True)

    def buffer(self) -> bytes:
        return self._take(max(0, self.integer()))

    def text(self) -> str:
        return self.buffer().decode()

    def texts(self) -> list[str]:
        return [self.text() for _ in range(self.integer())]

    def acl_ids(self) -> list[str]:
        entries = [(self.integer(), self.text(), self.text()) for _ in range(self.integer())]
        return [id_ for _, _, id_ in entries]

    def stat(self) -> Stat:
        return Stat(*_STAT.unpack(self._take(_STAT.size)))

    def results(self) -> list[tuple[int, str | Stat | None]]:
        """Returns each error code of a multi, with the path of a create or the Stat of a set."""
        results: list[tuple[int, str | Stat | None]] = []
        while True:
            kind, is_last, _ = self.integer(), self._take(1) != b"\0", self.integer()
            if is_last:
                return results
            if kind == -1:
                results.append((self.integer(), None))
            else:
                results.append(
                    (0, self.text() if kind == 1 else self.stat() if kind == 5 else None)
                )
