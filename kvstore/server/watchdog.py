"""Terminates a process whose event loop is blocked on a stalled disk or stuck in a computation.

If the store's disk stalls, the event loop blocks as soon as it reads a page of the store. The other
members notice quickly, because heartbeats stop. Clients, however, stay connected to a member that
never responds, and a shutdown could wait indefinitely. A watchdog thread therefore checks the loop
once per second, without depending on the loop or the disk.

systemd does the same for units with `WatchdogSec` (`kvstore/server/systemd.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Iterable
from typing import Final, NoReturn

from kvstore.server.exits import ExitCode
from kvstore.server.logging import LogWriter

_LOG = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 1.0
LOOP_TIMEOUT_CHECKS: Final = 30
"""The number of consecutive checks without loop progress after which the process exits.

Checks are counted instead of timed, so that time during which the process was stopped or the host
suspended is excluded.
"""
SHUTDOWN_TIMEOUT_CHECKS: Final = 25
"""The number of checks that a shutdown may take. `kvstore/server/daemon.py` times out earlier."""
BUSY_CPU_S: Final = 0.05
"""A loop that uses more CPU time per check is computing. One that waits for a disk uses none."""
_LOG_FLUSH_S: Final = 0.5


class Watchdog:
    """Monitors the event loop from the call to `start` until the process exits."""

    def __init__(self, log: LogWriter) -> None:
        self._log = log
        self._beats = 0
        """The number of heartbeats that the loop has run."""
        self._shutting_down = False

    def start(self, stop_requested: asyncio.Event) -> None:
        """Starts monitoring the running loop. Setting `stop_requested` starts the shutdown
        deadline."""
        self._beat(asyncio.get_running_loop())
        clock = time.pthread_getcpuclockid(threading.get_ident())
        threading.Thread(
            target=self._watch, args=[clock, stop_requested], name="watchdog", daemon=True
        ).start()

    def begin_shutdown(self) -> None:
        """Starts the shutdown deadline for a shutdown that the process initiated itself."""
        self._shutting_down = True

    def _beat(self, loop: asyncio.AbstractEventLoop) -> None:
        self._beats += 1
        loop.call_later(CHECK_INTERVAL_S, self._beat, loop)

    def _watch(self, clock: int, stop_requested: asyncio.Event) -> None:
        """`clock` measures the CPU time of the loop's thread."""
        seen = missed = shutdown_checks = 0
        while True:
            cpu_s = time.clock_gettime(clock)
            time.sleep(CHECK_INTERVAL_S)
            is_busy = time.clock_gettime(clock) - cpu_s > BUSY_CPU_S
            missed = missed + 1 if self._beats == seen else 0
            seen = self._beats
            if self._shutting_down or stop_requested.is_set():
                # This limits the entire shutdown, including the part after the loop has stopped.
                shutdown_checks += 1
                if shutdown_checks > SHUTDOWN_TIMEOUT_CHECKS:
                    self._terminate("shutdown timed out", is_busy=is_busy)
            if missed > LOOP_TIMEOUT_CHECKS:
                self._terminate("the event loop is blocked", is_busy=is_busy)

    def _terminate(self, reason: str, *, is_busy: bool) -> NoReturn:
        cause = (
            "because of a long computation"
            if is_busy
            else "most likely because the disk is stalled"
        )
        _LOG.critical("%s, %s; terminating", reason, cause)
        self._log.stop(_LOG_FLUSH_S)
        shut_down_sockets(_connections())
        os._exit(ExitCode.FAILED if is_busy else ExitCode.DISK_FAILED)


def shut_down_sockets(descriptors: Iterable[int]) -> None:
    """Shuts down these connections and listening sockets.

    The kernel closes them only after the last thread has exited, and a thread that is blocked on
    the disk does not exit.
    """
    for descriptor in descriptors:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
            connection.shutdown(socket.SHUT_RDWR)


def _connections() -> list[int]:
    """Returns the descriptors of this process's sockets, without touching the disk."""
    descriptors = []
    with contextlib.suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                    descriptors.append(int(name))
    return descriptors
