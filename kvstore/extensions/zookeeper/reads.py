"""Executes a connection's reads and watch requests on one state of the tree."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from kvstore.base.memory import MEMORY, SMALL_BYTES
from kvstore.extensions.zookeeper import jute, messages
from kvstore.extensions.zookeeper.pipeline import Client
from kvstore.extensions.zookeeper.watches import CHILDREN, DATA, KINDS, PERSISTENT, RECURSIVE
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.acls import permits
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import (
    Acl,
    Code,
    EventType,
    Identity,
    Perm,
    Znode,
    ZnodeError,
)

MAX_MULTI_READ_BYTES: Final = 16 * 1024 * 1024
_SLICE_PATHS: Final = 64
_SLICE_NAMES: Final = 32_768
_SLICE_WORK: Final = 1024 * 1024
_SHORT_READ_SLICES: Final = 2


class LongReadError(Exception):
    """A getChildren needs too much time or memory to run at once, and must use `list_children`."""


class Reader(Protocol):
    """The connection that reads."""

    id: int
    client: Client
    identities: list[Identity]

    def visible_acl(self, acl: tuple[Acl, ...]) -> tuple[Acl, ...]:
        """Returns an ACL without the password hashes of other kvstore users."""

    def watch(self, path: str, mode: int) -> None:
        """Adds a watch. Raises ZnodeError if that would exceed a quota."""

    def restore_watch(self, path: str, mode: int) -> None:
        """Adds a watch that the client believes it has, or closes its connection."""

    def unwatch(self, path: str, modes: int, remove: bool) -> bool:
        """Returns whether there is a watch with one of `modes`, and with `remove` removes it."""

    def notify(self, frame: bytes) -> None:
        """Sends a watch event."""


def _exists(reader: Reader, tree: TreeView, request: messages.Exists) -> bytes:
    if "\0" in request.path:
        raise ZnodeError(Code.BAD_ARGUMENTS)
    try:
        node = tree.read(request.path, reader.identities)
    except ZnodeError as error:
        if request.watch and error.code == Code.NO_NODE:
            reader.watch(request.path, DATA)
        raise
    if request.watch:
        reader.watch(request.path, DATA)
    return jute.stat_body(tree.stat(request.path, node))


def _get_data(reader: Reader, tree: TreeView, request: messages.GetData) -> bytes:
    node = tree.read(request.path, reader.identities)
    if request.watch:
        reader.watch(request.path, DATA)
    return jute.data_body(node.data, tree.stat(request.path, node))


def _get_children(reader: Reader, tree: TreeView, request: messages.GetChildren) -> bytes:
    job = list_children(reader, tree, request)
    try:
        for _ in range(_SHORT_READ_SLICES):
            next(job)
    except StopIteration as finished:
        body: bytes = finished.value
        if len(body) <= SMALL_BYTES or MEMORY.responses.admits(0, len(body)):
            if request.watch:
                reader.watch(request.path, CHILDREN)
            return body
    raise LongReadError


def list_children(reader: Reader, tree: TreeView, request: messages.GetChildren) -> Job[bytes]:
    """Executes a getChildren without its watch."""
    node = tree.read(request.path, reader.identities)
    names = yield from tree.framed_children(request.path)
    parts = [jute.int_body(len(names))]
    for at in range(0, len(names), _SLICE_NAMES):
        if at:
            yield
        parts.append(b"".join(names[at : at + _SLICE_NAMES]))
    if request.with_stat:
        parts.append(jute.stat_body(tree.stat(request.path, node)))
    return b"".join(parts)


def _get_acl(reader: Reader, tree: TreeView, request: messages.GetAcl) -> bytes:
    node = tree.read_acl(request.path, reader.identities)
    return jute.acl_body(reader.visible_acl(node.acl), node.stat)


def _multi_read(reader: Reader, tree: TreeView, request: messages.MultiRead) -> Job[bytes]:
    results = []
    size = 0
    for at, read in enumerate(request.reads, 1):
        if at % _SLICE_PATHS == 0 or tree.work > _SLICE_WORK:
            tree.work = 0
            yield
        code, body = 0, b""
        try:
            if isinstance(read, messages.GetChildren):
                body = yield from list_children(reader, tree, read)
                yield
            else:
                body = _get_data(reader, tree, read._replace(watch=False))
        except ZnodeError as error:
            code = int(error.code)
        if code == Code.NO_AUTH and (audit := reader.client.audit) is not None:
            audit(read, code, tree.revision, (), 0)
        if tree.may_keep(len(body)):
            results.append(jute.multi_read_result(read, code, body))
        size += len(body)
        if size > MAX_MULTI_READ_BYTES:
            raise ZnodeError(Code.MARSHALLING_ERROR)
    return b"".join([*results, jute.MULTI_END])


def _sync(_reader: Reader, _tree: TreeView, request: messages.Sync) -> bytes:
    """The session has already waited for the leader."""
    return jute.string_body(request.path)


def split_watches(
    request: messages.SetWatches,
) -> tuple[messages.SetWatches, messages.SetWatches | None]:
    """Returns the watches to restore in one time slice, and the remaining ones, if any.

    Each path is compared with the client's zxid, so the slices need not see the same state.
    """
    first: list[tuple[str, ...]] = []
    rest: list[tuple[str, ...]] = []
    left = _SLICE_PATHS
    for paths in request[1:]:
        first.append(paths[:left])
        rest.append(paths[left:])
        left -= len(first[-1])
    if not any(rest):
        return request, None
    return messages.SetWatches(request.zxid, *first), messages.SetWatches(request.zxid, *rest)


def _set_watches(reader: Reader, tree: TreeView, request: messages.SetWatches) -> bytes:
    """Restores watches, or triggers them if their nodes changed while the client was away."""

    def trigger(kind: EventType, path: str, node: Znode) -> None:
        if permits(node.acl, Perm.READ, reader.identities):
            reader.notify(jute.event(kind, path))

    def restore(paths: Sequence[str], mode: int, changed: EventType) -> None:
        for path in paths:
            node = tree.get(path)
            if node is None:
                reader.notify(jute.event(EventType.DELETED, path))
            elif (node.stat.mzxid if mode == DATA else node.stat.pzxid) > request.zxid:
                trigger(changed, path, node)
            else:
                reader.restore_watch(path, mode)

    restore(request.data, DATA, EventType.DATA_CHANGED)
    for path in request.exist:
        if (node := tree.get(path)) is None:
            reader.restore_watch(path, DATA)
        else:
            trigger(EventType.CREATED, path, node)
    restore(request.child, CHILDREN, EventType.CHILDREN_CHANGED)
    for path in request.persistent:
        reader.restore_watch(path, PERSISTENT)
    for path in request.recursive:
        reader.restore_watch(path, RECURSIVE)
    return b""


def _add_watch(reader: Reader, _tree: TreeView, request: messages.AddWatch) -> bytes:
    if request.mode not in (0, 1):
        raise ZnodeError(Code.MARSHALLING_ERROR)
    reader.watch(request.path, RECURSIVE if request.mode else PERSISTENT)
    return jute.int_body(0)


def _check_watches(reader: Reader, _tree: TreeView, request: messages.CheckWatches) -> bytes:
    if request.kind not in KINDS:
        raise ZnodeError(Code.MARSHALLING_ERROR)
    if not reader.unwatch(request.path, KINDS[request.kind], request.remove):
        raise ZnodeError(Code.NO_WATCHER)
    return b""


READS: Final[dict[type, Callable[[Reader, TreeView, Any], bytes]]] = {
    messages.Exists: _exists,
    messages.GetData: _get_data,
    messages.GetChildren: _get_children,
    messages.GetAcl: _get_acl,
    messages.Sync: _sync,
    messages.SetWatches: _set_watches,
    messages.AddWatch: _add_watch,
    messages.CheckWatches: _check_watches,
}
"""Each function returns the body of the response or raises ZnodeError. None of them yields, so no
change falls between a read and its watch."""


def _count(reader: Reader, tree: TreeView, request: messages.GetAllChildrenNumber) -> Job[bytes]:
    tree.read(request.path, reader.identities)
    return jute.int_body((yield from tree.count_descendants(request.path)))


def _ephemerals(reader: Reader, tree: TreeView, request: messages.GetEphemerals) -> Job[bytes]:
    paths = yield from tree.ephemerals(reader.id)
    prefix = "" if request.prefix.strip() in ("", "/") else request.prefix
    return jute.children_body([path for path in paths if path.startswith(prefix)])


SCANS: Final[dict[type, Callable[[Reader, TreeView, Any], Job[bytes]]]] = {
    messages.GetAllChildrenNumber: _count,
    messages.GetEphemerals: _ephemerals,
    messages.MultiRead: _multi_read,
}
"""Like READS, for the reads that set no watch and may take long."""
