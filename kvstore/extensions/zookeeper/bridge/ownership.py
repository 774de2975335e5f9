"""Decides which service a path belongs to, and which changes would impersonate it. Performs no I/O.

`SERVICE.NAMESPACE` belongs to that namespace's service, and all nodes in it are its instances. The
other directories belong to the `default` namespace, where clients' nodes and published ones mix.

The port rejects such changes, and the publisher undoes those that arrive through the etcd API or an
older member. The log therefore needs no knowledge of the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Final

from kvstore.extensions.zookeeper.bridge.nodes import BridgeContext, is_imported
from kvstore.extensions.zookeeper.model import curator_names
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.foreign_names import id_of, label_of
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.store.statemachine.znodes.acls import permits
from kvstore.store.statemachine.znodes.types import (
    Create,
    CreateMode,
    Delete,
    Operation,
    Perm,
    SetAcl,
    SetData,
)

_DIRECTORY_MODES: Final = (CreateMode.PERSISTENT, CreateMode.CONTAINER)


class Ownership:
    """The owners of the paths below the services path, as of the member's catalog."""

    def __init__(self, context: BridgeContext, has_node: Callable[[CatalogEntry], bool]) -> None:
        """`has_node` identifies the instances that were registered from nodes."""
        self._registry = context.registry
        self._permissions = context.permissions
        self.has_node = has_node
        self._base = context.services_path.rstrip("/") + "/"

    def namespaced(self, directory: str) -> ServiceName | None:
        """Returns the service outside the `default` namespace that has this directory name."""
        name, _, namespace = directory.partition(".")
        if not namespace or namespace == DEFAULT_NAMESPACE or name != label_of(name):
            return None
        service = ServiceName(namespace, name)
        exists = self._registry.has_namespace(namespace) or self._registry.service(service)
        return service if exists else None

    def is_reserved(self, path: str) -> bool:
        """Returns whether only the bridge may have a node at an instance's path.

        A node does not record its writer, so one user of the tree without permission suffices.
        """
        directory, _, id_ = path.removeprefix(self._base).partition("/")
        service = self._service(directory)
        if not self._permissions().outsiders(service):
            return False
        if service.namespace != DEFAULT_NAMESPACE:
            return True
        name = InstanceName(*service, id_of(id_))
        return self._directory(self._registry.entry(name)) == directory and bool(
            self._permissions().denied_writer(name)
        )

    async def catch_up(self) -> None:
        """Waits until `forbids` reflects every change that was committed before this call."""
        await self._registry.wait_ready()
        await self._registry.catch_up()

    def forbids(self, user: str, operations: Iterable[Operation]) -> bool:
        """Returns whether a user's write must be denied. Without a catalog, it fails closed."""
        below = [each for each in operations if each.path.startswith(self._base)]
        if not below:
            return False
        # A multi can have thousands of operations for one large service.
        directories = cache(self._directories)
        return not self._registry.ready or any(
            self._forbids(user, operation, directories) for operation in below
        )

    def _forbids(
        self, user: str, operation: Operation, directories: Callable[[ServiceName], set[str | None]]
    ) -> bool:
        directory, _, id_ = operation.path.removeprefix(self._base).partition("/")
        service = self._service(directory)
        outsiders = self._permissions().outsiders(service)
        # A published node's ACL does not stop the setData of a super user.
        if not outsiders or not isinstance(operation, Create | Delete | SetAcl | SetData):
            return False
        is_namespaced = service.namespace != DEFAULT_NAMESPACE
        in_use = directory in directories(service)
        if id_ and self.is_reserved(operation.path):
            # Clients' nodes from before the namespace existed can be removed.
            return in_use or isinstance(operation, Create)
        if user not in outsiders or not (in_use or is_namespaced):
            return False
        if id_:
            return isinstance(operation, Create)
        if isinstance(operation, Create):
            # Consumers create a missing directory to watch it, but must not obstruct it.
            is_readable = permits(operation.acl, Perm.READ, ())
            return not (is_readable and operation.flags in _DIRECTORY_MODES)
        return isinstance(operation, SetAcl)

    def _service(self, directory: str) -> ServiceName:
        return self.namespaced(directory) or ServiceName(DEFAULT_NAMESPACE, label_of(directory))

    def _directories(self, service: ServiceName) -> set[str | None]:
        found = self._registry.service(service)
        return set() if found is None else set(map(self._directory, found.entries.values()))

    def _directory(self, entry: CatalogEntry | None) -> str | None:
        """Returns the directory in which an instance has its node whenever it is routable.

        An imported copy does not count, because its application must be able to take over.
        """
        if entry is None or entry.instance is None or self.has_node(entry):
            return None
        if entry.name.namespace == DEFAULT_NAMESPACE and is_imported(entry):
            return None
        return curator_names(entry.instance, self.namespaced)[0]
