"""Runs a command and stops all of its descendants, even if its owner is killed. Run as a script.

`guardian.py CHANNEL GRACE_S GROUP PROGRAM [ARGUMENT…]` starts PROGRAM in a new process group if
GROUP is `new`, or else in the owner's group, where it keeps the terminal. The guardian itself stays
outside both groups. On Linux it is a subreaper, so a descendant that forks twice or starts a
session remains below it. It exits when no descendant is left, or when the owner releases them.

The owner (`kvstore.agent.guardian_channel`) exchanges lines with it on the socket CHANNEL:

    signal NUMBER      Send a signal to the command, or to its group if it has its own.
    stop_at TERM KILL  Send SIGTERM and SIGKILL to all descendants at these monotonic times.
    release            Exit, and leave the descendants running.

    started PID        The command is running.
    failed ERRNO       The command cannot be executed.
    stopping           The time for SIGTERM or SIGKILL has come.
    exited CODE        The command has exited. A negative code is a signal.

A closed socket means that the owner has died, and has the effect of SIGTERM at once. SIGKILL
follows SIGTERM after GRACE_S at the latest. The script imports little, because it delays every
start.
"""

import ctypes
import math
import os
import select
import signal
import sys
import time
from contextlib import suppress

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
NOT_EXECUTABLE = 126
KILL_INTERVAL_S = 0.01
"""How soon SIGKILL is repeated, to reach processes that were forked in the meantime."""
KILL_INTERVAL_MAX_S = 1.0
"""The interval doubles up to this, because another user's process may never be killed."""
WAIT_MAX_S = 3600.0
READ_BYTES = 4096


