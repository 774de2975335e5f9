"""Parallel test runner: `pytest --side-by-side 6` distributes test files over six processes.

Collection takes longer than many tests, so it runs once and the workers are forked afterward.
Workers send their results to the main process after each file, which prints, counts and fails as if
it had run the tests itself. A third of the workers start with CPU-bound tests. The others start
with tests of real servers and third-party tools, which mostly wait.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, groupby
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from typing import Any, Final

import pytest

__all__ = ("add_option", "run")

_FLAG: Final = "--side-by-side"
_NUMBER_BYTES: Final = 2

Part = list[pytest.Item]


def add_option(parser: pytest.Parser) -> None:
    """Adds the command-line option."""
    text = "run test files in N parallel processes"
    parser.addoption(_FLAG, type=int, default=0, metavar="N", help=text)


def run(session: pytest.Session) -> bool | None:
    """Replaces pytest's test loop if the option is set."""
    count = session.config.getoption(_FLAG)
    if not count or session.config.option.collectonly or session.testsfailed:
        return None
    if session.config.option.basetemp:
        raise pytest.UsageError(
            f"with {_FLAG}, each worker would clear --basetemp; set TMPDIR instead"
        )
    parts = [list(items) for _, items in groupby(session.items, _part)]
    waiting = [at for at, part in enumerate(parts) if _waits(part)]
    queues = [_queue(waiting), _queue(sorted({*range(len(parts))} - {*waiting}))]
    workers: list[_Worker] = []
    for number in range(min(count, len(parts))):
        results, sender = Pipe(duplex=False)
        if pid := os.fork():
            sender.close()
            workers.append(_Worker(pid, results))
        else:
            for each in (results, *(worker.results for worker in workers)):
                each.close()
            _work(session, parts, queues if number % 3 else queues[::-1], sender)
            return True  # let pytest run its normal cleanup in the worker
    for queue in queues:
        os.close(queue)
    _collect_results(session, parts, workers)
    return True


def _part(item: pytest.Item) -> str:
    """Returns a test's scheduling group: its file, or the test itself for long simulations."""
    return item.nodeid if item.get_closest_marker("sim") else item.location[0]


def _waits(part: Part) -> bool:
    return any(part[0].get_closest_marker(name) for name in ("process", "compat"))


def _queue(numbers: Iterable[int]) -> int:
    """Returns a pipe that acts as a work queue of group numbers and reaches EOF when drained."""
    queue, end = os.pipe()
    os.write(end, b"".join(number.to_bytes(_NUMBER_BYTES) for number in numbers))
    os.close(end)
    return queue


# ---- worker process ----


def _work(
    session: pytest.Session, parts: list[Part], queues: Iterable[int], sender: Connection
) -> None:
    config = session.config
    config.workerinput = {}  # type: ignore[attr-defined]  # so plugins leave reports to the first
    # Forked workers share the capture file's offset and would mix up their output.
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()
    capture.start_global_capturing()
    reporter = config.pluginmanager.unregister(name="terminalreporter")
    assert reporter is not None
    reporter._tw._file = open(os.devnull, "w")  # noqa: SIM115 - until the process ends
    config.pluginmanager.register(_ResultSender(reporter._tw, sender), "terminalreporter")
    numbers = chain.from_iterable(
        iter(partial(os.read, each, _NUMBER_BYTES), b"") for each in queues
    )
    for at in map(int.from_bytes, numbers):
        sender.send(at)
        for item, following in zip(parts[at], [*parts[at][1:], None], strict=True):
            config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        sender.send(None)


class _ResultSender:
    """Replaces the terminal reporter and sends each test's results to the main process."""

    def __init__(self, writer: Any, sender: Connection) -> None:
        self._tw = writer  # pytest uses it for colors
        self._sender = sender
        self._reports: list[pytest.TestReport] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def pytest_runtest_logfinish(self) -> None:
        self._sender.send(self._reports)
        self._reports = []


# ---- main process ----


class _Worker:
    """A worker process and the reports received for its current group."""

    def __init__(self, pid: int, results: Connection) -> None:
        self.pid = pid
        self.results = results
        self.part: int | None = None
        self.reports: list[pytest.TestReport] = []


def _collect_results(session: pytest.Session, parts: list[Part], workers: list[_Worker]) -> None:
    """Reports each finished group until all workers have exited."""
    running = {worker.results: worker for worker in workers}
    try:
        while running:
            for results in wait([*running]):
                worker = running[results]  # type: ignore[index]
                try:
                    message = worker.results.recv()
                except EOFError:
                    del running[worker.results]
                    if worker.part is not None:
                        _show(session, parts[worker.part], worker.reports)
                    continue
                if isinstance(message, int):
                    worker.part = message
                elif message is not None:
                    worker.reports += message
                else:
                    _show(session, parts[worker.part or 0], worker.reports)
                    worker.part, worker.reports = None, []
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
    finally:
        for worker in running.values():
            with suppress(ProcessLookupError):
                os.kill(worker.pid, signal.SIGINT)
        for worker in workers:
            os.waitpid(worker.pid, 0)


def _show(session: pytest.Session, part: Part, received: Iterable[pytest.TestReport]) -> None:
    hook = session.config.hook
    reports: dict[str, list[pytest.TestReport]] = {item.nodeid: [] for item in part}
    for report in received:
        reports[report.nodeid].append(report)
    for item in part:
        hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        found = reports[item.nodeid]
        if not found or found[-1].when != "teardown":
            found.append(_lost(item))
        for report in found:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


def _lost(item: pytest.Item) -> pytest.TestReport:
    why = "the worker process exited before or during this test"
    return pytest.TestReport(item.nodeid, item.location, {}, "failed", why, "call")
