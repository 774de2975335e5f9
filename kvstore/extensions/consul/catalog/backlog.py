"""Processes changed keys in batches, one batch per event loop iteration.

Requests wait for an empty backlog. With a part of it left, a response could carry the index of a
later change, and a blocking query would then miss an earlier one. Each batch therefore also takes
twice as many keys as have joined since the last one, so further changes shorten a request's wait
instead of prolonging it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

from kvstore.extensions.consul import limits
from kvstore.frontends.http.time_slicing import TimeSlice


class Backlog[K]:
    """Keys waiting to be processed, with the revisions of their changes."""

    def __init__(self, process: Callable[[K, int], None], *, is_slow: bool = False) -> None:
        """With `is_slow`, a time slice also limits the rest of a batch."""
        self._process, self._is_slow = process, is_slow
        self._pending: dict[K, int] = {}
        self._joined = 0
        """How many keys have joined others since the last batch."""
        self._scheduled = False
        self.drained = asyncio.Event()
        """Set while no key is waiting, but not before the first `reset` or `add`."""

    def reset(self, keys: Iterable[K], revision: int) -> None:
        """Replaces the waiting keys."""
        self._pending = dict.fromkeys(keys, revision)
        self._schedule()

    def add(self, changes: Mapping[K, int]) -> None:
        """Queues keys. One that is already waiting keeps its position."""
        before = len(self._pending)
        self._pending.update(changes)
        self._joined += len(self._pending) - before if before else 0
        self._schedule()

    def try_drain(self) -> bool:
        """Processes the keys now, unless there are many. Returns whether none is left."""
        if 0 < len(self._pending) <= limits.INDEXED_PER_ITERATION:
            self._process_batch()
        return not self._pending

    def _schedule(self) -> None:
        if not self._pending:
            self.drained.set()
            return
        self.drained.clear()
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._process_batch)

    def _process_batch(self) -> None:
        extra, self._joined, self._scheduled = 2 * self._joined, 0, False
        batch = list(islice(self._pending, extra + limits.INDEXED_PER_ITERATION))
        time_slice = TimeSlice()
        try:
            for position, key in enumerate(batch):
                self._process(key, self._pending.pop(key))
                if self._is_slow and position >= extra and time_slice.expired:
                    break
        finally:  # all requests wait for this, so continue even if a key raises
            self._schedule()
