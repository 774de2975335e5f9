"""Runs a command under a lock, and stops it and its descendants before the lock can pass on.

A guardian process does the stopping, so that it also happens if this process is killed or
suspended. The guardian always knows when the lease can expire, and each renewal postpones that.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from kvstore.agent import guardian
from kvstore.agent.guardian_channel import GuardianChannel
from kvstore.cli.exits import CliError

if TYPE_CHECKING:
    from kvstore.client.blocking import Lease

_NOT_FOUND, _NOT_EXECUTABLE = 127, 126
_GRACE_S: Final = 5.0
"""The longest time between SIGTERM and SIGKILL."""
_KILL_MARGIN_S: Final = 1.0
"""How long before the lease can expire SIGKILL is sent, at most."""
_TERMINATE_FRACTION, _KILL_FRACTION = 0.2, 0.1
"""The parts of the TTL that remain when the signals are sent, unless the limits above are lower."""
_POLL_S: Final = 0.05
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_FORWARDED_SIGNALS: Final = (*_STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)


def run_while_held(
    command: Sequence[str],
    environment: Mapping[bytes, bytes],
    lease: Lease,
    key_deleted: threading.Event,
) -> int | None:
    """Runs the command and returns its exit code, or None if it was stopped because the lock was
    lost or about to expire.

    Descendants keep running only if the command exits by itself and no stop signal has arrived.
    """
    sys.stdout.flush()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN discards the exit code
    unrelated = frozenset(guardian.descendants())  # inherited through exec
    guardian.adopt_orphans()
    with _received_signals() as signals, closing(GuardianChannel()) as channel:
        channel.stop_at(*_stop_times(lease))
        try:
            process = subprocess.Popen(
                channel.command(command, _GRACE_S, new_group=False),
                env=environment,
                pass_fds=[channel.inherited],
            )
        except OSError as error:
            raise _cannot_run(command[0], error) from None
        channel.spawned()
        _supervise(channel, lease, key_deleted, signals)
        if process.wait():  # the guardian was killed, and this process has adopted its children
            _kill_descendants(unrelated)
    if channel.start_error:
        raise _cannot_run(command[0], channel.start_error)
    if channel.was_stopped:
        return None
    code = process.returncode if channel.returncode is None else channel.returncode
    return code if code >= 0 else 128 - code


def _cannot_run(program: str, error: OSError) -> CliError:
    code = _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
    return CliError(f"cannot run {program}: {error.strerror}", code)


def _supervise(
    channel: GuardianChannel, lease: Lease, key_deleted: threading.Event, signals: _Signals
) -> None:
    """Directs the guardian until it exits."""
    while not channel.has_ended:
        while channel.pid and signals.to_forward:
            channel.signal(signals.to_forward.pop(0))
        terminate_at, kill_at = _stop_times(lease)
        if lease.lost or key_deleted.is_set():
            channel.kill()  # the next holder may already be running
        elif channel.returncode is None:
            channel.stop_at(terminate_at, kill_at)
        elif signals.stop_requested or channel.was_stopped or channel.returncode < 0:
            channel.stop_at(kill_at=kill_at)
        else:
            channel.release()
        select.select([channel], [], [], _POLL_S)
        channel.receive()


def _stop_times(lease: Lease) -> tuple[float, float]:
    """Returns the monotonic times for SIGTERM and SIGKILL if no further renewal succeeds."""
    expires_at = time.monotonic() + lease.remaining_s()
    kill_margin_s = min(_KILL_FRACTION * lease.ttl_s, _KILL_MARGIN_S)
    terminate_margin_s = min(_TERMINATE_FRACTION * lease.ttl_s, kill_margin_s + _GRACE_S)
    return expires_at - terminate_margin_s, expires_at - kill_margin_s


def _kill_descendants(unrelated: frozenset[int]) -> None:
    while remaining := guardian.descendants(unrelated):
        for pid in remaining:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, os.WNOHANG)
        time.sleep(guardian.KILL_INTERVAL_S)


class _Signals:
    """The signals that this process has received while the command runs."""

    def __init__(self) -> None:
        self.to_forward: list[int] = []
        self.stop_requested = False

    def receive(self, number: int, _frame: object) -> None:
        self.stop_requested |= number in _STOP_SIGNALS
        # The terminal already delivers Ctrl-C to the command.
        if not (number == signal.SIGINT and _is_in_foreground()):
            self.to_forward.append(number)


@contextmanager
def _received_signals() -> Iterator[_Signals]:
    signals = _Signals()
    # Leave ignored signals (nohup) ignored, so that the command inherits that.
    before = {
        each: signal.signal(each, signals.receive)
        for each in _FORWARDED_SIGNALS
        if signal.getsignal(each) is not signal.SIG_IGN
    }
    try:
        yield signals
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def _is_in_foreground() -> bool:
    """Returns whether this process is in the terminal's foreground process group."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
