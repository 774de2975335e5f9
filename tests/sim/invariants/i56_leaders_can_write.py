"""I56: a leader with a hung disk transfers leadership once the others commit without it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raft.messages import Heartbeat, Message
from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("LeadersCanWrite",)

_ELECTIONS_MAX: Final = 20
"""The number of election timeouts within which another member must take over."""
_MS: Final = 1_000_000


class _Stuck(NamedTuple):
    """A leader's state when its durable index first fell behind its commit index."""

    term: int
    stable: int
    beats: int
    at_ns: int
    halfway: int = 0
    """The commit index at half the deadline, used to confirm that the others still make
    progress."""


class LeadersCanWrite(Invariant):
    """Counts heartbeats instead of time, so that pauses of the leader are excluded."""

    number = "I56"
    title = (
        "A leader that cannot persist entries, while a majority of the others commits, transfers "
        "leadership within a bounded number of election timeouts."
    )
    source = "this project: a disk may hang without reporting an error"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._stuck: dict[str, _Stuck] = {}

    def sent(self, p: Process, message: Message) -> None:
        if not isinstance(message, Heartbeat):
            return
        raft = p.raft
        if raft.commit_index <= raft.stable_index:
            self._stuck.pop(p.name, None)
            return
        now = self.world.now_ns
        stuck = self._stuck.get(p.name)
        if stuck is None or stuck[:2] != (raft.term, raft.stable_index):
            self._stuck[p.name] = _Stuck(raft.term, raft.stable_index, 0, now)
        elif now - stuck.at_ns > p.config.heartbeat_ms * _MS // 2:  # skip heartbeats sent for reads
            self._beat(p, stuck._replace(beats=stuck.beats + 1, at_ns=now))

    def _beat(self, p: Process, stuck: _Stuck) -> None:
        commit = p.raft.commit_index
        max_beats = _ELECTIONS_MAX * p.config.election_ms // p.config.heartbeat_ms
        if stuck.beats == max_beats // 2:
            stuck = stuck._replace(halfway=commit)
        self._stuck[p.name] = stuck
        if stuck.beats > max_beats and commit > stuck.halfway:
            raise self.violated(
                f"{p.name} is still leader of term {stuck.term}: its disk has been at entry "
                f"{stuck.stable} for {stuck.beats} heartbeats, while the others have committed "
                f"{commit}"
            )
