"""The registry bridge: clients' nodes become instances, and other instances become nodes.

Each direction is a level-triggered reconciler. Events only mark a path or an instance as dirty; a
pass compares the current states and makes conditional writes. Every member with the listener runs
both, because the leader may have none. Followers wait first, and then normally find nothing to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError
from kvstore.extensions.zookeeper.bridge.access import BridgeAccess
from kvstore.extensions.zookeeper.bridge.nodes import BridgeContext
from kvstore.extensions.zookeeper.bridge.ownership import Ownership
from kvstore.extensions.zookeeper.bridge.publisher import Publisher
from kvstore.extensions.zookeeper.bridge.registrar import Registrar
from kvstore.extensions.zookeeper.bridge.writers import WriterRecords
from kvstore.extensions.zookeeper.model import DUBBO_PATH
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.registry.catalog_entries import Delta
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.statemachine.znodes.paths import Keys, parent_of

_FOLLOWER_DELAY_S: Final = 0.5
_POLL_S: Final = 0.25
"""The interval at which an idle bridge looks for changes to users and namespaces."""


class Bridge:
    """One member's bridge between the tree and the registry."""

    def __init__(self, context: ExtensionContext, tree: Tree, services_path: str) -> None:
        self._access = context.access
        self._registry = context.registry
        self._member = context.member
        self._permissions = BridgeAccess(tree.prefix, context.store.revision)
        self._writers = WriterRecords(tree.keys.writers, self._current_permissions)
        self._nodes = context.store.follow(
            "zookeeper bridge nodes", _prefixes(tree.keys, services_path), self._nodes_changed
        )
        self._instances = context.registry.follow(
            "zookeeper bridge instances", self._instances_changed
        )
        self._context = BridgeContext(
            context.store,
            context.registry,
            context.member,
            tree,
            services_path,
            self._current_permissions,
            lambda: self._nodes.revision,
            self._wait_scheduled,
        )
        self._registrar = Registrar(self._context, self._writers)
        self.ownership = Ownership(self._context, self._registrar.owns)
        self._publisher = Publisher(self._context, self.ownership)
        self._reconcilers = (self._registrar, self._publisher)
        context.access.subscribe(self._auth_changed)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Reconciles in the background."""
        self._nodes.start()
        self._instances.start()
        try:
            async with self._member.task_scope("zookeeper bridge") as supervisor:
                supervisor.start("registrar", partial(self._run, self._registrar))
                supervisor.start("publisher", partial(self._run, self._publisher))
                yield
        finally:
            self._nodes.stop()
            self._instances.stop()

    def _reload(self) -> None:
        for reconciler in self._reconcilers:
            reconciler.reload()

    def _auth_changed(self) -> None:
        self._permissions.changed_revision = self._context.store.revision

    def _nodes_changed(self, changes: Sequence[KeyChange]) -> None:
        keys = self._context.tree.keys
        for change in changes:
            if change.key.startswith(keys.writers):
                self._writers.apply(change)
                self._registrar.reload()
        paths = [path for each in changes if (path := keys.path_of(each.key)) is not None]
        for reconciler in self._reconcilers:
            reconciler.nodes_changed(paths)

    def _instances_changed(self, deltas: Sequence[Delta]) -> None:
        for reconciler in self._reconcilers:
            reconciler.instances_changed(deltas)

    async def _wait_scheduled(self) -> None:
        await self._nodes.wait_ready()
        await self._registry.wait_in_sync()
        await self._instances.wait_ready()

    def _current_permissions(self) -> BridgeAccess:
        if self._permissions.update(self._access.state):
            self._reload()
        return self._permissions

    async def _run(self, reconciler: Registrar | Publisher) -> None:
        """After a failure, leaves the work scheduled for the supervisor's next attempt."""
        await self._registry.wait_ready()
        while True:
            self._registrar.retry_over_quota()
            while not reconciler.wakeup.is_set():
                await wait_event(reconciler.wakeup, _POLL_S)
                self._current_permissions()
                self._publisher.check_names()
                self._registrar.retry_over_quota()
            if not self._member.is_leader:
                await asyncio.sleep(_FOLLOWER_DELAY_S)
            reconciler.wakeup.clear()
            try:
                await self._context.tree.ready()
                # A lagging member would otherwise redo changes that have since been undone.
                await self._registry.catch_up()
                await self._wait_scheduled()
                await reconciler.reconcile()
            except EtcdError:
                reconciler.wakeup.set()
                raise
            except BaseException:
                reconciler.reload()
                raise


def _prefixes(keys: Keys, services_path: str) -> list[bytes]:
    """Returns the key prefixes that concern the bridge: its records, the directories and instances
    of both layouts, and the ancestors of the services, whose deletion can unblock a node."""
    prefixes = [
        keys.writers,
        keys.descendants(services_path, 1),
        keys.descendants(services_path, 2),
        keys.descendants(DUBBO_PATH, 3),
    ]
    path = services_path.rstrip("/") or "/"
    while path != "/":
        prefixes.append(keys.node(path))
        path = parent_of(path)
    return prefixes
