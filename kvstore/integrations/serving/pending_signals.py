"""Detects signals whose Python handlers cannot run, because the main thread is blocked in C.

The interpreter writes the number of each signal to its wakeup descriptor as soon as it arrives. A
process has only one such descriptor, so a thread passes the numbers on to the previous one, which
belongs to the server or its event loop.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from contextlib import suppress
from functools import cache

__all__ = ("PendingSignals", "pending_signals")

_READ_BYTES = 256


class PendingSignals:
    """The signals that have arrived in this process and that no handler has acknowledged."""

    def __init__(self) -> None:
        self._arrived: set[int] = set()
        self._acknowledged: set[int] = set()
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        # Its owner may close it, and the number could then refer to another file.
        self._previous = os.dup(previous) if previous >= 0 else -1
        os.register_at_fork(after_in_child=self._detach)
        threading.Thread(target=self._relay, name="kvstore-signals", daemon=True).start()

    def __contains__(self, number: int) -> bool:
        return number in self._arrived and number not in self._acknowledged

    def acknowledge(self, number: int) -> None:
        """Records that the handler of a signal has run."""
        self._acknowledged.add(number)

    def _relay(self) -> None:
        while numbers := self._reader.recv(_READ_BYTES):
            self._arrived.update(numbers)
            with suppress(OSError):
                os.write(self._previous, numbers)

    def _detach(self) -> None:
        """Keeps the signals of a forked child from being taken for this process's."""
        current = signal.set_wakeup_fd(-1)
        if current != self._writer.fileno():
            with suppress(OSError, ValueError):  # another hook has closed it
                signal.set_wakeup_fd(current)


def pending_signals() -> PendingSignals:
    """Returns this process's instance. The first call must come from the main thread."""
    return _of_process(os.getpid())


@cache
def _of_process(_pid: int) -> PendingSignals:
    return PendingSignals()
