"""The lease clock stops during a stall, and keeps running under a steady backlog."""

import math

import pytest

from kvstore.store.node.lease_clock import LeaseClock


def elapsed(applied, unconfirmed_since=lambda tick: math.inf, ticks=range(100)):
    """Returns the lease time that passes in 10 s while one entry is committed per tick."""
    clock = LeaseClock(0.1)
    readings = []
    for tick in ticks:
        now = 50 + tick / 10
        readings.append(clock.at(now))
        clock.tick(now, tick, applied(tick), unconfirmed_since(tick))
        readings.append(clock.at(now))
    assert [round(each, 6) for each in readings] == sorted(round(each, 6) for each in readings)
    return clock.at(60) - readings[0]


@pytest.mark.parametrize("lag", [0, 1])
def test_clock_runs_at_full_speed_while_the_member_keeps_up(lag):
    assert elapsed(lambda tick: tick - lag) == pytest.approx(10)


def test_a_steady_backlog_is_deducted_once():
    assert elapsed(lambda tick: max(tick - 10, min(tick, 20))) == pytest.approx(9.1)


def test_time_lost_in_a_stall_is_not_recovered():
    assert elapsed(lambda tick: 20 if 20 <= tick < 60 else tick) == pytest.approx(6.2)


def test_clock_stops_while_a_quorum_round_is_unconfirmed():
    stuck = elapsed(lambda tick: tick, lambda tick: 52.0 if 20 < tick < 60 else math.inf)
    assert stuck == pytest.approx(6.2)


def test_clock_stops_while_the_process_is_paused():
    assert elapsed(lambda tick: tick, ticks=[*range(20), *range(59, 100)]) == pytest.approx(6.2)
