"""What an answer depends on. A cached response is valid until one of its dependencies changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeAlias

from kvstore.model.names import NODES_PREFIX

if TYPE_CHECKING:
    from kvstore.model.names import ServiceName
    from kvstore.registry.catalog import Catalog


Dependency: TypeAlias = "ServiceName | ExternalDependency | CombinedDependency | None"
"""None means the whole store."""


class ExternalDependency(Protocol):
    """Data from outside the catalog, such as a service in another datacenter."""

    def current_version(self) -> int:
        """Returns a number that changes with the data. Called for every use of the answer."""


class CombinedDependency:
    """Marks an answer as depending on everything in `rest`."""

    __slots__ = ("rest",)

    def __init__(self, *rest: Dependency) -> None:
        self.rest = rest


class NodesDependency(CombinedDependency):
    """Marks an answer as depending on all Consul node records, in addition to `rest`."""

    __slots__ = ()


class NamedNodesDependency(CombinedDependency):
    """Marks an answer as depending on the records of some Consul nodes, in addition to `rest`."""

    __slots__ = ("_checked_at", "_records", "_version", "names")

    def __init__(self, *rest: Dependency) -> None:
        super().__init__(*rest)
        self.names: list[str] = []
        """The lowercase node names, complete before the first call of `version`."""
        self._records: list[tuple[bytes, bytes] | None] = []
        self._checked_at: int | None = None
        self._version = 0

    def version(self, catalog: Catalog) -> int:
        """Returns a number that increases if one of the records has changed since the last call."""
        if self._checked_at != catalog.table(NODES_PREFIX).version:
            self._checked_at = catalog.table(NODES_PREFIX).version
            records = list(map(catalog.table(NODES_PREFIX).by_name.get, self.names))
            if records != self._records:
                self._records = records
                self._version += 1
        return self._version


def named_nodes(basis: Dependency) -> int:
    """Returns the number of node names that a dependency holds."""
    if not isinstance(basis, CombinedDependency):
        return 0
    own = len(basis.names) if isinstance(basis, NamedNodesDependency) else 0
    return own + sum(map(named_nodes, basis.rest))
