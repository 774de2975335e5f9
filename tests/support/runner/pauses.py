"""A pytest plugin that pauses test processes and members at random, as an overloaded host does.

With `--pauses 5`, each worker has a companion process that stops the worker or one of its members
for up to a second, on average every 5 seconds. A test that cannot pass under that is marked
`no_pauses("reason")`. The report of a failed test lists the pauses during it.
"""

from __future__ import annotations

import os
import random
import select
import signal
import subprocess
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

import pytest

from tests.support.pidfds import pidfd_open, pidfd_send_signal
from tests.support.preloading import preloaded

PAUSE_S_MAX = 1.0
_MARKER = "no_pauses"


def pytest_addoption(parser: pytest.Parser) -> None:
    text = f"pause workers and members for up to {PAUSE_S_MAX:g} s, on average every SECONDS"
    parser.addoption("--pauses", type=float, default=0.0, metavar="SECONDS", help=text)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{_MARKER}(reason): exempt from --pauses")
    if not config.option.pauses:
        return
    if config.option.pauses < 0:
        raise pytest.UsageError(f"--pauses is {config.option.pauses:g}; use a positive interval")
    if not config.option.side_by_side:
        raise pytest.UsageError("--pauses would stop the shell's job; add --side-by-side 1")
    config.pluginmanager.register(_Plugin(config.option.pauses))


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(not marker.args for marker in item.iter_markers(_MARKER)):
        raise pytest.UsageError(f'{item.nodeid}: {_MARKER} lacks a reason; write {_MARKER}("...")')


class _Plugin:
    """Runs in a worker, and tells its companion what to pause."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._companion: Connection | None = None
        self._lock = threading.Lock()
        self._worker_pid = 0

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if self._companion is None:
            self._start_companion()
        self._call("start_test", not item.get_closest_marker(_MARKER))
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            report.sections.append(("Pauses", self._call("describe")))
        return report

    def _start_companion(self) -> None:
        self._companion, other_end = Pipe()
        self._worker_pid = os.getpid()
        if child := os.fork():
            other_end.close()
            os.waitpid(child, 0)
        else:
            try:
                if not os.fork():  # so that tests find no unexpected child
                    self._companion.close()
                    signal.signal(signal.SIGINT, signal.SIG_IGN)
                    _Companion(other_end, self._worker_pid, self._interval_s).run()
            finally:
                os._exit(0)
        kill = os.kill

        def kill_after_excluding(pid: int, number: int) -> None:
            """Leaves a process to the test that stops it, or the companion could continue it."""
            if number == signal.SIGSTOP:
                self._call("exclude", pid)
            kill(pid, number)

        os.kill = kill_after_excluding
        preloaded.observers.append(self._include_if_member)

    def _include_if_member(self, process: subprocess.Popen[Any]) -> None:
        if isinstance(process.args, list | tuple) and "serve" in process.args:
            self._call("include", process.pid)

    def _call(self, method: str, *arguments: object) -> Any:
        if self._companion is None or os.getpid() != self._worker_pid:
            return None
        with self._lock:
            self._companion.send((method, arguments))
            return self._companion.recv()


class _Companion:
    """Pauses one process at a time until the worker exits. It holds processes by pidfd, so it never
    signals one that has reused a PID."""

    def __init__(self, worker: Connection, worker_pid: int, interval_s: float) -> None:
        self._worker = worker
        self._worker_pid = worker_pid
        self._worker_pidfd = pidfd_open(worker_pid)
        self._interval_s = interval_s
        self._rng = random.Random()
        self._pidfds = {worker_pid: self._worker_pidfd}
        self._paused_pid: int | None = None
        self._enabled = False
        self._test_started = time.monotonic()
        self._log: list[str] = []

    def run(self) -> None:
        try:
            while True:
                self._serve(self._rng.expovariate(1 / self._interval_s))
                if self._enabled:
                    self._pause(self._rng.uniform(0, PAUSE_S_MAX))
        finally:
            self._resume()

    def start_test(self, enabled: bool) -> None:
        self._enabled, self._test_started = enabled, time.monotonic()
        if not enabled:
            self._resume()
        self._log = ["a member was paused when the test started"] if self._paused_pid else []

    def include(self, pid: int) -> None:
        with suppress(ProcessLookupError):
            self._pidfds[pid] = pidfd_open(pid)

    def exclude(self, pid: int) -> None:
        if pid == self._paused_pid:
            self._resume()
        if pid != self._worker_pid and pid in self._pidfds:
            os.close(self._pidfds.pop(pid))

    def describe(self) -> str:
        return "\n".join(self._log) or "none"

    def _serve(self, duration_s: float) -> None:
        """Runs the worker's calls for a while. Raises EOFError once the worker has exited."""
        deadline = time.monotonic() + duration_s
        while (remaining_s := deadline - time.monotonic()) > 0:
            ready, _, _ = select.select([self._worker, *self._pidfds.values()], [], [], remaining_s)
            if self._worker_pidfd in ready:
                raise EOFError
            for pid in [pid for pid, pidfd in self._pidfds.items() if pidfd in ready]:
                self.exclude(pid)
            if self._worker in ready:
                method, arguments = self._worker.recv()
                self._worker.send(getattr(self, method)(*arguments))

    def _pause(self, duration_s: float) -> None:
        self._paused_pid = pid = self._rng.choice(list(self._pidfds))
        name = "the test" if pid == self._worker_pid else f"member process {pid}"
        after_s = time.monotonic() - self._test_started
        self._log.append(f"{name} for {duration_s:.2f} s, {after_s:.2f} s after the start")
        self._signal(signal.SIGSTOP)
        self._serve(duration_s)
        self._resume()

    def _resume(self) -> None:
        self._signal(signal.SIGCONT)
        self._paused_pid = None

    def _signal(self, number: int) -> None:
        if self._paused_pid is not None:
            with suppress(ProcessLookupError):
                pidfd_send_signal(self._pidfds[self._paused_pid], number)
