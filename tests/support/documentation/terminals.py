"""Runs documented commands against a cluster on free ports."""

from __future__ import annotations

import fcntl
import itertools
import os
import pty
import re
import select
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.server.local_ports import choose_layout
from tests.support.builds import on_path
from tests.support.documentation.pages import Command, OutputMatcher
from tests.support.ports import free_ports, free_range
from tests.support.preloading import preloaded
from tests.support.time_limits import until, within_s
from tests.support.traffic import watchers

__all__ = ("BackgroundCommand", "Screen", "Terminals")

WAIT_S = 30.0
"""Timeout for any step; generous because the host may be busy."""
_OUTPUT_S = WAIT_S / within_s(1)
"""The same timeout for `until`, which scales it."""
OPTIONAL_TOOLS = ("dig", "etcdctl", "jq")
"""Optional external tools."""


class Terminals:
    """A working directory with this checkout's `kvstore` on PATH, and the commands running in it.

    The default ports in the documentation are mapped to free ports.
    """

    def __init__(self, directory: Path, sources: Path | None = None, program: str = "") -> None:
        """`sources` replaces this checkout's packages, and `program` its `kvstore` command."""
        self.directory = directory
        self.members = choose_layout(directory, 3, free_range(24)).members
        defaults = choose_layout(directory, len(self.members), None, lambda _: True).members
        self._ports = {
            str(there): str(map_ports)
            for one, other in zip(defaults, self.members, strict=True)
            for there, map_ports in zip((*one.all, one.dns), (*other.all, other.dns), strict=True)
        }
        self._pairs = OutputMatcher()
        self._running: list[BackgroundCommand] = []
        self._numbers = itertools.count()
        self.missing: set[str] = set()
        """Missing tools whose commands were skipped."""
        fresh = shlex.join((sys.executable, "-m", "kvstore.cli.main"))
        program = program or (fresh if sources else preloaded.shell_command())
        tools = _command(directory / "bin", program)
        own = ("KVSTORE_", "ETCDCTL_")
        self.environment = {
            **{name: text for name, text in os.environ.items() if not name.startswith(own)},
            "PATH": f"{tools}:{os.environ['PATH']}",
            **({"PYTHONPATH": str(sources)} if sources else on_path()),
            "KVSTORE_ENDPOINTS": self.endpoint,
            "KVSTORE_DIAL_TIMEOUT": f"{WAIT_S:.0f}s",
            "KVSTORE_COMMAND_TIMEOUT": f"{WAIT_S:.0f}s",
        }

    @property
    def endpoint(self) -> str:
        """The first member's endpoint, which commands use by default."""
        return f"127.0.0.1:{self.members[0].client}"

    @property
    def endpoints(self) -> str:
        return ",".join(f"127.0.0.1:{each.client}" for each in self.members)

    def remap(self, *ports: int) -> None:
        """Maps additional documented ports to free ports."""
        self._ports |= dict(zip(map(str, ports), map(str, free_ports(len(ports))), strict=True))

    def map_ports(self, text: str) -> str:
        """Replaces the documented ports in `text` with the actual ports."""
        return re.sub(r"\b\d+\b", lambda found: self._ports.get(found[0], found[0]), text)

    def play(self, command: Command, stdin: str = "") -> str:
        """Runs or starts a command, checks its output and returns the output so far.

        A key watch prints nothing until a key changes, so `finish` checks its output.
        """
        if not command.is_long_running:
            return self.run(command, stdin)
        running = self.begin(command)
        return running.text() if running.is_key_watch else running.expect_output().text()

    def run(self, command: Command, stdin: str = "") -> str:
        """Runs a command to completion. Its output and success or failure must match the page."""
        if missing := {each for each in _tools(command) if shutil.which(each) is None}:
            self.missing |= missing
            return ""
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", self._typed(command)],
            env=self.environment,
            cwd=self.directory,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        expects_error = any(line.startswith("Error: ") for line in command.output or ())
        self.compare(command, command.output, _lines(done.stdout), done.stdout)
        if (done.returncode != 0) is not expects_error:
            self.fail(command, f"exited with code {done.returncode}", done.stdout)
        return done.stdout

    def begin(self, command: Command) -> BackgroundCommand:
        """Starts a long-running command. For a key watch, waits until the watch is established."""
        before = self._watchers() if self._running else 0
        running = BackgroundCommand(self, command, next(self._numbers))
        self._running.append(running)
        if running.is_key_watch:
            until(lambda: self._watchers() > before, "the watch is established")
        return running

    def compare(
        self, command: Command, shown: Sequence[str] | None, printed: Sequence[str], text: str
    ) -> None:
        """Fails if the output differs from the page. The order of `dig` records is ignored."""
        if shown is None:
            return
        expected = [self.map_ports(line) for line in shown]
        if command.text.startswith("dig "):
            expected, printed = sorted(expected), sorted(printed)
        if differences := self._pairs.differences(expected, printed):
            self.fail(command, f"unexpected output:\n{differences}", text)

    @staticmethod
    def fail(command: Command, why: str, text: str) -> None:
        pytest.fail(f"{command.location}: {why}\n\nfull output:\n{text}", pytrace=False)

    @property
    def cluster(self) -> BackgroundCommand:
        """The `kvstore local` command, which is started first."""
        return self._running[0]

    def member(self, name: str) -> int:
        """Returns a member's process ID."""
        parent = self.cluster.process.pid
        for pid in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
            if any(f"/{name}/" in os.readlink(each) for each in Path(f"/proc/{pid}/fd").iterdir()):
                return int(pid)
        raise AssertionError(f"{name} is not running")

    def _typed(self, command: Command) -> str:
        """Returns the shell command to run. etcdctl gets a flag, as it rejects a flag plus a
        variable."""
        flag = f"etcdctl --endpoints={self.endpoint} "
        return re.sub(r"\betcdctl (?!--endpoints)", flag, self.map_ports(command.text))

    def _watchers(self) -> int:
        """Returns the number of watchers on the first member."""
        return watchers(f"http://127.0.0.1:{self.members[0].http}")

    def finish(self) -> None:
        """Interrupts all commands except the cluster and checks their output. None may have
        exited."""
        for running in self._running[1:]:
            running.interrupt()
        for running in self._running[1:]:
            running.finish()

    def end(self) -> None:
        """Stops all commands except the cluster, without checks."""
        _end(self._running[1:])
        del self._running[1:]

    def close(self) -> None:
        """Stops all commands, and then the cluster."""
        self.end()
        _end(self._running)


