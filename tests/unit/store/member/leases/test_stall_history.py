"""Deadlines are postponed by the leader's longest stall, and never by the sum of its stalls."""

import math

import pytest

from kvstore.store.member.leases.stalls import StallHistory


def history(applied, waiting_since=lambda tick: math.inf, ticks=range(101)):
    """Returns the stalls of a leader that commits one entry per tick, from time 0 to 10."""
    stalls = StallHistory(0.1)
    stalls.reset(0.0)
    for tick in ticks:
        stalls.tick(tick / 10, tick, applied(tick), waiting_since(tick))
    return stalls


def about(seconds):
    return pytest.approx(seconds, abs=0.11)


@pytest.mark.parametrize("lag", [0, 1])
def test_a_member_that_keeps_up_has_no_stalls(lag):
    assert history(lambda tick: tick - lag).longest_since(0, 10) == 0


def test_a_steady_backlog_counts_once():
    assert history(lambda tick: tick - 10).longest_since(0, 10) == about(1)


def test_a_backlog_that_is_applied_in_large_steps_counts_once():
    assert history(lambda tick: tick // 20 * 20 - 20).longest_since(0, 10) == about(4)


def test_repeated_stalls_are_not_added_up():
    assert history(lambda tick: tick // 20 * 20).longest_since(0, 10) == about(2)


@pytest.mark.parametrize(("since", "expected"), [(0, 4), (2, 4), (4, 2), (5.5, 1), (9.5, 0)])
def test_only_the_time_after_a_renewal_counts(since, expected):
    """The member stalls from 2 to 6 and from 8 to 9."""
    stalls = history(lambda tick: 20 if 20 <= tick < 60 else 80 if 80 <= tick < 90 else tick)
    assert stalls.longest_since(since, 10) == about(expected)


def test_a_stall_in_progress_grows_with_time():
    assert history(lambda tick: min(tick, 20)).longest_since(0, 10) == about(8)


def test_a_stall_in_progress_also_grows_between_ticks():
    stalls = history(lambda tick: min(tick, 20))
    assert stalls.longest_since(0, 10.09) == pytest.approx(stalls.longest_since(0, 10) + 0.09)


def test_waiting_for_a_quorum_is_a_stall():
    stalls = history(lambda tick: tick, lambda tick: 2.0 if 20 < tick < 60 else math.inf)
    assert stalls.longest_since(0, 10) == about(4)


def test_a_pause_of_the_process_is_a_stall_even_before_the_next_tick():
    assert history(lambda tick: tick, ticks=range(21)).longest_since(0, 6) == about(4)
    resumed = history(lambda tick: tick, ticks=[*range(21), *range(60, 101)])
    assert resumed.longest_since(0, 10) == about(4)


def test_stalls_before_an_election_do_not_count():
    stalls = history(lambda tick: min(tick, 20))
    stalls.reset(10.0)
    stalls.tick(10.1, 100, 100, math.inf)
    assert stalls.longest_since(0, 10.1) == 0


def test_the_history_stays_small_when_every_stall_is_a_little_shorter():
    stalls = StallHistory(0.1)
    stalls.reset(now := 0.0)
    for number in range(5_000):
        now += 2 - number / 5_000
        stalls.tick(now, 0, 0, math.inf)
    assert len(stalls._ends) <= 21
    assert stalls.longest_since(0, now) == about(2)
