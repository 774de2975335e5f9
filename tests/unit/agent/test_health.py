"""Tests for aggregating and reporting health checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, cast

from kvstore.agent.config import ServiceConfig
from kvstore.agent.health import Health
from kvstore.agent.limits import STARTING_AGAIN_MAX_S, STARTING_TOLD_S
from kvstore.client.registry import CheckResult, Status
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.spec import Check, HttpProbe, TcpProbe
from kvstore.model.checks.tally import Finding, Standing, Tally, Verdict

HTTP, TCP = Check(HttpProbe("/healthz")), Check(TcpProbe())
WEB = ServiceConfig(service="web", ports={"main": 80}, checks=(HTTP, TCP))


class World:
    """A fake scheduler with test-controlled results and time."""

    def __init__(self, *others: str) -> None:
        self.now = 100.0
        self.told: list[tuple[Status, dict[str, str]]] = []
        self._tells: list[Callable[[Tally, Finding], None]] = []
        self._tallies = {"http": Tally(), "tcp": Tally()}
        self.health = Health(WEB, "127.0.0.1", self._report, others, clock=lambda: self.now)
        self.health.start(cast("Scheduler", self))

    def add(self, _key: Any, _check: Check, _target: Any, told: Any) -> None:
        self._tells.append(told)

    def _report(self, status: Status, results: Mapping[str, CheckResult]) -> None:
        shown = {
            name: f"{each.status.value} {each.output.partition(chr(10))[0]}"
            for name, each in results.items()
        }
        self.told.append((status, shown))

    def find(self, after_s: float, name: str, verdict: Verdict, summary: str) -> None:
        self.now = 100.0 + after_s
        index = list(self._tallies).index(name)
        finding = Finding(verdict, summary)
        self._tallies[name] = self._tallies[name].after((HTTP, TCP)[index], finding)
        self._tells[index](self._tallies[name], finding)


def test_check_that_never_passes_is_reported() -> None:
    world = World()
    world.find(0.1, "http", Verdict.CRITICAL, "connection refused")
    world.find(0.2, "tcp", Verdict.PASSING, "it accepts")
    assert not world.told, "applications need time to start"
    world.find(STARTING_TOLD_S, "http", Verdict.CRITICAL, "HTTP 404")
    because = {"http": "STARTING HTTP 404", "tcp": "UP it accepts"}
    assert world.told == [(Status.STARTING, because)]
    world.find(STARTING_TOLD_S + 1, "http", Verdict.CRITICAL, "HTTP 500")
    assert len(world.told) == 1, "a changing reason is rate-limited"
    world.find(2 * STARTING_TOLD_S, "http", Verdict.CRITICAL, "HTTP 500")
    assert world.told[1][1]["http"] == "STARTING HTTP 500"
    world.find(1000, "http", Verdict.CRITICAL, "HTTP 501")
    world.find(1000 + STARTING_AGAIN_MAX_S, "http", Verdict.CRITICAL, "HTTP 502")
    assert [each["http"] for _, each in world.told[2:]] == [
        "STARTING HTTP 501",
        "STARTING HTTP 502",
    ]
    world.find(2000, "http", Verdict.PASSING, "HTTP 200")
    assert world.told[4:] == [(Status.UP, {"http": "UP HTTP 200", "tcp": "UP it accepts"})]


def test_instance_stays_starting_until_all_checks_pass() -> None:
    world = World("sidecar")
    world.find(0.1, "tcp", Verdict.PASSING, "it accepts")
    for _ in range(TCP.unhealthy_after):
        world.find(STARTING_TOLD_S, "tcp", Verdict.CRITICAL, "connection refused")
    ((status, results),) = world.told[:1]
    assert status is Status.STARTING
    assert results["http"] == "STARTING no result yet"
    assert results["sidecar"] == "STARTING no result yet"
    world.health.found("sidecar", Standing.UP, "envoy is ready")
    world.find(3 * STARTING_TOLD_S, "tcp", Verdict.CRITICAL, "connection refused")
    status, results = world.told[-1]
    assert status is Status.STARTING
    assert results["tcp"] == "STARTING connection refused", (
        "a check that was never UP cannot go DOWN"
    )
    assert results["sidecar"] == "UP envoy is ready"
