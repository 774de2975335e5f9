"""I20 (reliability R12): reads do not depend on clocks.

The product has no lease-based reads (see raft/node.py). This invariant checks the property that
faulty ones would break: linearizable reads are monotonic in true time across all members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import Operation, Outcome, Range
from tests.sim.checks.observer import Invariant
from tests.sim.invariants.i18_reads_see_acknowledged_writes import only_reads

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("MonotonicReads",)


class MonotonicReads(Invariant):
    """Compares reads with earlier reads. I18 compares them with writes."""

    number = "I20"
    title = "Linearizable reads are monotonic in true time across all members."
    source = "reliability R12"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._seen = 0
        self._floor: dict[tuple[int, int], int] = {}

    def invoked(self, op: Operation) -> None:
        request = op.request
        if only_reads(request) and not (isinstance(request, Range) and request.serializable):
            self._floor[(op.client, op.call)] = self._seen

    def completed(self, op: Operation) -> None:
        floor = self._floor.pop((op.client, op.call), None)
        if floor is None or op.outcome is not Outcome.OK or op.response is None:
            return
        revision = op.response.revision
        if revision < floor:
            raise self.violated(
                f"client {op.client} read at revision {revision}, although an earlier completed "
                f"read saw revision {floor}"
            )
        self._seen = max(self._seen, revision)
