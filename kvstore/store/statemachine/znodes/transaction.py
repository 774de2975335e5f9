"""Executes the operations of one write or multi in memory, and stores them if all succeed.

The checks run in ZooKeeper's order, which decides the error when several apply.

Counters, and nodes without their data, are cached in `Version.decoded`. Caches differ between
members, so a cached record must equal the stored one, and is copied before it is changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from kvstore.store.statemachine.features import ZOOKEEPER_SECURITY
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.quotas.enforcement import Growth
from kvstore.store.statemachine.reads.key_listing import live_keys
from kvstore.store.statemachine.tables import Version
from kvstore.store.statemachine.write_txn import PendingState
from kvstore.store.statemachine.znodes.acls import (
    ACL_ENTRIES_MAX,
    ACL_ENTRY_WORK,
    GATED_SCHEMES,
    require,
    resolved,
)
from kvstore.store.statemachine.znodes.paths import Keys, NodeKeys, is_valid
from kvstore.store.statemachine.znodes.records import (
    BUILT_IN,
    CONTAINER,
    EPHEMERAL,
    PERSISTENT,
    TTL,
    Counters,
    NodeRecord,
    counters_value,
    int32,
    is_due,
    new_tuple,
    node_value,
    read_counters,
    read_node,
    stat_of,
)
from kvstore.store.statemachine.znodes.types import (
    ANY_VERSION,
    OPEN_ACL,
    PUBLISHED_ACL,
    PUBLISHED_VERSION,
    Acl,
    Check,
    Code,
    Create,
    Delete,
    Identity,
    Import,
    Operation,
    OpResult,
    Perm,
    Reap,
    SetAcl,
    SetData,
    ZnodeError,
)

WRITE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes of node values that one write stores. Each includes its ACL, so a small multi
could otherwise exhaust the memory of every member. Changing it requires a feature gate."""

_KINDS: Final = (PERSISTENT, EPHEMERAL, PERSISTENT, EPHEMERAL, CONTAINER, TTL, TTL)
"""The kind of node for each CreateMode."""
_SEQUENTIAL_MODES: Final = (2, 3, 6)
_TTL_MAX_MS: Final = 2**40 - 1
_SLICE_WRITES: Final = 256
_SLICE_BYTES: Final = 512 * 1024
_CACHED_ACL_BYTES: Final = 512
_OK: Final = OpResult(0)
# An enum member lookup costs as much as ten integer comparisons.
_READ: Final = int(Perm.READ)
_WRITE: Final = int(Perm.WRITE)
_CREATE: Final = int(Perm.CREATE)
_DELETE: Final = int(Perm.DELETE)


