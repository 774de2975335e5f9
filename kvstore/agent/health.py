"""Aggregates a service's health checks into one status and reports it.

The first report is sent once all checks have passed. If that takes long, the instance stays
STARTING and reports the checks that are holding it back.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig
from kvstore.client.registry.values import CheckResult, Status
from kvstore.model.checks.probes import Target
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.tally import Finding, Standing, Tally, shortened, worst

__all__ = ("Health", "Report", "result_of")

_LOG = logging.getLogger(__name__)

Report = Callable[[Status, Mapping[str, CheckResult]], None]
"""Receives the aggregate status and the latest result of each check."""


class Health:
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
        """`others` names the results that are reported through `found` rather than by a check."""
        self._service = service
        self._target = Target(address, service.port)
        self._report = report
        self._tallies = [Tally() for _ in service.checks]
        self._others = dict.fromkeys(others, Standing.STARTING)
        self._results: dict[str, CheckResult] = {}
        self._clock = clock
        self._wait_from(clock())

    def _wait_from(self, now: float) -> None:
        self._began = now
        self._due = now + limits.STARTING_TOLD_S
        """Time at which to next report why the instance is still STARTING."""

    def start(self, scheduler: Scheduler) -> None:
        self._wait_from(self._clock())
        for index, check in enumerate(self._service.checks):
            scheduler.add((id(self), index), check, self._target, partial(self._told, index))

    def stop(self, scheduler: Scheduler) -> None:
        for index in range(len(self._tallies)):
            scheduler.remove((id(self), index))

    def _told(self, index: int, tally: Tally, finding: Finding) -> None:
        check = self._service.checks[index]
        _LOG.debug("check %s: %s", check.title, finding.summary)
        self._tallies[index] = tally
        output = f"{finding.summary}\n{finding.output}"
        self._results[check.title] = result_of(check.title, tally.standing, output)
        self._sum_up()

    def found(self, name: str, standing: Standing, output: str) -> None:
        """Records a result that does not come from a configured check."""
        self._others[name] = standing
        self._results[name] = result_of(name, standing, output)
        self._sum_up()

    def _sum_up(self) -> None:
        standings = [*(each.standing for each in self._tallies), *self._others.values()]
        if Standing.STARTING not in standings:  # all checks have passed at least once
            self._report(Status(worst(standings).value), self._results)
            return
        now = self._clock()
        if now >= self._due:
            self._due = now + min(now - self._began, limits.STARTING_AGAIN_MAX_S)
            self._report(Status.STARTING, self._results_so_far())

    def _results_so_far(self) -> dict[str, CheckResult]:
        """Returns a result for every check, reporting any that is not UP as STARTING.

        A DEGRADED result would make the instance routable.
        """
        names = [*(check.title for check in self._service.checks), *self._others]
        waits = Standing.STARTING
        found = {
            name: self._results.get(name) or result_of(name, waits, "no result yet")
            for name in names
        }
        return {
            name: each if each.status is Status.UP else replace(each, status=Status.STARTING)
            for name, each in found.items()
        }


def result_of(name: str, standing: Standing, output: str) -> CheckResult:
    """Returns a check result with the current time and truncated output."""
    kept = shortened(output.rstrip().encode())
    return CheckResult(name, Status(standing.value), kept, round(time.time() * 1000))
