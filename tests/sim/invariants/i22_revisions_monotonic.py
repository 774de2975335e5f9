"""I22 (etcd #17780): the revision and compact revision never decrease on a node.

After a restart or snapshot, both must equal the other members' values at the same applied index.
They must therefore be persisted, not derived from the remaining keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("MonotonicRevisions",)


class MonotonicRevisions(Invariant):
    """Tracks both revisions per process, and their first observed values per index."""

    number = "I22"
    title = (
        "Revision and compact revision never decrease on a node, across restart, restore, "
        "compaction, defragment."
    )
    source = "etcd #17780"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._now: dict[str, tuple[int, int]] = {}
        self._at: dict[int, tuple[int, int]] = {}
        """The (revision, compact revision) at each applied index."""

    def started(self, p: Process) -> None:
        self._now.pop(p.name, None)
        self._compare(p, "restarted")

    def installed(self, p: Process, index: int, term: int) -> None:
        self._compare(p, "installed a snapshot")

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._compare(p, "applied entries")

    def _compare(self, p: Process, action: str) -> None:
        machine = p.machine
        index, now = machine.applied_index, (machine.revision, machine.compact_revision)
        expected = self._at.setdefault(index, now)
        if expected != now:
            raise self.violated(
                f"{p.name} {action}: at entry {index} it has revision {now[0]} and compact "
                f"revision {now[1]}, others had {expected[0]} and {expected[1]}"
            )
        revision = self._canon.revision_at(index)
        if revision is not None and revision != now[0]:
            raise self.violated(
                f"{p.name} {action}: at entry {index} it has revision {now[0]}, others {revision}"
            )

    def changed(self, p: Process) -> None:
        machine = p.machine
        now = (machine.revision, machine.compact_revision)
        before = self._now.get(p.name)
        if now == before:
            return
        self._now[p.name] = now
        if before is not None and (now[0] < before[0] or now[1] < before[1]):
            raise self.violated(
                f"{p.name} regressed from revision {before[0]}, compact revision {before[1]} to "
                f"{now[0]}, {now[1]}"
            )
