"""Writes the nodes that `kvstore import-zookeeper` sends over gRPC.

ZooKeeper's own protocol cannot set a node's versions, times or sequence counter.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvstore import errors
from kvstore.api.store import StoreApi
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.model.names import ValidationError
from kvstore.pb import zookeeper_pb2 as pb
from kvstore.store.statemachine.features import ZOOKEEPER
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.acls import ACL_ENTRIES_MAX, GATED_SCHEMES, resolved
from kvstore.store.statemachine.znodes.paths import is_valid, parent_of
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.records import int32
from kvstore.store.statemachine.znodes.types import (
    CONFLICTS,
    OPEN_ACL,
    PUBLISHED_ACL,
    Acl,
    Code,
    CreateMode,
    Import,
    ZnodeError,
)

_NODES_MAX: Final = 128
_ENTRY_OVERHEAD_BYTES: Final = 256
_ATTEMPTS: Final = 3
_Result: Final = pb.NodeResult


async def import_nodes(
    store: StoreApi, tree: Tree, request: pb.ImportNodesRequest, settings: ZooKeeperSettings
) -> pb.ImportNodesResponse:
    """Compares the nodes with the tree, and writes the differences unless it has changed."""
    count = len(request.nodes)
    if count > _NODES_MAX or len({node.path for node in request.nodes}) < count:
        raise ValidationError(f"got {count} nodes: send at most {_NODES_MAX}, each path once")
    await store.enable_feature(ZOOKEEPER)
    for _ in range(_ATTEMPTS):
        results, operations = await tree.scan(partial(_plan, request, settings), linearizable=True)
        code: int = Code.OK
        if operations and not request.dry_run:
            code = (await tree.write(operations)).code
        if code == Code.OK:
            limit = store.max_request_bytes - len(tree.prefix) - _ENTRY_OVERHEAD_BYTES
            return pb.ImportNodesResponse(results=results, max_node_bytes=limit)
        if code == Code.QUOTA_EXCEEDED:
            raise errors.NO_SPACE
        if code not in CONFLICTS:
            raise ValidationError(f"cannot import nodes: {Code(code).name}")
    raise errors.EtcdError(
        errors.Code.ABORTED,
        "kvstore: cannot import nodes that keep changing; stop their writers and retry",
    )


def _plan(
    request: pb.ImportNodesRequest, settings: ZooKeeperSettings, tree: TreeView
) -> Job[tuple[list[pb.NodeResult], list[Import]]]:
    results: list[pb.NodeResult] = []
    operations: list[Import] = []
    accepted: dict[str, bool] = {}
    for node in request.nodes:
        yield
        new = _operation(node)
        problem = _problem(new, settings.max_request_bytes) or _conflict(
            node.path, tree, accepted, request.dry_run
        )
        accepted[node.path] = not problem
        operation: Import | None = None
        if problem:
            result = _Result(outcome=_Result.REJECTED, reason=problem)
        elif (old := tree.export(node.path)) is None:
            result, operation = _Result(outcome=_Result.COPIED), new
        else:
            if node.keep_type and new.flags == CreateMode.PERSISTENT:
                new = new._replace(flags=old.flags, ttl_ms=old.ttl_ms)
            result, operation = _merge(old, new, request.overwrite)
            result.children.extend((yield from tree.children(node.path)))
        if not problem:
            result.reason = "; ".join(filter(None, (result.reason, _sasl_warning(new, settings))))
        results.append(result)
        if operation is not None:
            operations.append(operation._replace(read_revision=tree.revision))
    return results, operations


def _operation(node: pb.Node) -> Import:
    mode = CreateMode.TTL if node.ttl_ms else CreateMode.PERSISTENT
    acl = node.acl if len(node.acl) <= ACL_ENTRIES_MAX else ()  # both are invalid
    return Import(
        node.path,
        node.data if node.HasField("data") else None,
        tuple(Acl(each.perms, each.scheme, each.id) for each in acl),
        node.ctime_ms,
        node.mtime_ms,
        node.version,
        node.aversion,
        node.sequence,
        int(CreateMode.CONTAINER if node.container else mode),
        node.ttl_ms or -1,
    )


def _problem(node: Import, max_bytes: int) -> str:
    """Returns why a node cannot be stored, or ""."""
    if not is_valid(node.path) or f"{node.path}/".startswith("/zookeeper/"):
        return "the path is invalid or reserved"
    if (size := len(node.data or b"")) > max_bytes:
        return f"{size} bytes exceed the limit of {max_bytes}; raise --zookeeper-max-request-bytes"
    try:
        resolved(node.acl, ())
    except ZnodeError:
        schemes = {entry.scheme for entry in node.acl} - {"world", "digest", "ip", *GATED_SCHEMES}
        if schemes:
            return (
                f"the ACL scheme {min(schemes)!r:.40} is not supported; change the ACL in ZooKeeper"
            )
        return "the ACL is invalid"
    return ""


def _sasl_warning(node: Import, settings: ZooKeeperSettings) -> str:
    for _, scheme, user in node.acl:
        if scheme == "sasl" and user not in settings.sasl_passwords:
            return f"warning: unknown SASL user {user!r:.100}; add it to --zookeeper-jaas-file"
    return ""


def _conflict(path: str, tree: TreeView, accepted: dict[str, bool], dry_run: bool) -> str:
    """Returns why the tree has no place for a node, or ""."""
    if (existing := tree.get(path)) is not None:
        return "an ephemeral node has this path" if existing.stat.ephemeral_owner else ""
    parent = parent_of(path)
    if parent in accepted:
        has_parent = accepted[parent]
    else:
        has_parent = tree.export(parent) is not None or (dry_run and tree.get(parent) is None)
    return "" if has_parent else "its parent is missing or ephemeral"


def _merge(old: Import, new: Import, overwrite: bool) -> tuple[pb.NodeResult, Import | None]:
    """Returns the result for a node that exists, and the operation that it needs, if any."""
    new = new._replace(sequence=max(old.sequence, new.sequence))
    if (old.data, old.acl) == (new.data, new.acl):
        if new.version < old.version or new.aversion < old.aversion:
            # Lower versions would let a stale conditional write succeed.
            new = old._replace(sequence=new.sequence, flags=new.flags, ttl_ms=new.ttl_ms)
        if new == old:
            return _Result(outcome=_Result.UNCHANGED), None
        return _Result(outcome=_Result.UPDATED), new
    if old.path == "/" and not (old.data or old.version or old.aversion) and old.acl == OPEN_ACL:
        return _Result(outcome=_Result.COPIED), new
    parts = (("data", old.data != new.data), ("ACL", old.acl != new.acl))
    reason = "different " + " and ".join(name for name, differs in parts if differs)
    if overwrite:
        # A stale conditional write must fail. A published node's version marks it as the bridge's.
        if old.acl != PUBLISHED_ACL:
            new = new._replace(
                version=max(new.version, int32(old.version + (old.data != new.data))),
                aversion=max(new.aversion, int32(old.aversion + (old.acl != new.acl))),
            )
        return _Result(outcome=_Result.REPLACED, reason=reason), new
    return _Result(outcome=_Result.DIFFERS, reason=reason), None
