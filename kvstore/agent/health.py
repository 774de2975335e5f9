"""Aggregates a service's health checks into one status and reports it.

The first report is sent once all checks have passed. If that takes long, the instance stays
STARTING and reports the checks that are holding it back.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from functools import partial

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig
from kvstore.client.registry.values import CheckResult, Status
from kvstore.model.checks.probes import Target
from kvstore.model.checks.scheduler import ProbeRunner, ResultCallback, Scheduler
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import (
    CheckStatus,
    ProbeResult,
    ThresholdState,
    truncate_output,
    worst,
)

_LOG = logging.getLogger(__name__)
LOCAL_HOST = Target("127.0.0.1", 0)
"""The target of a host's check that names only a port."""

Report = Callable[[Status, Mapping[str, CheckResult]], None]
"""Receives the aggregate status and the latest result of each check."""


class SharedChecks:
    """Runs each of the host's checks once, and passes its results to all services that have it."""

    def __init__(self, prober: ProbeRunner) -> None:
        self.scheduler = Scheduler(prober)
        self._callbacks: dict[str, dict[Hashable, ResultCallback]] = {}
        self._latest: dict[str, tuple[ThresholdState, ProbeResult]] = {}

    def add(self, key: Hashable, check: Check, on_result: ResultCallback) -> None:
        identity = repr(replace(check, name=""))
        self._callbacks.setdefault(identity, {})[key] = on_result
        if identity not in self.scheduler:
            self.scheduler.add(identity, check, LOCAL_HOST, partial(self._publish, identity))
        elif identity in self._latest:
            on_result(*self._latest[identity])

    def remove(self, key: Hashable) -> None:
        for identity, callbacks in list(self._callbacks.items()):
            if callbacks.pop(key, None) and not callbacks:
                del self._callbacks[identity]
                self._latest.pop(identity, None)
                self.scheduler.remove(identity)

    def _publish(self, identity: str, tally: ThresholdState, result: ProbeResult) -> None:
        self._latest[identity] = tally, result
        for callback in self._callbacks[identity].values():
            callback(tally, result)


class HealthAggregator:
    """The health checks of one instance."""

    def __init__(
        self,
        service: ServiceConfig,
        address: str,
        report: Report,
        others: Iterable[str] = (),
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`others` names the results that are reported through `set_result` rather than by a
        check."""
        self._service = service
        self._target = Target(address, service.port)
        self._report = report
        self._tallies = [ThresholdState() for _ in service.checks]
        self._others = dict.fromkeys(others, CheckStatus.STARTING)
        self._results: dict[str, CheckResult] = {}
        self._clock = clock
        self._wait_from(clock())

    def _wait_from(self, now: float) -> None:
        self._started_at = now
        self._due = now + limits.STARTING_REPORT_S
        """Time at which to next report why the instance is still STARTING."""

    def start(self, scheduler: Scheduler, shared: SharedChecks | None = None) -> None:
        self._wait_from(self._clock())
        for index, check in enumerate(self._service.checks):
            key, on_result = (id(self), index), partial(self._on_check_result, index)
            if shared and check.title in self._service.shared_checks:
                shared.add(key, check, on_result)
            else:
                scheduler.add(key, check, self._target, on_result)

    def stop(self, scheduler: Scheduler, shared: SharedChecks | None = None) -> None:
        for index in range(len(self._tallies)):
            scheduler.remove((id(self), index))
            if shared:
                shared.remove((id(self), index))

    def _on_check_result(self, index: int, tally: ThresholdState, finding: ProbeResult) -> None:
        check = self._service.checks[index]
        _LOG.debug("check %s: %s", check.title, finding.summary)
        if self._service.down_until_passing and tally.status is CheckStatus.STARTING:
            tally = replace(tally, status=CheckStatus.DOWN)
        self._tallies[index] = tally
        output = f"{finding.summary}\n{finding.output}"
        self._results[check.title] = result_of(check.title, tally.status, output)
        self._aggregate()

    def set_result(self, name: str, status: CheckStatus, output: str) -> None:
        """Records a result that does not come from a configured check."""
        self._others[name] = status
        self._results[name] = result_of(name, status, output)
        self._aggregate()

    def _aggregate(self) -> None:
        statuses = [*(each.status for each in self._tallies), *self._others.values()]
        if CheckStatus.STARTING not in statuses:  # all checks have passed at least once
            self._report(Status(worst(statuses).value), self._results)
            return
        now = self._clock()
        if now >= self._due:
            self._due = now + min(now - self._started_at, limits.STARTING_REPORT_MAX_S)
            self._report(Status.STARTING, self._results_so_far())

    def _results_so_far(self) -> dict[str, CheckResult]:
        """Returns a result for every check, reporting any that is not UP as STARTING.

        A DEGRADED result would make the instance routable. With `down_until_passing`, the checks
        without a result are DOWN, which prevents that.
        """
        names = [*(check.title for check in self._service.checks), *self._others]
        pending = CheckStatus.DOWN if self._service.down_until_passing else CheckStatus.STARTING
        results = {
            name: self._results.get(name) or result_of(name, pending, "no result yet")
            for name in names
        }
        if self._service.down_until_passing:
            return results
        return {
            name: each if each.status is Status.UP else replace(each, status=Status.STARTING)
            for name, each in results.items()
        }


def result_of(name: str, status: CheckStatus, output: str) -> CheckResult:
    """Returns a check result with the current time and truncated output."""
    truncated = truncate_output(output.rstrip().encode())
    return CheckResult(name, Status(status.value), truncated, round(time.time() * 1000))
