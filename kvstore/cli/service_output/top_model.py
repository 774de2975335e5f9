"""The data model of `service top`: instances by service, and recent changes. Performs no I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvstore.client.registry.results import Update
from kvstore.client.registry.values import Instance, InstanceEvent, ServiceName, Status
from kvstore.model.routability import routable

CHANGES_MAX: Final = 200
"""Number of recent changes to retain."""


class ServiceRow(NamedTuple):
    """Instance counts of one service."""

    name: ServiceName
    instances: int
    routable: int
    stale: int
    by_status: Mapping[Status, int]
    changed_ms: int
    """Time of the latest instance change, or 0 if it is unknown or there are no instances."""
    routable_stale: int = 0
    """Stale instances that still receive traffic."""


class TopModel:
    """The registry state built from a watch's updates."""

    def __init__(self) -> None:
        self._services: dict[ServiceName, dict[str, Instance]] = {}
        self._rows: dict[ServiceName, ServiceRow] = {}
        self.changes: deque[tuple[int, InstanceEvent]] = deque(maxlen=CHANGES_MAX)
        """Recent events with the time they were received (Unix ms), oldest first."""
        self.revision = 0
        self.no_leader = False
        """Whether the serving member has no leader, so that its data may be stale."""
        self.loaded = False
        """Whether the first update has been received."""

    def apply(self, update: Update, now_ms: int) -> None:
        self.loaded = True
        self.revision = max(self.revision, update.revision)
        self.no_leader = update.header.no_leader
        if update.is_snapshot:
            self._services.clear()
            self._rows.clear()
            for each in update.snapshot:
                self._services.setdefault(each.name.of, {})[each.id] = each
        for event in update.events:
            self.changes.append((now_ms, event))
            name = event.instance.name.of
            self._rows.pop(name, None)
            instances = self._services.setdefault(name, {})
            if not event.left:
                instances[event.instance.id] = event.instance
            else:
                instances.pop(event.instance.id, None)
                if not instances:
                    del self._services[name]

    def instances(self, name: ServiceName) -> list[Instance]:
        """Returns a service's instances, sorted by ID."""
        return sorted(self._services.get(name, {}).values(), key=lambda each: each.id)

    def rows(self) -> list[ServiceRow]:
        """Returns a row per service. Rows are cached until the service changes."""
        for name in self._services.keys() - self._rows.keys():
            self._rows[name] = _summarize(name, self._services[name])
        return list(self._rows.values())


def _summarize(name: ServiceName, instances: Mapping[str, Instance]) -> ServiceRow:
    serving = routable([each for each in instances.values() if each.routable])
    return ServiceRow(
        name,
        len(instances),
        len(serving),
        sum(each.stale for each in instances.values()),
        Counter(each.status for each in instances.values()),
        max((each.changed_at_ms for each in instances.values()), default=0),
        sum(each.stale for each in serving),
    )
