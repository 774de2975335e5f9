"""What both directions of the registry bridge share: tree access, scheduling and batch sizes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

from kvstore.api.member import MemberApi
from kvstore.api.registry import RegistryApi
from kvstore.api.store import StoreApi
from kvstore.extensions.zookeeper.bridge.access import BridgeAccess
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.model.fields import InstanceName
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import PUBLISHED_ACL, PUBLISHED_VERSION, Znode

_SLICE_ITEMS: Final = 100
"""The nodes or instances that are processed without yielding to the event loop."""
BATCH_BYTES: Final = 256 * 1024
"""The data size after which a log entry takes no more."""


class BridgeContext(NamedTuple):
    """The dependencies of the bridge."""

    store: StoreApi
    registry: RegistryApi
    member: MemberApi
    tree: Tree
    services_path: str
    permissions: Callable[[], BridgeAccess]
    """Returns the current permissions. If they have changed, it first schedules a reload."""
    indexed_revision: Callable[[], int]
    """Returns the revision up to which the changed nodes have been scheduled."""
    wait_scheduled: Callable[[], Awaitable[None]]
    """Waits until every change that this member has applied has been scheduled."""

    async def get_nodes(self, paths: Iterable[str]) -> dict[str, Znode | None]:
        """Reads nodes at one revision."""
        return await self.tree.read(lambda view: {path: view.get(path) for path in paths})

    async def children(self, path: str) -> list[str]:
        """Lists the paths of a node's children, even if the node itself is missing."""
        return [f"{path}/{name}" for name in await self.tree.scan(lambda tree: tree.children(path))]

    async def deletable_leaf(self, path: str) -> str:
        """Returns the first node without children at or below a path, and resets its counters.

        Keys from the etcd API that are not valid nodes would otherwise prevent its deletion.
        """
        while children := await self.children(path):
            path = children[0]
        request = DeleteRangeRequest(key=self.tree.keys.counters(path))
        await self.store.write(request, MEMBER)
        return path

    async def instance_paths(self) -> list[str]:
        """Lists the nodes in Curator's layout."""

        def reading(tree: TreeView) -> Job[list[str]]:
            parents = yield from _children(tree, self.services_path)
            paths: list[str] = []
            for parent in parents:
                paths += yield from _children(tree, parent)
                yield
            return paths

        return await self.tree.scan(reading)


class Reconciler:
    """The scheduling state of one direction of the bridge."""

    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self._registry = context.registry
        self.wakeup = asyncio.Event()
        self._stale = False
        self._dirty_paths: set[str] = set()
        self._dirty_names: set[InstanceName] = set()

    def reload(self) -> None:
        """Schedules a new evaluation of all nodes and instances, because the rules have changed."""
        self._stale = True
        self.wakeup.set()

    def _schedule(self, paths: Iterable[str]) -> None:
        self._dirty_paths.update(paths)
        self.wakeup.set()


def _children(tree: TreeView, path: str) -> Job[list[str]]:
    if tree.get(path) is None:
        return []
    names = yield from tree.children(path)
    return [f"{path.rstrip('/')}/{name}" for name in names]


def is_published(node: Znode) -> bool:
    """Returns whether the bridge created the node for an instance of another API."""
    return node.acl == PUBLISHED_ACL and node.stat.version >= PUBLISHED_VERSION


def is_imported(entry: CatalogEntry) -> bool:
    """Returns whether `service import` copied the instance. The application's own registration
    replaces such a copy."""
    return (
        not entry.lease and entry.instance is not None and "imported_from" in entry.instance.extra
    )


def take[T](items: set[T]) -> list[T]:
    """Removes and returns one batch."""
    return [items.pop() for _ in range(min(len(items), _SLICE_ITEMS))]
