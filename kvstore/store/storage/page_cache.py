"""Determines whether unsynced writes to a file are still intact on Linux.

Writes go to the page cache immediately and reach the disk later. They survive if the process is
killed. They can be lost on a reboot, when the disk is forcibly detached or replaced by a copy, and
when write-back of a page fails. Two checks cover these cases:

- `cache_id`: this is the same file, on a file system that has stayed mounted.
- `WriteBack`: no write-back has failed.

If the kernel cannot confirm the file's identity, the writes are assumed lost. One case is
undetectable: write-back fails while no process has the file open, and memory pressure then evicts
the inode along with its error state.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from pathlib import Path
from threading import Lock
from typing import Any, Final

from kvstore.store.storage.layout import boot_id

_SYS: Final = Path("/sys")

_STATX: Final = struct.Struct("=I28xQ40xqI44xIIQ104x")
"""The fields read from `struct statx`: mask, inode, birth time (s, ns), device and mount ID."""
_INODE: Final = 0x100
_BIRTH: Final = 0x800
_UNIQUE_MOUNT: Final = 0x4000
"""Requests a mount ID that is never reused. Available since Linux 6.8."""

_WAIT_BEFORE: Final = 1
_BEYOND_ANY_FILE: Final = 1 << 40
"""An offset beyond any real file, so that the call has no pages to wait for."""
_UNSUPPORTED: Final = (errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.ESPIPE, errno.EOPNOTSUPP)
"""Errors that mean that the call is unsupported, not that write-back failed."""


def cache_id(path: Path) -> str:
    """Returns an ID for the page cache that holds this file, or "" if it cannot be determined.

    The ID changes after a reboot or remount, and differs for a copy of the file.
    """
    boot, found = boot_id(), _statx(path)
    if not boot or found is None:
        return ""
    mask, inode, birth_s, birth_ns, major, minor, mount = found
    mounted = _mount_id(major, minor) or (f"mount {mount}" if mask & _UNIQUE_MOUNT else "")
    if not mounted or not mask & _INODE or not mask & _BIRTH:
        return ""
    return f"{boot} {mounted} {inode} {birth_s}.{birth_ns:09}"


def _mount_id(major: int, minor: int) -> str:
    """Returns an ID for the current mount of a block device, regardless of its mount point.

    ext4, XFS and others have a directory in /sys while mounted, and inode numbers there are never
    reused. Returns "" for other file systems and for those that are not on a single device.
    """
    try:
        device = (_SYS / f"dev/block/{major}:{minor}").resolve(strict=True).name
        for kind in sorted(os.listdir(_SYS / "fs")):
            directory = _SYS / "fs" / kind / device
            if directory.exists():
                return f"{kind} {directory.stat().st_ino}"
    except OSError:
        pass
    return ""


def _statx(path: Path) -> tuple[int, ...] | None:
    """Calls statx(2), because `os.stat` reports neither the birth time nor the mount ID."""
    call = _function("statx")
    if call is None:
        return None
    buffer = ctypes.create_string_buffer(_STATX.size)
    at_cwd, flags = -100, 0
    if call(at_cwd, os.fsencode(path), flags, _INODE | _BIRTH | _UNIQUE_MOUNT, buffer) != 0:
        return None
    return _STATX.unpack(buffer.raw)


def _function(name: str) -> Any:
    """Returns a C library function, or None if it does not exist."""
    return getattr(ctypes.CDLL(None, use_errno=True), name, None)


class WriteBack:
    """Detects write-back failures of a file that is not synced. Thread-safe."""

    def __init__(self, path: Path) -> None:
        """Opens the file. Raises OSError if it does not exist."""
        self._sync_file_range = _function("sync_file_range")
        self._lock = Lock()
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._failure = ""

    def failure(self) -> str:
        """Returns the write-back error, or "" if none has occurred so far.

        This includes failures from before this process started that have not been reported yet. The
        kernel reports each failure once.
        """
        with self._lock:
            if not self._failure and self._fd >= 0 and self._sync_file_range is not None:
                start = ctypes.c_int64(_BEYOND_ANY_FILE)
                if self._sync_file_range(self._fd, start, ctypes.c_int64(1), _WAIT_BEFORE) != 0:
                    code = ctypes.get_errno()
                    self._failure = "" if code in _UNSUPPORTED else os.strerror(code)
            return self._failure

    def close(self) -> None:
        """Closes the file. Idempotent."""
        with self._lock:
            if self._fd >= 0:
                os.close(self._fd)
                self._fd = -1
