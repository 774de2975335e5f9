"""Reads nodes and sessions from a view of the store, and converts its events to node events."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.folder_cache import set_name, unframed
from kvstore.store.statemachine.reads.view import StateView
from kvstore.store.statemachine.results import DELETE, PUT, Change
from kvstore.store.statemachine.znodes.acls import ACL_ENTRY_WORK, masked, permits, require
from kvstore.store.statemachine.znodes.paths import (
    Keys,
    decoded_path,
    depth_of,
    is_valid,
    parent_of,
    parsed_session_id,
    range_end_of,
    shared_keys,
)
from kvstore.store.statemachine.znodes.records import (
    BUILT_IN,
    CONTAINER,
    EPHEMERAL,
    TTL,
    Counters,
    NodeRecord,
    is_due,
    new_tuple,
    read_counters,
    read_node,
    read_session,
    stat_of,
)
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Code,
    EventType,
    Identity,
    Import,
    NodeEvent,
    Perm,
    SessionRecord,
    Stat,
    Znode,
    ZnodeError,
)

_SLICE_NODES: Final = 128
_SLICE_NAMES: Final = 2048
_READ: Final = int(Perm.READ)


def select_changes(
    keys: Keys, changes: Sequence[Change], is_watched: Callable[[str], bool], limit: int
) -> tuple[list[Change], list[Change]]:
    """Returns the changes of watched nodes, and those of sessions. Stops once there
    are more than `limit` of the former."""
    of_nodes: list[Change] = []
    of_sessions: list[Change] = []
    for change in changes:
        key = change.key
        if key.startswith(keys.nodes):
            path = key[key.find(b"/", len(keys.nodes)) :].decode("utf-8", "replace")
            if is_watched(path):
                of_nodes.append(change)
                if len(of_nodes) > limit:
                    break
        elif key.startswith(keys.sessions):
            of_sessions.append(change)
    return of_nodes, of_sessions


def node_events(prefix: bytes, change: Change) -> list[NodeEvent]:
    """Returns the node events of a store event, in ZooKeeper's order."""
    path = shared_keys(prefix).path_of(change.key)
    if path is None:
        return []
    if path not in BUILT_IN and (change.created or change.kind == DELETE):
        return [
            _event(EventType.CREATED if change.created else EventType.DELETED, path, change),
            _event(EventType.CHILDREN_CHANGED, parent_of(path), change),
        ]
    event = _event(EventType.DATA_CHANGED, path, change)
    if change.kind == PUT and (node := read_node(path, change.kv)) is not None:
        if node.mzxid != change.revision:
            return []  # Only the ACL has changed.
        event.acl = node.acl
    return [event]


def _event(kind: EventType, path: str, change: Change) -> NodeEvent:
    event: NodeEvent = new_tuple(NodeEvent, (kind, path, change.revision))
    event.sub = change.sub
    return event


def changed_session(prefix: bytes, change: Change) -> int:
    """Returns the ID of the session that a store event opens, moves or ends, or 0.

    Unless the session has ended, the event's revision is its new epoch.
    """
    sessions = shared_keys(prefix).sessions
    return parsed_session_id(change.key[len(sessions) :]) if change.key.startswith(sessions) else 0


def ended_session(prefix: bytes, change: Change) -> int:
    """Returns the ID of the session that a store event ends, or 0."""
    number = changed_session(prefix, change)
    return number if number and read_session(number, change.kv) is None else 0


