"""I8 (openraft): a committed entry is identical on all nodes and never changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.types import Entry
from tests.sim.observer import Invariant
from tests.sim.tracking.witness import witness_of

if TYPE_CHECKING:
    from kvstore.store.machine import Result
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("CommittedForEver",)


class CommittedForEver(Invariant):
    """Checks new commits immediately, the whole log at startup, and one older entry per step."""

    number = "I8"
    title = "A committed entry is identical on all nodes and never changes."
    source = "openraft"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._witness = witness_of(world)

    def started(self, p: Process) -> None:
        self._witness.forget(p)
        self.changed(p)

    def changed(self, p: Process) -> None:
        witness = self._witness
        witness.follow(p)
        witness.probe(p)
        self._object()

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        self._witness.take(p, entries)
        self._object()

    def _object(self) -> None:
        conflict = self._witness.conflict
        if conflict is not None:
            found, known = conflict.found, conflict.known
            raise self.violated(
                f"{conflict.process} has committed entry {found.index} of term {found.term} "
                f"({found.data[:40]!r}), but it was committed with term {known.term} "
                f"({known.data[:40]!r})"
            )
