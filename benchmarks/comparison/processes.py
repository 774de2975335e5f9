"""Finds external programs, waits for servers, and measures their CPU time."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.sides import StoreError

__all__ = ("InvalidRunError", "Program", "cpu_s", "eventually", "run_tool", "wait_until_idle")

_IDLE = 0.15
"""The fraction of a core below which servers count as idle."""


class InvalidRunError(Exception):
    """A run had errors or wrong results, so its figure must not be used."""


@dataclass(frozen=True, slots=True)
class Program:
    """An external program, named by an environment variable or found in PATH."""

    name: str
    variable: str
    remedy: str
    """How to install it."""
    version_flag: str = "--version"

    def find(self) -> str | None:
        """Returns the absolute path. Raises ValueError if the variable names no executable."""
        chosen = os.environ.get(self.variable)
        found = shutil.which(chosen or self.name)
        if chosen and found is None:
            raise ValueError(f"{self.variable}={chosen} is not an executable; correct or unset it")
        return found and os.path.abspath(found)

    def path(self) -> str:
        """Returns the absolute path. Raises ValueError if the program is missing."""
        found = self.find()
        if found is None:
            raise ValueError(self.missing())
        return found

    def missing(self) -> str:
        return f"{self.name} is not in PATH; {self.remedy}, or set {self.variable}"

    def banner(self) -> str:
        """Returns the output that contains the program's version."""
        done = subprocess.run(
            [self.path(), self.version_flag],
            capture_output=True, text=True, check=False, timeout=30,
            env={**os.environ, "CHECKPOINT_DISABLE": "1"},
        )  # fmt: skip
        return done.stdout + done.stderr


def run_tool(command: Sequence[str], timeout_s: float) -> str:
    """Runs a load tool and returns its standard output. Raises InvalidRunError if it fails."""
    name = os.path.basename(command[0])
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        raise InvalidRunError(f"{name} did not finish within {timeout_s:.0f} s") from None
    if done.returncode != 0:
        output = (done.stdout + done.stderr)[-500:].strip()
        raise InvalidRunError(f"{name} exited with status {done.returncode}: {output}")
    return done.stdout


def cpu_s(pids: Sequence[int]) -> float:
    """Returns the total CPU seconds of the processes. Raises InvalidRunError if one has exited."""
    try:
        # The clock ID that clock_getcpuclockid(3) returns on Linux. /proc counts only 10 ms ticks.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
    except OSError:
        raise InvalidRunError("a server process has exited") from None


def eventually[T](find: Callable[[], T | None], what: str, timeout_s: float = 60.0) -> T:
    """Retries `find` until it returns a true value. Raises StoreError on timeout."""
    deadline = time.monotonic() + timeout_s
    reason = ""
    while time.monotonic() < deadline:
        try:
            if found := find():
                return found
        except InvalidRunError as error:
            reason = f": {error}"
        time.sleep(0.05)
    raise StoreError(f"timed out after {timeout_s:.0f} s waiting for {what}{reason}")


def wait_until_idle(pids: Sequence[int], timeout_s: float = 5.0) -> None:
    """Waits until the processes have finished their background work, or for `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        before = cpu_s(pids)
        time.sleep(0.15)
        if cpu_s(pids) - before < 0.15 * _IDLE:
            return
