"""Gives access to the memory in which LMDB has mapped a store.

A second mapping would count every page twice in the process's resident size, and would have to be
renewed as the file grows. A system call for each page would cost much more than its checksum.
"""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Any, Final

_MAPS: Final = Path("/proc/self/maps")
_BUFFER_WORDS: Final = 16
"""Enough for a `Py_buffer`, whose first field is the address."""


def mapped_memory(env: Any) -> memoryview:
    """Returns the file's bytes, and unreadable memory after them. The store must have a table.

    The result must not be used after `env` is closed.
    """
    with env.begin(buffers=True) as txn:
        address = _address_of(next(txn.cursor().iternext(values=False)))
    for line in _MAPS.read_bytes().splitlines():
        addresses, _, offset = line.split()[:3]
        start, end = (int(each, 16) for each in addresses.split(b"-"))
        if start <= address < end:
            memory_type = ctypes.c_char * env.info()["map_size"]
            return memoryview(memory_type.from_address(start - int(offset, 16))).cast("B")
    raise AssertionError(f"{_MAPS} does not list the address {address:#x}")


def _address_of(view: memoryview) -> int:
    """Uses Python's C API, because `ctypes` accepts only writable buffers."""
    buffer = (ctypes.c_size_t * _BUFFER_WORDS)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), buffer, 0)
    address: int = buffer[0]
    ctypes.pythonapi.PyBuffer_Release(buffer)
    return address
