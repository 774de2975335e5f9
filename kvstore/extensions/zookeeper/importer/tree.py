"""Copies a ZooKeeper tree into the store, with its ACLs, versions and sequence counters.

The tree is read depth first and written in batches, so memory use depends on the longest lists of
children, not on the size of the tree.
The member compares each node with what it has, which makes a copy safe to repeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Final, NamedTuple

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import SourceError
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.extensions.zookeeper.importer.client import (
    AccessDeniedError,
    NodeMissingError,
    ZooKeeperClient,
    check_chroot,
    child_path,
)
from kvstore.extensions.zookeeper.importer.preflight import Preflight, is_open
from kvstore.pb import zookeeper_pb2 as pb

INCOMPLETE: Final = ("differs", "denied", "rejected", "left out")
"""The outcomes that leave a persistent node of the source without an equal copy."""

_SYSTEM: Final = "/zookeeper"
"""Describes the ensemble itself: its configuration and quotas."""
_SYSTEM_CHILDREN: Final = ("config", "quota")


class TreeOptions(NamedTuple):
    """What to copy, and how. In the path patterns, `*` matches within one segment."""

    overwrite: bool = False
    dry_run: bool = False
    exclude: Sequence[str] = ()
    containers: Sequence[str] = ()
    """ZooKeeper presents containers and TTL nodes as persistent, so the user names them."""
    ttls_ms: Sequence[tuple[str, int]] = ()
    raise_revision: bool = False


class _SourceNode(NamedTuple):
    message: pb.Node
    children: list[str] | None
    """None if the children are outside the copy."""


class TreeCopier:
    """Copies the subtree at the ensemble's chroot to the same path."""

    def __init__(
        self,
        source: ZooKeeperClient,
        client: AsyncClient,
        options: TreeOptions,
        report: Callable[[str, str, str], None],
        preflight: Preflight,
        accepts: Callable[[str], bool],
    ) -> None:
        """`report` receives the outcome, the path and a reason for each node. `accepts` returns
        whether the operator wants a path copied although that changes who has access."""
        self._preflight, self._accepts = preflight, accepts
        self._source = source
        self._client = client
        self._options = options
        self._report = report
        self._batch: list[_SourceNode] = []
        self._batch_bytes = 0
        self._max_node_bytes = limits.TREE_NODE_BYTES
        self.raised_to = 0
        """The revision that `raise_revision` has requested, if any."""
        self._rejected: set[str] = set()
        self._expiring: dict[str, tuple[str, str]] = {}
        """The outcome and reason of each container and TTL node that was copied as persistent."""
        self.unused_patterns = {
            *options.exclude,
            *options.containers,
            *(pattern for pattern, _ in options.ttls_ms),
        }
        """The patterns that have matched no node."""

    async def run(self) -> None:
        """Copies the tree. Raises SourceError or EtcdError."""
        await self._send([])  # fails early if the member cannot import
        await self._source.connect()
        root = self._source.ensemble.chroot or "/"
        if f"{root}/".startswith(f"{_SYSTEM}/"):
            raise SourceError(f"cannot copy {root}: {_SYSTEM} is reserved; move its nodes first")
        await check_chroot(self._source)
        await self._preflight.check_settings(self._client)
        await self._raise_revision()  # first, so that no node gets a lower zxid than it had
        for ancestor in _ancestors(root):
            node = await self._read(ancestor)
            if node is None and not self._accepts(ancestor):
                return
            if node is None and await self._is_missing(ancestor):
                self._report("rejected", root, f"{ancestor} is missing here; create it first")
                return
            # The root exists here too, so only its restrictions matter.
            if node and not (ancestor == "/" and is_open(node.message.acl)):
                await self._add(node._replace(children=None))
        pending: list[Iterator[str]] = [iter([root])]
        while paths := _next_paths(pending):
            for node in filter(None, await asyncio.gather(*map(self._read, paths))):
                if node.children:
                    pending.append(map(partial(child_path, node.message.path), node.children))
                else:
                    self._set_type(node.message)
                await self._add(node)
        await self._flush()
        await self._set_node_types()
        await self._raise_revision()  # the ensemble may have elected a leader meanwhile

    async def _is_missing(self, path: str) -> bool:
        """Returns whether the store lacks a node, which a dry run would assume to exist."""
        node = pb.Node(path=path, acl=[pb.Acl(scheme="world", id="anyone")])
        (result,) = await self._send([node], dry_run=True)
        return path != "/" and result.outcome == pb.NodeResult.COPIED

    async def _raise_revision(self) -> None:
        """Starts the next epoch, as a new leader would. Even an idle ensemble uses more zxids of
        its own epoch, because each session takes two."""
        if self._options.raise_revision:
            revision = ((self._source.zxid >> 32) + 1) << 32
            if not self._options.dry_run:
                request = pb.RaiseRevisionRequest(revision=revision)
                await self._client.call(Unary.of(request, Effect.REPEATABLE, as_is))
            self.raised_to = revision

    async def _read(self, path: str) -> _SourceNode | None:
        """Returns a node to copy. Otherwise reports why it is left out, with its descendants."""
        if not self._rejected.isdisjoint(_ancestors(path)):
            return None
        if self._matches(path, self._options.exclude):
            self._report("excluded", path, "")
            return None
        try:
            (data, stat), acl = await asyncio.gather(
                self._source.data(path), self._source.acl(path)
            )
            children, latest = await self._source.children(path) if stat.numChildren else ([], stat)
        except NodeMissingError:
            return None  # deleted since its parent was listed
        except AccessDeniedError:
            if path != _SYSTEM:
                self._report("denied", path, "no READ permission; its subtree is not copied")
            return None
        if path == _SYSTEM:
            for child in (child_path(path, x) for x in children if x not in _SYSTEM_CHILDREN):
                if not self._matches(child, self._options.exclude):
                    self._report("rejected", child, f"{_SYSTEM} is reserved; move it elsewhere")
            return None
        if stat.ephemeralOwner:
            self._report("skipped", path, "ephemeral; move its owner and any contenders together")
            return None
        if any(scheme == "digest" and id_.endswith(":x") for _, scheme, id_ in acl):
            reason = "no ADMIN permission, so its ACL is masked; its subtree is not copied"
            self._report("denied", path, reason)
            return None
        message = pb.Node(
            path=path,
            data=data,
            acl=[pb.Acl(perms=perms, scheme=scheme, id=id_) for perms, scheme, id_ in acl],
            ctime_ms=stat.ctime,
            mtime_ms=stat.mtime,
            version=stat.version,
            aversion=stat.aversion,
            # ZooKeeper counts created children, and reports 2 * count - numChildren in 32 bits.
            sequence=(latest.cversion + latest.numChildren) % 2**32 // 2,
            keep_type=self._matches(path, self._options.containers) | bool(self._ttl_ms(path)),
        )
        return _SourceNode(message, children)

    def _matches(self, path: str, patterns: Sequence[str]) -> bool:
        matching = [
            pattern
            for pattern in patterns
            if path != "/"
            and pattern.count("/") == path.count("/")
            and (path == pattern or fnmatchcase(path, pattern))
        ]
        self.unused_patterns.difference_update(matching)
        return bool(matching)

    def _ttl_ms(self, path: str) -> int:
        ttls = [ms for pattern, ms in self._options.ttls_ms if self._matches(path, [pattern])]
        return ttls[0] if ttls else 0

    def _set_type(self, node: pb.Node) -> None:
        node.container = self._matches(node.path, self._options.containers)
        node.ttl_ms = 0 if node.container else self._ttl_ms(node.path)

    async def _add(self, node: _SourceNode) -> None:
        path, size = node.message.path, node.message.ByteSize()
        ancestors = _ancestors(path)
        if (
            len(self._batch) == limits.TREE_BATCH_NODES
            or self._batch_bytes + size > min(limits.TREE_BATCH_BYTES, self._max_node_bytes // 2)
            # A node is written only once its ancestors are known to protect it.
            or any(x.path in ancestors and not is_open(x.acl) for x, _ in self._batch)
        ):
            await self._flush()
        if not self._rejected.isdisjoint(ancestors):
            return
        reason = await self._preflight.lockout(node.message)
        if reason and not self._accepts(path):
            self._rejected.add(path)
            self._report("left out", path, f"{reason}, or use --accept; its subtree is not copied")
            return
        if size > self._max_node_bytes:
            reason = (
                f"{size} bytes exceed the limit of {self._max_node_bytes}; raise the members' "
                "--max-request-bytes and --zookeeper-max-request-bytes"
            )
            self._record(node, pb.NodeResult(outcome=pb.NodeResult.REJECTED, reason=reason))
            return
        self._batch.append(node)
        self._batch_bytes += size

    async def _flush(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        if batch:
            results = await self._send([node.message for node in batch])
            for node, result in zip(batch, results, strict=True):
                self._record(node, result)

    async def _send(self, nodes: list[pb.Node], dry_run: bool = False) -> Sequence[pb.NodeResult]:
        overwrite, dry_run = self._options.overwrite, dry_run or self._options.dry_run
        request = pb.ImportNodesRequest(nodes=nodes, overwrite=overwrite, dry_run=dry_run)
        response = await self._client.call(Unary.of(request, Effect.REPEATABLE, as_is))
        self._max_node_bytes = response.max_node_bytes or limits.TREE_NODE_BYTES
        return list(response.results)

    def _record(self, node: _SourceNode, result: pb.NodeResult) -> None:
        path = node.message.path
        if not self._rejected.isdisjoint(_ancestors(path)):
            return
        outcome, reason = pb.NodeResult.Outcome.Name(result.outcome).lower(), result.reason
        acl_differs = outcome == "differs" and "ACL" in reason.partition(";")[0]
        is_unprotected = acl_differs and not is_open(node.message.acl)
        if outcome == "rejected" or (is_unprotected and not self._accepts(path)):
            self._rejected.add(path)
            reason += "; its subtree is not copied"
        elif node.children is not None:
            for name in sorted({*result.children}.difference(node.children)):
                extra = child_path(path, name)
                if extra != _SYSTEM and not self._matches(extra, self._options.exclude):
                    self._report("extra", extra, "not in ZooKeeper; kept")
        if node.message.container or node.message.ttl_ms:
            first_outcome, first_reason = self._expiring.pop(path, (outcome, reason))
            if first_outcome != "unchanged" and outcome not in INCOMPLETE:
                outcome, reason = first_outcome, first_reason
        elif node.message.keep_type and outcome not in INCOMPLETE:
            self._expiring[path] = outcome, reason
            return
        self._report(outcome, path, reason)

    async def _set_node_types(self) -> None:
        """Sets the types of parents last, or they could expire before their children exist."""
        for path in list(self._expiring):
            if node := await self._read(path):
                self._set_type(node.message)
                await self._add(node._replace(children=None))
        await self._flush()


def _next_paths(pending: list[Iterator[str]]) -> list[str]:
    """Takes as many paths from the top of the stack as can be read at once."""
    paths: list[str] = []
    while pending and len(paths) < limits.ZOOKEEPER_PIPELINE:
        if path := next(pending[-1], ""):
            paths.append(path)
        else:
            pending.pop()
    return paths


def _ancestors(path: str) -> list[str]:
    """Returns the ancestors from the top down."""
    return [path[:index] or "/" for index, letter in enumerate(path[:-1]) if letter == "/"]
