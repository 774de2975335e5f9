"""Parallel test runner: `pytest --side-by-side 6` runs six test files at a time.

Collection takes longer than many tests, so it runs once. Each file then runs in a new fork of the
main process, so no thread, garbage or global state reaches the tests of another file. The forks
send their reports to the main process, which prints, counts and fails as if it had run the tests
itself. A third of the slots prefer CPU-bound tests. The others prefer tests of real servers and
third-party tools, which mostly wait.
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import signal
import traceback
from collections import deque
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from multiprocessing.connection import Connection
from select import select
from typing import Any, Final, NoReturn

import pytest
from _pytest.unraisableexception import collect_unraisable

from tests.support.preloading import preloaded

_FLAG: Final = "--side-by-side"
_EXIT_POLL_S: Final = 1.0

Part = list[pytest.Item]


def add_option(parser: pytest.Parser) -> None:
    """Adds the command-line option."""
    text = "run each test file in its own process, N at a time"
    parser.addoption(_FLAG, type=int, default=0, metavar="N", help=text)


def run(session: pytest.Session) -> bool | None:
    """Replaces pytest's test loop if the option is set."""
    slots = session.config.getoption(_FLAG)
    if not slots or session.config.option.collectonly or session.testsfailed:
        return None
    # Create the directory now, so that the workers share it and this process cleans it up.
    session.config._tmp_path_factory.getbasetemp()  # type: ignore[attr-defined]
    parts = [list(items) for _, items in groupby(session.items, _part)]
    waiting = deque(part for part in parts if _waits(part))
    computing = deque(part for part in parts if not _waits(part))
    workers: list[_Worker] = []
    try:
        while workers or waiting or computing:
            while len(workers) < slots and (waiting or computing):
                has_idle_cpu = 3 * sum(not _waits(each.part) for each in workers) < slots
                queue = computing if computing and (has_idle_cpu or not waiting) else waiting
                workers.append(_start(session, queue.popleft(), workers))
            select(workers, [], [], _EXIT_POLL_S)
            for worker in list(workers):
                if not worker.receive():
                    workers.remove(worker)
                    _show(session, worker.part, worker.reports, worker.wait())
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
    finally:
        for worker in workers:
            with suppress(ProcessLookupError):
                os.kill(worker.pid, signal.SIGINT)
        for worker in workers:
            worker.wait()
    return True


def _part(item: pytest.Item) -> str:
    """Returns a test's scheduling group: its file, or the test itself for long simulations."""
    return item.nodeid if item.get_closest_marker("sim") else str(item.path)


def _waits(part: Part) -> bool:
    return any(part[0].get_closest_marker(name) for name in ("process", "compat"))


# ---- main process ----


@dataclass
class _Worker:
    """The process that runs one group of tests, and the reports received from it."""

    pid: int
    results: Connection
    part: Part
    reports: list[pytest.TestReport] = field(default_factory=list)

    def fileno(self) -> int:
        return self.results.fileno()

    def receive(self) -> bool:
        """Receives the reports of a test, if any. Returns False once the worker has no more."""
        # A process that a test has forked may keep the pipe open.
        has_exited = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if not select([self], [], [], 0)[0]:
            return not has_exited
        try:
            reports = self.results.recv()
        except EOFError, OSError:
            return False
        self.reports += reports
        return bool(reports)

    def wait(self) -> int:
        """Waits for the process to exit, and returns its exit code."""
        self.results.close()
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


def _start(session: pytest.Session, part: Part, others: list[_Worker]) -> _Worker:
    results, sender = multiprocessing.Pipe(duplex=False)
    pid = os.fork()
    if not pid:
        for each in (results, *(worker.results for worker in others)):
            each.close()
        _work(session, part, sender)
    sender.close()
    return _Worker(pid, results, part)


def _show(
    session: pytest.Session, part: Part, received: list[pytest.TestReport], exit_code: int
) -> None:
    hook = session.config.hook
    by_test: dict[str, list[pytest.TestReport]] = {item.nodeid: [] for item in part}
    for report in received:
        by_test[report.nodeid].append(report)
    for item in part:
        hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        reports = by_test[item.nodeid]
        if not reports or (exit_code and item is part[-1]):
            when = "after" if reports else "before or during"
            why = f"the worker process exited with code {exit_code} {when} this test"
            reports.append(pytest.TestReport(item.nodeid, item.location, {}, "failed", why, "call"))
        for report in reports:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


# ---- worker process ----


def _work(session: pytest.Session, part: Part, sender: Connection) -> NoReturn:
    config, exit_code = session.config, 1
    try:
        atexit._clear()  # the main process runs its own handlers
        signal.signal(signal.SIGINT, _interrupt_once)
        # Forked workers share the capture file's offset and would mix up their output.
        capture = config.pluginmanager.getplugin("capturemanager")
        capture._global_capturing.stop_capturing()
        capture._global_capturing = None
        capture.start_global_capturing()
        reporter = config.pluginmanager.unregister(name="terminalreporter")
        assert reporter is not None
        reporter._tw._file = open(os.devnull, "w")  # noqa: SIM115 - until the process ends
        config.pluginmanager.register(_ResultSender(reporter._tw, sender), "terminalreporter")
        try:
            for item, following in zip(part, [*part[1:], None], strict=True):
                config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        finally:
            session._setupstate.teardown_exact(None)  # stops the servers of an interrupted test
            atexit._run_exitfuncs()
            preloaded.kill_children()  # in case a fixture's teardown was interrupted
            # A leftover fork would keep the run's output open, and its reader would never finish.
            for child in multiprocessing.active_children():
                child.kill()
        sender.send([])
        exit_code = 0
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(exit_code)


def _interrupt_once(*_: object) -> NoReturn:
    """Ctrl-C reaches a worker twice, from the terminal and from the main process."""
    signal.signal(signal.SIGINT, lambda *_: None)
    raise KeyboardInterrupt


class _ResultSender:
    """Replaces the terminal reporter and sends each test's reports to the main process."""

    def __init__(self, writer: Any, sender: Connection) -> None:
        self._tw = writer  # pytest uses it for colors
        self._sender = sender
        self._reports: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None]:
        """Reports exceptions in finalizers, as pytest does at the end of a session."""
        yield
        if nextitem is None:
            gc.collect()
            collect_unraisable(item.config)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def pytest_runtest_logfinish(self) -> None:
        self._sender.send(self._reports)
        self._reports = []
