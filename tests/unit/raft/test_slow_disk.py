"""The comparison of a leader's write latency with the commit latency."""

import pytest

from raft.slow_disk import SlowDiskDetector

PEER = 2


def writes_until_detection(detector, own_ticks, commit_ticks, most=200):
    """Writes one entry at a time. Returns how many it takes to name a successor, or None."""
    for count in range(1, most + 1):
        index = detector._last_index + 1
        for tick in range(own_ticks + 1):
            commit, stable = index - (tick < commit_ticks), index - (tick < own_ticks)
            if detector.tick(index, commit, stable, [PEER]) == PEER:
                return count
    return None


@pytest.mark.parametrize(
    ("own_ticks", "commit_ticks", "writes"),
    [
        (2, 0, None),
        (3, 0, 17),
        (45, 0, 3),
        (22, 5, None),
        (23, 5, 3),
        (40, 20, None),
        (45, 6, None),
    ],
)
def test_a_disk_must_be_much_slower_for_several_writes(own_ticks, commit_ticks, writes):
    assert writes_until_detection(SlowDiskDetector(50, 11), own_ticks, commit_ticks) == writes


def test_each_transfer_doubles_the_threshold_up_to_a_limit():
    detector = SlowDiskDetector(30, 10)
    counts = [writes_until_detection(detector, 10, 0) for _ in range(8)]
    assert counts == [3, 6, 12, 24, 48, 96, 192, 192]
