"""Limits a watch's final events to the instances that it has reported. Does no I/O.

After a watch resumes or misses changes, the member cannot tell exactly what the watch has reported,
so it sends the removal of every instance that it may have.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvstore.client.registry.results import Update
from kvstore.client.registry.values import InstanceEvent, InstanceName

__all__ = ("ReportedInstances",)

_NAMES_MAX: Final = 200_000
"""Beyond this many instances, every final event is passed on. A name stays for good if its final
event never arrives, as after a restore from a backup."""


class ReportedInstances:
    """The instances that a watch has reported and whose final event is still to come."""

    def __init__(self, *, resumes: bool) -> None:
        """With `resumes`, the application continues an earlier watch, whose instances are
        unknown."""
        self._names: set[InstanceName] | None = None if resumes else set()

    def filter(self, update: Update) -> Update:
        """Returns the update without the final events of instances that were not reported. If that
        leaves nothing, the result is a progress notification."""
        names = self._names
        if names is None:
            return update
        events = tuple(event for event in update.events if _record(names, event))
        names.update(instance.name for instance in update.snapshot)
        if len(names) > _NAMES_MAX:
            self._names = None
        if len(events) == len(update.events):
            return update
        return replace(update, events=events, is_progress=not (events or update.is_snapshot))


def _record(names: set[InstanceName], event: InstanceEvent) -> bool:
    """Updates the reported names, and returns whether the event is to be delivered."""
    name = event.instance.name
    if not event.is_final:
        names.add(name)
        return True
    was_reported = name in names
    names.discard(name)
    return was_reported
