"""Tests self-preservation thresholds and decisions."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.model.names import ValidationError
from kvstore.registry.health.self_preservation import (
    DecisionKind,
    SelfPreservation,
    SelfPreservationSettings,
    too_many,
)


@pytest.mark.parametrize(
    ("silent", "total", "engages"),
    [
        (2, 2, False),  # Fewer than three never reach the threshold.
        (3, 3, True),
        (3, 9, True),  # 33 %
        (3, 10, False),  # Exactly 30 % is not more than 30 %.
        (4, 13, True),
        (30, 100, False),
        (31, 100, True),
        (0, 0, False),
    ],
)
def test_more_than_thirty_percent_and_at_least_three(
    silent: int, total: int, engages: bool
) -> None:
    assert too_many(silent, total, SelfPreservationSettings()) is engages


def test_instances_that_missed_within_the_window_are_held() -> None:
    self_preservation = SelfPreservation()
    assert self_preservation.record_missed([1], 0.0, 6) is None
    assert self_preservation.record_missed([2], 59.0, 6) is None
    assert (
        self_preservation.record_missed([3], 61.0, 6) is None
    )  # The first miss is outside the window.
    decision = self_preservation.record_missed([4, 5], 70.0, 6)
    assert decision == (DecisionKind.ENGAGED, (2, 3, 4, 5))
    assert self_preservation.until == 670.0
    assert self_preservation.record_missed([6, 5], 80.0, 6) == (DecisionKind.HELD, (6,))
    assert self_preservation.record_missed([6], 81.0, 6) is None


def test_hold_ends_when_enough_instances_recover() -> None:
    self_preservation = SelfPreservation()
    self_preservation.record_missed([1, 2, 3, 4], 0.0, 10)
    assert self_preservation.discard([1], 10) == (DecisionKind.RECOVERED, (2, 3, 4))
    assert self_preservation.idle


def test_hold_times_out_and_same_outage_does_not_reengage() -> None:
    self_preservation = SelfPreservation(SelfPreservationSettings(hold_s=100.0))
    self_preservation.record_missed([1, 2, 3], 0.0, 4)
    assert self_preservation.tick(99.9) is None
    decision = self_preservation.tick(100.0)
    assert decision == (DecisionKind.TIMED_OUT, (1, 2, 3))
    assert decision.kind.ends
    assert self_preservation.tick(101.0) is None
    assert self_preservation.record_missed([4], 102.0, 4) is None


@pytest.mark.parametrize("verdict", [DecisionKind.LIFTED, DecisionKind.CONFIRMED])
def test_operator_ends_hold(verdict: DecisionKind) -> None:
    self_preservation = SelfPreservation()
    end = self_preservation.lift if verdict is DecisionKind.LIFTED else self_preservation.confirm
    assert end() is None
    self_preservation.record_missed([1, 2, 3], 0.0, 4)
    assert end() == (verdict, (1, 2, 3))
    assert end() is None


def test_hold_resumes_on_new_leader() -> None:
    self_preservation = SelfPreservation()
    self_preservation.resume([1, 2, 3], 50.0)
    assert self_preservation.held == (1, 2, 3)
    assert self_preservation.record_missed([4], 1.0, 5) == (DecisionKind.HELD, (4,))
    assert self_preservation.tick(50.0) == (DecisionKind.TIMED_OUT, (1, 2, 3, 4))


def test_settings_disable_or_change_thresholds() -> None:
    assert (
        SelfPreservation(SelfPreservationSettings(enabled=False)).record_missed(
            range(100), 0.0, 100
        )
        is None
    )
    strict = SelfPreservationSettings.of_json(
        {"guard": {"percent": 50, "at_least": 1, "window_s": 5}}
    )
    assert strict == SelfPreservationSettings(None, 50, 1, 5, 600.0)
    assert SelfPreservation(strict).record_missed([1], 0.0, 2) is None
    assert SelfPreservation(strict).record_missed([1], 0.0, 1) == (DecisionKind.ENGAGED, (1,))
    assert SelfPreservationSettings.of_json({"other": 1}) == SelfPreservationSettings()


@pytest.mark.parametrize(
    "data",
    [
        7,
        {"guard": 7},
        {"guard": {"percent": "30"}},
        {"guard": {"percent": 101}},
        {"guard": {"at_least": 0}},
        {"guard": {"at_least": True}},
        {"guard": {"at_least": 1.5}},
        {"guard": {"enabled": 1}},
        {"guard": {"window_s": 0}},
        {"guard": {"window_s": "5"}},
        {"guard": {"hold_s": 3601}},
    ],
)
def test_invalid_settings_are_rejected(data: Any) -> None:
    with pytest.raises(ValidationError):
        SelfPreservationSettings.of_json(data)


falls = st.lists(
    st.tuples(st.integers(0, 9), st.integers(0, 40), st.booleans()), min_size=1, max_size=40
)


@pytest.mark.integration
@given(falls, st.integers(1, 12))
def test_engages_exactly_when_threshold_is_exceeded(
    events: list[tuple[int, int, bool]], total: int
) -> None:
    self_preservation, now = SelfPreservation(), 0.0
    silent: dict[int, float] = {}
    for number, pause, comes_back in events:
        now += pause
        if comes_back:
            silent.pop(number, None)
            self_preservation.discard([number], total)
            continue
        if number in silent:
            continue
        silent[number] = now
        recent = {each for each, at in silent.items() if at >= now - 60.0}
        decision = self_preservation.record_missed([number], now, total)
        if too_many(len(recent), total, SelfPreservationSettings()):
            assert decision is not None
            assert (decision.kind, set(decision.instances)) == (DecisionKind.ENGAGED, recent)
            return
        assert decision is None
