"""The leader's replication state for one follower.

- PROBE: the leader sends one append at a time until it finds where the logs match.
- REPLICATE: the leader pipelines appends, limited by the in-flight window.
- SNAPSHOT: the required entries are compacted, and the leader waits for a snapshot transfer.

`match` is the last entry known to be on the follower's disk, and `next` is the next entry to send.
match < next always holds.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

__all__ = ("Progress", "ProgressState")


class ProgressState(IntEnum):
    """The replication mode for a follower."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """A follower's progress. Owned by the leader's state and discarded when leadership changes."""

    __slots__ = (
        "_window",
        "fetching",
        "force_append",
        "forwarded_index",
        "inflight_bytes",
        "known_commit",
        "match",
        "next",
        "probe_sent",
        "recent_active",
        "relay_target",
        "relayed_until",
        "sent_commit",
        "state",
    )

    def __init__(self, *, match: int, next_index: int, recent_active: bool) -> None:
        assert match < next_index, f"match {match} must be below next {next_index}"
        self.match = match
        self.next = next_index
        self.state = ProgressState.PROBE
        self.recent_active = recent_active
        """Whether the follower has replied since the last quorum check."""
        self.probe_sent = False
        """PROBE only: whether the probe is in flight. Cleared by an append or heartbeat reply."""
        self.force_append = False
        """Whether the next flush sends an append even without entries. A lost append is detected
        only when a later one is rejected."""
        self.fetching = 0
        """The first index being read from the log files for this follower; 0 if none."""
        self.relayed_until = 0
        """The tick until which the leader skips a learner that is served by a relay."""
        self.relay_target = 0
        """The commit index at such a learner's last report, which its next report must reach."""
        self.sent_commit = 0
        """The highest commit index sent to the follower in an append."""
        self.forwarded_index = 0
        """The last index of the log after the follower's latest forwarded proposal."""
        self.known_commit = 0
        """The highest commit index that the follower has confirmed."""
        self._window: deque[tuple[int, int]] = deque()
        self.inflight_bytes = 0

    @property
    def inflight_count(self) -> int:
        """The number of unacknowledged appends."""
        return len(self._window)

    def is_full(self, max_count: int, max_bytes: int) -> bool:
        """Returns whether the in-flight window is full."""
        return len(self._window) >= max_count or self.inflight_bytes >= max_bytes

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Records an append up to `last_index` sent in REPLICATE, and advances `next`."""
        assert last_index >= self.next, f"sent up to {last_index}, but next is {self.next}"
        self.next = last_index + 1
        self._window.append((last_index, size_bytes))
        self.inflight_bytes += size_bytes

    def free_to(self, index: int) -> None:
        """Frees the in-flight window up to the acknowledged `index`."""
        window = self._window
        while window and window[0][0] <= index:
            self.inflight_bytes -= window.popleft()[1]

    def advance(self, index: int) -> bool:
        """Records that the follower has `index` on disk. Returns whether `match` advanced."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        return True

    def fall_back(self, rejected: int, hint: int) -> bool:
        """Handles the rejection of an append after `rejected`. The logs may match at `hint`.

        Returns False if the rejection is stale. Otherwise moves `next` back, but never to `match`
        or below.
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
        """Switches to PROBE, starting at `next_index` or directly after `match`."""
        self._enter(ProgressState.PROBE)
        self.next = max(self.match + 1, next_index or 0)

    def become_replicate(self) -> None:
        """Switches to REPLICATE, starting after `match`."""
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self) -> None:
        """Switches to SNAPSHOT. Only heartbeats are sent until the transfer completes or fails."""
        self._enter(ProgressState.SNAPSHOT)

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.force_append = False
        self.sent_commit = 0
        self._window.clear()
        self.inflight_bytes = 0
