"""A pytest plugin that records each case's CPU time, including that of the processes it starts.

The summary lists the cases that exceed the budget of their tier. They do not fail, because CPU time
varies with the host. A shared fixture is charged to the first case that uses it.
"""

from __future__ import annotations

import time
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.preloading import preloaded

BUDGETS_S = {"quick": 1.0, "integration": 5.0}
_LISTED_MAX = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "write each case's CPU time to FILE, and list the cases that exceed their budget"
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help=text)


def pytest_configure(config: pytest.Config) -> None:
    if config.option.cpu_times and not config.option.collectonly:
        config.pluginmanager.register(_Recorder(config.option.cpu_times))


def _cpu_s() -> float:
    return time.process_time() + preloaded.children_cpu_s()


def _tier(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    return next((each for each in ("nightly", "slow", "integration") if each in markers), "quick")


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._started_s = 0.0
        self._cases: list[tuple[float, str, str]] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._started_s = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Puts the measurement on the report, which a worker sends to the main process."""
        report = yield
        if report.when == "teardown":
            report.cpu_time = (_cpu_s() - self._started_s, _tier(item), item.nodeid)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "cpu_time"):
            self._cases.append(report.cpu_time)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        self._cases.sort(reverse=True)
        self._path.write_text("".join("{:.3f}\t{}\t{}\n".format(*each) for each in self._cases))
        total_s = sum(cpu_s for cpu_s, _, _ in self._cases)
        terminalreporter.section(f"{total_s:.0f} s of CPU time; each case's is in {self._path}")
        over = [each for each in self._cases if each[0] > BUDGETS_S.get(each[1], float("inf"))]
        for cpu_s, tier, name in over[:_LISTED_MAX]:
            budget = f"the {tier} tier's budget of {BUDGETS_S[tier]:g} s"
            terminalreporter.line(f"{cpu_s:5.1f} s exceeds {budget}: {name}")
        if len(over) > _LISTED_MAX:
            terminalreporter.line(f"{len(over) - _LISTED_MAX} more cases exceed their budget")
