"""Terminates a process that is blocked on a stalled disk.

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

__all__ = ("Watchdog", "hang_up")

_LOG = logging.getLogger(__name__)

LOOK_S: Final = 1.0
LOOP_PATIENCE_LOOKS: Final = 30
"""The number of consecutive checks without loop progress after which the process exits.

Checks are counted instead of timed, so that time during which the process was stopped or the host
suspended is excluded.
"""
END_PATIENCE_LOOKS: Final = 25
"""The number of checks that a shutdown may take. `kvstore/server/daemon.py` times out earlier."""
_LAST_WORDS_S: Final = 0.5


class Watchdog:
    """Monitors the event loop from the call to `follow` until the process exits."""

    def __init__(self, log: LogWriter) -> None:
        self._log = log
        self._rounds = 0
        """The number of heartbeats that the loop has run."""
        self._asked: asyncio.Event | None = None
        self._ends = False

    def follow(self, asked: asyncio.Event) -> None:
        """Starts monitoring the running loop. Setting `asked` starts the shutdown deadline."""
        self._asked = asked
        self._beat(asyncio.get_running_loop())
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()

    def ending(self) -> None:
        """Starts the shutdown deadline for a shutdown that the process initiated itself."""
        self._ends = True

    def _beat(self, loop: asyncio.AbstractEventLoop) -> None:
        self._rounds += 1
        loop.call_later(LOOK_S, self._beat, loop)

    def _watch(self) -> None:
        assert self._asked is not None
        seen = silent = ending = 0
        while True:
            time.sleep(LOOK_S)
            silent = silent + 1 if self._rounds == seen else 0
            seen = self._rounds
            if self._ends or self._asked.is_set():
                # This limits the entire shutdown, including the part after the loop has stopped.
                ending += 1
                if ending > END_PATIENCE_LOOKS:
                    self._end("shutdown timed out")
            if silent > LOOP_PATIENCE_LOOKS:
                self._end("the event loop is blocked")

    def _end(self, what: str) -> NoReturn:
        _LOG.critical("%s, most likely because the disk is stalled; terminating", what)
        self._log.stop(_LAST_WORDS_S)
        hang_up(_connections())
        os._exit(ExitCode.DISK_FAILED)


def hang_up(descriptors: Iterable[int]) -> None:
    """Shuts down these connections and listening sockets.

    The kernel closes them only after the last thread has exited, and a thread that is blocked on
    the disk does not exit.
    """
    for descriptor in descriptors:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
            connection.shutdown(socket.SHUT_RDWR)


def _connections() -> list[int]:
    """Returns the descriptors of this process's sockets, without touching the disk."""
    found = []
    with contextlib.suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                    found.append(int(name))
    return found
