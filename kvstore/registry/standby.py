"""Tracks which instances are on standby, for watches that omit them.

A change to one instance can put others on standby or end it. Running totals per service detect
that, so all other changes cost the same regardless of the size of the service.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName
from kvstore.model.routability import Capacity, StandbyRule
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta
from kvstore.registry.selection import Selection


class RuleChange(NamedTuple):
    """A service's standby rule before and after a batch of changes."""

    before: StandbyRule
    after: StandbyRule


class StandbyTracker:
    """Tracks the standby rule of each service for one selection."""

    def __init__(self, catalog: Catalog, selection: Selection) -> None:
        self._catalog = catalog
        self._selection = selection
        self._capacities: dict[ServiceName, Capacity] = {}

    def clear(self) -> None:
        """Discards the totals after the catalog was reloaded."""
        self._capacities.clear()

    def healthy(self, entry: CatalogEntry | None) -> Instance | None:
        """Returns the entry's instance if it is healthy and matches the selection."""
        instance = None if entry is None else entry.instance
        return instance if instance is not None and self._selection.takes(instance) else None

    def advance(self, service: ServiceName, deltas: Sequence[Delta]) -> RuleChange:
        """Accounts for all changes of a service since the last call; the catalog has them."""
        capacity = self._capacities.pop(service, None)
        if capacity is None:
            capacity = Capacity()
            for entry in self._catalog.entries(service):
                self._add(capacity, entry, 1)
            self._apply(capacity, deltas, -1)
        before = capacity.rule()
        self._apply(capacity, deltas, 1)
        if self._catalog.service(service) is not None:
            self._capacities[service] = capacity
        return RuleChange(before, capacity.rule())

    def _apply(self, capacity: Capacity, deltas: Sequence[Delta], direction: int) -> None:
        for delta in deltas:
            self._add(capacity, delta.before, -direction)
            self._add(capacity, delta.after, direction)

    def _add(self, capacity: Capacity, entry: CatalogEntry | None, count: int) -> None:
        instance = self.healthy(entry)
        if instance is not None:
            capacity.add(instance, count)
