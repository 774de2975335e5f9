"""Publishes the routable instances of other APIs as nodes in Curator's format.

The nodes are real, so stats, watches and ordering need no special cases. Their ACL makes them
read-only and distinguishes them from clients' nodes, which are removed only from a reserved path
(see `ownership`). Their parents are containers, which disappear when they are empty.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from kvstore.errors import NO_SPACE, EtcdError
from kvstore.extensions.zookeeper.bridge.nodes import (
    BATCH_BYTES,
    BridgeContext,
    Reconciler,
    is_published,
    take,
)
from kvstore.extensions.zookeeper.bridge.ownership import Ownership
from kvstore.extensions.zookeeper.model import curator_names, is_dubbo_application, to_curator
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.instances import Instance
from kvstore.model.routability import Capacity, StandbyRule
from kvstore.registry.catalog_entries import Delta
from kvstore.store.statemachine.znodes.paths import parent_of
from kvstore.store.statemachine.znodes.types import (
    CONFLICTS,
    PUBLISHED_ACL,
    Code,
    Create,
    CreateMode,
    Delete,
    Operation,
    SetData,
    Znode,
)

_LOG = logging.getLogger(__name__)


class _HealthyInstances:
    """One service's healthy instances, which determine together which of them are published."""

    def __init__(self) -> None:
        self.by_id: dict[str, Instance] = {}
        self.capacity = Capacity()
        self.rule = StandbyRule()
        self.dubbo_count = 0
        """The number of Dubbo applications. Their consumers fail on any other kind of node."""
        self.denial_logged = False

    def replace(self, id_: str, instance: Instance | None) -> bool:
        """Updates or removes an instance. Returns whether that affects the others."""
        before = self.rule, self.dubbo_count > 0
        for each, count in ((self.by_id.pop(id_, None), -1), (instance, 1)):
            if each is not None:
                self.capacity.add(each, count)
                self.dubbo_count += count * is_dubbo_application(each)
        if instance is not None:
            self.by_id[id_] = instance
        self.rule = self.capacity.rule()
        return (self.rule, self.dubbo_count > 0) != before

    def is_visible(self, instance: Instance) -> bool:
        """Returns whether clients should find one of these instances."""
        is_compatible = not self.dubbo_count or is_dubbo_application(instance)
        return is_compatible and instance.port != 0 and not self.rule.excludes(instance)