class TreeView:
    """The tree under `prefix` in one view of the store. As in ZooKeeper, "" also names the root."""

    def __init__(self, view: StateView, prefix: bytes) -> None:
        self._view = view
        self._keys = shared_keys(prefix)
        self._acls: dict[tuple[str, bytes], tuple[Acl, ...]] = {}
        self.work = 0
        """The bytes of the nodes read, or their equivalent. It only decides when to yield."""

    @property
    def revision(self) -> int:
        """The revision of the view."""
        return self._view.revision

    def get(self, path: str) -> Znode | None:
        """Returns a node, or None. It checks no ACL."""
        node = self._node(path or "/")
        return None if node is None else Znode(node.data, self.stat(path, node), node.acl)

    def read(self, path: str, identities: Sequence[Identity], perms: int = _READ) -> NodeRecord:
        """Returns a node without its child counters, which take another lookup. Raises ZnodeError:
        NO_NODE, or NO_AUTH without any of `perms`."""
        node = self._node(path or "/")
        if node is None:
            raise ZnodeError(Code.NO_NODE)
        require(node.acl, perms, identities)
        return node

    def stat(self, path: str, node: NodeRecord) -> Stat:
        """Returns the `Stat` of a node that `read` has returned."""
        return stat_of(node, self._counters(path or "/"))

    def read_acl(self, path: str, identities: Sequence[Identity]) -> Znode:
        """Like `read`, for getACL: ADMIN also suffices, and without it digests are masked."""
        node = self.read(path, identities, Perm.READ | Perm.ADMIN)
        acl = node.acl if permits(node.acl, Perm.ADMIN, identities) else masked(node.acl)
        return Znode(node.data, self.stat(path, node), acl)

    def export(self, path: str) -> Import | None:
        """Returns the operation that recreates a node; None if it is absent or ephemeral."""
        node = self._node(path)
        if node is None or node.kind == EPHEMERAL:
            return None
        return Import(
            path,
            node.data,
            node.acl,
            node.ctime,
            node.mtime,
            node.version,
            node.aversion,
            self._counters(path).sequence,
            node.kind,
            node.owner if node.kind == TTL else -1,
        )

    def event_acl(self, event: NodeEvent) -> tuple[Acl, ...]:
        """Returns the ACL that must grant READ to the recipient of an event.

        If the event is compacted, that is the node's last ACL, or an open one if none is retained.
        """
        if event.acl is not None:
            return event.acl
        view, path, zxid = self._view, event.path, event.zxid
        key = self._keys.node(path)
        version = view.last_version(key, zxid, event.sub)
        if version is None and zxid <= view.compact_revision:
            version = view.last_version(key, view.revision, None)
        # A multi can have thousands of events for one large parent.
        at = version.at if version else b""
        if (path, at) not in self._acls:
            node = read_node(path, view.stored(version) if version else None)
            self._acls[path, at] = OPEN_ACL if node is None else node.acl
        return self._acls[path, at]

    def children(self, path: str) -> Job[list[str]]:
        """Returns the sorted names of a node's children."""
        framed = yield from self.framed_children(path)
        names: list[str] = []
        for at in range(0, len(framed), _SLICE_NAMES):
            if at:
                yield
            names.extend(map(bytes.decode, map(unframed, framed[at : at + _SLICE_NAMES])))
        return names

    def framed_children(self, path: str) -> Job[list[bytes]]:
        """Like `children`, with each name encoded after its length as four bytes."""
        path = path or "/"
        if not is_valid(path):
            return []
        names = yield from self._view.names(self._keys.descendants(path), _is_valid_name)
        for each in _built_in_below(path, 1):
            set_name(names, each.rpartition("/")[2].encode(), True)
        return names

    def may_keep(self, count: int) -> bool:
        """See `StateView.may_keep`."""
        return self._view.may_keep(count)

    def count_descendants(self, path: str) -> Job[int]:
        """Returns the number of nodes below a node."""
        path = path or "/"
        total = levels = 0
        while is_valid(path):
            levels += 1
            prefix = self._keys.descendants(path, levels)
            request = RangeRequest(key=prefix, range_end=range_end_of(prefix), count_only=True)
            count = (yield from self._view.range(request)).count
            for each in _built_in_below(path, levels):
                count += self._stored(self._keys.node(each)) is None
            if not count:
                break
            total += count
            if levels % _SLICE_NODES == 0:
                yield
        return total

    def ephemerals(self, session_id: int) -> Job[list[str]]:
        """Returns the paths of a session's ephemeral nodes."""
        return self._indexed(self._keys.owned_by(session_id))

    def session(self, session_id: int) -> SessionRecord | None:
        """Returns a live session, or None."""
        return read_session(session_id, self._stored(self._keys.session(session_id)))

    def orphaned_sessions(self) -> Job[list[int]]:
        """Returns the ended sessions that may still have ephemeral nodes, and must be closed."""
        orphaned: list[int] = []
        for at, key in enumerate((yield from self._view.keys(self._keys.owners)), 1):
            number = parsed_session_id(key[len(self._keys.owners) :])
            if number and self.session(number) is None:
                orphaned.append(number)
            if at % _SLICE_NODES == 0:
                yield
        return orphaned

    def reapable(self, age_s: Callable[[str, int], float]) -> Job[list[tuple[str, int]]]:
        """Returns the container and TTL nodes that are due for `Reap`, each with the time to pass.
        `age_s` measures the modification time of a path. At the returned time, a TTL node is due
        only if it has not been modified since."""
        due: list[tuple[str, int]] = []
        for at, path in enumerate((yield from self._indexed(self._keys.expiring)), 1):
            counters, node = self._counters(path), self._node(path)
            # `Reap` also removes the index entry of a node that an etcd client has replaced.
            if node is None or node.kind not in (CONTAINER, TTL):
                due += [] if counters.children else [(path, 0)]
            elif is_due(node, counters, node.mtime + int(age_s(path, node.mtime) * 1000)):
                due.append((path, node.mtime + node.owner + 1 if node.kind == TTL else 0))
            if at % _SLICE_NODES == 0:
                yield
        return due

    def _indexed(self, prefix: bytes) -> Job[list[str]]:
        keys = yield from self._view.keys(prefix)
        return [path for key in keys if (path := decoded_path(key[len(prefix) :]))]

    def _stored(self, key: bytes) -> bytes | None:
        return self._view.previous(key, self._view.revision)

    def _node(self, path: str) -> NodeRecord | None:
        node = read_node(path, self._stored(self._keys.node(path))) if is_valid(path) else None
        if node is not None:
            self.work += len(node.data or b"") + ACL_ENTRY_WORK * len(node.acl)
        return node

    def _counters(self, path: str) -> Counters:
        return read_counters(path, self._stored(self._keys.counters(path)))


def _is_valid_name(name: bytes) -> bool:
    """An etcd client can write keys with names that ZooKeeper does not allow."""
    return name != b"" and decoded_path(b"/" + name) is not None


def _built_in_below(path: str, levels: int) -> list[str]:
    if path not in BUILT_IN:
        return []
    depth = depth_of(path) + levels
    return [each for each in BUILT_IN if depth_of(each) == depth and each.startswith(path)]
