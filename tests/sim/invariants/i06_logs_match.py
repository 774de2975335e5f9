"""I6 (thesis §3.5): two logs that share an (index, term) are identical up to that index.

By induction, it suffices to check that each (index, term) has the same content and the same
preceding term in every log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import log_of
from tests.sim.tracking.tails import LogTails

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("LogsMatch",)


class LogsMatch(Invariant):
    """Checks each entry once per log, when it is appended or recovered from disk."""

    number = "I6"
    title = "Two logs that share an (index, term) are identical up to that index."
    source = "thesis §3.5"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._first_seen: dict[tuple[int, int], tuple[Entry, int]] = {}
        self._tails = LogTails()

    def started(self, p: Process) -> None:
        self._tails.reset(p)
        self.changed(p)

    def changed(self, p: Process) -> None:
        update = self._tails.new_entries(p)
        if update is None:
            return
        entries = update[1]
        if not entries:
            return
        before = log_of(p).term_at(entries[0].index - 1)
        if before is None:
            before = -1  # compacted: nothing to compare with
        first_seen = self._first_seen
        for entry in entries:
            key = (entry.index, entry.term)
            first, first_before = first_seen.setdefault(key, (entry, before))
            if first is not entry and first != entry:
                raise self.violated(
                    f"{p.name} has a conflicting entry {entry.index} of term {entry.term}: "
                    f"expected {first.data[:40]!r}, got {entry.data[:40]!r}"
                )
            if first_before != before and -1 not in (first_before, before):
                raise self.violated(
                    f"{p.name} has entry {entry.index} of term {entry.term} after an entry of "
                    f"term {before}, but other logs have it after term {first_before}"
                )
            before = entry.term
