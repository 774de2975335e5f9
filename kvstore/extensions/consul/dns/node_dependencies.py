"""Invalidates cached DNS answers when the node records that they use change."""

from __future__ import annotations

from typing import Final

from kvstore.frontends.dns.dependencies import CombinedDependency, Dependency, Tables
from kvstore.model.names import NODES_PREFIX

NODE_BYTES: Final = 20
"""Approximate memory for each node that an answer depends on."""


class NodesDependency(CombinedDependency):
    """Marks an answer as depending on all node records, in addition to `rest`."""

    __slots__ = ()

    def version(self, catalog: Tables) -> int:
        return catalog.table(NODES_PREFIX).version


class NamedNodesDependency(CombinedDependency):
    """Marks an answer as depending on the records of some nodes, in addition to `rest`."""

    __slots__ = ("_checked_at", "_records", "_version", "names")

    def __init__(self, *rest: Dependency) -> None:
        super().__init__(*rest)
        self.names: list[str] = []
        """The lowercase node names, complete before the first call of `version`."""
        self._records: list[tuple[bytes, bytes] | None] = []
        self._checked_at: int | None = None
        self._version = 0

    def version(self, catalog: Tables) -> int:
        """Returns a number that increases if one of the records has changed since the last call."""
        if self._checked_at != catalog.table(NODES_PREFIX).version:
            self._checked_at = catalog.table(NODES_PREFIX).version
            records = list(map(catalog.table(NODES_PREFIX).by_name.get, self.names))
            if records != self._records:
                self._records = records
                self._version += 1
        return self._version

    def size_bytes(self) -> int:
        return NODE_BYTES * len(self.names) + super().size_bytes()