class TreeTransaction:
    """The uncommitted changes of one revision at a time."""

    def __init__(
        self,
        pending: PendingState,
        keys: Keys,
        session_id: int,
        identities: Sequence[Identity],
        time_ms: int,
    ) -> None:
        self._pending = pending
        self._keys = keys
        self._session_id = session_id
        self._disabled: Sequence[str] = (
            () if ZOOKEEPER_SECURITY in pending.state.features else GATED_SCHEMES
        )
        # Older versions log `x509` identities too, and ignore them.
        self._identities = [each for each in identities if each.scheme not in self._disabled]
        self._time_ms = time_ms
        self._granted: dict[tuple[int, int], tuple[Acl, ...]] = {}
        """The checks that the write has passed, by the ACL's `id` and the permission."""
        self._owner_key = self._owned_prefix = b""
        """The session's `Keys.owner` and `Keys.owned_by`, once it has created an ephemeral node."""
        self._nodes: dict[str, NodeRecord | None] = {}
        """Only the nodes in `_staged` have their data."""
        self._staged: set[str] = set()
        self._counters: dict[str, Counters] = {}
        self._changed_counters: dict[str, bool] = {}
        """The paths whose counters must be put (True) or deleted (False), once each."""
        self._writes: list[tuple[bytes, bytes | None, NodeRecord | Counters | None]] = []
        """The other puts and deletions (None), in the order of their events."""

    def begin(self) -> None:
        """Starts a write, and discards the previous one if it was not stored."""
        self._zxid = self._pending.revision + 1
        self._owner_marked = False
        self.staged_bytes = 0
        """The size of the node values to store."""
        self.work = 0
        """The bytes read and staged, or their equivalent. It only decides when to yield."""
        self._granted.clear()
        self._nodes.clear()
        self._staged.clear()
        self._counters.clear()
        self._changed_counters.clear()
        self._writes.clear()

    def execute(self, operation: Operation) -> OpResult:
        """Executes an operation. After a ZnodeError, the write must not be stored."""
        # `isinstance` is slow if it fails.
        if type(operation) is SetData:
            return self._set_data(operation)
        if type(operation) is Create:
            return self._create(operation)
        if type(operation) is Delete:
            return self._delete(operation)
        if type(operation) is Check:
            return self._check(operation)
        if type(operation) is SetAcl:
            return self._set_acl(operation)
        if type(operation) is Reap:
            return self._reap(operation)
        return self._import(cast("Import", operation))

    def repair_child_count(self, path: str) -> Job[None]:
        """Resets a node's child count if an etcd client has deleted all its children.

        The node could otherwise never be deleted.
        """
        if path in BUILT_IN or self._node(path) is None:
            return
        counters = self._counters_of(path)
        if counters.children and path not in self._changed_counters:
            pending = self._pending
            prefix = self._keys.descendants(path)
            if not (yield from live_keys(pending.txn, pending.reading_revision, prefix, 1)):
                counters.children = 0

    def delete_ephemeral(self, index_key: bytes, path: str | None) -> None:
        """Deletes an entry of the ephemeral index, and its node if the session still owns it."""
        node = None if path is None else self._node(path)
        if path and node and node.kind == EPHEMERAL and node.owner == self._session_id:
            self._remove(path, node)
        else:
            self._writes.append((index_key, None, None))

    @property
    def has_quotas(self) -> bool:
        """Whether any prefix or namespace has a quota."""
        return self._pending.state.quotas.limits_keys

    def exceeds_quota(self) -> Job[bool]:
        """Returns whether storing the changes would exceed a quota."""
        growth = Growth(self._pending)
        for key, value, _ in self._writes:
            growth.write(key, 0 if value is None else len(key) + len(value))
            if growth.must_yield():
                yield
        for path, exists in self._changed_counters.items():
            key = self._keys_of(path).counters
            growth.write(key, len(key) + len(counters_value(self._counters[path])) if exists else 0)
        return growth.error() is not None

    def store(self) -> Job[None]:
        """Writes the changes to the store."""
        pending, writes = self._pending, self._writes
        for path, exists in self._changed_counters.items():
            counters = self._counters[path]
            value = counters_value(counters) if exists else None
            writes.append((self._keys_of(path).counters, value, counters))
        size = 0
        for at, (key, value, record) in enumerate(writes):  # mypyc is slow with a start value.
            before = pending.newest(key)
            if value is not None:
                pending.put(key, value, 0, before).decoded = record
                if isinstance(record, NodeRecord):
                    record.data = None
            elif before is not None:
                pending.deletes += 1
                pending.delete(key, before.lease)
            size += len(key) + len(value or b"")
            if (at + 1) % _SLICE_WRITES == 0 or size > _SLICE_BYTES:
                size = 0
                yield

    # Operations

    def _create(self, operation: Create) -> OpResult:
        path, acl, flags, ttl_ms = operation.path, operation.acl, operation.flags, operation.ttl_ms
        kind = _kind_of(flags, ttl_ms)
        if "/" not in path or "\0" in path or (kind == EPHEMERAL and not self._session_id):
            raise ZnodeError(Code.BAD_ARGUMENTS)
        acl = resolved(acl, self._identities, self._disabled)
        parent_path = self._keys.parent(path)
        parent = self._existing(parent_path)
        self._require(parent.acl, _CREATE)
        if flags in _SEQUENTIAL_MODES:
            path += str(self._counters_of(parent_path).sequence).zfill(10)
        if (old := self._node(path)) is not None:
            if old.acl != PUBLISHED_ACL or old.version < PUBLISHED_VERSION or not self._session_id:
                raise ZnodeError(Code.NODE_EXISTS)
            self._delete(Delete(path))
        elif path not in self._nodes:  # It is invalid.
            raise ZnodeError(Code.BAD_ARGUMENTS)
        node = NodeRecord(operation.data, acl, self._zxid, self._time_ms)
        if not self._session_id and acl == PUBLISHED_ACL:
            node.version = PUBLISHED_VERSION
        node.kind = kind
        node.owner = self._session_id if kind == EPHEMERAL else max(ttl_ms, 0)
        if kind == EPHEMERAL and not self._owner_key:
            self._owner_key = self._keys.owner(self._session_id)
            self._owned_prefix = self._keys.owned_by(self._session_id)
        self._add(path, node, parent, 1)
        if kind == EPHEMERAL and not self._owner_marked:
            self._owner_marked = True
            if self._pending.newest(self._owner_key) is None:
                self._writes.append((self._owner_key, b"", None))
        return self._result(path, node, path)

    def _delete(self, operation: Delete) -> OpResult:
        path = operation.path
        if "/" not in path or "\0" in path or path in BUILT_IN:
            raise ZnodeError(Code.BAD_ARGUMENTS)
        self._require(self._existing(self._keys.parent(path)).acl, _DELETE)
        node = self._existing(path)
        _next_version(node.version, operation.version)
        if self._counters_of(path).children:
            raise ZnodeError(Code.NOT_EMPTY)
        self._remove(path, node)
        return _OK

    def _set_data(self, operation: SetData) -> OpResult:
        path = operation.path
        node = self._target(path).with_data(operation.data, self._zxid, self._time_ms)
        self._require(node.acl, _WRITE)
        node.version = _next_version(node.version, operation.version)
        self._put(path, node)
        return self._result(path, node)

    def _set_acl(self, operation: SetAcl) -> OpResult:
        path = operation.path
        _validate(path)
        acl = resolved(operation.acl, self._identities, self._disabled)
        node = self._existing(path)
        self._require(node.acl, Perm.ADMIN)
        if path not in self._staged:  # Reads a copy with the data.
            node = self._read(path, self._pending.newest(self._keys.node(path))) or node
        node.acl, node.aversion = acl, _next_version(node.aversion, operation.version)
        self._put(path, node)
        return self._result(path, node)

    def _check(self, operation: Check) -> OpResult:
        node = self._target(operation.path)
        self._require(node.acl, _READ)
        _next_version(node.version, operation.version)
        return _OK

    def _reap(self, operation: Reap) -> OpResult:
        path = operation.path
        _validate(path)
        node = self._node(path)
        if node is None or node.kind not in (CONTAINER, TTL):
            self._writes.append((self._keys.expiring + path.encode(), None, None))
        elif is_due(node, self._counters_of(path), self._time_ms):
            self._remove(path, node)
        return _OK

    def _import(self, operation: Import) -> OpResult:
        path = operation.path
        require((), Perm.ALL, self._identities)
        _validate(path)
        kind = _kind_of(operation.flags, operation.ttl_ms)
        if kind == EPHEMERAL or (kind != PERSISTENT and path in BUILT_IN):
            raise ZnodeError(Code.BAD_ARGUMENTS)
        if not 0 < len(operation.acl) <= ACL_ENTRIES_MAX:
            raise ZnodeError(Code.INVALID_ACL)
        current = self._pending.newest(self._keys.node(path))
        if current is not None and 0 < operation.read_revision < current.main:
            raise ZnodeError(Code.BAD_VERSION)
        node = NodeRecord(operation.data, operation.acl, self._zxid, operation.ctime)
        node.kind, node.owner, node.mtime = kind, max(operation.ttl_ms, 0), operation.mtime
        node.version, node.aversion = operation.version, operation.aversion
        old = self._node(path)
        if old is None:
            self._add(path, node, self._existing(self._keys.parent(path)), 0)
        elif old.kind == EPHEMERAL:
            raise ZnodeError(Code.NODE_EXISTS)
        else:
            node.czxid = old.czxid
            self._index(path, old, None)
            self._put(path, node)
            self._index(path, node, b"")
        if operation.sequence > self._counters_of(path).sequence:
            self._change_counters(path).sequence = operation.sequence
        return self._result(path, node)

    # Staged state

    def _require(self, acl: tuple[Acl, ...], perms: int) -> None:
        if acl is not OPEN_ACL and (id(acl), perms) not in self._granted:
            self.work += ACL_ENTRY_WORK * len(acl)
            require(acl, perms, self._identities)
            self._granted[id(acl), perms] = acl

    def _read(self, path: str, version: Version | None) -> NodeRecord | None:
        stored = None if version is None else self._pending.stored(version)
        self.work += len(stored or b"")
        return read_node(path, stored)

    def _node(self, path: str) -> NodeRecord | None:
        if path in self._nodes:
            return self._nodes[path]
        keys = self._keys.find(path)
        if keys is None:
            return None
        version = self._pending.newest(keys.node)
        node = None if version is None or path in BUILT_IN else version.decoded
        if not isinstance(node, NodeRecord):
            node = self._read(path, version)
            if node is not None and version is not None:
                node.data, version.decoded = None, _cacheable(path, node)
                self._pending.remember(keys.node, version)
        self._nodes[path] = node
        return node

    def _keys_of(self, path: str) -> NodeKeys:
        """Returns the keys of a path that is known to be valid."""
        return cast("NodeKeys", self._keys.find(path))

    def _existing(self, path: str) -> NodeRecord:
        node = self._node(path)
        if node is None:
            raise ZnodeError(Code.NO_NODE)
        return node

    def _target(self, path: str) -> NodeRecord:
        """Like `_existing`, but an invalid path is BAD_ARGUMENTS."""
        node = self._node(path)
        if node is None:
            raise ZnodeError(Code.NO_NODE if is_valid(path) else Code.BAD_ARGUMENTS)
        return node

    def _counters_of(self, path: str) -> Counters:
        counters = self._counters.get(path)
        if counters is None:
            version = self._pending.newest(self._keys_of(path).counters)
            if version is not None and isinstance(last := version.decoded, Counters):
                counters = Counters(last.sequence, min(last.children, 0x7FFFFFFF), last.pzxid)
            else:
                counters = read_counters(path, self._pending.stored(version) if version else None)
            self._counters[path] = counters
        return counters

    def _change_counters(self, path: str) -> Counters:
        counters = self._counters_of(path)
        counters.pzxid = self._zxid
        self._changed_counters[path] = True
        return counters

    def _result(self, path: str, node: NodeRecord, created: str = "") -> OpResult:
        if not self._pending.needs_response:
            return _OK
        stat = stat_of(node, Counters(0, 0, 0) if created else self._counters_of(path))
        return cast("OpResult", new_tuple(OpResult, (0, created, stat)))

    def _put(self, path: str, node: NodeRecord) -> None:
        value = node_value(node, self._zxid)
        self.work += len(value) + ACL_ENTRY_WORK * len(node.acl)
        self.staged_bytes += len(value)
        if self.staged_bytes > WRITE_BYTES_MAX:
            raise ZnodeError(Code.BAD_ARGUMENTS)
        self._nodes[path] = node
        self._staged.add(path)
        self._writes.append((self._keys_of(path).node, value, _cacheable(path, node)))

    def _add(self, path: str, node: NodeRecord, parent: NodeRecord, sequence_step: int) -> None:
        if parent.kind == EPHEMERAL:
            raise ZnodeError(Code.NO_CHILDREN_FOR_EPHEMERALS)
        if path.startswith("/zookeeper/quota/"):
            # A quota would be stored but not enforced.
            raise ZnodeError(Code.UNIMPLEMENTED)
        self._put(path, node)
        self._index(path, node, b"")
        counters = self._change_counters(self._keys.parent(path))
        counters.sequence = int32(counters.sequence + sequence_step)
        counters.children += 1

    def _remove(self, path: str, node: NodeRecord) -> None:
        self._nodes[path] = None
        self._writes.append((self._keys_of(path).node, None, None))
        self._index(path, node, None)
        if self._counters_of(path).pzxid:
            self._changed_counters[path] = False
        self._counters[path] = Counters(0, 0, 0)
        counters = self._change_counters(self._keys.parent(path))
        counters.children = max(counters.children - 1, 0)

    def _index(self, path: str, node: NodeRecord, value: bytes | None) -> None:
        """Puts or deletes (None) a node's index entry, if its kind has one."""
        if node.kind == EPHEMERAL:
            prefix = self._owned_prefix if node.owner == self._session_id else b""
            key = (prefix or self._keys.owned_by(node.owner)) + self._keys_of(path).encoded
            self._writes.append((key, value, None))
        elif node.kind != PERSISTENT:
            self._writes.append((self._keys.expiring + path.encode(), value, None))


def _cacheable(path: str, node: NodeRecord) -> NodeRecord | None:
    size = 0 if node.acl is OPEN_ACL else sum([160 + len(a.scheme) + len(a.id) for a in node.acl])
    return node if size <= _CACHED_ACL_BYTES and path not in BUILT_IN else None


def _validate(path: str) -> None:
    if not is_valid(path):
        raise ZnodeError(Code.BAD_ARGUMENTS)


def _kind_of(flags: int, ttl_ms: int) -> int:
    if not 0 <= flags < len(_KINDS):
        raise ZnodeError(Code.BAD_ARGUMENTS)
    kind = _KINDS[flags]
    if not (0 < ttl_ms <= _TTL_MAX_MS if kind == TTL else ttl_ms < 0):
        raise ZnodeError(Code.BAD_ARGUMENTS)
    return kind


def _next_version(current: int, expected: int) -> int:
    """Checks a version and returns the next one, which is never ANY_VERSION."""
    if expected not in (ANY_VERSION, current):
        raise ZnodeError(Code.BAD_VERSION)
    return 0 if current + 1 == ANY_VERSION else int32(current + 1)
