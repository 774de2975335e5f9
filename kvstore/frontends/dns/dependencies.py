"""What an answer depends on. A cached response is valid until one of its dependencies changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from kvstore.model.names import ServiceName
    from kvstore.registry.catalog_tables import KeyTable


type Dependency = "ServiceName | ExternalDependency | CombinedDependency | None"
"""None means the whole store."""


class ExternalDependency(Protocol):
    """Data from outside the catalog, such as a service in another datacenter."""

    def current_version(self) -> int:
        """Returns a number that changes with the data. Called for every use of the answer."""


class Tables(Protocol):
    """The part of the catalog that a dependency can read."""

    def table(self, prefix: bytes) -> KeyTable:
        """Returns the keys of a declared table."""


class CombinedDependency:
    """Marks an answer as depending on everything in `rest`. A subclass can add catalog data."""

    __slots__ = ("rest",)

    def __init__(self, *rest: Dependency) -> None:
        self.rest = rest

    def version(self, catalog: Tables) -> int:
        """Returns a number that changes with the data that a subclass adds."""
        return 0

    def size_bytes(self) -> int:
        """Returns the approximate memory of what subclasses hold, including those in `rest`."""
        return sum(each.size_bytes() for each in self.rest if isinstance(each, CombinedDependency))
