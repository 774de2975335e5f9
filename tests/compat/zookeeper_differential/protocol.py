"""ZooKeeper's wire format as zookeeper.jute defines it, written apart from the server's codec."""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Callable
from itertools import groupby
from typing import Any, NamedTuple

from tests.support.time_limits import within_s

EVENT_XID = -1
FIXED_XIDS = {"ping": -2, "auth": -4, "setWatches": -8, "setWatches2": -8}
EVENTS = {1: "created", 2: "deleted", 3: "changed", 4: "children"}
ERRORS = {
    0: "Ok",
    -2: "RuntimeInconsistency",
    -5: "MarshallingError",
    -6: "Unimplemented",
    -8: "BadArguments",
    -101: "NoNode",
    -102: "NoAuth",
    -103: "BadVersion",
    -108: "NoChildrenForEphemerals",
    -110: "NodeExists",
    -111: "NotEmpty",
    -112: "SessionExpired",
    -114: "InvalidACL",
    -115: "AuthFailed",
    -121: "NoWatcher",
    -123: "ReconfigDisabled",
    -124: "SessionClosedRequireAuth",
}
# Name: opcode, request fields, response fields. The fields are methods of Writer and Reader.
OPERATIONS = {
    "create": (1, "string buffer acl int", "string"),
    "delete": (2, "string int", ""),
    "exists": (3, "string bool", "stat"),
    "getData": (4, "string bool", "buffer stat"),
    "setData": (5, "string buffer int", "stat"),
    "getACL": (6, "string", "acl stat"),
    "setACL": (7, "string acl int", "stat"),
    "getChildren": (8, "string bool", "names"),
    "sync": (9, "string", "string"),
    "ping": (11, "", ""),
    "getChildren2": (12, "string bool", "names stat"),
    "check": (13, "string int", ""),
    "multi": (14, "multi", "multi"),
    "create2": (15, "string buffer acl int", "string stat"),
    "reconfig": (16, "string string string long", "buffer stat"),
    "checkWatches": (17, "string int", ""),
    "removeWatches": (18, "string int", ""),
    "createContainer": (19, "string buffer acl int", "string stat"),
    "createTTL": (21, "string buffer acl int long", "string stat"),
    "multiRead": (22, "multi", "multi"),
    "auth": (100, "int string buffer", ""),
    "setWatches": (101, "long names names names", ""),
    "sasl": (102, "buffer", "buffer"),
    "getEphemerals": (103, "string", "names"),
    "getAllChildrenNumber": (104, "string", "int"),
    "setWatches2": (105, "long names names names names names", ""),
    "addWatch": (106, "string int", "int"),
    "whoAmI": (107, "", "identities"),
    "closeSession": (-11, "", ""),
    "unknown": (999, "", ""),
}
NAMES = {opcode: name for name, (opcode, _, _) in OPERATIONS.items()}

Request = tuple[Any, ...]
"""The name of an operation, followed by its fields."""


class Stat(NamedTuple):
    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    owner: int
    length: int
    children: int
    pzxid: int


class Writer(bytearray):
    def int(self, value: Any) -> None:
        self.extend(struct.pack(">i", value))

    def long(self, value: Any) -> None:
        self.extend(struct.pack(">q", value))

    def bool(self, value: Any) -> None:
        self.append(value)

    def buffer(self, value: bytes | None) -> None:
        self.int(-1 if value is None else len(value))
        self.extend(value or b"")

    def string(self, value: str | None) -> None:
        self.buffer(None if value is None else value.encode())

    def names(self, values: list[str]) -> None:
        self.int(len(values))
        for value in values:
            self.string(value)

    def acl(self, entries: Any) -> None:
        self.int(-1 if entries is None else len(entries))
        for permissions, scheme, identity in entries or ():
            self.int(permissions)
            self.string(scheme)
            self.string(identity)

    def multi(self, requests: list[Request]) -> None:
        for request in requests:
            self.extend(struct.pack(">i?i", OPERATIONS[request[0]][0], False, -1))
            self.fields(request)
        self.extend(struct.pack(">i?i", -1, True, -1))

    def fields(self, request: Request) -> None:
        for kind, value in zip(OPERATIONS[request[0]][1].split(), request[1:], strict=True):
            getattr(self, kind)(value)


class Reader:
    def __init__(self, data: bytes) -> None:
        self.data, self.offset = data, 0

    def unpack(self, layout: str) -> tuple[Any, ...]:
        values = struct.unpack_from(layout, self.data, self.offset)
        self.offset += struct.calcsize(layout)
        return values

    def rest(self) -> bytes:
        return self.data[self.offset :]

    def int(self) -> Any:
        return self.unpack(">i")[0]

    def buffer(self) -> bytes | None:
        size = self.int()
        return None if size < 0 else self.unpack(f"{size}s")[0]

    def string(self) -> str | None:
        value = self.buffer()
        return None if value is None else value.decode()

    def stat(self) -> Stat:
        return Stat(*self.unpack(">qqqqiiiqiiq"))

    def vector(self, item: Callable[[], Any]) -> list[Any]:
        return [item() for _ in range(self.int())]

    def names(self) -> list[str]:
        """Returns a sorted list, because ZooKeeper's order is that of a hash table."""
        return sorted(self.vector(self.string))

    def acl(self) -> list[Any]:
        """Sorts adjacent entries that `auth` can expand to, which ZooKeeper has in hash order."""
        entries = self.vector(lambda: (self.int(), self.string(), self.string()))
        runs = groupby(entries, lambda each: each[1] in ("digest", "sasl", "x509") or each[1])
        return [entry for _, run in runs for entry in sorted(run)]

    def identities(self) -> list[Any]:
        return sorted(self.vector(lambda: (self.string(), self.string())))

    def multi(self) -> list[Any]:
        results: list[Any] = []
        while True:
            opcode, done, error = self.unpack(">i?i")
            if done:
                return results
            if opcode == -1:
                results.append(("error", ERRORS.get(error, error), self.int()))
            else:
                results.append((NAMES[opcode], *self.fields(NAMES[opcode])))

    def fields(self, name: str) -> list[Any]:
        return [getattr(self, kind)() for kind in OPERATIONS[name][2].split()]


def frame(body: bytes | bytearray) -> bytes:
    return struct.pack(">i", len(body)) + body


def encode(xid: int, request: Request) -> bytes:
    writer = Writer(struct.pack(">ii", xid, OPERATIONS[request[0]][0]))
    writer.fields(request)
    return frame(writer)


def handshake(
    timeout_ms: int, session_id: int = 0, password: bytes = bytes(16), zxid: int = 0
) -> bytes:
    """Returns the body of a ConnectRequest. Its last byte is the optional readOnly field."""
    return struct.pack(">iqiq", 0, zxid, timeout_ms, session_id) + frame(password) + b"\0"


class Connection:
    """A loopback connection that receives whole frames."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=within_s(3))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self._input = self.socket.makefile("rb")

    def send(self, data: bytes) -> None:
        try:
            self.socket.sendall(data)
        except ConnectionError:
            pass  # `receive` reports it

    def receive(self) -> Reader | None:
        """Returns the next frame, or None if the server has closed the connection."""
        try:
            size = self._input.read(4)
            return Reader(self._input.read(int.from_bytes(size))) if size else None
        except ConnectionError:
            return None

    def close(self) -> None:
        self._input.close()
        self.socket.close()
