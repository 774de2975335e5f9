"""The rules by which `snapshot restore-prefix` and `make-mirror` write ZooKeeper's tree.

They write the same keys as a client's create, setData, setACL or delete, so watches fire as usual.
They use the etcd API, which every member serves, and which can also set a node's `Stat`.

- Child counts and indexes follow the destination's tree, and are never copied.
- Versions and sequence numbers never decrease, and end up at least as high as at the source.
- Ephemeral nodes, and those that the registry bridge publishes, are neither copied nor changed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.model.instances import Instance
from kvstore.model.key_copies import (
    COMMIT_REVISION,
    Copy,
    Excluded,
    KeyOwner,
    PathOption,
    PendingWrites,
    Row,
    Rule,
)
from kvstore.model.names import ValidationError
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.znodes.paths import Keys, decoded_path, depth_of, parent_of
from kvstore.store.statemachine.znodes.records import (
    EPHEMERAL,
    PERSISTENT,
    TTL,
    Counters,
    NodeRecord,
    counters_value,
    int32,
    node_value,
    read_counters,
    read_node,
)
from kvstore.store.statemachine.znodes.types import PUBLISHED_ACL, PUBLISHED_VERSION

_Get = Callable[[bytes], KeyValue | None]
_SESSION: Final = "belongs to a ZooKeeper session"


class ZooKeeperKeyOwner(KeyOwner):
    """ZooKeeper's tree and sessions."""

    path_option = PathOption(
        "zookeeper-path",
        "PATH",
        "Restore this ZooKeeper node and its subtree instead.",
        "ZooKeeper node",
    )

    def rows(self) -> Sequence[Row]:
        znodes = Znodes(self.prefix)
        tree, with_node = znodes.keys, Excluded("written with its ZooKeeper node", derived=True)
        return (
            Row(tree.nodes, znodes, znodes, b"", (tree.nodes, tree.counters("/"))),
            Row(tree.counters("/"), with_node, Sequences(znodes), b""),
            Row.of(tree.expiring + b"/", with_node, b""),
            Row.of(tree.sessions, Excluded(_SESSION), b""),
            Row.of(tree.ephemerals, Excluded(_SESSION, derived=True), b""),
            Row.of(tree.owners, Excluded(_SESSION, derived=True), b""),
            Row.of(tree.writers, Excluded("maintained by the registry bridge", derived=True), b""),
        )

    def select(self, path: str) -> tuple[bytes, Callable[[bytes], bool]]:
        tree, path = Keys(self.prefix), path[:1] + path[1:].removesuffix("/")
        if tree.path_of(tree.node(path)) is None:
            raise ValueError("use a path such as /config")
        return tree.nodes, lambda key: f"{tree.path_of(key)}/".startswith(f"{path.rstrip('/')}/")

    def check_instance(self, pending: PendingWrites, instance: Instance, is_live: bool) -> str:
        return "registered from a ZooKeeper node" if "zookeeper_tree" in instance.extra else ""

    def recognize(self, value: bytes) -> str:
        return "a ZooKeeper tree" if is_tree_value(value) else ""


