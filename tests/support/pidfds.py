"""Process file descriptors through system calls, because conda's Python lacks the functions."""

from __future__ import annotations

import ctypes
import os

_SEND_SIGNAL, _OPEN = 424, 434
_LIBC = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Like `os.pidfd_open`."""
    return _call(_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Like `signal.pidfd_send_signal`."""
    _call(_SEND_SIGNAL, pidfd, number, None, 0)


def _call(*arguments: int | None) -> int:
    if (result := _LIBC.syscall(*arguments)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
