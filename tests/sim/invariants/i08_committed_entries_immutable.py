"""I8 (openraft): a committed entry is identical on all nodes and never changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("CommittedEntriesImmutable",)


class CommittedEntriesImmutable(Invariant):
    """Checks new commits immediately, the whole log at startup, and one older entry per step."""

    number = "I8"
    title = "A committed entry is identical on all nodes and never changes."
    source = "openraft"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._committed = committed_log_of(world)

    def started(self, p: Process) -> None:
        self._committed.reset(p)
        self.changed(p)

    def changed(self, p: Process) -> None:
        committed = self._committed
        committed.record_commits(p)
        committed.probe(p)
        self._raise_on_conflict()

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._committed.record_applied(p, entries)
        self._raise_on_conflict()

    def _raise_on_conflict(self) -> None:
        conflict = self._committed.conflict
        if conflict is not None:
            actual, expected = conflict.actual, conflict.expected
            raise self.violated(
                f"{conflict.process} has committed entry {actual.index} of term {actual.term} "
                f"({actual.data[:40]!r}), but it was committed with term {expected.term} "
                f"({expected.data[:40]!r})"
            )
