"""I13 (openraft): purged ≤ snapshot ≤ applied ≤ committed ≤ last, and applied ≤ durable."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.durable import durable_logs
from tests.sim.tracking.internals import is_frozen, log_of, purged_index, snapshot_indexes, state_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("IndexesInOrder",)


class IndexesInOrder(Invariant):
    """Skips the checks that do not hold between accepting a snapshot and installing it, when the
    log is ahead of the state."""

    number = "I13"
    title = "purged ≤ snapshot ≤ applied ≤ committed ≤ last, and applied ≤ durable, on every node."
    source = "openraft"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._durable = durable_logs(world)
        self._now: dict[str, tuple[int, int, int, int]] = {}
        self._purged: dict[str, int] = {}
        self._newest: dict[str, int] = {}
        """The highest index of any snapshot that was seen on each host."""

    def started(self, p: Process) -> None:
        self._durable.begin(p)
        self._now.pop(p.name, None)
        self._purged.pop(p.name, None)

    def stopped(self, p: Process, why: str) -> None:
        self._durable.end(p)

    def changed(self, p: Process) -> None:
        log = log_of(p)
        applied = p.machine.applied_index
        now = (log.floor_index, applied, log.commit, log.last_index)
        if now == self._now.get(p.name):
            return
        self._now[p.name] = now
        if applied > log.commit:
            raise self.violated(f"{p.name} applied {applied}, but only {log.commit} is committed")
        if log.commit > log.last_index:
            raise self.violated(
                f"{p.name} has commit index {log.commit}, but its log ends at {log.last_index}"
            )
        if state_of(p).pending_snapshot is None:
            self._check_settled(p, log.floor_index, applied)

    def _may_have_lost_snapshots(self, p: Process) -> bool:
        """Returns whether the host has taken no snapshot since one was damaged."""
        return self._newest.get(p.name, 0) <= p.disk.damaged_snapshot_index

    def _check_settled(self, p: Process, base: int, applied: int) -> None:
        if base > applied:
            raise self.violated(f"{p.name} dropped entries up to {base}, but applied {applied}")
        purged = purged_index(p)
        if purged != self._purged.get(p.name):
            self._purged[p.name] = purged
            self._newest[p.name] = max((self._newest.get(p.name, 0), *snapshot_indexes(p)))
            # A snapshot that was received but not installed may be ahead of the state.
            covering = [index for index in snapshot_indexes(p) if purged <= index <= applied]
            if purged and not (covering or is_frozen(p) or self._may_have_lost_snapshots(p)):
                raise self.violated(
                    f"{p.name} purged its log to {purged} and has applied {applied}, but has no "
                    f"snapshot in between: {snapshot_indexes(p)}"
                )
        durable = self._durable.of(p)
        if durable is not None and applied > durable.last:
            raise self.violated(
                f"{p.name} applied {applied}, but its durable log ends at {durable.last}"
            )
