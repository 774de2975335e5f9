"""Slows a backup or a snapshot transfer down while the member's writes are delayed."""

from __future__ import annotations

import asyncio

from kvstore.store.member.core import MemberCore
from kvstore.store.member.limits import DELAYED_WRITE_S, THROTTLED_STREAM_BYTES_PER_S


class StreamPacer:
    """Paces one stream. It follows entries through the log, so it also covers the writes of other
    members' clients."""

    def __init__(self, core: MemberCore) -> None:
        self._core = core
        self._sampled_index = 0
        self._sampled_at = self._sent_at = core.clock()

    async def pace(self, size_bytes: int) -> None:
        """Waits until `size_bytes` may be sent, and always lets other tasks run."""
        raft, now = self._core.raft, self._core.clock()
        delay_s = 0.0
        if raft.applied_index >= min(self._sampled_index, raft.last_index):
            self._sampled_index, self._sampled_at = raft.last_index, now
        elif now - self._sampled_at > DELAYED_WRITE_S:
            delay_s = max(self._sent_at + size_bytes / THROTTLED_STREAM_BYTES_PER_S - now, 0.0)
        self._sent_at = now + delay_s
        await asyncio.sleep(delay_s)
