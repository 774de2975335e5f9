"""Gives each instance that a watch has reported exactly one final event. Does no I/O.

After a watch resumes or misses changes, the member cannot tell exactly what the watch has reported,
so it sends the removal of every instance that it may have. If its history lacks removals, it names
the instances that remain instead.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvstore.client.registry.results import Update
from kvstore.client.registry.values import Instance, InstanceEvent, InstanceName, Reason

__all__ = ("GONE", "ReportedInstances")

GONE: Final = Reason("gone", "removed while the watch was interrupted, or no longer readable")
"""The reason for a removal that only a later snapshot shows."""
_INSTANCES_MAX: Final = 200_000
"""Beyond this many instances, they are discarded and every final event is passed on. Members of
version 1.1.0 omit final events, so their instances would accumulate."""


class ReportedInstances:
    """The instances that a watch has reported and whose final event is still to come."""

    def __init__(self, *, resumes: bool) -> None:
        """With `resumes`, the application continues an earlier watch, whose instances are
        unknown."""
        self._instances: dict[InstanceName, Instance] = {}
        self._has_unknown = resumes

    def filter(self, update: Update) -> Update:
        """Returns the update with the final events of exactly the instances that were reported. If
        that leaves nothing, the result is a progress notification."""
        events = (*filter(self._record, update.events), *self._remove_missing(update))
        self._instances.update((instance.name, instance) for instance in update.snapshot)
        if len(self._instances) > _INSTANCES_MAX:
            self._instances.clear()
            self._has_unknown = True
        if events == update.events:
            return update
        return replace(update, events=events, is_progress=not (events or update.is_snapshot))

    def _record(self, event: InstanceEvent) -> bool:
        """Updates the reported instances, and returns whether the event is to be delivered."""
        name = event.instance.name
        if not event.is_final:
            self._instances[name] = event.instance
            return True
        return self._instances.pop(name, None) is not None or self._has_unknown

    def _remove_missing(self, update: Update) -> list[InstanceEvent]:
        """Returns the final events of the instances that are gone although the member sent none."""
        if update.unselected is None:
            return []
        registered = {*update.unselected, *(instance.name for instance in update.snapshot)}
        missing = [name for name in self._instances if name not in registered]
        return [
            InstanceEvent("deregistered", GONE, update.revision, instance, left=True)
            for instance in map(self._instances.pop, missing)
        ]
