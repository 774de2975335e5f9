"""Prepares a process to be forked many times."""

from __future__ import annotations

import ctypes
import gc

_SMALL_BYTES_MAX = 512
_RUN = 24
"""So many adjacent blocks in a row show that the allocator has started a new pool."""


def freeze() -> None:
    """Keeps forks from copying the pages of this process's objects.

    The garbage collector would write to every object. New objects would go into the gaps between
    them, a few in each page, so this fills the gaps.
    """
    gc.collect()
    gc.freeze()
    allocate = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)(
        ("PyObject_Malloc", ctypes.pythonapi)
    )
    for size in range(16, _SMALL_BYTES_MAX + 1, 16):
        last = adjacent = 0
        for _ in range(1_000_000):
            block = allocate(size)
            adjacent, last = (adjacent + 1) * (block == last + size), block
            if adjacent == _RUN:
                break
