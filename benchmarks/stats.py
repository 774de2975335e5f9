"""Summarizes paired runs as a median ratio with a distribution-free confidence interval.

The runs of a pair are consecutive, so that fluctuations in the host's speed affect both. The
interval lies between two order statistics, whose coverage follows from the binomial distribution.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import comb
from statistics import median

__all__ = ("Interval", "median_interval", "ratios")


@dataclass(frozen=True, slots=True)
class Interval:
    """A median and an interval that contains the true median with probability `coverage`."""

    median: float
    low: float
    high: float
    coverage: float
    count: int


def median_interval(values: Sequence[float], confidence: float = 0.95) -> Interval:
    """Returns the narrowest interval between order statistics that reaches `confidence`.

    With fewer than six values, none reaches 95%. The full range is then returned with its actual
    `coverage` (94% for five values). Raises ValueError if there are no values.
    """
    ordered = sorted(values)
    count = len(ordered)
    if not count:
        raise ValueError("cannot compute a median: no values")
    chosen, coverage = 0, _coverage(count, 0)
    while 2 * (chosen + 1) < count - 1 and _coverage(count, chosen + 1) >= confidence:
        chosen += 1
        coverage = _coverage(count, chosen)
    return Interval(median(ordered), ordered[chosen], ordered[count - 1 - chosen], coverage, count)


def _coverage(count: int, cut: int) -> float:
    """Returns the probability that the median is in the range left after trimming `cut` per end."""
    outside = sum(comb(count, heads) for heads in range(cut + 1)) / 2.0**count
    return max(0.0, 1.0 - 2.0 * outside)


def ratios(ours: Sequence[float], theirs: Sequence[float]) -> list[float]:
    """Returns the ratio of each pair. Raises ValueError for unequal lengths or a zero divisor."""
    if len(ours) != len(theirs):
        raise ValueError(f"cannot pair {len(ours)} runs with {len(theirs)}")
    if not all(theirs):
        raise ValueError("cannot compute a ratio: a run of the other server measured nothing")
    return [one / other for one, other in zip(ours, theirs, strict=True)]
