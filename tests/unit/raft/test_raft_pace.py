"""Tests of the adaptive limit on uncommitted data, on fast and slow links."""

from __future__ import annotations

from collections import deque

from raft.limits import UNCOMMITTED_BYTES_MAX, UNCOMMITTED_BYTES_MIN
from raft.pace import Pace

TICKS = 10


def waits(pace: Pace, entry_bytes: int, bytes_per_tick: int, ticks: int) -> list[int]:
    """Proposes as much as the limit allows, and returns each entry's commit latency."""
    log: deque[tuple[int, int]] = deque()
    index, sent, took = 0, 0, []
    for now in range(1, ticks):
        while not log or (len(log) + 1) * entry_bytes - sent <= pace.limit_bytes:
            index += 1
            log.append((index, now))
            pace.proposed(index, len(log) * entry_bytes - sent, now)
        sent += bytes_per_tick
        while log and sent >= entry_bytes:
            sent -= entry_bytes
            committed, since = log.popleft()
            took.append(now - since)
            pace.committed(committed, now)
    return took


def test_limit_stays_at_maximum_while_commits_are_fast() -> None:
    pace = Pace(UNCOMMITTED_BYTES_MAX, TICKS)
    for now in range(100):
        pace.proposed(now + 1, 1000, now)
        pace.committed(now + 1, now + 1)
    assert pace.limit_bytes == UNCOMMITTED_BYTES_MAX


def test_slow_link_bounds_commit_latency() -> None:
    pace = Pace(4_000_000, TICKS)
    took = waits(pace, 100_000, 50_000, 600)
    assert max(took) == 79, "proposed before the first measurement"
    assert max(took[100:]) <= 2 * TICKS
    assert len(took) >= 295, "the link stays saturated"


def test_limit_recovers_after_stall() -> None:
    pace = Pace(UNCOMMITTED_BYTES_MAX, TICKS)
    pace.proposed(1, 5000, 0)
    pace.committed(1, 50)
    assert pace.limit_bytes == UNCOMMITTED_BYTES_MIN
    for now in range(50, 60):
        pace.proposed(now, 5000, now)
        pace.committed(now, now)
    assert pace.limit_bytes == UNCOMMITTED_BYTES_MAX


def test_slow_commit_of_a_tiny_proposal_keeps_the_limit() -> None:
    pace = Pace(UNCOMMITTED_BYTES_MAX, TICKS)
    pace.proposed(1, 700, 0)
    pace.committed(1, 12)
    assert pace.limit_bytes == UNCOMMITTED_BYTES_MAX


def test_sample_from_earlier_leadership_is_discarded() -> None:
    pace = Pace(UNCOMMITTED_BYTES_MAX, TICKS)
    pace.proposed(1, 5000, 0)
    pace.forget()
    pace.committed(1, 500)
    assert pace.limit_bytes == UNCOMMITTED_BYTES_MAX
