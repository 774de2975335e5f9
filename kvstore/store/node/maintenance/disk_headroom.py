"""Decides when the history must give way because the disk would be full before the quota is.

A member whose disk is nearly full rejects writes, and its snapshots are as large as its store. The
store therefore has to stop growing while there is still space for the next snapshots and the WAL.
"""

from __future__ import annotations

from typing import Final

from kvstore.store.node.limits import ENOUGH_FREE_DISK_BYTES, SNAPSHOT_MIN_WAL_BYTES

KEPT_BYTES: Final = 16 * 1024**2
"""This much history stays however full the disk is, because lagging watchers need it."""
_RESERVED_BYTES: Final = ENOUGH_FREE_DISK_BYTES + 2 * SNAPSHOT_MIN_WAL_BYTES
_COPIES: Final = 2
"""The number of further copies of the store for which there must be space."""
_GROWTH_BYTES: Final = KEPT_BYTES // 4
_STEP_DIVISOR: Final = 8
"""A step frees this fraction of the store in addition to the excess."""


class DiskHeadroom:
    """Compares the size of the store with the free space on its disk."""

    def __init__(self) -> None:
        self._excess_bytes = 0
        self._smallest_bytes: int | None = None
        """The smallest size of the store since the disk became short, or since the last step."""

    def update(self, used_bytes: int, free_bytes: int | None) -> None:
        """Records a measurement. `free_bytes` is None until it is known."""
        if free_bytes is None:
            return
        limit_bytes = max((free_bytes - _RESERVED_BYTES) // _COPIES, KEPT_BYTES)
        self._excess_bytes = max(used_bytes - limit_bytes, 0)
        if not self._excess_bytes:
            self._smallest_bytes = None
        elif self._smallest_bytes is None or used_bytes < self._smallest_bytes:
            self._smallest_bytes = used_bytes

    @property
    def is_short(self) -> bool:
        """Whether the store is too large for its disk."""
        return self._excess_bytes > 0

    def take_step(self, used_bytes: int, is_needed: bool) -> int:
        """Returns how much to free, which is 0 unless the store grows or a write needs space."""
        if self._smallest_bytes is None:
            return 0
        if not is_needed and used_bytes < self._smallest_bytes + _GROWTH_BYTES:
            return 0
        self._smallest_bytes = used_bytes
        return self._excess_bytes + used_bytes // _STEP_DIVISOR