def _command(directory: Path, program: str) -> Path:
    """Creates a directory with a `kvstore` wrapper script, for use in PATH."""
    directory.mkdir()
    (directory / "kvstore").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (directory / "kvstore").chmod(0o755)
    return directory


def _end(begun: Sequence[BackgroundCommand]) -> None:
    for running in begun:
        running.process.send_signal(signal.SIGINT)
    for running in begun:
        running.wait()


def _tools(command: Command) -> set[str]:
    return {tool for tool in OPTIONAL_TOOLS if re.search(rf"(?:^|\| ){tool} ", command.text)}


def _lines(text: str) -> list[str]:
    return [line.rstrip() for line in text.split("\n") if line.strip()]


class BackgroundCommand:
    """A long-running command and its output."""

    def __init__(self, terminals: Terminals, command: Command, number: int) -> None:
        self.command = command
        self._stop_requested = False
        self._terminals = terminals
        self._log = terminals.directory / f"terminal-{number}.log"
        typed = terminals.map_ports(command.text).removesuffix("&")
        words = ["bash", "-c", f"exec {typed}"]
        if typed.startswith("kvstore local"):  # `member` searches this process's children.
            words = [sys.executable, "-m", "kvstore.cli.main", *shlex.split(typed)[1:]]
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                words,
                env=terminals.environment,
                cwd=terminals.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    @property
    def is_key_watch(self) -> bool:
        """Whether this is a key watch, which prints nothing until a key changes."""
        return self.command.text.startswith("kvstore watch")

    def text(self) -> str:
        return self._log.read_text(errors="replace")

    def expect_output(self, upto: int | None = None) -> BackgroundCommand:
        """Waits for the first `upto` documented lines, or any output if none is shown, and checks
        them."""
        documented = (self.command.output or ())[:upto]
        expected = len(documented) or 1
        with suppress(AssertionError):  # The checks below show the output.
            until(
                lambda: len(self._printed()) >= expected or self.process.poll() is not None,
                timeout_s=_OUTPUT_S,
            )
        printed = self._printed()
        if len(printed) < expected and self.process.poll() is not None:
            self._terminals.fail(self.command, "exited unexpectedly", self.text())
        if not documented and len(printed) < expected:
            self._terminals.fail(self.command, "printed nothing", self.text())
        self._terminals.compare(self.command, documented or None, printed[:expected], self.text())
        return self

    def _printed(self) -> list[str]:
        """Returns the output lines, without the members' startup logs for `kvstore local`."""
        text = self.text()
        if self.command.text.startswith("kvstore local"):
            text = text.partition("\n\n")[2]
        return _lines(text)

    def kill(self) -> None:
        self._stop_requested = True
        self.process.kill()
        self.process.wait()

    def interrupt(self) -> None:
        """Sends SIGINT once, and fails if the command has already exited."""
        if self._stop_requested:
            return
        if self.process.poll() is not None:
            self._terminals.fail(self.command, "exited unexpectedly", self.text())
        self._stop_requested = True
        self.process.send_signal(signal.SIGINT)

    def finish(self) -> None:
        """Interrupts the command and checks that a watch printed exactly the documented output."""
        self.interrupt()
        self.wait()
        if "Traceback" in self.text():
            self._terminals.fail(self.command, "printed a traceback", self.text())
        if " watch " in self.command.text and self.command.output:
            self._terminals.compare(
                self.command, self.command.output, _lines(self.text()), self.text()
            )

    def wait(self) -> None:
        """Waits for the command to exit, and kills it on timeout."""
        try:
            self.process.wait(timeout=WAIT_S)
        except subprocess.TimeoutExpired:
            self.kill()


