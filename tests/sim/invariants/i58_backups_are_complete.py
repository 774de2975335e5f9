"""I58: a backup contains every write that was acknowledged before it was requested."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from tests.linear.history import Operation, Outcome
from tests.linear.revision_check import writes
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.workloads.backups import Backup
    from tests.sim.world import World

__all__ = ("BackupsAreComplete",)


class BackupsAreComplete(Invariant):
    """Compares each backup with the acknowledged writes, and with the history at its index."""

    number = "I58"
    title = (
        "A backup is a state of the cluster's history. Unless it comes with a warning, it contains "
        "every write that was acknowledged before it was requested."
    )
    source = "docs/how-to/backup-and-restore.md"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._acknowledged = [(-1, 1)]
        """(time, the highest revision acknowledged by then), ascending."""

    def completed(self, op: Operation) -> None:
        if op.outcome is Outcome.OK and writes(op.request, op.response):
            revision = max(op.response.revision, self._acknowledged[-1][1])
            self._acknowledged.append((self.world.now_ns, revision))

    def backup_saved(self, p: Process, backup: Backup) -> None:
        subject = f"the backup of {p.name} at entry {backup.index}, revision {backup.revision},"
        _, floor = self._acknowledged[bisect_left(self._acknowledged, (backup.requested_ns, 0)) - 1]
        if not backup.index:
            raise self.violated(f"{subject} is the empty store of a member that has not caught up")
        if backup.revision < floor and not backup.warning:
            raise self.violated(f"{subject} has no warning and lacks acknowledged revision {floor}")
        revision = self._canon.revision_at(backup.index)
        if revision is None:
            return
        if (backup.revision, backup.pairs) != (revision, self._canon.state_at(revision)):
            raise self.violated(f"{subject} differs from the history at revision {revision}")
        if self._canon.leases_at(backup.index) not in (None, backup.leases):
            raise self.violated(f"{subject} has different leases than the history at that entry")
