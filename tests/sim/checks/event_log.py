"""The cluster's event log: the changes of each revision, as first applied.

Every process that applies the same revision later must make the same changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from kvstore.pb import kv_pb2
from tests.linear.history import KV, Event
from tests.sim.checks.observer import ViolationError

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("EventLog",)


class EventLog:
    """Changes by revision. `events` is the reference against which client histories are checked."""

    def __init__(self, world: World) -> None:
        self.events: list[tuple[int, tuple[Event, ...]]] = []
        self.complete = True
        """False if a revision was compacted before it could be recorded."""
        self._world = world
        self._raw: dict[int, list[tuple[int, bytes, bytes]]] = {}
        self._live: dict[bytes, KV] = {}
        self._last = 1

    @property
    def revision(self) -> int:
        """The latest recorded revision."""
        return self._last

    def record(self, process_name: str, changes: Iterable[Any]) -> None:
        """Records or verifies applied changes, which must be complete revisions in order."""
        by_revision: dict[int, list[tuple[int, bytes, bytes]]] = {}
        for change in changes:
            by_revision.setdefault(change.revision, []).append((change.kind, change.key, change.kv))
        for revision, raw in by_revision.items():
            expected = self._raw.get(revision)
            if expected is None:
                self._append(revision, raw)
            elif expected != raw:
                self._world.violate(
                    ViolationError(
                        "I28",
                        f"{process_name} applied different changes at revision {revision}: got "
                        f"{raw}, expected {expected}",
                    )
                )

    def inherit(self, earlier: EventLog, revision: int) -> None:
        """Copies the history of an earlier cluster up to `revision`."""
        for number, raw in earlier._raw.items():
            if number <= revision:
                self._append(number, raw)

    def catch_up(self, process_name: str, machine: Any) -> None:
        """Records the revisions that a restarted process applied just before it crashed."""
        if machine.revision <= self._last:
            return
        view = machine.view()
        try:
            if view.compact_revision > self._last + 1:
                self.complete = False
            else:
                self.record(process_name, list(view.changes(self._last + 1, machine.revision + 1)))
        finally:
            view.close()

    def _append(self, revision: int, raw: list[tuple[int, bytes, bytes]]) -> None:
        if revision != self._last + 1:
            self.complete = False
        self._raw[revision] = raw
        self._last = max(self._last, revision)
        events = []
        for kind, key, encoded in raw:
            before = self._live.pop(key, None)
            if kind == kv_pb2.Event.DELETE:
                events.append(Event("delete", KV(key, b"", 0, revision, 0), before))
                continue
            kv = kv_pb2.KeyValue.FromString(encoded)
            now = KV(key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            self._live[key] = now
            events.append(Event("put", now, before))
        self.events.append((revision, tuple(events)))
