"""The soak test's trend detection."""

import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.soak.trends import Tolerance, grows, plot
from tests.support.builds import ROOT


@pytest.mark.parametrize(
    ("value_at", "is_trend"),
    [
        pytest.param(lambda t: 60 + t / 4, True, id="slow leak"),
        pytest.param(lambda t: 60 + t / 4 + 30 * (t % 5), True, id="leak under a sawtooth"),
        pytest.param(lambda t: 60 + max(0, t - 40), True, id="leak in the last third"),
        pytest.param(lambda t: 60 + 30 * (t % 5), False, id="sawtooth"),
        pytest.param(lambda t: 60 + min(t, 30), False, id="cache that fills"),
        pytest.param(lambda t: 900 if t > 57 else 60, False, id="spike"),
    ],
)
def test_only_continued_growth_is_a_trend(value_at, is_trend):
    series = [(t / 6, value_at(t / 6)) for t in range(360)]
    assert grows(series, Tolerance(4, 0.03)) is is_trend


@pytest.mark.parametrize(
    ("value_at", "is_trend"),
    [
        pytest.param(lambda t, age: 100 + min(2 * age, 30) + t / 8, True, id="slow leak"),
        pytest.param(lambda t, age: 100 + min(2 * age, 30), False, id="caches that refill"),
        pytest.param(
            lambda t, age: 100 + min(age * (3 if t > 60 else 1.5), 15),
            False,
            id="caches that refill sooner",
        ),
    ],
)
def test_restarted_member_is_compared_at_equal_ages(value_at, is_trend):
    restarts = [16.875, 39.375, 61.875, 84.375]
    minutes = [90 * sample / 240 for sample in range(1, 241)]
    ages = [t - max(start for start in (0, *restarts) if start < t) for t in minutes]
    series = [(t, value_at(t, age)) for t, age in zip(minutes, ages, strict=True)]
    assert grows(series, Tolerance(3, 0.03), restarts) is is_trend


def test_plot_has_one_line_per_source():
    image = ElementTree.fromstring(plot({"a < b": {"n1": [(0, 0), (1, 5)], "n2": [(0, 0)]}}))
    assert len(image.findall("{*}polyline")) == 2


def test_freed_tuples_are_not_counted_but_retained_ones_are() -> None:
    script = """
from tests.soak.member import count_objects
before = count_objects()
for _ in range(1000):
    tuple(each for each in "abc")  # is resized, and so lengthens a free list
assert abs(count_objects() - before) < 50
retained = [tuple("abc") for _ in range(1000)]
assert count_objects() - before > 950
"""
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)
