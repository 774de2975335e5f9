"""Sequential specifications of ZooKeeper: the whole tree, and one node for the search."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from tests.linear.history import Operation, Outcome
from tests.linear.wgl import Item, item
from tests.support.zookeeper import frames as zk

Identities = Sequence[tuple[str, str]]
"""The scheme and ID of each identity of a connection."""


class Create(NamedTuple):
    path: str
    data: bytes = b""
    flags: int = 0
    acl: zk.Acl = zk.OPEN_ACL


class Delete(NamedTuple):
    path: str
    version: int = -1


class SetData(NamedTuple):
    """A write that returns the new version, or None if `version` does not match."""

    path: str
    data: bytes
    version: int = -1


class SetAcl(NamedTuple):
    path: str
    acl: zk.Acl
    version: int = -1


class Check(NamedTuple):
    path: str
    version: int = -1


Write = Create | Delete | SetData | SetAcl | Check


class SyncedRead(NamedTuple):
    """A `sync` followed by `getData`, which returns the version and the data."""

    path: str


class Node(NamedTuple):
    data: bytes = b""
    czxid: int = 0
    mzxid: int = 0
    pzxid: int = 0
    owner: int = 0
    version: int = 0
    cversion: int = 0
    children: frozenset[str] = frozenset()
    created: int = 0
    """The number of children ever created, which is the next sequence number."""
    acl: zk.Acl = zk.OPEN_ACL
    aversion: int = 0


Nodes = dict[str, Node]


class Change(NamedTuple):
    """A possible watch event, with the ACL that its node had at that moment."""

    kind: int
    path: str
    acl: zk.Acl


class Attempt(NamedTuple):
    """What a write or multi does to a state."""

    nodes: Nodes
    changes: list[Change]
    results: list[Node | None]
    """The node after each operation that succeeded."""
    error: int
    """The error of the first operation that failed, after which nothing has changed."""


class Tree:
    """Every state of a tree without containers or TTL nodes."""

    def __init__(self) -> None:
        self.zxids = [0]
        self.states: list[Nodes] = [{"": Node()}]
        self._changes: list[list[Change]] = [[]]

    def at(self, zxid: int) -> Nodes:
        return self.states[bisect_right(self.zxids, zxid) - 1]

    def between(self, first: int, last: int) -> list[Nodes]:
        """Returns all states from zxid `first` to zxid `last`."""
        return self.states[bisect_right(self.zxids, first) - 1 : bisect_right(self.zxids, last)]

    def changes(self, after: int, last: int) -> list[tuple[int, Change]]:
        """Returns the changes that follow zxid `after`, up to `last`, with their zxids."""
        positions = range(bisect_right(self.zxids, after), bisect_right(self.zxids, last))
        return [(self.zxids[at], change) for at in positions for change in self._changes[at]]

    def write(
        self, zxid: int, session: int, writes: Iterable[Write], identities: Identities | None = None
    ) -> bool:
        """Applies all of the writes or none. Returns whether they used the zxid."""
        outcome = attempt(self.states[-1], zxid, session, writes, identities)
        if outcome.nodes == self.states[-1] and not outcome.changes:
            return False
        self.zxids.append(zxid)
        self.states.append(outcome.nodes)
        self._changes.append(outcome.changes)
        return True

    def delete_ephemerals(self, zxid: int, session: int) -> None:
        """Deletes a session's nodes at once."""
        owned = [Delete(path) for path, node in self.states[-1].items() if node.owner == session]
        self.write(zxid, session, sorted(owned))


def permits(acl: zk.Acl, permission: int, identities: Identities | None) -> bool:
    """Returns whether an ACL grants a permission. None is the server, to which none applies."""

    def matches(scheme: str, name: str) -> bool:
        own = [each for kind, each in identities or () if kind == scheme]
        if scheme == "ip":
            return any(ip_address(each) in ip_network(name) for each in own)
        return scheme == "world" or name in own

    return identities is None or any(bits & permission and matches(*who) for bits, *who in acl)


