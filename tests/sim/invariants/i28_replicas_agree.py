"""I28 (etcd #18667, #14571): members at the same applied index have the same state and results.

Each entry's result and store changes are compared with those of the first process that applied it.
The full state is hashed only after a snapshot install, at startup and at the end of a phase.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.pb.rpc_pb2 import CORRUPT
from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.internals import is_committing
from tests.sim.tracking.store_reads import running, state_hash

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("ReplicasAgree",)


class ReplicasAgree(Invariant):
    """Skips members with an active CORRUPT alarm, which are known to differ (I29)."""

    number = "I28"
    title = (
        "Same applied index ⇒ same state hash, outcome and error for each entry on all nodes, "
        "regardless of compaction progress, clock or auth cache."
    )
    source = "etcd #18667, #14571"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._hashes: dict[int, tuple[int, str]] = {}

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            if item.first:
                continue
            canon, result = item.canon, item.result
            actual = (result.revision, result.error, result.conf_valid)
            expected = (canon.revision, canon.error, canon.conf_valid)
            if item.entry != canon.entry:
                raise self.violated(
                    f"{p.name} and {canon.process} applied different entries at index "
                    f"{item.entry.index}"
                )
            if actual != expected and canon.observed:
                raise self.violated(
                    f"entry {item.entry.index} has (revision, error, valid) {actual} on {p.name}, "
                    f"but {expected} on {canon.process}"
                )
            if item.changes != canon.changes:
                raise self.violated(
                    f"entry {item.entry.index} made changes {item.changes[:3]} on {p.name}, but "
                    f"{canon.changes[:3]} on {canon.process}"
                )

    def started(self, p: Process) -> None:
        self._compare(p)

    def installed(self, p: Process, index: int, term: int) -> None:
        self._compare(p)

    def phase_ended(self, name: str) -> None:
        for p in running(self.world.processes):
            self._compare(p)

    def _compare(self, p: Process) -> None:
        if (p.member_id, CORRUPT) in p.machine.alarms or is_committing(p):
            return
        index, actual = p.machine.applied_index, state_hash(p)
        expected, first = self._hashes.setdefault(index, (actual, p.name))
        if expected != actual:
            raise self.violated(
                f"{p.name} and {first} have both applied entry {index}, but their states hash to "
                f"{actual:08x} and {expected:08x}"
            )
