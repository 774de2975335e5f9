"""Detects growth in a series of samples, and plots the series."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import quantiles
from typing import NamedTuple
from xml.sax.saxutils import escape

Series = Sequence[tuple[float, float]]
"""Samples as (minutes since the start, value)."""

_COLORS = ("#1f6fb2", "#c2571a", "#2e8540")
_LEFT, _WIDTH, _HEIGHT, _GAP = 60, 640, 130, 60


class Tolerance(NamedTuple):
    """Growth is a trend only if it exceeds both bounds."""

    absolute: float
    relative: float


def levels(series: Series, restarts: Sequence[float] = ()) -> tuple[float, ...]:
    """Returns the lower quartiles of three equally spaced periods.

    These are the last three quarters, because caches fill up in the first. For a process that
    restarted at the minutes in `restarts`, they are the second halves of its last three complete
    lifetimes, so that all samples are taken at the same ages and after the steep initial growth.
    """
    if restarts:
        lifetimes = [
            [sample for sample in series if start < sample[0] <= end]
            for start, end in pairwise(restarts[-4:])
        ]
        periods = [each[len(each) // 2 :] for each in lifetimes]
    else:
        size = len(series) / 4
        periods = [series[round(size * n) : round(size * (n + 1))] for n in (1, 2, 3)]
    return tuple(quantiles(value for _, value in each)[0] for each in periods)


def grows(series: Series, tolerance: Tolerance, restarts: Sequence[float] = ()) -> bool:
    """Returns whether the series grows and has not leveled off. Lower quartiles ignore the spikes
    of restarts and the sawtooth of the WAL."""
    first, middle, last = levels(series, restarts)
    allowed = max(tolerance.absolute, tolerance.relative * first)
    return last - first > allowed and last - middle > allowed / 4


def plot(panels: Mapping[str, Mapping[str, Series]]) -> str:
    """Returns an SVG image with one panel per measurement and one line per source."""
    parts = []
    for number, (title, lines) in enumerate(panels.items()):
        top = 30 + number * (_HEIGHT + _GAP)
        bottom = top + _HEIGHT
        minutes, highest = (max(p[i] for line in lines.values() for p in line) or 1 for i in (0, 1))
        parts += [
            f'<text x="{_LEFT}" y="{top - 8}" font-weight="bold">{escape(title)}</text>',
            f'<path d="M{_LEFT} {top}V{bottom}h{_WIDTH}" fill="none" stroke="#888"/>',
            f'<text x="{_LEFT - 6}" y="{top + 10}" text-anchor="end">{highest:.0f}</text>',
            f'<text x="{_LEFT - 6}" y="{bottom}" text-anchor="end">0</text>',
            f'<text x="{_LEFT + _WIDTH - 40}" y="{bottom + 16}">{minutes:.0f} min</text>',
        ]
        for at, (name, line) in enumerate(lines.items()):
            points = " ".join(
                f"{_LEFT + _WIDTH * x / minutes:.0f},{bottom - _HEIGHT * y / highest:.1f}"
                for x, y in line
            )
            color, label_at = _COLORS[at], f'x="{_LEFT + _WIDTH + 10}" y="{top + 16 * at + 10}"'
            parts.append(f'<polyline points="{points}" fill="none" stroke="{color}"/>')
            parts.append(f'<text {label_at} fill="{color}">{escape(name)}</text>')
    size = f'width="{_LEFT + _WIDTH + 70}" height="{len(panels) * (_HEIGHT + _GAP)}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
        f'<rect width="100%" height="100%" fill="#fff"/>{"".join(parts)}</svg>\n'
    )
