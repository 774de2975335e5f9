"""Runs a command while a lease is held, forwarding signals and terminating it if the lease is
lost."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from kvstore.cli.exits import CliError

if TYPE_CHECKING:
    from kvstore.client.blocking import Lease


_NOT_FOUND, _NOT_EXECUTABLE = 127, 126
_STOP_S: Final = 5.0
"""Delay between SIGTERM and SIGKILL after the lease is lost, since another holder may already be
running."""
_FORWARDED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def run_while_held(
    command: Sequence[str], environment: Mapping[bytes, bytes], lease: Lease
) -> int | None:
    """Runs the command and returns its exit code, or None if it was terminated because the lease
    was lost."""
    sys.stdout.flush()
    with _forwarding_signals() as started:
        try:
            process = subprocess.Popen(command, env=environment)
        except OSError as error:
            missing = isinstance(error, FileNotFoundError)
            raise CliError(
                f"cannot run {command[0]}: {error.strerror}",
                _NOT_FOUND if missing else _NOT_EXECUTABLE,
            ) from None
        started(process)
        kill_timer = threading.Timer(_STOP_S, process.kill)
        kill_timer.daemon = True
        lost = threading.Event()

        def terminate() -> None:
            lost.set()
            process.terminate()
            kill_timer.start()

        lease.on_lost(terminate)
        code = process.wait()
        lease.off_lost(terminate)
        kill_timer.cancel()
    if lost.is_set():
        return None
    return code if code >= 0 else 128 - code


@contextmanager
def _forwarding_signals() -> Iterator[Any]:
    """Forwards signals to a child process. Yields a callback that sets the child; earlier signals
    are queued."""
    running: list[subprocess.Popen[bytes]] = []
    pending: list[int] = []

    def forward(number: int, _frame: object) -> None:
        if number == signal.SIGINT and _is_in_foreground():
            return  # The terminal already delivers Ctrl-C to the child.
        if running:
            running[0].send_signal(number)
        else:
            pending.append(number)

    def started(process: subprocess.Popen[bytes]) -> None:
        running.append(process)
        for number in pending:
            process.send_signal(number)

    # Leave ignored signals (nohup) ignored, so that the child inherits that.
    before = {
        each: signal.signal(each, forward)
        for each in _FORWARDED_SIGNALS
        if signal.getsignal(each) is not signal.SIG_IGN
    }
    try:
        yield started
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def _is_in_foreground() -> bool:
    """Returns whether this process is in the terminal's foreground process group."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False
    finally:
        os.close(terminal)
