"""The requests of ZooKeeper's client protocol, as `jute` decodes them.

Write requests contain the state machine's own operations. Paths are not validated here.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from kvstore.store.statemachine.znodes.types import Operation


class OpCode(IntEnum):
    """The request types of ZooKeeper 3.9."""

    CREATE = 1
    DELETE = 2
    EXISTS = 3
    GET_DATA = 4
    SET_DATA = 5
    GET_ACL = 6
    SET_ACL = 7
    GET_CHILDREN = 8
    SYNC = 9
    PING = 11
    GET_CHILDREN2 = 12
    CHECK = 13
    MULTI = 14
    CREATE2 = 15
    RECONFIG = 16
    CHECK_WATCHES = 17
    REMOVE_WATCHES = 18
    CREATE_CONTAINER = 19
    CREATE_TTL = 21
    MULTI_READ = 22
    AUTH = 100
    SET_WATCHES = 101
    SASL = 102
    GET_EPHEMERALS = 103
    GET_ALL_CHILDREN_NUMBER = 104
    SET_WATCHES2 = 105
    ADD_WATCH = 106
    WHO_AM_I = 107
    CLOSE_SESSION = -11


class ConnectRequest(NamedTuple):
    """The first message on a connection. `session_id` is 0 for a new session."""

    last_zxid: int
    timeout_ms: int
    session_id: int
    password: bytes
    read_only: bool | None = False
    """None if the client predates this field. The response must then omit it too."""


class Write(NamedTuple):
    """A create, delete, setData or setACL. The opcode determines the form of the response."""

    opcode: int
    operation: Operation


class Multi(NamedTuple):
    """A transaction, with one opcode for each operation."""

    opcodes: tuple[int, ...]
    operations: tuple[Operation, ...]


class Exists(NamedTuple):
    """Reads a node's Stat."""

    path: str
    watch: bool


class GetData(NamedTuple):
    """Reads a node's data and Stat."""

    path: str
    watch: bool


class GetChildren(NamedTuple):
    """Lists a node's children. `with_stat` is true for getChildren2."""

    path: str
    watch: bool
    with_stat: bool = False


class MultiRead(NamedTuple):
    """Several reads of one state. They set no watches."""

    reads: tuple[GetData | GetChildren, ...]


class GetAcl(NamedTuple):
    """Reads a node's ACL and Stat."""

    path: str


class GetAllChildrenNumber(NamedTuple):
    """Counts a node's descendants."""

    path: str


class GetEphemerals(NamedTuple):
    """Lists the session's ephemeral nodes whose paths start with `prefix`."""

    prefix: str


class Sync(NamedTuple):
    """Waits until the member has caught up with the leader."""

    path: str


class SetWatches(NamedTuple):
    """Restores the watches of a client that has reconnected and last saw `zxid`."""

    zxid: int
    data: tuple[str, ...]
    exist: tuple[str, ...]
    child: tuple[str, ...]
    persistent: tuple[str, ...] = ()
    recursive: tuple[str, ...] = ()


class AddWatch(NamedTuple):
    """Adds a persistent watch (mode 0) or a persistent recursive one (mode 1)."""

    path: str
    mode: int


class CheckWatches(NamedTuple):
    """Checks that watches exist, and with `remove` removes them.

    `kind` is 1 for children, 2 for data, 3 for any, 4 for persistent and 5 for recursive watches.
    """

    path: str
    kind: int
    remove: bool


class AddAuth(NamedTuple):
    """Adds an identity to the connection."""

    scheme: str
    credentials: bytes


class Sasl(NamedTuple):
    """One step of SASL authentication."""

    token: bytes


class Ping(NamedTuple):
    """Keeps the session alive."""


class CloseSession(NamedTuple):
    """Ends the session."""


class WhoAmI(NamedTuple):
    """Lists the connection's identities."""


class Unsupported(NamedTuple):
    """A reconfig or an unknown request type."""

    opcode: int


Request = (
    Write
    | Multi
    | Exists
    | GetData
    | GetChildren
    | MultiRead
    | GetAcl
    | GetAllChildrenNumber
    | GetEphemerals
    | Sync
    | SetWatches
    | AddWatch
    | CheckWatches
    | AddAuth
    | Sasl
    | Ping
    | CloseSession
    | WhoAmI
    | Unsupported
)
