"""Runs a load generator in the background, controlled by lines on its stdin."""

from __future__ import annotations

import subprocess
import sys

from benchmarks.generator.jobs import Job, Outcome
from benchmarks.sides import StoreError, environment
from tests.support.builds import ROOT

__all__ = ("Background",)

FINISH_TIMEOUT_S = 60.0
"""How long a generator may take to finish its in-flight requests after the last command."""


class Background:
    """A context manager that runs one job in a subprocess, and kills it on exit.

    Entering returns once the job is ready. `send` and `finish` raise StoreError if the process has
    died or does not exit.
    """

    def __init__(self, job: Job) -> None:
        self._job = job

    def __enter__(self) -> Background:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.generator"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            text=True, cwd=ROOT, env=environment(),
        )  # fmt: skip
        self.send(self._job.dumps())
        assert self._process.stdout is not None
        if self._process.stdout.readline() != "ready\n":
            self._failed()
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.communicate()

    def send(self, line: str) -> None:
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line + "\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            self._failed()

    def finish(self, line: str, within_s: float = FINISH_TIMEOUT_S) -> Outcome:
        """Sends a final command and returns the job's result."""
        self.send(line)
        try:
            output, errors = self._process.communicate(timeout=within_s)
        except subprocess.TimeoutExpired as error:
            raise StoreError(f"the generator did not exit within {within_s:.0f} s") from error
        if self._process.returncode != 0:
            raise StoreError(f"the generator failed:\n{errors[-2000:]}")
        return Outcome.loads(output)

    def _failed(self) -> None:
        _, errors = self._process.communicate(timeout=FINISH_TIMEOUT_S)
        raise StoreError(f"the generator failed:\n{errors[-2000:]}")
