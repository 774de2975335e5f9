"""Applies thresholds to probe results, computes probe delays and combines checks. Performs no I/O.

A check starts undecided. It passes after `healthy_after` consecutive non-critical results and fails
after `unhealthy_after` consecutive critical ones. An instance that has never passed remains
*starting* however many probes fail: startup has no deadline, and the instance receives no traffic
in the meantime. With `degraded_after`, a passing check is degraded before it fails, and then also
needs `healthy_after` successes to recover.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from kvstore.model.checks import limits
from kvstore.model.checks.spec import Check


class ProbeVerdict(Enum):
    """The outcome of one probe, using Consul's terms."""

    PASSING = "passing"
    WARNING = "warning"
    CRITICAL = "critical"


class CheckStatus(Enum):
    """The instance status that a check implies. The values are registry status names."""

    STARTING = "STARTING"
    UP = "UP"
    DEGRADED = "DEGRADED"
    DOWN = "DOWN"


_SEVERITY: Final = {
    CheckStatus.UP: 0,
    CheckStatus.DEGRADED: 1,
    CheckStatus.STARTING: 2,
    CheckStatus.DOWN: 3,
}


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one probe."""

    verdict: ProbeVerdict
    summary: str
    """One line, such as `HTTP 200` or `connection refused`."""
    output: str = ""
    """The start of the probe's output."""

    @property
    def good(self) -> bool:
        """Whether the result counts as a success."""
        return self.verdict is not ProbeVerdict.CRITICAL


@dataclass(frozen=True, slots=True)
class ThresholdState:
    """The immutable state of a check. Each result produces a new one."""

    status: CheckStatus = CheckStatus.STARTING
    streak: int = 0
    """Length of the current run of successes or failures."""
    good: bool = False
    """Whether the last result was a success."""

    def after(self, check: Check, result: ProbeResult) -> ThresholdState:
        """Returns the state after another result."""
        streak = self.streak + 1 if result.good is self.good else 1
        status = self.status
        if not result.good:
            if streak >= check.unhealthy_after and status is not CheckStatus.STARTING:
                status = CheckStatus.DOWN
            elif 0 < check.degraded_after <= streak and status is CheckStatus.UP:
                status = CheckStatus.DEGRADED
        elif (
            streak >= check.healthy_after
            or status is CheckStatus.UP
            or (status is CheckStatus.DEGRADED and not check.degraded_after)
        ):
            warns = result.verdict is ProbeVerdict.WARNING
            status = CheckStatus.DEGRADED if warns else CheckStatus.UP
        return ThresholdState(status, streak, result.good)


def next_delay_s(
    check: Check, tally: ThresholdState, took_s: float, random_fraction: float, *, eager: bool
) -> float:
    """Returns the delay until the next probe, given that the last one took `took_s`.

    `random_fraction`, from 0 to 1, selects the jitter. With `eager`, a starting instance is probed
    more often, so that it receives traffic sooner.
    """
    interval_s = check.interval_s
    if eager and tally.status is CheckStatus.STARTING:
        interval_s = min(interval_s, limits.STARTING_INTERVAL_S)
    jittered_s = interval_s * (1 + limits.JITTER * (2 * random_fraction - 1))
    return max(jittered_s - took_s, limits.DELAY_MIN_S)


def worst(statuses: Iterable[CheckStatus]) -> CheckStatus:
    """Returns the worst status of an instance's checks, or UP if there are none."""
    return max(statuses, key=_SEVERITY.__getitem__, default=CheckStatus.UP)


def truncate_output(output: bytes) -> str:
    """Decodes output and truncates it to the size limit."""
    text = output[: limits.OUTPUT_BYTES_MAX].decode("utf-8", "replace")
    # Each invalid byte becomes a three-byte replacement character.
    while len(text.encode()) > limits.OUTPUT_BYTES_MAX:
        text = text[: -max(1, (len(text.encode()) - limits.OUTPUT_BYTES_MAX) // 3)]
    return text
