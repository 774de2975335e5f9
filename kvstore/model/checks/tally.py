"""Applies thresholds to probe results, computes probe delays and combines checks. Performs no I/O.

A check starts undecided. It passes after `healthy_after` consecutive non-critical results and fails
after `unhealthy_after` consecutive critical ones. An instance that has never passed remains
*starting* however many probes fail: startup has no deadline, and the instance receives no traffic
in the meantime.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from kvstore.model.checks import limits
from kvstore.model.checks.spec import Check

__all__ = ("Finding", "Standing", "Tally", "Verdict", "pause_s", "shortened", "worst")


class Verdict(Enum):
    """The outcome of one probe, using Consul's terms."""

    PASSING = "passing"
    WARNING = "warning"
    CRITICAL = "critical"


class Standing(Enum):
    """The instance status that a check implies. The values are registry status names."""

    STARTING = "STARTING"
    UP = "UP"
    DEGRADED = "DEGRADED"
    DOWN = "DOWN"


_GRAVITY: Final = {
    Standing.UP: 0,
    Standing.DEGRADED: 1,
    Standing.STARTING: 2,
    Standing.DOWN: 3,
}


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one probe."""

    verdict: Verdict
    summary: str
    """One line, such as `HTTP 200` or `connection refused`."""
    output: str = ""
    """The start of the probe's output."""

    @property
    def good(self) -> bool:
        """Whether the result counts as a success."""
        return self.verdict is not Verdict.CRITICAL


@dataclass(frozen=True, slots=True)
class Tally:
    """The immutable state of a check. Each result produces a new one."""

    standing: Standing = Standing.STARTING
    in_row: int = 0
    """Length of the current run of successes or failures."""
    good: bool = False
    """Whether the last result was a success."""

    def after(self, check: Check, finding: Finding) -> Tally:
        """Returns the state after another result."""
        in_row = self.in_row + 1 if finding.good is self.good else 1
        standing = self.standing
        if not finding.good:
            if in_row >= check.unhealthy_after and standing is not Standing.STARTING:
                standing = Standing.DOWN
        elif in_row >= check.healthy_after or standing in (Standing.UP, Standing.DEGRADED):
            warns = finding.verdict is Verdict.WARNING
            standing = Standing.DEGRADED if warns else Standing.UP
        return Tally(standing, in_row, finding.good)


def pause_s(check: Check, tally: Tally, took_s: float, chance: float, *, eager: bool) -> float:
    """Returns the delay until the next probe, given that the last one took `took_s`.

    `chance`, from 0 to 1, selects the jitter. With `eager`, a starting instance is probed more
    often, so that it receives traffic sooner.
    """
    interval_s = check.interval_s
    if eager and tally.standing is Standing.STARTING:
        interval_s = min(interval_s, limits.STARTING_INTERVAL_S)
    jittered_s = interval_s * (1 + limits.JITTER * (2 * chance - 1))
    return max(jittered_s - took_s, limits.PAUSE_MIN_S)


def worst(standings: Iterable[Standing]) -> Standing:
    """Returns the worst status of an instance's checks, or UP if there are none."""
    return max(standings, key=_GRAVITY.__getitem__, default=Standing.UP)


def shortened(output: bytes) -> str:
    """Decodes output and truncates it to the size limit."""
    text = output[: limits.OUTPUT_BYTES_MAX].decode("utf-8", "replace")
    # Each invalid byte becomes a three-byte replacement character.
    while len(text.encode()) > limits.OUTPUT_BYTES_MAX:
        text = text[: -max(1, (len(text.encode()) - limits.OUTPUT_BYTES_MAX) // 3)]
    return text
