"""One follower as the leader sees it.

PROBE      It gets one append at a time, until the leader knows where the logs meet.
REPLICATE  It gets a stream of appends, ahead of its acknowledgements, bounded by the window.
SNAPSHOT   The entries that it needs are compacted. The leader waits until a snapshot has arrived.

`match` is the last entry that the follower is known to have on disk, and `next` is the first one
that it is sent next. match < next always.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

__all__ = ("Progress", "ProgressState")


class ProgressState(IntEnum):
    """How the leader talks to a follower."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """Mutable; owned by the leader's state, thrown away with each change of leadership."""

    __slots__ = (
        "_window",
        "fetching",
        "helped_until",
        "inflight_bytes",
        "known_commit",
        "match",
        "next",
        "poked",
        "probe_sent",
        "recent_active",
        "relay_target",
        "sent_commit",
        "state",
    )

    def __init__(self, *, match: int, next_index: int, recent_active: bool) -> None:
        assert match < next_index, f"match {match} must be below next {next_index}"
        self.match = match
        self.next = next_index
        self.state = ProgressState.PROBE
        self.recent_active = recent_active
        """The follower was heard from since the last quorum check."""
        self.probe_sent = False
        """PROBE only: the one append is under way. A reply or a heartbeat reply clears this."""
        self.poked = False
        """The next flush sends an append even without entries. One may have been lost, which shows
        only when the next append does not fit."""
        self.fetching = 0
        """Index of the first entry that is being read from files for the follower; 0 for none."""
        self.helped_until = 0
        """A learner that gets its entries from others needs none of the leader before this tick."""
        self.relay_target = 0
        """The commit index when such a learner last reported. Its next report must reach it."""
        self.sent_commit = 0
        """The highest commit index that an append has told the follower."""
        self.known_commit = 0
        """The highest commit index that the follower has confirmed to know."""
        self._window: deque[tuple[int, int]] = deque()
        self.inflight_bytes = 0

    @property
    def inflight_count(self) -> int:
        """How many appends were sent and are not acknowledged."""
        return len(self._window)

    def is_full(self, max_count: int, max_bytes: int) -> bool:
        """Whether the window takes no further entries."""
        return len(self._window) >= max_count or self.inflight_bytes >= max_bytes

    def sent(self, last_index: int, size_bytes: int) -> None:
        """An append that ends at `last_index` has been sent in REPLICATE: count it, move on."""
        assert last_index >= self.next, f"sent up to {last_index}, but next is {self.next}"
        self.next = last_index + 1
        self._window.append((last_index, size_bytes))
        self.inflight_bytes += size_bytes

    def free_to(self, index: int) -> None:
        """The follower has acknowledged everything up to `index`."""
        window = self._window
        while window and window[0][0] <= index:
            self.inflight_bytes -= window.popleft()[1]

    def advance(self, index: int) -> bool:
        """The follower has `index` on disk; True when that is news."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        return True

    def fall_back(self, rejected: int, hint: int) -> bool:
        """An append behind `rejected` did not fit; the logs may meet at `hint`.

        False if the rejection is stale, since later answers have settled the matter. Otherwise
        `next` moves back, but never below what the follower is known to have.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            return True
        if self.state is not ProgressState.PROBE or self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.probe_sent = False
        return True

    def become_probe(self, next_index: int | None = None) -> None:
        """Back to one append at a time, from `next_index` or right behind `match`."""
        self._enter(ProgressState.PROBE)
        self.next = max(self.match + 1, next_index or 0)

    def become_replicate(self) -> None:
        """The logs meet at `match`: stream from there."""
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self) -> None:
        """Nothing but heartbeats until the snapshot has arrived or failed."""
        self._enter(ProgressState.SNAPSHOT)

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.poked = False
        self.sent_commit = 0
        self._window.clear()
        self.inflight_bytes = 0
