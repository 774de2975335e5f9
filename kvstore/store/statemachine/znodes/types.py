"""ZooKeeper's data model: error codes, ACLs, `Stat`, operations, results and events."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

ANY_VERSION: Final = -1


class Code(IntEnum):
    """ZooKeeper's error codes, as far as kvstore uses them."""

    OK = 0
    RUNTIME_INCONSISTENCY = -2
    CONNECTION_LOSS = -4
    MARSHALLING_ERROR = -5
    UNIMPLEMENTED = -6
    BAD_ARGUMENTS = -8
    NO_NODE = -101
    NO_AUTH = -102
    BAD_VERSION = -103
    NO_CHILDREN_FOR_EPHEMERALS = -108
    NODE_EXISTS = -110
    NOT_EMPTY = -111
    SESSION_EXPIRED = -112
    INVALID_ACL = -114
    AUTH_FAILED = -115
    SESSION_MOVED = -118
    NO_WATCHER = -121
    RECONFIG_DISABLED = -123
    SESSION_CLOSED_REQUIRE_SASL = -124
    QUOTA_EXCEEDED = -125
    THROTTLED = -127


CONFLICTS: Final = (Code.NO_NODE, Code.NODE_EXISTS, Code.BAD_VERSION)
"""The errors of a write whose nodes have changed since they were read."""


class ZnodeError(Exception):
    """An operation failed with one of ZooKeeper's error codes."""

    def __init__(self, code: Code) -> None:
        super().__init__(code.name)
        self.code = code


class Perm(IntEnum):
    """The permission bits of an ACL entry."""

    READ = 1
    WRITE = 2
    CREATE = 4
    DELETE = 8
    ADMIN = 16
    ALL = 31


class CreateMode(IntEnum):
    """The `flags` of a create request."""

    PERSISTENT = 0
    EPHEMERAL = 1
    PERSISTENT_SEQUENTIAL = 2
    EPHEMERAL_SEQUENTIAL = 3
    CONTAINER = 4
    TTL = 5
    TTL_SEQUENTIAL = 6


class Identity(NamedTuple):
    """An identity of a connection, such as ("ip", "10.0.0.1") or ("digest", "user:hash")."""

    scheme: str
    id: str


class Acl(NamedTuple):
    """One entry of an access control list."""

    perms: int
    scheme: str
    id: str


SUPER: Final = (Identity("super", ""),)
"""The identities of a caller to which ACLs do not apply."""
OPEN_ACL: Final[tuple[Acl, ...]] = (Acl(31, "world", "anyone"),)
"""It is compared by identity. Compiled code would copy it if its type had a fixed length."""
READ_ACL: Final = (Acl(1, "world", "anyone"),)
PUBLISHED_ACL: Final = (*READ_ACL, Acl(1, "digest", "kvstore-registry:published"))
"""Marks a node that the registry bridge publishes. A session's create replaces such a node."""
PUBLISHED_VERSION: Final = 2**30
"""A published node's first version, so that a conditional write to it fails if a client has
replaced it with a node of version 0."""


class Stat(NamedTuple):
    """A node's metadata as clients see it, in wire order."""

    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    ephemeral_owner: int
    data_length: int
    num_children: int
    pzxid: int


class Znode(NamedTuple):
    """A node that was read. ZooKeeper distinguishes null data from empty data."""

    data: bytes | None
    stat: Stat
    acl: tuple[Acl, ...]


class SessionRecord(NamedTuple):
    """The replicated part of a live session."""

    timeout_ms: int
    secret: bytes
    """Opaque bytes that verify the session's password. Readers of the prefix can see them."""
    epoch: int
    """The revision at which the session was opened or last moved."""


class Create(NamedTuple):
    """Creates a node. `flags` is a CreateMode, and `ttl_ms` applies only to the TTL modes."""

    path: str
    data: bytes | None = b""
    acl: tuple[Acl, ...] = OPEN_ACL
    flags: int = 0
    ttl_ms: int = -1


class Delete(NamedTuple):
    """Deletes a node that has no children."""

    path: str
    version: int = ANY_VERSION


class SetData(NamedTuple):
    """Replaces a node's data."""

    path: str
    data: bytes | None
    version: int = ANY_VERSION


class SetAcl(NamedTuple):
    """Replaces a node's ACL. `version` is compared with `aversion`."""

    path: str
    acl: tuple[Acl, ...]
    version: int = ANY_VERSION


class Check(NamedTuple):
    """Fails a multi unless the node exists with this version."""

    path: str
    version: int = ANY_VERSION


class Reap(NamedTuple):
    """Deletes a container or TTL node if it is still due, and otherwise does nothing."""

    path: str


class Import(NamedTuple):
    """Creates or replaces a node with the metadata that it has in another ensemble.

    It requires `SUPER` and an existing parent, and does not advance the parent's sequence counter.
    """

    path: str
    data: bytes | None
    acl: tuple[Acl, ...]
    ctime: int = 0
    mtime: int = 0
    version: int = 0
    aversion: int = 0
    sequence: int = 0
    """The next sequence number: (cversion + numChildren) / 2 of the source. It never decreases."""
    flags: int = 0
    """PERSISTENT, CONTAINER or TTL."""
    ttl_ms: int = -1
    read_revision: int = 0
    """Unless 0, the import fails with BAD_VERSION if the node was written after this revision."""


type Operation = Create | Delete | SetData | SetAcl | Check | Reap | Import


class OpResult(NamedTuple):
    """The result of one operation. Only a create has a path, and a delete or check has no stat."""

    code: int
    path: str = ""
    stat: Stat | None = None


class Outcome(NamedTuple):
    """The result of a write or a session command. Unless `code` is OK, nothing has changed.

    If an operation failed, `code` is its error, the results before it are OK and those after it are
    RUNTIME_INCONSISTENCY. If the session is expired or has moved, there are no results.
    """

    code: int
    results: list[OpResult]
    zxid: int = 0
    """The store's revision after the write."""


class EventType(IntEnum):
    """The types of watch events, with their wire values."""

    CREATED = 1
    DELETED = 2
    DATA_CHANGED = 3
    CHILDREN_CHANGED = 4


class _EventFields(NamedTuple):
    type: EventType
    path: str
    zxid: int


class NodeEvent(_EventFields):
    """A change to a node."""

    sub: int | None = None
    """Its position in the revision, which matters if a multi creates a node again."""
    acl: tuple[Acl, ...] | None = None
    """The node's ACL at that position, if it has been decoded already."""
