"""Label index of workloads.

Large deployments have a policy per service. Checking each against every instance would block a
member for many seconds per `mesh apply` with a thousand services.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

from kvstore.extensions.mesh.common_types import Labels, matchable_labels, matches_labels
from kvstore.extensions.mesh.workloads import Workload


class WorkloadIndex:
    """A set of workloads indexed by label."""

    def __init__(self, workloads: Iterable[Workload]) -> None:
        self.workloads = tuple(workloads)

    def matching(self, labels: Labels) -> tuple[Workload, ...]:
        """Returns the workloads that have all these labels, in their original order."""
        if not labels:
            return self.workloads
        fewest = min((self.by(name).get(value, ()) for name, value in labels.items()), key=len)
        return tuple(each for each in fewest if matches_labels(labels, each.labels))

    def by(self, label: str) -> Mapping[str, Sequence[Workload]]:
        """Returns the workloads that have this label, grouped by its value."""
        return self._index.get(label, {})

    @cached_property
    def _index(self) -> dict[str, dict[str, list[Workload]]]:
        index: dict[str, dict[str, list[Workload]]] = {}
        for workload in self.workloads:
            for name, value in matchable_labels(workload.labels):
                index.setdefault(name, {}).setdefault(value, []).append(workload)
        return index
