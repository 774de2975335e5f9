"""Makes applies wait while the store file must not grow.

There are three reasons: the disk has no space, the file has reached its limit and awaits a
defragmentation, or the store is frozen (see `disk_space`). The last batch can overshoot a limit.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.base.disk_size import store_file_limit_bytes
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES


class StoreGrowth:
    """Sets `Applier.max_file_bytes`."""

    def __init__(self, runtime: StorageContext) -> None:
        self._runtime = runtime
        config = runtime.config
        by_size = config.quota_bytes >= 0 and config.auto_compaction_quota_percent > 0
        self.has_limit = by_size and config.auto_defrag
        """Whether the file has a limit. Without compaction by size, the quota is one."""
        self._quota_limit_bytes = sys.maxsize
        if self.has_limit:
            quota_bytes = config.quota_bytes or DEFAULT_QUOTA_BYTES
            self._quota_limit_bytes = store_file_limit_bytes(quota_bytes)
        # The file can be larger than the quota explains, such as after the quota was lowered.
        self._limit_bytes = max(self._quota_limit_bytes, self._file_bytes)
        self._disk_limit_bytes = sys.maxsize
        self._pauses = 0
        self.limit_reached = asyncio.Event()
        """Set while applies wait for a defragmentation."""

    @property
    def _file_bytes(self) -> int:
        return self._runtime.core.machine.file_bytes

    @property
    def awaits_copy(self) -> bool:
        """Whether applies wait for a defragmented store or a snapshot."""
        return self.limit_reached.is_set() or self._runtime.opened.files.is_frozen

    @property
    def may_sweep(self) -> bool:
        """Whether compacted versions may be removed. The file's own limit does not prevent that,
        or a defragmentation would copy them and gain nothing."""
        if self._pauses or self._runtime.opened.files.is_frozen:
            return False
        return self._file_bytes <= self._disk_limit_bytes

    def allow(self, growth_bytes: int) -> None:
        """Lets the file grow by this much from its current size."""
        if not self._runtime.core.jobs.paused:  # Otherwise the store may be closed.
            self._disk_limit_bytes = self._file_bytes + growth_bytes
        self._update()

    def tick(self) -> None:
        """Asks for a defragmentation if the file has reached its limit."""
        if not self._runtime.core.jobs.paused and self._file_bytes > self._limit_bytes:
            self.limit_reached.set()

    def reader_ended(self) -> None:
        """Lets a file at its limit reuse the pages that a reader has kept, but not grow further."""
        if self.limit_reached.is_set() and self._limit_bytes == self._quota_limit_bytes:
            self._limit_bytes = self._runtime.opened.files.store_sizes().total_bytes
            self.limit_reached.clear()
            self._update()

    def defragmented(self, overshoot_bytes: int) -> None:
        """Lets the file grow again after an attempt to defragment it, however little that gained.

        If entries are so large that they overshoot the limit, each must not cause another.
        """
        margin_bytes = max(self._file_bytes // 8, overshoot_bytes)
        self._limit_bytes = max(self._quota_limit_bytes, self._file_bytes + margin_bytes)
        self.limit_reached.clear()
        self._update()

    @property
    def overshoot_bytes(self) -> int:
        """How far the file is above its limit."""
        return max(self._runtime.opened.files.store_sizes().total_bytes - self._limit_bytes, 0)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Begins no further change of the store within the block."""
        self._pauses += 1
        self._update()
        try:
            yield
        finally:
            self._pauses -= 1
            self._update()

    def _update(self) -> None:
        runtime, applier = self._runtime, self._runtime.core.applier
        was_held = not runtime.core.jobs.paused and applier.is_held
        if self._pauses or runtime.opened.files.is_frozen:
            applier.max_file_bytes = -1
        else:
            applier.max_file_bytes = min(self._disk_limit_bytes, self._limit_bytes)
        if was_held:
            runtime.loop.wake()
