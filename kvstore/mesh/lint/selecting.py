"""Finds instances by their labels, without a look at all of them.

A company has a policy for each service. If each were held against every instance, a thousand
services would keep a member busy for many seconds at each `mesh apply`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

from kvstore.mesh.shapes import Labels, fits, fitting_labels
from kvstore.mesh.workloads import Workload

__all__ = ("Selectable",)


class Selectable:
    """Some instances, among which selectors choose."""

    def __init__(self, workloads: Iterable[Workload]) -> None:
        self.workloads = tuple(workloads)

    def matching(self, labels: Labels) -> tuple[Workload, ...]:
        """Returns the instances that carry all these labels, in their order."""
        if not labels:
            return self.workloads
        fewest = min((self.by(name).get(value, ()) for name, value in labels.items()), key=len)
        return tuple(each for each in fewest if fits(labels, each.labels))

    def by(self, label: str) -> Mapping[str, Sequence[Workload]]:
        """Returns the instances that have this label, by its value."""
        return self._index.get(label, {})

    @cached_property
    def _index(self) -> dict[str, dict[str, list[Workload]]]:
        index: dict[str, dict[str, list[Workload]]] = {}
        for workload in self.workloads:
            for name, value in fitting_labels(workload.labels):
                index.setdefault(name, {}).setdefault(value, []).append(workload)
        return index
