"""Reports the server's state to systemd with the sd_notify(3) protocol.

With `Type=notify`, the unit is considered started at READY=1. With `WatchdogSec`, systemd restarts
it if the event loop is blocked for that long. Nothing is sent if $NOTIFY_SOCKET is not set.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Mapping

_LOG = logging.getLogger(__name__)
_START_BEAT_S = 10.0
"""The interval for extending systemd's startup timeout, which a store rebuild may exceed."""
_RETRY_S = 0.1


class ServiceManager:
    """The service manager that started this process, if it accepts notifications."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._watchdog_s = _watchdog_s(environ) if self._address else 0.0
        self._timer: asyncio.TimerHandle | None = None

    def starting(self) -> None:
        """Keeps extending the startup timeout until `ready` is called."""
        if self._address:
            self._repeat(f"EXTEND_TIMEOUT_USEC={int(3e6 * _START_BEAT_S)}", _START_BEAT_S)

    def ready(self, status: str) -> None:
        """Reports readiness, and starts pinging the service manager's watchdog."""
        self._notify(f"READY=1\nSTATUS={status}")
        if self._timer is not None:
            self._timer.cancel()
        if self._watchdog_s:
            self._beat("WATCHDOG=1", self._watchdog_s / 2)

    def stopping(self, status: str) -> None:
        """Reports that a graceful shutdown has started."""
        self._notify(f"STOPPING=1\nSTATUS={status}")

    def _beat(self, text: str, interval_s: float) -> None:
        self._notify(text)
        self._repeat(text, interval_s)

    def _repeat(self, text: str, interval_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(
            interval_s, self._beat, text, interval_s
        )

    def _notify(self, text: str) -> None:
        if not self._address:
            return
        # A leading @ denotes Linux's abstract namespace, whose addresses start with a zero byte.
        address = self._address.replace("@", "\0", 1) if self._address[0] == "@" else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(text.encode(), address)
        except BlockingIOError:  # The socket's queue is full, for example at boot.
            asyncio.get_running_loop().call_later(_RETRY_S, self._notify, text)
        except (OSError, ValueError) as error:
            _LOG.warning("cannot notify the service manager at %s: %s", self._address, error)


def _watchdog_s(environ: Mapping[str, str]) -> float:
    """Returns the service manager's watchdog timeout in seconds, or 0 if it is disabled."""
    if environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return 0.0
    microseconds = environ.get("WATCHDOG_USEC", "")
    return int(microseconds) / 1e6 if microseconds.isascii() and microseconds.isdigit() else 0.0