class Screen:
    """A full-screen command running in a pseudoterminal."""

    def __init__(self, terminals: Terminals, command: Command, *, width: int, height: int) -> None:
        self._terminals = terminals
        self._command = command
        self._seen = b""
        self._ours, theirs = pty.openpty()
        fcntl.ioctl(self._ours, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))
        self._process = subprocess.Popen(
            command.text.split(),
            env={**terminals.environment, "TERM": "xterm", "NO_COLOR": "1"},
            cwd=terminals.directory,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
        )
        os.close(theirs)

    def __enter__(self) -> Screen:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._ours)

    def picture(self) -> list[str]:
        """Returns the nonempty lines of the latest complete frame."""
        while select.select([self._ours], [], [], 0.05)[0]:
            self._seen += os.read(self._ours, 65_536)
        drawn = self._seen.rpartition(b"\x1b[J")[0].rpartition(b"\x1b[H")[2].decode()
        return _lines(re.sub(r"\x1b\[[\d?]*[a-zA-Z]", "", drawn).replace("\r", ""))

    def check_screen(self) -> None:
        """Waits until the screen has as many lines as the page shows, and compares them."""
        documented = self._command.output or ()
        with suppress(AssertionError):  # The comparison shows the screen.
            until(lambda: len(self.picture()) >= len(documented), timeout_s=_OUTPUT_S)
        picture = self.picture()
        self._terminals.compare(self._command, documented, picture, "\n".join(picture))

    def press(self, key: bytes) -> None:
        os.write(self._ours, key)

    def ends(self) -> None:
        assert self._process.wait(timeout=WAIT_S) == 0
