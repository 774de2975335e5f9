"""Registers the instances that ZooKeeper's clients announce with nodes.

Such an instance has no lease, so neither heartbeats nor self-preservation apply to it. It exists
while its node does. A field marks it as the bridge's own, and no other instance is changed,
except an imported copy.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from kvstore.errors import NO_SPACE
from kvstore.extensions.zookeeper.bridge.nodes import (
    BATCH_BYTES,
    BridgeContext,
    Reconciler,
    is_imported,
    is_published,
    take,
)
from kvstore.extensions.zookeeper.bridge.writers import WriterRecords
from kvstore.extensions.zookeeper.model import DUBBO_PATH, from_node, is_instance_path
from kvstore.model.fields import InstanceName, ServiceName
from kvstore.model.instances import Instance, encode, ports_in_order
from kvstore.model.names import ValidationError, instance_key
from kvstore.model.registration import after_register
from kvstore.registry.catalog_entries import CatalogEntry, Delta
from kvstore.registry.lifecycle import deregistered
from kvstore.registry.limits import WRITE_BATCH_ITEMS
from kvstore.store.statemachine.auth.principal import MEMBER, MEMBER_FOR_CLIENT, Principal
from kvstore.store.statemachine.command import ABSENT, BatchAction, BatchFailure, BatchItem
from kvstore.store.statemachine.znodes.types import Znode

_LOG = logging.getLogger(__name__)
_QUOTA_RETRY_S: Final = 2.0
_FIELD: Final = "zookeeper_tree"
_FIELD_BYTES: Final = f'"{_FIELD}"'.encode()
_NODE_DELETED: Final = deregistered("its ZooKeeper node was deleted, or its session ended").line


def _changes_status(entry: CatalogEntry | None, put: BatchItem) -> bool:
    """Returns whether a put changes the status that an existing instance reports."""
    if entry is None or entry.instance is None:
        return False
    after = CatalogEntry(entry.name, put.value, entry.revision, entry.lease, entry.created)
    return after.valid_instance.reported is not entry.instance.reported


class Registrar(Reconciler):
    """Makes the registry match the clients' nodes."""

    def __init__(self, context: BridgeContext, writers: WriterRecords) -> None:
        super().__init__(context)
        self._writers = writers
        prefix = context.tree.prefix.decode(errors="replace")
        self._markers = [
            {"prefix": prefix, "path": base} for base in (context.services_path, DUBBO_PATH)
        ]
        self._names: dict[str, InstanceName] = {}
        self._requested: dict[InstanceName, dict[str, Instance]] = {}
        """The valid nodes by instance and path. Several nodes can describe one instance."""
        self._mzxids: dict[str, int] = {}
        """The revision at which the data of each valid node was written."""
        self._logged: dict[str, str] = {}
        """The paths whose current problem has been logged, each with the former user in it."""
        self._over_quota: dict[ServiceName, set[InstanceName]] = {}
        """The instances that a quota has rejected, and that are not scheduled."""
        self._retry_at = 0.0

    def retry_over_quota(self) -> None:
        """Schedules one rejected instance of each service at intervals. If a quota admits that one,
        the others follow."""
        if not self._over_quota or (now := self._context.member.clock()) < self._retry_at:
            return
        self._retry_at = now + _QUOTA_RETRY_S
        for service, names in list(self._over_quota.items()):
            self._dirty_names.add(names.pop())
            if not names:
                del self._over_quota[service]
        self.wakeup.set()

    def owns(self, entry: CatalogEntry) -> bool:
        """Returns whether this bridge registered the instance."""
        if entry.lease or _FIELD_BYTES not in entry.value or entry.instance is None:
            return False
        return entry.instance.extra.get(_FIELD) in self._markers

    def nodes_changed(self, paths: Sequence[str]) -> None:
        """Schedules the changed nodes."""
        for path in paths:
            if is_instance_path(path, self._context.services_path):
                self._schedule([path])

    def instances_changed(self, deltas: Sequence[Delta]) -> None:
        """Schedules the changed instances that have a node or should have one."""
        for delta in deltas:
            if delta.name in self._requested or (delta.after and _FIELD_BYTES in delta.after.value):
                self._dirty_names.add(delta.name)
                self.wakeup.set()

    async def reconcile(self) -> None:
        """Processes the scheduled changes. After an EtcdError, the rest remains scheduled."""
        # The nodes are known up to this revision once the paths that are dirty now have been read.
        revision = self._context.indexed_revision()
        if self._stale:
            self._stale = False
            self._dirty_paths.update(self._names, self._logged)
        paths = set(self._dirty_paths)
        while paths:
            await self._read(take(paths))
        deletions: list[tuple[InstanceName, BatchItem]] = []
        status_changes: list[tuple[InstanceName, BatchItem]] = []
        registrations: list[tuple[InstanceName, BatchItem]] = []
        names = set(self._dirty_names)
        while names:
            for name in take(names):
                entry = self._registry.entry(name)
                if entry is not None and entry.revision > revision:
                    # Another member may have registered it for a node that is still unknown here.
                    self.wakeup.set()
                elif (item := self._change(name, entry)) is None:
                    self._dirty_names.discard(name)
                elif not item.value:
                    deletions.append((name, item))
                elif _changes_status(entry, item):
                    status_changes.append((name, item))
                else:
                    registrations.append((name, item))
            await asyncio.sleep(0)
        # Deletions are separate and first, because a full store rejects a batch with a put.
        await self._submit(deletions, MEMBER)
        await self._submit(status_changes, MEMBER)  # No quota may keep an instance routable.
        await self._record_writers(revision)
        await self._submit(registrations, MEMBER_FOR_CLIENT)

    async def _record_writers(self, revision: int) -> None:
        """Any change of a record schedules another pass, which resolves a conflict or continues."""
        if items := self._writers.changes(self._mzxids.values(), revision)[:WRITE_BATCH_ITEMS]:
            result = await self._context.store.write_batch(items, MEMBER)
            if any(each.failure == BatchFailure.NO_SPACE for each in result.outcomes):
                raise NO_SPACE

    async def _read(self, paths: list[str]) -> None:
        self._dirty_paths.difference_update(paths)
        try:
            nodes = await self._context.get_nodes(paths)
        except Exception:
            self._dirty_paths.update(paths)
            raise
        for path in paths:
            if (name := self._names.pop(path, None)) is not None:
                self._dirty_names.add(name)
                del self._requested[name][path], self._mzxids[path]
                if not self._requested[name]:
                    del self._requested[name]
                    self._forget_rejection(name)
            node = nodes[path]
            if node is None or is_published(node):
                self._logged.pop(path, None)
            elif (instance := self._parse(path, node)) is not None:
                self._names[path], self._mzxids[path] = instance.name, node.stat.mzxid
                self._requested.setdefault(instance.name, {})[path] = instance
                self._dirty_names.add(instance.name)
        await asyncio.sleep(0)

    def _forget_rejection(self, name: InstanceName) -> None:
        if (names := self._over_quota.get(name.of)) is not None:
            names.discard(name)
            if not names:
                del self._over_quota[name.of]

    def _parse(self, path: str, node: Znode) -> Instance | None:
        base = self._context.services_path
        try:
            instance = from_node(path, node.data or b"", base)
        except ValidationError as error:
            self._log_once(path, str(error))
            return None
        assert instance is not None, path
        # The payload stays in the node, and only `from_curator` sets `extra`.
        marker = self._markers[0 if instance.extra else 1]
        return instance._replace(extra={_FIELD: marker}, ports=ports_in_order(instance.ports))

    def _change(self, name: InstanceName, entry: CatalogEntry | None) -> BatchItem | None:
        """Returns the write that an instance needs, if any."""
        key = instance_key(name)
        nodes = self._requested.get(name)
        if not nodes:
            if entry is None or not self.owns(entry):
                return None
            return BatchItem(key, entry.revision, BatchAction.DELETE, reason=_NODE_DELETED)
        # A Dubbo provider has a node for each interface, and may have one in Curator's layout.
        curator = self._markers[0]
        path = min(
            nodes, key=lambda p: (nodes[p].extra[_FIELD] != curator, not nodes[p].routable, p)
        )
        if entry is not None and not (self.owns(entry) or is_imported(entry)):
            self._log_once(path, f"{name} is registered through another API; use another ID")
            return None
        before = entry.instance if entry is not None else None
        requested = nodes[path]
        if before is not None:
            # Other APIs record the details of an operator's override there.
            kept = before.extra if _FIELD in before.extra else {}
            requested = requested._replace(extra={**kept, **requested.extra})
        after = after_register(requested, before, self._context.member.wall_ms())
        if after is before:
            self._logged.pop(path, None)
            return None
        if (user := self._context.permissions().denied_writer(name)) is not None:
            self._log_once(
                path, f"user {user!r} can write nodes but not {key.decode()}; grant that permission"
            )
            return None
        if (user := self._writers.denied_writer(key, self._mzxids[path])) is not None:
            problem = (
                f"it dates from when user {user!r} could write nodes but not {key.decode()}; "
                "restart its application or set its data again, or else delete it"
            )
            self._log_once(path, problem, user)
            return None
        try:
            value = encode(after)
        except ValidationError as error:
            self._log_once(path, str(error))
            return None
        expected = ABSENT if entry is None else entry.revision
        return BatchItem(key, expected, BatchAction.PUT_KEEP, value, reason=after.reason.line)

    async def _submit(
        self, items: list[tuple[InstanceName, BatchItem]], principal: Principal
    ) -> None:
        """The names stay dirty, so the next pass verifies the result or resolves a conflict. Those
        that exceed a quota are set aside."""
        while items:
            batch: list[tuple[InstanceName, BatchItem]] = []
            size = 0
            while items and len(batch) < WRITE_BATCH_ITEMS and size < BATCH_BYTES:
                batch.append(items.pop())
                size += len(batch[-1][1].value)
            self.wakeup.set()
            result = await self._context.store.write_batch([item for _, item in batch], principal)
            for (name, item), outcome in zip(batch, result.outcomes, strict=True):
                if outcome.failure == BatchFailure.NO_SPACE:
                    raise NO_SPACE
                if outcome.failure == BatchFailure.OVER_QUOTA:
                    self._dirty_names.discard(name)
                    self._over_quota.setdefault(name.of, set()).add(name)
                    self._log_once(min(self._requested[name]), outcome.message)
                elif outcome.failure == BatchFailure.NONE and item.expected_mod == ABSENT:
                    self._dirty_names.update(self._over_quota.pop(name.of, ()))

    def _log_once(self, path: str, problem: str, former_user: str = "") -> None:
        if self._logged.get(path) != former_user:
            self._logged[path] = former_user
            # A Dubbo URL can contain secrets.
            shown = path.partition("%3A%2F%2F")[0]
            _LOG.warning("cannot register ZooKeeper node %.300r as an instance: %s", shown, problem)