class Znodes(Rule):
    """Copies a node with its ACL and kind, after its missing ancestors."""

    def __init__(self, prefix: bytes) -> None:
        super().__init__()
        self.keys = Keys(prefix)

    def order(self, copy: Copy) -> int:
        return depth_of(self._path(copy.key)) * (-1 if copy.original is None else 1)

    def related(self, key: bytes) -> Sequence[bytes]:
        return [
            key_of(path)
            for path in (self._path(key), parent_of(self._path(key)))
            for key_of in (self.keys.node, self.keys.counters)
        ]

    def prerequisites(self, pending: PendingWrites, copy: Copy) -> Sequence[Copy]:
        missing: list[Copy] = []
        path, source = self._path(copy.key), self._source(copy)
        if source is None or copy.original is None or _owner(self._original(copy)):
            return missing
        while self.node(pending.get, path := parent_of(path)) is None:
            key = source.keys.node(path)
            parent = Copy(self.keys.node(path), copy.source(key), self, key, source, copy.source)
            missing.insert(0, parent)
        return missing if all(each.original for each in missing) else []

    def differs(self, pending: PendingWrites, copy: Copy) -> bool:
        path = self._path(copy.key)
        live, original = self.node(pending.get, path), self._original(copy)
        if live is None or original is None or self._source(copy) is None:
            return super().differs(pending, copy)
        is_behind = self.counters(pending.get, path).sequence < self._sequence(copy, path)
        return is_behind or _updated(live, original) is not None

    def skip_reason(self, pending: PendingWrites, copy: Copy) -> str:
        if self._source(copy) is None:
            return "not a ZooKeeper node with the same path at the source"
        path, original = self._path(copy.key), self._original(copy)
        if owner := _owner(original) or _owner(self.node(pending.get, path)):
            return owner
        if original is None:
            return "has children that are kept" if self.counters(pending.get, path).children else ""
        parent = self.node(pending.get, parent_of(path))
        return "" if parent and parent.kind != EPHEMERAL else "its parent is missing or ephemeral"

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        path = self._path(copy.key)
        live, original = self.node(pending.get, path), self._original(copy)
        was_indexed = live is not None and live.kind != PERSISTENT
        if original is not None:
            self.raise_sequence(pending, path, self._sequence(copy, path))
            if node := _created(original) if live is None else _updated(live, original):
                pending.write(copy.key, node_value(node, COMMIT_REVISION))
        elif live is not None:
            pending.write(copy.key, None)
            pending.write(self.keys.counters(path), None)
        is_indexed = original is not None and original.kind != PERSISTENT
        if is_indexed != was_indexed:
            pending.write(self.keys.expiring + path.encode(), b"" if is_indexed else None)
        if (live is None) != (original is None):
            counters = self.counters(pending.get, parent := parent_of(path))
            counters.children = max(counters.children + (1 if live is None else -1), 0)
            if live is None:
                # Without the increment, cversion would decrease.
                counters.sequence = max(int32(counters.sequence + 1), self._sequence(copy, parent))
            pending.write(self.keys.counters(parent), counters_value(counters))

    def raise_sequence(self, pending: PendingWrites, path: str, sequence: int) -> None:
        """Makes a node's next sequence number at least `sequence`."""
        counters = self.counters(pending.get, path)
        if counters.sequence < sequence:
            counters.sequence = sequence
            pending.write(self.keys.counters(path), counters_value(counters))

    def node(self, get: _Get, path: str) -> NodeRecord | None:
        """Reads a node."""
        return read_node(path, _encoded(get(self.keys.node(path))))

    def counters(self, get: _Get, path: str) -> Counters:
        """Reads a node's child counters."""
        return read_counters(path, _encoded(get(self.keys.counters(path))))

    def _path(self, key: bytes) -> str:
        """Returns the path of a node's key. `_source` rejects any other key."""
        return self.keys.path_of(key) or "/"

    def _source(self, copy: Copy) -> Znodes | None:
        """Returns the source's rule, or None unless both keys store the same node."""
        source, path = copy.source_rule, self.keys.path_of(copy.key)
        if isinstance(source, Znodes) and path and source.keys.node(path) == copy.source_key:
            return source
        return None

    def _original(self, copy: Copy) -> NodeRecord | None:
        return read_node(self._path(copy.key), _encoded(copy.original))

    def _sequence(self, copy: Copy, path: str) -> int:
        """Returns a node's next sequence number at the source."""
        return (self._source(copy) or self).counters(copy.source, path).sequence


class Sequences(Rule):
    """Copies only the sequence number of a node's counters, which ephemeral children also use."""

    def __init__(self, nodes: Znodes) -> None:
        super().__init__()
        self._nodes = nodes

    def related(self, key: bytes) -> Sequence[bytes]:
        return key, self._nodes.keys.node(self._path(key) or "/")

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        path = self._path(copy.key)
        if path and copy.original is not None and self._nodes.node(pending.get, path):
            self._nodes.raise_sequence(
                pending, path, read_counters(path, _encoded(copy.original)).sequence
            )

    def _path(self, key: bytes) -> str | None:
        return decoded_path(key.removeprefix(self._nodes.keys.counters("")))


async def protect_tree(context: ExtensionContext, current: KeyValue, _txn: object) -> None:
    """Rejects the web UI's change to the tree, which would bypass ACLs, versions and child counts.
    A member that does not serve the tree recognizes it by its values."""
    settings = context.member.shared(ZooKeeperSettings)
    if is_tree_value(current.value) or (settings and current.key.startswith(settings.prefix)):
        raise ValidationError(
            f"cannot change {current.key.decode(errors='replace')!r:.200}, which is part of "
            "ZooKeeper's tree; use a ZooKeeper client"
        )


def is_tree_value(value: bytes) -> bool:
    """Returns whether a value starts with the header of nodes, counters and sessions."""
    return value.startswith(counters_value(Counters(0, 0, 0))[:4])


def _encoded(kv: KeyValue | None) -> bytes | None:
    return None if kv is None else kv.SerializeToString()


def _owner(node: NodeRecord | None) -> str:
    """Returns the reason to skip a node that belongs to a session or to the registry bridge."""
    if node is not None and node.acl == PUBLISHED_ACL and node.version >= PUBLISHED_VERSION:
        return "published from the service registry"
    return "ephemeral ZooKeeper node" if node is not None and node.kind == EPHEMERAL else ""


def _created(node: NodeRecord) -> NodeRecord:
    """Prepares a node for its creation. A TTL restarts, or the node could expire at once."""
    node.mzxid = COMMIT_REVISION
    if node.kind == TTL:
        node.mtime = time.time_ns() // 1_000_000
    return node


def _updated(live: NodeRecord, original: NodeRecord) -> NodeRecord | None:
    """Changes `live` to match `original`. Returns None if it already does."""
    before = node_value(live, COMMIT_REVISION)
    if live.data != original.data or live.version < original.version:
        live.data, live.mzxid = original.data, COMMIT_REVISION
        live.version = max(int32(live.version + 1), original.version)
        live.mtime = original.mtime if live.mtime < original.mtime else time.time_ns() // 1_000_000
    if live.acl != original.acl or live.aversion < original.aversion:
        live.acl, live.aversion = original.acl, max(int32(live.aversion + 1), original.aversion)
    live.kind, live.owner = original.kind, original.owner
    return None if node_value(live, COMMIT_REVISION) == before else live
