"""`Indexer`, which keeps one derived index current. It is the only way to follow state.

An index is any data in memory that is derived from keys or from instances. It supplies one
function, `apply`, and has no code for loading or reloading. `KeyValues.follow` and `Catalog.follow`
create its indexer, which guarantees the following:

1. `apply` first receives the existing state as changes, and then every later change, in order.
2. While the indexer is `ready`, the index has every change of its source. A change is then applied
   before the client that made it gets a response.
3. Changes that are too many to apply at once are buffered and applied in time slices. The indexer
   is not `ready` meanwhile, and the index can hold a part of a revision.
4. If the source has skipped changes, as after a snapshot, `apply` receives the differences between
   the state before and after this *gap*.

An indexer of *events only* omits the existing state and the differences. It is for those that pass
changes on, such as watches, and `on_gap` tells it that some are missing.

All callbacks run on the event loop, in the middle of the member's work, and must not block.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from kvstore.store.member.limits import SLICE_S
from kvstore.store.statemachine import Job
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX

SLICE_CHANGES: Final = 1_000
"""The most changes that are read or applied in one time slice."""
CHUNK_CHANGES: Final = 32
"""The most changes that one call of `apply` receives during a time slice."""


def do_nothing() -> None:
    """The default of the optional callbacks."""


class Indexers:
    """The running indexers of one member, whatever their source."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.running: dict[Indexer[Any], None] = {}


class Indexer[C](ABC):
    """Delivers changes of type `C` to one index. It costs nothing until `start` and after `stop`.

    A subclass connects it to a source.
    """

    def __init__(
        self,
        indexers: Indexers,
        name: str,
        apply: Callable[[Sequence[C]], None],
        on_gap: Callable[[], None],
        on_ready: Callable[[], None],
        is_quick: Callable[[Sequence[C]], bool] | None,
        one_at_a_time: bool = False,
    ) -> None:
        """`on_gap` is called before the existing state and before the differences of a gap, for an
        index that also keeps history. `on_ready` is called whenever `ready` becomes true.
        `is_quick` decides whether changes are applied at once, which by default depends on their
        number. With `one_at_a_time`, a time slice can end after every change."""
        self.name = name
        self.ready = False
        """Whether the index has every change of its source."""
        self.is_running = False
        self._indexers = indexers
        self._apply = apply
        self._on_gap = on_gap
        self._on_ready = on_ready
        self._is_quick = is_quick
        self._one_at_a_time = one_at_a_time
        self._buffer: deque[C] = deque()
        self._credit = 0
        """The changes that the next slice applies in addition to its own share."""
        self._is_scheduled = False
        self._stops = 0
        """The number of calls of `stop`. Work that was scheduled before one of them is dropped."""
        self._became_ready: asyncio.Event | None = None

    # ---- the index's side ------------------------------------------------------------------

    def start(self) -> None:
        """Starts delivering changes, as to an empty index. Idempotent."""
        if not self.is_running:
            self.is_running = True
            self._indexers.running[self] = None
            self._attach()

    def stop(self) -> None:
        """Stops delivering changes, even if `apply` calls it. Idempotent."""
        if self.is_running:
            self.is_running = self.ready = self._is_scheduled = False
            self._stops += 1
            self._credit = 0
            self._buffer.clear()
            del self._indexers.running[self]
            self._detach()

    async def run(self) -> None:
        """Delivers changes until it is canceled."""
        self.start()
        try:
            await asyncio.Event().wait()
        finally:
            self.stop()

    async def wait_ready(self) -> None:
        """Waits until the indexer has been started, and the index has every change that its source
        had at this call."""
        if not self.ready:
            self._became_ready = self._became_ready or asyncio.Event()
            await self._became_ready.wait()

    # ---- the source's side -----------------------------------------------------------------

    def publish(self, changes: Sequence[C]) -> None:
        """Applies or buffers the changes of one commit."""
        if self.ready:
            is_quick = self._is_quick
            if len(changes) <= OBSERVED_CHANGES_MAX if is_quick is None else is_quick(changes):
                self._apply(changes)
                return
        elif self.is_running:
            # Further changes must shorten the wait for readiness instead of prolonging it.
            self._credit += 2 * len(changes)
        else:
            return
        self._buffer.extend(changes)
        self._fall_behind()

    @abstractmethod
    def _attach(self) -> None:
        """Connects to the source, and begins to load."""

    @abstractmethod
    def _detach(self) -> None:
        """Disconnects from the source."""

    @abstractmethod
    def _schedule(self) -> None:
        """Starts a job that catches up. After the job, the subclass calls `_job_ended`."""

    def _has_work(self) -> bool:
        return bool(self._buffer)

    # ---- catching up -----------------------------------------------------------------------

    def _fall_behind(self) -> None:
        self.ready = False
        if not self._is_scheduled:
            self._is_scheduled = True
            self._schedule()

    def _job_ended(self) -> None:
        if self._has_work():
            self._schedule()
        else:
            self._is_scheduled = False
            self._become_ready()

    def _become_ready(self) -> None:
        if self.ready:
            return
        self.ready = True
        self._credit = 0
        if self._became_ready is not None:
            self._became_ready.set()
            self._became_ready = None
        self._on_ready()

    def _until_stopped(self, stops: int, job: Job[None]) -> Job[None]:
        """Runs a job for as long as `_stops` equals `stops`."""
        if stops == self._stops:
            for _ in job:
                yield
                if stops != self._stops:
                    return

    def _deliver(self, changes: Iterator[C]) -> Job[None]:
        """Applies changes in time slices. It must run under `_until_stopped`."""
        while not self._apply_slice(changes):
            yield

    def _apply_slice(self, changes: Iterator[C]) -> bool:
        """Applies changes for one time slice. Returns true if none is left, and false if the slice
        is over or `apply` has stopped the indexer."""
        clock, stops = self._indexers.clock, self._stops
        size = 1 if self._one_at_a_time else CHUNK_CHANGES
        deadline = clock() + SLICE_S
        count, self._credit = -self._credit, 0
        while count <= 0 or (count < SLICE_CHANGES and clock() < deadline):
            chunk = list(islice(changes, size))
            if chunk:
                self._apply(chunk)
            if stops != self._stops:
                return False
            if len(chunk) < size:
                return True
            count += size
        return False

    def _take_buffered(self) -> Iterator[C]:
        while self._buffer:
            yield self._buffer.popleft()
