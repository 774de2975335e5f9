"""I24 (etcd): a read at any revision in [compact, current] returns the state at that revision.

Reads below the compact revision fail as *compacted*, and reads above the current one as *future*.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.errors import COMPACTED, FUTURE_REVISION
from tests.sim.checks.observer import Invariant
from tests.sim.prng import Prng
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.store_reads import pairs_at, read_error_at, running

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("StableHistoricalReads",)

_SAMPLES = 8
"""The number of past revisions sampled per process and phase, in addition to both ends."""


class StableHistoricalReads(Invariant):
    """Checks sampled revisions on every running process at the end of each phase."""

    number = "I24"
    title = (
        "On every node, a read at revision r in [compact, current] equals the model's state at r; "
        "earlier revisions fail as compacted, later ones as future."
    )
    source = "etcd"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def phase_ended(self, name: str) -> None:
        canon = self._canon
        for p in running(self.world.processes):
            if p.machine.applied_index not in canon.outcomes:
                continue
            self._check(p, self._sampled(p, name))

    def _sampled(self, p: Process, name: str) -> list[int]:
        low, high = max(p.machine.compact_revision, 1), p.machine.revision
        prng: Prng = self.world.prng.fork(f"I24 {name} {p.name}")
        some = [prng.between(low, high) for _ in range(_SAMPLES)] if high > low else []
        return sorted({low, high, *some})

    def _check(self, p: Process, revisions: list[int]) -> None:
        canon = self._canon
        for revision in revisions:
            actual, expected = pairs_at(p, revision), canon.state_at(revision)
            if actual != expected:
                keys = sorted(
                    key for key in {*actual, *expected} if actual.get(key) != expected.get(key)
                )
                raise self.violated(
                    f"{p.name} at revision {revision} (compacted to {p.machine.compact_revision}, "
                    f"now {p.machine.revision}): {keys[0]!r} is {actual.get(keys[0])}, expected "
                    f"{expected.get(keys[0])}; {len(keys)} keys differ"
                )
        compact, current = p.machine.compact_revision, p.machine.revision
        if compact > 1 and read_error_at(p, compact - 1) != COMPACTED:
            raise self.violated(
                f"{p.name} served a read at revision {compact - 1}, below its compact revision "
                f"{compact}"
            )
        if read_error_at(p, current + 1) != FUTURE_REVISION:
            raise self.violated(
                f"{p.name} served a read at revision {current + 1}, above its current revision "
                f"{current}"
            )
