"""The owner's end of the connection to a guardian, whose protocol `guardian` describes."""

from __future__ import annotations

import math
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress

from kvstore.agent import guardian


class GuardianChannel:
    """Sends requests to one guardian and records its reports. No method waits for it.

    The owner runs `command` with `inherited` open, calls `spawned`, and then calls `receive`
    whenever `fileno` is readable. Closing the channel stops the command and its descendants.
    """

    def __init__(self) -> None:
        self._socket, self._guardians_end = socket.socketpair()
        self._socket.setblocking(False)
        self._unread = b""
        self.pid = 0
        """The command's process ID, once it has started."""
        self.start_error: OSError | None = None
        self.returncode: int | None = None
        """The command's exit code, or the negative number of the signal that killed it."""
        self.was_stopped = False
        """Whether the guardian began to stop the command before it had exited."""
        self.has_ended = False
        """Whether the guardian has exited."""

    def command(self, argv: Sequence[str], grace_s: float, *, new_group: bool) -> list[str]:
        """Returns the command line that runs `argv` under a guardian.

        With `new_group`, the guardian itself must be started in a new process group.
        """
        script = (sys.executable, "-I", "-S", guardian.__file__)
        return [*script, str(self.inherited), str(grace_s), "new" if new_group else "same", *argv]

    @property
    def inherited(self) -> int:
        """The file descriptor that the guardian must inherit."""
        return self._guardians_end.fileno()

    def spawned(self) -> None:
        """Closes this process's copy of the guardian's end."""
        self._guardians_end.close()

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive(self) -> None:
        """Records the reports that have arrived."""
        while not self.has_ended:
            try:
                received = self._socket.recv(guardian.READ_BYTES)
            except BlockingIOError:
                return
            except ConnectionError:  # it has exited without reading all requests
                received = b""
            self.has_ended = not received
            *lines, self._unread = (self._unread + received).split(b"\n")
            for line in lines:
                match line.split():
                    case [b"started", pid]:
                        self.pid = int(pid)
                    case [b"failed", number]:
                        self.start_error = OSError(int(number), os.strerror(int(number)))
                    case [b"stopping"]:
                        self.was_stopped = self.returncode is None
                    case [b"exited", code]:
                        self.returncode = int(code)

    def signal(self, number: int) -> None:
        """Sends a signal to the command, or to its process group if it has its own."""
        self._send(f"signal {number:d}")

    def stop_at(self, terminate_at: float = 0.0, kill_at: float = math.inf) -> None:
        """Sets the monotonic times at which all descendants get SIGTERM and SIGKILL.

        This replaces the earlier times. By default, SIGTERM is sent at once, and SIGKILL after the
        grace period.
        """
        self._send(f"stop_at {terminate_at} {kill_at}")

    def kill(self) -> None:
        """Kills all descendants at once."""
        self.stop_at(0.0, 0.0)

    def release(self) -> None:
        """Makes the guardian exit and leave the descendants running."""
        self._send("release")

    def close(self) -> None:
        self._guardians_end.close()
        self._socket.close()

    def _send(self, line: str) -> None:
        with suppress(OSError):  # the guardian has exited, which `receive` reports
            self._socket.send(line.encode() + b"\n")
