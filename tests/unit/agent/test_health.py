"""Tests for aggregating and reporting health checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, cast

from kvstore.agent.config import ServiceConfig
from kvstore.agent.health import HealthAggregator
from kvstore.agent.limits import STARTING_REPORT_MAX_S, STARTING_REPORT_S
from kvstore.client.registry import CheckResult, Status
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.spec import Check, HttpProbe, TcpProbe
from kvstore.model.checks.thresholds import CheckStatus, ProbeResult, ProbeVerdict, ThresholdState

HTTP, TCP = Check(HttpProbe("/healthz")), Check(TcpProbe())
WEB = ServiceConfig(service="web", ports={"main": 80}, checks=(HTTP, TCP))


class FakeScheduler:
    """A fake scheduler with test-controlled results and time."""

    def __init__(self, *others: str) -> None:
        self.now = 100.0
        self.reports: list[tuple[Status, dict[str, str]]] = []
        self._callbacks: list[Callable[[ThresholdState, ProbeResult], None]] = []
        self._tallies = {"http": ThresholdState(), "tcp": ThresholdState()}
        self.health = HealthAggregator(
            WEB, "127.0.0.1", self._report, others, clock=lambda: self.now
        )
        self.health.start(cast("Scheduler", self))

    def add(self, _key: Any, _check: Check, _target: Any, reports: Any) -> None:
        self._callbacks.append(reports)

    def _report(self, status: Status, results: Mapping[str, CheckResult]) -> None:
        summaries = {
            name: f"{each.status.value} {each.output.partition(chr(10))[0]}"
            for name, each in results.items()
        }
        self.reports.append((status, summaries))

    def find(self, after_s: float, name: str, verdict: ProbeVerdict, summary: str) -> None:
        self.now = 100.0 + after_s
        index = list(self._tallies).index(name)
        finding = ProbeResult(verdict, summary)
        self._tallies[name] = self._tallies[name].after((HTTP, TCP)[index], finding)
        self._callbacks[index](self._tallies[name], finding)


def test_check_that_never_passes_is_reported() -> None:
    scheduler = FakeScheduler()
    scheduler.find(0.1, "http", ProbeVerdict.CRITICAL, "connection refused")
    scheduler.find(0.2, "tcp", ProbeVerdict.PASSING, "it accepts")
    assert not scheduler.reports, "applications need time to start"
    scheduler.find(STARTING_REPORT_S, "http", ProbeVerdict.CRITICAL, "HTTP 404")
    because = {"http": "STARTING HTTP 404", "tcp": "UP it accepts"}
    assert scheduler.reports == [(Status.STARTING, because)]
    scheduler.find(STARTING_REPORT_S + 1, "http", ProbeVerdict.CRITICAL, "HTTP 500")
    assert len(scheduler.reports) == 1, "a changing reason is rate-limited"
    scheduler.find(2 * STARTING_REPORT_S, "http", ProbeVerdict.CRITICAL, "HTTP 500")
    assert scheduler.reports[1][1]["http"] == "STARTING HTTP 500"
    scheduler.find(1000, "http", ProbeVerdict.CRITICAL, "HTTP 501")
    scheduler.find(1000 + STARTING_REPORT_MAX_S, "http", ProbeVerdict.CRITICAL, "HTTP 502")
    assert [each["http"] for _, each in scheduler.reports[2:]] == [
        "STARTING HTTP 501",
        "STARTING HTTP 502",
    ]
    scheduler.find(2000, "http", ProbeVerdict.PASSING, "HTTP 200")
    assert scheduler.reports[4:] == [(Status.UP, {"http": "UP HTTP 200", "tcp": "UP it accepts"})]


def test_instance_stays_starting_until_all_checks_pass() -> None:
    scheduler = FakeScheduler("sidecar")
    scheduler.find(0.1, "tcp", ProbeVerdict.PASSING, "it accepts")
    for _ in range(TCP.unhealthy_after):
        scheduler.find(STARTING_REPORT_S, "tcp", ProbeVerdict.CRITICAL, "connection refused")
    ((status, results),) = scheduler.reports[:1]
    assert status is Status.STARTING
    assert results["http"] == "STARTING no result yet"
    assert results["sidecar"] == "STARTING no result yet"
    scheduler.health.set_result("sidecar", CheckStatus.UP, "envoy is ready")
    scheduler.find(3 * STARTING_REPORT_S, "tcp", ProbeVerdict.CRITICAL, "connection refused")
    status, results = scheduler.reports[-1]
    assert status is Status.STARTING
    assert results["tcp"] == "STARTING connection refused", (
        "a check that was never UP cannot go DOWN"
    )
    assert results["sidecar"] == "UP envoy is ready"
