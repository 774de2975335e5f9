"""Runs many seeds in parallel and checks their combined coverage.

A run without violations is meaningful only if every kind of fault fired, every seed completed
enough operations, and the canary was caught.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from kvstore.base import faults
from tests.sim.campaigns.counts import record
from tests.sim.campaigns.pool import Job, run_jobs
from tests.sim.params import (
    CRASH_KINDS,
    DISASTERS,
    EDGE_KINDS,
    EXPIRY_KINDS,
    FAULT_KINDS,
    MEMBERSHIP_KINDS,
    MIN_SUCCESSFUL_OPERATIONS,
    SHORT_DISKS,
    STALL_KINDS,
)
from tests.sim.run import SeedOutcome
from tests.sim.storage import damage
from tests.sim.storage.disk import Hang
from tests.sim.workloads.users import STEPS
from tests.sim.workloads.zookeeper_clients import COVERAGE, SUBTREE_COVERAGE

__all__ = ("Campaign", "campaign")

_DISK_KINDS: Final = (
    "disk: kill",
    "disk: bit flipped",
    "disk: sync: EIO",
    "disk: write: EIO",
    "disk: write torn",
    "disk: write lost",
    "disk: name change lost",
    "disk: store commits lost",
    "disk: power loss: drop all",
    "disk: power loss: keep a prefix",
    "disk: power loss: keep any writes, and any sectors of some",
    "disk: power loss: tear the last write",
    "disk: power loss: lose one sector of the writes",
    SHORT_DISKS,
    "fenced",
    "unfenced",
    "writes refused for want of space",
)
_NETWORK_KINDS: Final = (
    "message lost",
    "message doubled",
    "message replayed",
    "message slow",
    "message cut off",
    "message held up",
    "connection reset",
    "link over capacity",
    "client message lost",
    "snapshot installed",
    "watch stalled",
    "MemberAdd",
    "MemberRemove",
)
_SLICE_KINDS: Final = ("apply slice late", "batch ended late", "read truncated")
_ARMED: Final = ("crash at operation", "crash at point")
"""Faults that only schedule a crash. The crash itself is counted under another name."""
_SHORT_KINDS: Final = (
    *(kind for kind in CRASH_KINDS if kind not in _ARMED),
    "crash at write",
    "crash at sync",
    "crash at create",
    "crash at store commit",
    "died at a point",
)
_EDGE_KINDS: Final = (
    *EDGE_KINDS,
    *(f"disk: hung: {how.value}" for how in Hang),
    "disk hangs for good",
    "empty disk refused",
    "disk: cache lost without a boot",
    "message waits for bandwidth",
    "power lost after a removal",
)
_DISASTER_KINDS: Final = (*DISASTERS, "came too late", "refused after a disaster")
_USER_KINDS: Final = tuple(
    f"users: {what}"
    for what in (
        *(what for _, what in STEPS),
        *("logged in", "lock taken", "permission denied", "token refused"),
    )
)
_EXPECTED: Final = {
    "users": _USER_KINDS,
    "edges": _EDGE_KINDS,
    "disasters": _DISASTER_KINDS,
    "damage": (*damage.KINDS, "repair from peers"),
    "stalls": (*STALL_KINDS, "backup saved"),
    "throttled": ("slow syncs", "transfer leader"),
    "expiry": (*EXPIRY_KINDS, "lease due during a transfer"),
    "growth": ("second member cancelled", "first disk lost", "first disk lost in a partition"),
    "learners": ("relaying learner throttled",),
    "membership": (
        *MEMBERSHIP_KINDS,
        "learner forsaken",
        "change sent to a new leader",
        "campaign requested before a change is applied",
    ),
    "zookeeper": tuple(f"zookeeper: {what}" for what in COVERAGE),
    "znodes": tuple(f"zookeeper: {what}" for what in (*COVERAGE, *SUBTREE_COVERAGE)),
}


@dataclass(slots=True)
class Campaign:
    """The outcomes of many seeds of one profile."""

    profile: str
    outcomes: list[SeedOutcome] = field(default_factory=list)

    @property
    def failed(self) -> list[SeedOutcome]:
        """The seeds with a violation, shortest run first."""
        return sorted((each for each in self.outcomes if not each.ok), key=lambda each: each.ticks)

    @property
    def void(self) -> list[SeedOutcome]:
        """The seeds with too few successful operations to be meaningful."""
        minimum = MIN_SUCCESSFUL_OPERATIONS.get(self.profile, 0)
        return [each for each in self.outcomes if each.ok and each.succeeded < minimum]

    @property
    def faults(self) -> Counter[str]:
        """Fault counts summed over all seeds."""
        total: Counter[str] = Counter()
        for outcome in self.outcomes:
            total.update(outcome.faults)
        return total

    def unfired_faults(self) -> list[str]:
        """Returns the expected fault kinds that never fired."""
        if self.profile == "long":
            planned = tuple(kind for kind in FAULT_KINDS if kind not in _ARMED)
            chosen = tuple(f"choice {name}" for name in faults.CHOICES)
            expected = (*planned, *chosen, *_DISK_KINDS, *_NETWORK_KINDS, *_SHORT_KINDS)
            expected += _SLICE_KINDS
        else:
            expected = _EXPECTED.get(self.profile, _SHORT_KINDS)
        fired = self.faults
        return sorted({kind for kind in expected if not fired[kind]})

    def __str__(self) -> str:
        return (
            f"{self.profile}: {len(self.outcomes)} seeds, {len(self.failed)} violations, "
            f"{len(self.void)} void, {sum(each.live for each in self.outcomes)} live"
        )

    def count(self) -> None:
        """Records this campaign's counters for the report."""
        fired = self.faults
        points: Counter[str] = Counter()
        for outcome in self.outcomes:
            points.update(outcome.points)
        numbers = {
            "seeds": len(self.outcomes),
            "violations": len(self.failed),
            "void": len(self.void),
            "ticks": sum(each.ticks for each in self.outcomes),
            "node_ticks": sum(each.ticks * each.nodes for each in self.outcomes),
            "operations": sum(each.operations for each in self.outcomes),
            "succeeded": sum(each.succeeded for each in self.outcomes),
            "watch_events": sum(each.watch_events for each in self.outcomes),
            "events": sum(each.events for each in self.outcomes),
            "live": sum(each.live for each in self.outcomes),
            "histories_judged": fired["history judged"],
            "seconds": round(sum(each.wall_s for each in self.outcomes), 1),
        }
        record(f"sim-{self.profile}", **numbers)
        record(f"faults.{self.profile}", **fired)
        record(f"points.{self.profile}", **points)


def campaign(profile: str, seeds: Iterable[int]) -> Campaign:
    """Runs the seeds in a pool of independent worker processes."""
    result = Campaign(profile)
    result.outcomes += (outcome for _, outcome in run_jobs(Job(seed, profile) for seed in seeds))
    result.outcomes.sort(key=lambda each: each.seed)
    return result
