"""Tests for the timeout after which a disk is considered stalled."""

from __future__ import annotations

import pytest

from kvstore.store.member.timing import Timing


@pytest.mark.parametrize(
    ("tick_ms", "election_ticks", "timeout_s"),
    [(100, 10, 5), (10, 10, 5), (30, 10, 5.1), (500, 10, 25)],
)
def test_disk_stall_timeout_is_at_least_five_seconds(
    tick_ms: int, election_ticks: int, timeout_s: float
) -> None:
    assert Timing(tick_ms, election_ticks).disk_stall_s == pytest.approx(timeout_s)
