"""Decides how the instances that self-preservation holds are marked. Performs no I/O.

Stale instances are on standby while the others have enough capacity, and receive traffic otherwise
(see `kvstore.model.routability`). Any loss of capacity would therefore return those on standby to
service. Only a heartbeat may do that, so:

1. A held instance that is on standby, or would be if it were stale, is marked DOWN.
2. An instance is not marked DOWN in favor of instances whose own heartbeats are late. It stays
   unmarked until they have either sent one or missed it. Otherwise, in an outage that affects all
   instances, rule 1 would mark them DOWN one after the other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from kvstore.model.instances import Instance
from kvstore.model.routability import Capacity


class _Candidate(NamedTuple):
    weight: int
    stale: bool


class HeldInstances:
    """The marks of one service's held instances, which are identified by their lease IDs."""

    def __init__(self) -> None:
        self._unmarked: dict[int, float] = {}
        """When the hold began for each instance that may not be marked stale yet, oldest first."""
        self._marked: set[int] = set()
        """The instances that are stale, or about to be written as stale."""
        self._down: set[int] = set()
        """The instances that are DOWN because of rule 1, or about to be written as DOWN."""
        self.needs_review = False
        """Whether `review` has work left. The caller sets this when the service changes."""

    def add(self, leases: Iterable[int], now: float) -> None:
        """Records instances that self-preservation has started to hold."""
        self._unmarked.update(dict.fromkeys(leases, now))
        self.needs_review = True

    def discard(self, leases: Iterable[int]) -> None:
        """Records instances that are no longer held."""
        for lease in leases:
            self._unmarked.pop(lease, None)
            self._marked.discard(lease)
            self._down.discard(lease)

    def is_unmarked(self, lease: int) -> bool:
        """Returns whether nothing may be written about a held instance yet."""
        return lease in self._unmarked

    def is_down(self, lease: int) -> bool:
        """Returns whether a held instance must be DOWN instead of stale."""
        return lease in self._down

    def review(
        self,
        healthy: Iterable[tuple[int, Instance]],
        is_late: Callable[[int, float], bool],
    ) -> list[int]:
        """Returns the instances that may now be written.

        `healthy` has the lease and the stored state of each instance whose status is routable.
        `is_late(lease, time)` returns whether an instance's next heartbeat was late at that time.
        """
        instances = list(healthy)
        if any(self._awaits_write(lease, instance) for lease, instance in instances):
            return []
        if Capacity(instance for _, instance in instances).rule().stale:
            on_standby = [
                lease
                for lease, instance in instances
                if instance.stale and (lease in self._marked or lease in self._unmarked)
            ]
            if on_standby:
                return self._mark_down(on_standby)
        if self._unmarked and _has_standby(instances, self.is_unmarked):
            since = next(iter(self._unmarked.values()))
            is_replaceable = _has_standby(
                instances, lambda lease: self.is_unmarked(lease) or is_late(lease, since)
            )
            return self._mark_down(list(self._unmarked)) if is_replaceable else []
        marked = list(self._unmarked)
        self._unmarked.clear()
        self._marked.update(marked)
        self.needs_review = bool(marked)
        return marked

    def _mark_down(self, leases: list[int]) -> list[int]:
        self.discard(leases)
        self._down.update(leases)
        return leases

    def _awaits_write(self, lease: int, instance: Instance) -> bool:
        if lease in self._down:
            return not instance.silent
        return lease in self._marked and not (instance.stale or instance.silent)


def _has_standby(instances: list[tuple[int, Instance]], is_stale: Callable[[int], bool]) -> bool:
    """Returns whether stale instances would be on standby if these were stale too."""
    candidates = (
        _Candidate(instance.weight, instance.stale or is_stale(lease))
        for lease, instance in instances
    )
    return Capacity(candidates).rule().stale
