"""Advisory locks on open files. The kernel releases a lock when its holder exits for any reason."""

from __future__ import annotations

import errno
from typing import IO, Any

try:
    import fcntl
except ImportError:  # Windows, where only the client runs
    fcntl = None  # type: ignore[assignment]

HAS_LOCKS = fcntl is not None


def lock_file(file: int | IO[Any], *, shared: bool = False, wait: bool = False) -> None:
    """Locks a file until it is closed, also in the children that have inherited it.

    Raises BlockingIOError if it is locked and `wait` is false, or OSError if it cannot be locked.
    """
    if not HAS_LOCKS:
        raise OSError(errno.ENOTSUP, "this platform has no file locks")
    fcntl.flock(file, _operation(shared=shared, wait=wait))


def try_lock_byte(file: int, offset: int, *, shared: bool = False) -> bool:
    """Returns whether this process has locked one byte. A child does not inherit such a lock."""
    try:
        fcntl.lockf(file, _operation(shared=shared, wait=False), 1, offset)
    except BlockingIOError, PermissionError:
        return False
    return True


def unlock_byte(file: int, offset: int) -> None:
    """Reverses `try_lock_byte`."""
    fcntl.lockf(file, fcntl.LOCK_UN, 1, offset)


def _operation(*, shared: bool, wait: bool) -> int:
    return (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB)