class Publisher(Reconciler):
    """Makes the nodes under the services path match the registry."""

    def __init__(self, context: BridgeContext, ownership: Ownership) -> None:
        super().__init__(context)
        self._ownership = ownership
        self._base = context.services_path.rstrip("/") + "/"
        self._dirty_directories: set[str] = set()
        """The directories that have changed or come into use, whose nodes must be checked."""
        self._dotted_names: dict[ServiceName, dict[str, ServiceName | None]] = {}
        """By live service, the names with a dot that it requests, and their owners at that time."""
        self._services: dict[ServiceName, _HealthyInstances] = {}
        self._paths: dict[InstanceName, str] = {}
        self._desired: dict[str, dict[InstanceName, Instance]] = {}
        """The instances to publish by path. If several have the same path, the first wins."""
        self._rejected: set[str] = set()
        """The paths that cannot be written, such as those below an ephemeral node."""

    def check_names(self) -> None:
        """Schedules a reload if a namespace has taken or released the name of a directory."""
        owner_of = self._ownership.namespaced
        owners = (each for names in self._dotted_names.values() for each in names.items())
        if any(owner_of(name) != owner for name, owner in owners):
            self.reload()

    def nodes_changed(self, paths: Sequence[str]) -> None:
        """Schedules the changed nodes."""
        for path in paths:
            if path.startswith(self._base) and path.count("/") == self._base.count("/") + 1:
                self._schedule([path])
            elif parent_of(path) == parent_of(self._base):
                self._dirty_directories.add(path)
                self.wakeup.set()
            if self._rejected:
                below = [each for each in self._rejected if each.startswith(f"{path}/")]
                self._schedule(below)

    def instances_changed(self, deltas: Sequence[Delta]) -> None:
        """Schedules the changed instances."""
        self._dirty_names.update(delta.name for delta in deltas)
        self.wakeup.set()

    async def reconcile(self) -> None:
        """Processes the scheduled changes. After an EtcdError, the rest remains scheduled."""
        self.check_names()
        if self._stale:
            await self._scan()
        await self._update_desired()
        for directory in list(self._dirty_directories):
            self._dirty_paths.update(await self._context.children(directory))
            self._dirty_directories.discard(directory)
        # Deletions are separate and first, because a full store rejects a multi with a create.
        paths = set(self._dirty_paths)
        for group in (paths - self._desired.keys(), paths & self._desired.keys()):
            while group:
                batch = take(group)
                self._dirty_paths.difference_update(batch)
                try:
                    await self._write(batch)
                except EtcdError:
                    self._dirty_paths.update(batch)
                    raise

    async def _scan(self) -> None:
        """Schedules all nodes and all healthy instances."""
        self._stale = False
        try:
            self._dirty_paths.update(await self._context.instance_paths())
        except EtcdError:
            self._stale = True
            raise
        self._dotted_names.clear()
        for healthy in list(self._services.values()):
            self._dirty_names.update(each.name for each in healthy.by_id.values())
            await asyncio.sleep(0)

    async def _update_desired(self) -> None:
        """Applies all catalog changes up to the moment at which it returns."""
        await self._context.wait_scheduled()
        while self._dirty_names:
            names = take(self._dirty_names)
            try:
                for name in names:
                    self._update_instance(name)
            except Exception:
                self._dirty_names.update(names)
                raise
            if self._dirty_names:
                await asyncio.sleep(0)
                await self._context.wait_scheduled()

    def _update_instance(self, name: InstanceName) -> None:
        entry = self._registry.entry(name)
        instance = entry.instance if entry is not None else None
        if instance is not None and not instance.routable:
            instance = None
        is_new = name.namespace != DEFAULT_NAMESPACE and name.of not in self._services
        if instance and is_new and self._context.permissions().outsiders(name.of):
            self._dirty_directories.add(self._base + curator_names(instance)[0])
        healthy = self._services.setdefault(name.of, _HealthyInstances())
        if healthy.replace(name.id, instance):
            self._dirty_names.update(each.name for each in healthy.by_id.values())
        if not healthy.by_id:
            del self._services[name.of]
            self._dotted_names.pop(name.of, None)
        if (path := self._paths.pop(name, None)) is not None:
            self._dirty_paths.add(path)
            del self._desired[path][name]
            if not self._desired[path]:
                del self._desired[path]
        if entry is None or instance is None or not healthy.is_visible(instance):
            return
        if self._ownership.has_node(entry) or self._is_denied(name.of, healthy):
            return
        if name.namespace == DEFAULT_NAMESPACE and "." in (desired := curator_names(instance)[0]):
            owners = self._dotted_names.setdefault(name.of, {})
            owners.setdefault(desired, self._ownership.namespaced(desired))
        path = self._paths[name] = self._base + "/".join(
            curator_names(instance, self._ownership.namespaced)
        )
        self._desired.setdefault(path, {})[name] = instance
        self._dirty_paths.add(path)

    def _is_denied(self, service: ServiceName, healthy: _HealthyInstances) -> bool:
        user = self._context.permissions().denied_reader(service)
        if user is not None and not healthy.denial_logged:
            _LOG.warning(
                "cannot publish service %s to ZooKeeper's clients: user %r can read nodes but not "
                "this service; grant that permission",
                service,
                user,
            )
        healthy.denial_logged = user is not None
        return healthy.denial_logged

    async def _write(self, paths: list[str]) -> None:
        """Corrects these nodes with one multi. After a conflict, they are scheduled again."""
        ancestors = {ancestor for path in paths for ancestor in _ancestors(path)}
        nodes = await self._context.get_nodes(["/", *paths, *ancestors])
        # The catalog must be at least as new as the nodes, which another member may have written.
        await self._update_desired()
        self._context.permissions()
        self.check_names()
        if self._stale:
            self._dirty_paths.update(paths)
            return
        operations: list[Operation] = []
        sources: list[str] = []
        missing = {ancestor for ancestor in ancestors if nodes[ancestor] is None}
        size = 0
        for path in paths:
            if size >= BATCH_BYTES:
                self._schedule([path])
                continue
            data = None
            if desired := self._desired.get(path):
                instance = desired[min(desired)]
                data = to_curator(instance, curator_names(instance, self._ownership.namespaced))
            changes = await self._evictions(path, nodes, data)
            if changes and changes[0] in operations:
                continue  # Several instances are blocked by one directory.
            changes = changes or _operations(path, nodes[path], data)
            parents = [each for each in _ancestors(path) if each in missing]
            # After a write through the etcd API, a node can outlive its directory.
            if not (changes or (data and parents)):
                self._rejected.discard(path)
                continue
            missing.difference_update(parents)
            # With an open ACL, any client could register instances below a protected path.
            nearest = [node for each in ("/", *_ancestors(path)) if (node := nodes[each])][-1]
            changes[:0] = [Create(each, b"", nearest.acl, CreateMode.CONTAINER) for each in parents]
            operations += changes
            sources += [path] * len(changes)
            size += len(data or b"")
        if not operations:
            return
        outcome = await self._context.tree.write(operations)
        if outcome.code == Code.OK:
            return
        if outcome.code == Code.QUOTA_EXCEEDED:
            raise NO_SPACE
        if outcome.code in CONFLICTS:
            self._schedule(paths)
            return
        failed = sources[[each.code for each in outcome.results].index(outcome.code)]
        if failed not in self._rejected:
            self._rejected.add(failed)
            _LOG.warning("cannot update ZooKeeper node %r: %s", failed, Code(outcome.code).name)
        self._schedule([path for path in paths if path != failed])

    async def _evictions(
        self, path: str, nodes: dict[str, Znode | None], data: bytes | None
    ) -> list[Operation]:
        """Returns the next step in removing what clients have put at a reserved path, if any."""
        directory = parent_of(path)
        node, parent = nodes[path], nodes[directory]
        is_blocked = data is not None and parent is not None and parent.stat.ephemeral_owner
        if not (
            is_blocked or (node is not None and (node.stat.num_children or not is_published(node)))
        ):
            return []
        # An unused directory may hold other data, from before its namespace existed.
        service = self._ownership.namespaced(directory.removeprefix(self._base))
        if not ((data or service in self._services) and self._ownership.is_reserved(path)):
            return []
        self._schedule([path])
        if is_blocked:
            path, node, data = directory, parent, None
        assert node is not None
        if node.stat.num_children:
            return [Delete(await self._context.deletable_leaf(path))]
        _LOG.warning(
            "deleting ZooKeeper node %.300r, because not every user that can write nodes may "
            "register its service",
            path,
        )
        return [Delete(path, node.stat.version), *_operations(path, None, data)]


def _ancestors(path: str) -> list[str]:
    """Returns the ancestors below the root, outermost first."""
    parts = path.split("/")
    return ["/".join(parts[:depth]) for depth in range(2, len(parts))]


def _operations(path: str, node: Znode | None, data: bytes | None) -> list[Operation]:
    """Returns the operation, if any, that gives a published node this data or deletes it."""
    if node is None:
        return [] if data is None else [Create(path, data, PUBLISHED_ACL)]
    if not is_published(node) or node.data == data:
        return []
    version = node.stat.version
    return [Delete(path, version) if data is None else SetData(path, data, version)]
