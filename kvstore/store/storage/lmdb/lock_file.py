"""Verifies the parts of LMDB's lock file on which LMDB would block or crash.

The file cannot be avoided, because its table of readers keeps a commit from reusing pages that a
view or another process is reading. None of it is trusted:

    number of the last commit   compared at the start of each transaction (`commit_guard`)
    table of readers            a read notices a page that was reused (`page_checksums`)
    two mutexes                 compared here with their unlocked state, before LMDB locks them
"""

from __future__ import annotations

import mmap
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

_CACHE_LINE_BYTES: Final = 64
"""The space for the writer's mutex and for each reader, which end the file."""
_MUTEX_STATE_BYTES: Final = 24
"""The rest of a mutex is only used while it is locked."""
_OWNER_DIED: Final = (1 << 30).to_bytes(4, sys.byteorder)
"""What the kernel writes to the start of a mutex whose holder has ended. LMDB recovers from it."""
_KIND_AT: Final = 16
"""Only the fields before a mutex's kind describe its holder."""
_HELD_S_MAX: Final = 3.0
_HELD_POLL_S: Final = 0.001
"""Another process holds the readers' mutex for microseconds, unless it is descheduled."""


class LockFile:
    """The lock file of an open store, both of whose mutexes have been used and are unlocked."""

    def __init__(self, env: Any, store: Path, major_version: int) -> None:
        self._env: Final = env
        self.path: Final = store.with_name(f"{store.name}-lock")
        # Closing any descriptor of the file would release LMDB's locks on it, so this stays open.
        self.fd: Final = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        self._memory: Final = mmap.mmap(self.fd, 0, prot=mmap.PROT_READ, trackfd=False)
        readers_at = 24 if major_version else 8
        writer_at = len(self._memory) - (env.max_readers() + 1) * _CACHE_LINE_BYTES
        self._readers_mutex: Final = slice(readers_at, readers_at + _MUTEX_STATE_BYTES)
        self._writer_mutex: Final = slice(writer_at, writer_at + _MUTEX_STATE_BYTES)
        self._readers_unlocked: Final = self._memory[self._readers_mutex]
        self._writer_unlocked: Final = self._memory[self._writer_mutex]

    def can_read(self) -> bool:
        """Returns whether the readers' mutex can be locked, after waiting for it if necessary."""
        waited_s = 0.0
        while not self._memory.closed and (
            (mutex := self._memory[self._readers_mutex]) != self._readers_unlocked
        ):
            if mutex.startswith(_OWNER_DIED) and mutex.endswith(self._readers_unlocked[_KIND_AT:]):
                break
            if waited_s >= _HELD_S_MAX:
                return False
            time.sleep(_HELD_POLL_S)
            waited_s += _HELD_POLL_S
        return True

    def can_write(self) -> bool:
        """Returns whether the writer's mutex is unlocked, and the readers fit into their table."""
        info = self._env.info()
        is_unlocked = self._memory[self._writer_mutex] == self._writer_unlocked
        return is_unlocked and bool(info["num_readers"] <= info["max_readers"])

    def close(self) -> None:
        """Closes the file."""
        self._memory.close()
        os.close(self.fd)
