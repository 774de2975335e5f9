"""Runs fault rounds on a cluster: traffic, fault, recovery and verification.

The checkers need a history that starts from an empty store, so each round is checked against
everything since the cluster started. Long runs start a new cluster every `ROUNDS_PER_CLUSTER`
rounds to keep the search short.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from tests.linear.history import Outcome, Range
from tests.linear.run_check import check_run
from tests.sim.campaigns import counts
from tests.support.faults.cluster import HEALTHY_S, FaultCluster
from tests.support.faults.load import Load, replayed
from tests.support.faults.nemesis import Fault
from tests.support.rpc import Rpc
from tests.support.time_limits import until
from tests.support.traffic import settled_hashes

__all__ = ("ROUNDS_PER_CLUSTER", "Campaign", "Round", "run")

ROUNDS_PER_CLUSTER = 8
BEFORE_MIN, AFTER_MIN = 30, 30
"""Requests that must succeed before and after the fault for a round to be meaningful."""


@dataclass(frozen=True)
class Round:
    """Statistics of one round."""

    fault: str
    size: int
    requests: int
    unknown: int
    during: int
    """Requests that succeeded during the fault and the recovery."""
    fault_s: float
    healthy_s: float
    checked_operations: int
    """Length of the checked history, including earlier rounds."""

    def __str__(self) -> str:
        return (
            f"{self.fault} ({self.size} members): {self.requests} requests, "
            f"{self.unknown} unknown, {self.during} during {self.fault_s:.1f} s of fault, healthy "
            f"{self.healthy_s:.1f} s later, {self.checked_operations} operations checked"
        )


class Campaign:
    """A cluster with its traffic and completed rounds."""

    def __init__(self, field: FaultCluster, *, seed: int) -> None:
        self.field = field
        self.load = Load([server.endpoint for server in field.servers], seed=seed)
        self.rounds: list[Round] = []

    def round(self, name: str, fault: Fault) -> Round:
        """Runs one round. Raises AssertionError on a violation."""
        field, load = self.field, self.load
        known, fired = len(load.history), field.fired + field.proxy.fired
        with load.running():
            load.wait_acknowledged(BEFORE_MIN)
            began, acknowledged = time.monotonic(), load.acknowledged
            fault(field)
            ended = time.monotonic()
            field.start_all()
            healthy_s = field.wait_healthy()
            during = load.acknowledged - acknowledged
            load.wait_acknowledged(AFTER_MIN)
        assert field.fired + field.proxy.fired != fired, f"{name}: no fault was injected"
        self._verify()
        new = load.history[known:]
        result = Round(
            fault=name,
            size=field.size,
            requests=len(new),
            unknown=sum(op.outcome is Outcome.UNKNOWN for op in new),
            during=during,
            fault_s=ended - began,
            healthy_s=healthy_s,
            checked_operations=len(load.history),
        )
        self.rounds.append(result)
        print(result, flush=True)
        return result

    def _verify(self) -> None:
        """Asserts that all members agree on a final read and that the history is consistent."""
        load, field = self.load, self.field
        hashes = settled_hashes(field.cluster)
        assert len(set(hashes)) == 1, hashes
        for server in field.servers:
            with Rpc(server.endpoint, timeout_s=HEALTHY_S) as rpc:

                def responds(rpc: Rpc = rpc) -> bool:
                    return load.execute(rpc, load.number(), Range(b"k", b"l")).outcome is Outcome.OK

                until(responds, f"{server.name} does not respond", HEALTHY_S)
        log = replayed(field.shuffled()[0].endpoint, hashes[0][0])
        check_run(load.history, load.watches, log).assert_ok()

    def finish(self) -> None:
        """Stops every member cleanly, then checks its data directory and its log for tracebacks."""
        for server in self.field.servers:
            assert server.stop() == 0, server.log()[-2000:]
            self.field.check_offline(server)
            for line in server.log().splitlines():
                expected = "kvstore.store.storage.errors." in line  # full or corrupt disk
                assert "Traceback" not in line or expected, line


def run(
    name: str,
    faults: Sequence[tuple[str, Fault]],
    directory: Path,
    *,
    seed: int,
    size: Callable[[int], int] = lambda _: 3,
) -> Counter[str]:
    """Runs one round per fault on as many clusters as needed, and prints and records the counts.

    `size` returns the member count of the n-th cluster.
    """
    total: Counter[str] = Counter()
    waiting = iter(faults)
    cluster = 0
    while batch := list(islice(waiting, ROUNDS_PER_CLUSTER)):
        with FaultCluster(directory / f"{name}{cluster}", size=size(cluster), seed=seed) as field:
            campaign = Campaign(field, seed=seed)
            try:
                for label, fault in batch:
                    campaign.round(label, fault)
            except BaseException:
                print(f"seed {seed}, after {[each.fault for each in campaign.rounds]}")
                raise
            campaign.finish()
            total += tally(campaign)
        cluster, seed = cluster + 1, seed + 1
    counts.record(f"nemesis.{name}", **{key.replace(" ", "_"): n for key, n in total.items()})
    print(f"{name}: " + ", ".join(f"{key} {count}" for key, count in total.items()), flush=True)
    return total


def tally(campaign: Campaign) -> Counter[str]:
    """Returns the statistics of a campaign."""
    load, field, rounds = campaign.load, campaign.field, campaign.rounds
    numbers = Counter(
        {
            "rounds": len(rounds),
            "requests": len(load.history),
            "acknowledged": load.acknowledged,
            "unknown": sum(op.outcome is Outcome.UNKNOWN for op in load.history),
            "refused": sum(op.outcome is Outcome.REFUSED for op in load.history),
            "watches": len(load.watches),
            "watch events": sum(len(r.events) for w in load.watches for r in w.responses),
            "directories checked": field.checked,
        }
    )
    return numbers + field.fired + field.proxy.fired