def attempt(
    before: Nodes, zxid: int, session: int, writes: Iterable[Write], identities: Identities | None
) -> Attempt:
    """Executes writes on a copy of a state."""
    outcome = Attempt(dict(before), [], [], 0)
    for write in writes:
        if isinstance(write, Create | SetAcl):
            if not (acl := _expanded(write.acl, identities or ())):
                return Attempt(before, [], outcome.results, zk.INVALID_ACL)
            write = write._replace(acl=acl)
        parent_path = write.path.rpartition("/")[0]
        if isinstance(write, Create) and write.flags & zk.SEQUENTIAL:
            number = outcome.nodes.get(parent_path, Node()).created
            write = write._replace(path=f"{write.path}{number:010}")
        parent, node = outcome.nodes.get(parent_path), outcome.nodes.get(write.path)
        if error := _error(write, parent, node, identities):
            return Attempt(before, [], outcome.results, error)
        _apply(outcome, zxid, session, write)
        outcome.results.append(outcome.nodes.get(write.path))
    return outcome


def _expanded(acl: zk.Acl, identities: Identities) -> zk.Acl:
    """Replaces `auth` with the digest identities. Returns nothing if there are none."""
    digests = [each for each in identities if each[0] == "digest"]
    entries: list[tuple[int, str, str]] = []
    for bits, scheme, name in acl:
        if scheme == "auth" and not digests:
            return ()
        entries += [(bits, *each) for each in (digests if scheme == "auth" else [(scheme, name)])]
    return tuple(entries)


_PERMISSIONS = {
    Create: zk.CREATE,
    Delete: zk.DELETE,
    SetData: zk.WRITE,
    SetAcl: zk.ADMIN,
    Check: zk.READ,
}


def _error(
    write: Write, parent: Node | None, node: Node | None, identities: Identities | None
) -> int:
    governing = parent if isinstance(write, Create | Delete) else node
    if governing is None:
        return zk.NO_NODE
    if not permits(governing.acl, _PERMISSIONS[type(write)], identities):
        return zk.NO_AUTH
    if isinstance(write, Create):
        return zk.NODE_EXISTS if node else zk.NO_CHILDREN_FOR_EPHEMERALS if governing.owner else 0
    if node is None:
        return zk.NO_NODE
    if write.version not in (-1, node.aversion if isinstance(write, SetAcl) else node.version):
        return zk.BAD_VERSION
    return zk.NOT_EMPTY if isinstance(write, Delete) and node.children else 0


def _apply(outcome: Attempt, zxid: int, session: int, write: Write) -> None:
    nodes, changes, path = outcome.nodes, outcome.changes, write.path
    parent_path, _, name = path.rpartition("/")
    parent, node = nodes[parent_path], nodes.get(path, Node())
    if isinstance(write, SetData):
        nodes[path] = node._replace(data=write.data, mzxid=zxid, version=node.version + 1)
        changes.append(Change(zk.DATA_CHANGED, path, node.acl))
    elif isinstance(write, SetAcl):
        nodes[path] = node._replace(acl=write.acl, aversion=node.aversion + 1)
    elif isinstance(write, Create):
        owner = session if write.flags & zk.EPHEMERAL else 0
        nodes[path] = Node(write.data, zxid, zxid, zxid, owner, acl=write.acl)
        parent = parent._replace(children=parent.children | {name}, created=parent.created + 1)
        changes.append(Change(zk.CREATED, path, write.acl))
    elif isinstance(write, Delete):
        del nodes[path]
        parent = parent._replace(children=parent.children - {name})
        changes.append(Change(zk.DELETED, path, node.acl))
    if isinstance(write, Create | Delete):
        nodes[parent_path] = parent._replace(pzxid=zxid, cversion=parent.cversion + 1)
        changes.append(Change(zk.CHILDREN_CHANGED, parent_path, parent.acl))


class VersionedNodeModel:
    """Nodes that are never deleted, each checked independently. The state is (version, data)."""

    def initial(self) -> tuple[int, bytes]:
        return 0, b""

    def step(self, state: tuple[int, bytes], op: Operation) -> tuple[int, bytes] | None:
        request: Any = op.request
        if isinstance(request, SyncedRead):
            return state if op.response == state else None
        if request.version not in (-1, state[0]):
            return state if op.outcome is Outcome.OK and op.response is None else None
        if op.outcome is Outcome.OK and op.response != state[0] + 1:
            return None
        return state[0] + 1, request.data

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        groups: dict[str, list[Item]] = {}
        for op in history:
            if op.outcome is Outcome.OK or isinstance(op.request, SetData):
                groups.setdefault(op.request.path, []).append(item(op))
        return list(groups.values())