def adopt_orphans() -> None:
    """Makes this process the parent of descendants whose parents exit. Linux only."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1)


def descendants(excluded: frozenset[int] = frozenset()) -> list[int]:
    """Returns the descendants that /proc shows, parents first, without the `excluded` trees."""
    children: dict[int, list[int]] = {}
    with suppress(OSError):
        if os.readlink("/proc/self") != str(os.getpid()):
            return []  # these are the IDs of another PID namespace
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError, ValueError), open(f"/proc/{pid}/stat", "rb") as stat:
                _, parent, *_ = stat.read().rpartition(b") ")[2].split()
                if pid not in excluded:
                    children.setdefault(int(parent), []).append(pid)
    found = children.pop(os.getpid(), [])
    for pid in found:  # the loop also visits the processes that it appends
        found += children.pop(pid, [])
    return found


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _readable(descriptors: list[int], timeout_s: float) -> list[int]:
    """Waits for input. Unlike `select.select`, this accepts descriptors above 1023."""
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(timeout_s * 1000)]


class _Guardian:
    """The state of the script."""

    def __init__(self, channel: int, grace_s: float, *, new_group: bool) -> None:
        self._channel = channel
        self._grace_s = grace_s
        self._new_group = new_group
        self._has_owner = True
        self._unread = b""
        self._pid = 0
        """The command's process ID while it runs."""
        self._terminated_group = 0
        """The command's process group, if the owner has had SIGTERM sent to it."""
        self._terminate_at = self._kill_at = self._grace_ends_at = math.inf
        self._is_stopping = False
        self._kill_again_at = 0.0
        self._kill_interval_s = KILL_INTERVAL_S

    def run(self, argv: list[str]) -> None:
        """Starts the command, and returns when no descendant is left."""
        os.set_inheritable(self._channel, False)
        adopt_orphans()
        if _readable([self._channel], 0):
            self._read_requests()
        if time.monotonic() >= self._terminate_at:
            self._report("stopping")
            return
        self._start(argv)
        child_exits, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # A service manager may signal every process. The owner decides what follows from that.
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
        while self._reap():
            wait_s = min(self._stop_if_due(), WAIT_MAX_S)
            sources = [child_exits, self._channel] if self._has_owner else [child_exits]
            ready = _readable(sources, wait_s)
            if child_exits in ready:
                os.read(child_exits, READ_BYTES)
            if self._channel in ready:
                self._read_requests()

    def _start(self, argv: list[str]) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN discards exit codes
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        guardian = os.getpid()
        gate, gate_writer = os.pipe()
        errors, error_writer = os.pipe()
        self._pid = os.fork()
        if not self._pid:
            try:
                os.close(gate_writer)
                _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
                # Until the guardian has left the owner's group, one signal could kill them both.
                os.read(gate, 1)
                if os.getppid() == guardian:
                    self._execute(argv, set(mask))
            except OSError as error:
                os.write(error_writer, b"%d" % (error.errno or 0))
            finally:
                os._exit(NOT_EXECUTABLE)
        if not self._new_group:
            # Another group of the same session would change whether job control regards the
            # owner's group as orphaned.
            os.setsid()
        for descriptor in (gate, gate_writer, error_writer):
            os.close(descriptor)
        failure = os.read(errors, READ_BYTES)
        os.close(errors)
        self._report(f"failed {int(failure)}" if failure else f"started {self._pid}")

    def _execute(self, argv: list[str], mask: set[int]) -> None:
        if self._new_group:
            os.setpgid(0, 0)
        for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # by Python, and exec would preserve that
            signal.signal(ignored, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if not argv[0]:
            os.stat(argv[0])  # raises FileNotFoundError, where `execvp` raises ValueError
        os.execvp(argv[0], argv)

    def _reap(self) -> bool:
        """Collects the children that have exited. Returns whether any child is left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == self._pid:
                    self._pid = 0
                    self._report(f"exited {os.waitstatus_to_exitcode(exited[1])}")
        except ChildProcessError:
            return False
        return True

    def _read_requests(self) -> None:
        try:
            received = os.read(self._channel, READ_BYTES)
        except ConnectionError:
            received = b""
        if not received:
            self._has_owner = False
            self._terminate_at = 0.0
        *lines, self._unread = (self._unread + received).split(b"\n")
        for line in lines:
            match line.split():
                case [b"signal", number]:
                    self._signal_command(int(number))
                case [b"stop_at", terminate_at, kill_at]:
                    self._terminate_at, self._kill_at = float(terminate_at), float(kill_at)
                case [b"release"]:
                    sys.exit()

    def _signal_command(self, number: int) -> None:
        if not self._pid:
            return
        with suppress(OSError):
            os.kill(-self._pid if self._new_group else self._pid, number)
            if self._new_group and number == signal.SIGTERM:
                self._terminated_group = self._pid

    def _stop_if_due(self) -> float:
        """Sends the signals that are due, and returns the seconds until the next one."""
        now = time.monotonic()
        if not self._is_stopping:
            if now < self._terminate_at:
                return self._terminate_at - now
            self._is_stopping = True
            self._grace_ends_at = now + self._grace_s
            self._report("stopping")
            if now < self._kill_at:
                self._terminate()
        kill_at = max(min(self._kill_at, self._grace_ends_at), self._kill_again_at)
        if (remaining_s := kill_at - time.monotonic()) > 0:
            return remaining_s
        for pid in self._processes():
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        wait_s = self._kill_interval_s
        self._kill_again_at = time.monotonic() + wait_s
        self._kill_interval_s = min(2 * wait_s, KILL_INTERVAL_MAX_S)
        return wait_s

    def _terminate(self) -> None:
        for pid in self._processes():
            with suppress(OSError):
                # Many programs take a second SIGTERM as a request to skip their cleanup.
                if not self._terminated_group or os.getpgid(pid) != self._terminated_group:
                    os.kill(pid, signal.SIGTERM)
                os.kill(pid, signal.SIGCONT)  # a stopped process cannot handle the signal

    def _processes(self) -> list[int]:
        """Returns the descendants, or only the command where there is no /proc."""
        return descendants() or ([self._pid] if self._pid else [])

    def _report(self, line: str) -> None:
        with suppress(ConnectionError):
            os.write(self._channel, line.encode() + b"\n")


def main() -> None:
    """Runs the script."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    channel, grace_s, group, *argv = sys.argv[1:]
    _Guardian(int(channel), float(grace_s), new_group=group == "new").run(argv)


if __name__ == "__main__":
    main()
