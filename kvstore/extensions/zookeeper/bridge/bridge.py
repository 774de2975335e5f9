"""The registry bridge: clients' nodes become instances, and other instances become nodes.

Each direction is a level-triggered reconciler. Events only mark a path or an instance as dirty; a
pass compares the current states and makes conditional writes. Every member with the listener runs
both, because the leader may have none. Followers wait first, and then normally find nothing to do.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from kvstore.base.tasks import cancel_and_wait, wait_event
from kvstore.errors import EtcdError, detach
from kvstore.extensions.zookeeper.bridge.access import BridgeAccess
from kvstore.extensions.zookeeper.bridge.nodes import BridgeContext
from kvstore.extensions.zookeeper.bridge.ownership import Ownership
from kvstore.extensions.zookeeper.bridge.publisher import Publisher
from kvstore.extensions.zookeeper.bridge.registrar import Registrar
from kvstore.extensions.zookeeper.model import DUBBO_PATH
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_entries import Delta
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.member.member import Member
from kvstore.store.statemachine.znodes.paths import Keys, parent_of

_LOG = logging.getLogger(__name__)
_FOLLOWER_DELAY_S: Final = 0.5
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.25
"""The interval at which an idle bridge looks for changes to users and namespaces."""


class Bridge:
    """One member's bridge between the tree and the registry."""

    def __init__(self, member: Member, catalog: Catalog, tree: Tree, services_path: str) -> None:
        self._access = BridgeAccess(tree.prefix)
        self._nodes = member.kv.follow(
            "zookeeper bridge nodes", _prefixes(tree.keys, services_path), self._nodes_changed
        )
        self._instances = catalog.follow("zookeeper bridge instances", self._instances_changed)
        self._context = BridgeContext(
            member,
            catalog,
            tree,
            services_path,
            self._current_access,
            lambda: self._nodes.revision,
            self._wait_scheduled,
        )
        registrar = Registrar(self._context)
        self.ownership = Ownership(self._context, registrar.owns)
        self._publisher = Publisher(self._context, self.ownership)
        self._reconcilers = (registrar, self._publisher)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Reconciles in the background."""
        self._nodes.start()
        self._instances.start()
        tasks = [asyncio.create_task(self._run(each)) for each in self._reconcilers]
        try:
            yield
        finally:
            self._nodes.stop()
            self._instances.stop()
            await cancel_and_wait(*tasks)

    def _reload(self) -> None:
        for reconciler in self._reconcilers:
            reconciler.reload()

    def _nodes_changed(self, changes: Sequence[KeyChange]) -> None:
        keys = self._context.tree.keys
        paths = [path for each in changes if (path := keys.path_of(each.key)) is not None]
        for reconciler in self._reconcilers:
            reconciler.nodes_changed(paths)

    def _instances_changed(self, deltas: Sequence[Delta]) -> None:
        for reconciler in self._reconcilers:
            reconciler.instances_changed(deltas)

    async def _wait_scheduled(self) -> None:
        await self._nodes.wait_ready()
        await self._context.catalog.wait_in_sync()
        await self._instances.wait_ready()

    def _current_access(self) -> BridgeAccess:
        if self._access.update(self._context.node.users.state):
            self._reload()
        return self._access

    async def _run(self, reconciler: Registrar | Publisher) -> None:
        context = self._context
        await context.catalog.wait_ready()
        logged = ""
        while True:
            while not reconciler.wakeup.is_set():
                await wait_event(reconciler.wakeup, _POLL_S)
                self._current_access()
                self._publisher.check_names()
            if not context.node.is_leader:
                await asyncio.sleep(_FOLLOWER_DELAY_S)
            reconciler.wakeup.clear()
            try:
                await context.tree.ready()
                # A lagging member would otherwise redo changes that have since been undone.
                await context.catalog.catch_up()
                await self._wait_scheduled()
                await reconciler.reconcile()
            except EtcdError as error:
                if error.message != logged:
                    _LOG.info("cannot synchronize ZooKeeper's nodes with the registry: %s", error)
                logged = error.message
                detach(error)
            except Exception:
                _LOG.exception("the ZooKeeper registry bridge failed; reloading")
                reconciler.reload()
            else:
                logged = ""
                continue
            await asyncio.sleep(_RETRY_S)
            reconciler.wakeup.set()


def _prefixes(keys: Keys, services_path: str) -> list[bytes]:
    """Returns the key prefixes of the nodes that concern the bridge: the directories and instances
    of both layouts, and the ancestors of the services, whose deletion can unblock a node."""
    prefixes = [
        keys.descendants(services_path, 1),
        keys.descendants(services_path, 2),
        keys.descendants(DUBBO_PATH, 3),
    ]
    path = services_path.rstrip("/") or "/"
    while path != "/":
        prefixes.append(keys.node(path))
        path = parent_of(path)
    return prefixes
