"""I27 (FAST'18): a corrupt committed record is never served, voted with, or silently truncated.

A successful start must recover everything that was durable when the member stopped. If corruption
prevents that, the member must start a repair from its peers, which I60 checks, or fail to start.
I6 and I8 compare the recovered entries with the other members'.

A member that lost its entire disk may start only if the loss cannot affect committed entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of
from tests.sim.tracking.durable import DurableLog, durable_logs

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("NoSilentTruncation",)

_DAMAGE = ("flipped", "zeroed", "stale", "misdirected", "damaged")


class NoSilentTruncation(Invariant):
    """Compares the recovered log with the log that was durable before the restart."""

    number = "I27"
    title = "A corrupt committed record is never served, voted with, or silently truncated."
    source = "FAST'18"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._durable = durable_logs(world)
        self._committed = committed_log_of(world)

    def started(self, p: Process) -> None:
        start = p.start
        for entry in start.entries:
            committed = self._committed.entries.get(entry.index)
            if committed is not None and committed.term == entry.term and committed != entry:
                raise self.violated(
                    f"{p.name} restarted with a modified entry {entry.index} of term "
                    f"{entry.term}: {committed.data[:40]!r} became {entry.data[:40]!r}"
                )
        before = self._durable.before(p.member_id)
        if p.repair_term and not any(word in kind for kind in p.disk.fired for word in _DAMAGE):
            raise self.violated(f"{p.name} discarded its log, although no file was damaged")
        if before is not None and not self._loss_is_covered(p):
            self._compare(p, before)

    def _loss_is_covered(self, p: Process) -> bool:
        """Returns whether the other members hold every entry that the lost disk helped to commit.

        This is true if a leader admitted the member and a majority of the others has a durable
        entry of that leader's term (see `empty_start`). It never excuses corruption, because a
        member requests admission only if it has no data at all.
        """
        term = p.start.votes_from_term
        members, _ = self.world.decided
        voters = [member.id for member in members.values() if not member.is_learner]
        holders = [v for v in voters if v != p.member_id and self._durable.last_term(v) >= term]
        is_new = p.start.unloaded is None
        return is_new and term > 0 and len(holders) > len(voters) // 2

    def _compare(self, p: Process, before: DurableLog) -> None:
        start = p.start
        if start.hard_state.term < before.hard_state.term:
            raise self.violated(
                f"{p.name} restarted in term {start.hard_state.term}, but term "
                f"{before.hard_state.term} was durable"
            )
        if p.repair_term:
            return  # I60
        for entry in start.entries:
            durable = before.term_at(entry.index)
            if durable is None or durable == entry.term:
                continue
            # A later write that was never synced replaced this entry. The new entry has a lower
            # term if the new leader overwrote an uncommitted one (figure 8 of the Raft paper).
            if durable < entry.term or (entry.index, entry.term) in before.unsynced:
                return
            raise self.violated(
                f"{p.name} restarted with entry {entry.index} of term {entry.term}, but one of "
                f"term {durable} was durable"
            )
        last = start.base[0] + len(start.entries)
        if last < before.last:
            raise self.violated(
                f"{p.name} restarted with last index {last}, but {before.last} was durable"
            )
