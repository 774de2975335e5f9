"""Tests for medians, confidence intervals and ratios."""

from __future__ import annotations

import random
from statistics import median

import pytest

from benchmarks.stats import median_interval, ratios


def test_interval_of_five_values_is_their_full_range() -> None:
    interval = median_interval([3.0, 1.0, 2.0, 5.0, 4.0])
    assert (interval.median, interval.low, interval.high, interval.count) == (3.0, 1.0, 5.0, 5)
    assert interval.coverage == pytest.approx(1 - 2 / 32)


def test_interval_of_many_values_excludes_the_extremes() -> None:
    interval = median_interval([float(n) for n in range(1, 31)])
    assert interval.median == 15.5
    assert (interval.low, interval.high) == (10.0, 21.0)
    assert 0.95 <= interval.coverage < 0.96


def test_interval_of_one_value_has_no_coverage() -> None:
    interval = median_interval([2.0])
    assert (interval.low, interval.median, interval.high, interval.coverage) == (2.0, 2.0, 2.0, 0.0)


def test_interval_has_its_stated_coverage() -> None:
    rng = random.Random(7)
    rounds, held, promised = 2000, 0, 0.0
    for _ in range(rounds):
        interval = median_interval([rng.expovariate(1.0) for _ in range(9)])
        held += interval.low <= 0.6931 <= interval.high
        promised = interval.coverage
    assert held / rounds == pytest.approx(promised, abs=0.02)
    assert median([interval.low, interval.high]) > 0


def test_empty_and_unpaired_input_is_rejected() -> None:
    with pytest.raises(ValueError, match="no values"):
        median_interval([])
    with pytest.raises(ValueError, match="cannot pair"):
        ratios([1.0, 2.0], [1.0])
    with pytest.raises(ValueError, match="measured nothing"):
        ratios([1.0], [0.0])
    assert ratios([3.0, 1.0], [2.0, 4.0]) == [1.5, 0.25]
