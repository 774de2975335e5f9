"""Limits the in-memory part of the Raft log by entry count and size.

The WAL holds the whole log, and Raft fetches older entries on demand (`raft/fetching.py`). The
entries kept in memory save disk reads for slightly lagging followers and for the local state
machine. The limit applies no matter how far either lags.
"""

from __future__ import annotations

from collections import deque

from kvstore.base import faults
from kvstore.store.member.limits import (
    MAX_RAFT_LOG_BYTES,
    REPLICATED_LOG_BYTES,
)
from raft.limits import ENTRY_MEMORY_BYTES
from raft.node import RaftNode


class LogMemory:
    """Unloads persisted entries from Raft's memory when they exceed the limits."""

    def __init__(self, raft: RaftNode, catchup_entries: int) -> None:
        self._raft = raft
        self._catchup_entries = catchup_entries
        self._batches: deque[tuple[int, int]] = deque()
        """The (last index, size in bytes) of each written batch that may still be in memory."""
        self._bytes = 0

    def add(self, first: int, last: int, size_bytes: int) -> None:
        """Records that entries `first` to `last` are being written, replacing any from `first`
        on."""
        batches = self._batches
        while batches and batches[-1][0] >= first:
            self._bytes -= batches.pop()[1]
        size_bytes += (last - first + 1) * ENTRY_MEMORY_BYTES
        batches.append((last, size_bytes))
        self._bytes += size_bytes

    def trim(self) -> None:
        """Unloads old entries.

        Unapplied entries and the last --snapshot-catchup-entries applied ones stay in memory, up to
        MAX_RAFT_LOG_BYTES of persisted entries. Beyond REPLICATED_LOG_BYTES, applied entries stay
        only while another member may need them.
        """
        raft, batches = self._raft, self._batches
        stable = raft.stable_index
        target = raft.applied_index - self._catchup_entries
        if self._bytes > MAX_RAFT_LOG_BYTES:
            target = max(target, self._last_beyond(MAX_RAFT_LOG_BYTES * 3 // 4, stable))
        elif self._bytes > REPLICATED_LOG_BYTES and batches[0][0] <= raft.replicated_index:
            unneeded = self._last_beyond(REPLICATED_LOG_BYTES * 3 // 4, raft.replicated_index)
            target = max(target, unneeded)
        elif target - raft.first_index < max(1, self._catchup_entries // 10):
            return  # Unload in batches, because removing entries shifts the remaining ones.
        target = min(target, stable)
        while batches and batches[0][0] <= target:
            self._bytes -= batches.popleft()[1]
        raft.unload_log(target)
        if faults.maybe("log.forgotten"):
            raft.compact_log(min(target, raft.applied_index))

    def _last_beyond(self, keep_bytes: int, max_index: int) -> int:
        """Returns the index, at most `max_index`, to unload so that `keep_bytes` remain."""
        excess, index = self._bytes - keep_bytes, 0
        for last, size_bytes in self._batches:
            if excess <= 0 or last > max_index:
                break
            excess -= size_bytes
            index = last
        return index
