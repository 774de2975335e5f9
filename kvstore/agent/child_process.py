"""Runs a child process in its own process group, with inherited standard streams."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

from kvstore.agent import launch, limits
from kvstore.agent.exits import StartError
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import wait_either
from kvstore.model.checks.thresholds import CheckStatus

_LOG = logging.getLogger(__name__)


def exit_code_of(returncode: int) -> int:
    """Converts a return code to a shell-style exit code: 128 + n for signal n."""
    return returncode if returncode >= 0 else 128 - returncode


def _describe_exit(returncode: int) -> str:
    if returncode >= 0:
        return f"exited with code {returncode}"
    with contextlib.suppress(ValueError):
        return f"was killed by {signal.Signals(-returncode).name}"
    return f"was killed by signal {-returncode}"


class ChildProcess:
    """A child process."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        *,
        stop_with_agent: bool,
        reads_log: bool = False,
        stdin: IO[bytes] | None = None,
        command_prefix: Sequence[str] = (),
        inherited: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        """`environment` is added to the agent's own. `stop_with_agent` does not reach descendants,
        so use `GuardedProcess` for a program that may have any.

        With `reads_log`, stderr is captured in `log`. `stdin` replaces the agent's standard input.
        `command_prefix` is a command prefix that executes `argv` in a different context, such as
        another namespace. `inherited` returns the file descriptors to pass on at each start.
        """
        self._argv = tuple(argv)
        self._environment = environment
        self._stop_with_agent = stop_with_agent
        self._reads_log = reads_log
        self._stdin = stdin
        self._command_prefix = tuple(command_prefix)
        self._inherited = inherited
        self._process: asyncio.subprocess.Process | None = None

    @property
    def name(self) -> str:
        """The executable's base name, for log messages."""
        return Path(self._argv[0]).name

    @property
    def running(self) -> bool:
        """Whether the process has started and not yet exited."""
        return self._process is not None and self._returncode is None

    @property
    def _returncode(self) -> int | None:
        return self._process.returncode if self._process else None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def log(self) -> asyncio.StreamReader:
        """The process's captured stderr."""
        assert self._process is not None
        assert self._process.stderr is not None
        return self._process.stderr

    @property
    def exit_code(self) -> int:
        """The exit code, or 0 if the process has not exited."""
        return exit_code_of(self._returncode or 0)

    @property
    def exit_description(self) -> str:
        """A description of how the process exited, such as "exited with code 1"."""
        assert self._returncode is not None
        return _describe_exit(self._returncode)

    async def start(self) -> None:
        """Starts the process. Raises StartError."""
        self._check_executable()
        await self._start((*self._command_prefix, *self._argv))
        _LOG.info("started %s", self.name, extra={"pid": self.pid})

    async def _start(self, command: Sequence[str]) -> None:
        if self._stop_with_agent and sys.platform == "linux":
            python = (sys.executable, "-I", "-S", str(launch.__file__))
            command = (*python, str(int(signal.SIGTERM)), str(os.getpid()), *command)
        await self._spawn(command)

    async def _spawn(self, command: Sequence[str], *descriptors: int) -> asyncio.subprocess.Process:
        # A background process group that reads the terminal would be stopped by SIGTTIN.
        default_stdin = asyncio.subprocess.DEVNULL if os.isatty(0) else None
        try:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=self._stdin or default_stdin,
                stderr=asyncio.subprocess.PIPE if self._reads_log else None,
                env={**os.environ, **self._environment},
                process_group=0,
                pass_fds=(*self._inherited(), *descriptors),
            )
        except (OSError, ValueError) as error:
            raise StartError(launch.NOT_EXECUTABLE, f"cannot start {self.name}: {error}") from None
        return self._process

    def _check_executable(self) -> None:
        """Checks that the executable exists and can be run. Raises StartError."""
        executable = self._argv[0]
        if shutil.which(executable) is not None:
            return
        path = Path(executable)
        if "/" in executable and path.exists():
            problem = "is a directory" if path.is_dir() else "is not executable"
            raise StartError(launch.NOT_EXECUTABLE, f"cannot start {executable}: it {problem}")
        reason = "no such file" if "/" in executable else "not found in PATH"
        raise StartError(launch.NOT_FOUND, f"cannot start {executable}: {reason}")

    def signal(self, number: int) -> None:
        """Sends a signal to the whole process group."""
        if self._process is None or self._process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, number)

    async def wait(self) -> int:
        """Waits for the process to exit and returns its shell-style exit code."""
        assert self._process is not None
        return exit_code_of(await self._process.wait())

    async def stop(self, number: int, timeout_s: float, kill_now: asyncio.Event) -> int:
        """Sends a signal and waits for the exit. Sends SIGKILL after `timeout_s` or when `kill_now`
        is set."""
        if not self.running:
            return self.exit_code
        self.signal(number)
        exited = asyncio.ensure_future(self.wait())
        await wait_either(exited, kill_now, timeout_s)
        if not exited.done():
            _LOG.warning(
                "%s has not exited %s; killing it",
                self.name,
                "and an immediate stop was requested"
                if kill_now.is_set()
                else f"within {timeout_s:g} s",
            )
            self.signal(signal.SIGKILL)
        async with asyncio.timeout(limits.KILL_WAIT_S):
            return await exited


# ---- restarting ---------------------------------------------------------------------------------
# Restarts an application that exits. Its instances are DOWN in the meantime.


CHECK_NAME: Final = "program"
"""Check name under which the process's state is reported."""


async def keep_running(process: ChildProcess, report: Callable[[CheckStatus, str], None]) -> None:
    """Restarts a started process whenever it exits, with exponential backoff that resets after a
    stable run."""
    clock = asyncio.get_running_loop().time
    backoff = Backoff(limits.RESTART_MIN_S, limits.RESTART_MAX_S)
    report(CheckStatus.UP, f"{process.name} is running")
    while True:
        started_at = clock()
        await process.wait()
        if clock() - started_at > limits.STABLE_S:
            backoff.reset()
        _LOG.warning(
            "%s %s; restarting in %g s", process.name, process.exit_description, backoff.delay_s
        )
        report(CheckStatus.DOWN, f"{process.name} {process.exit_description} and will be restarted")
        await asyncio.sleep(backoff.next_s())
        try:
            await process.start()
        except StartError as error:
            _LOG.error("%s; retrying", error.message)
        else:
            report(CheckStatus.UP, f"{process.name} was restarted")
