"""Tells the workers of one server whether any of them is still serving.

They hold POSIX record locks on an empty file. The kernel releases a lock when its process dies, and
a forked child does not inherit it.
"""

from __future__ import annotations

import os
import tempfile

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

__all__ = ("SUPPORTED", "WorkerGroup")

SUPPORTED = fcntl is not None
"""Whether this platform has record locks."""

# Offsets of the locked bytes.
_SERVING = 0
_DRAINING = 1


class WorkerGroup:
    """The workers that use the same `name`. No method blocks, so gevent workers can call them."""

    def __init__(self, name: str) -> None:
        """Opens the lock file. Raises OSError if that fails or another user owns the file."""
        path = os.path.join(tempfile.gettempdir(), f"kvstore-{os.geteuid()}-{name}.lock")
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        if os.fstat(self._file).st_uid != os.geteuid():
            os.close(self._file)
            raise PermissionError(f"{path} belongs to another user")

    def join(self) -> bool:
        """Marks this worker as serving. If the result is false, try again."""
        return self._lock(fcntl.LOCK_SH, _SERVING)

    def leave(self) -> None:
        """Marks this worker as no longer serving."""
        self._lock(fcntl.LOCK_UN, _SERVING)

    def is_empty(self) -> bool:
        """Returns whether all workers have left. Concurrent calls can cause a false negative."""
        empty = self._lock(fcntl.LOCK_EX, _SERVING)
        self.leave()
        return empty

    def begin_drain(self) -> bool:
        """Returns whether this worker may deregister. Only one at a time may."""
        return self._lock(fcntl.LOCK_EX, _DRAINING)

    def end_drain(self) -> None:
        """Releases the lock taken by `begin_drain`."""
        self._lock(fcntl.LOCK_UN, _DRAINING)

    def _lock(self, operation: int, offset: int) -> bool:
        flags = operation if operation == fcntl.LOCK_UN else operation | fcntl.LOCK_NB
        try:
            fcntl.lockf(self._file, flags, 1, offset)
        except (BlockingIOError, PermissionError):
            return False
        return True
