"""`KeyIndexer`, the indexer of the keys under some prefixes.

It closes a gap in one of two ways, on a view of the store, while it buffers newer changes:

* A *scan* reads the keys. It delivers those that were written in the gap, and then a deletion for
  each key that the index holds and the store does not. Loading is a scan of a gap that begins at
  revision 0.
* A *replay* reads the gap's changes from the history, unless they have been compacted.

A scan comes first, because its cost does not depend on how many other keys have changed. If
another gap opens meanwhile, that one is replayed, so a series of large commits cannot restart a
long scan forever. An indexer of events only has no state to compare, and always replays.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from kvstore.errors import STOPPED, EtcdError
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.store.member.indexes.indexer import SLICE_CHANGES, Indexer, Indexers
from kvstore.store.member.indexes.key_source import KeySource
from kvstore.store.statemachine import DELETE, PUT, Change, Job, StateView
from kvstore.store.statemachine.limits import SLICE_BYTES
from kvstore.store.statemachine.results import new_change
from kvstore.store.statemachine.tables import prefix_end
from kvstore.store.statemachine.wire import tombstone_event

_LOG = logging.getLogger(__name__)

BUFFER_BYTES_MAX: Final = 64 * 1024**2
"""When changes of this size have been buffered, the buffer is dropped, which opens a gap."""
_CHANGE_OVERHEAD_BYTES: Final = 256
_RETRY_S: Final = 0.05

_Position = tuple[int, int]
"""The revision of a change, and its number within that revision."""


class KeyIndexer(Indexer[Change]):
    """See `KeyValues.follow_encoded`, which creates it."""

    def __init__(
        self,
        indexers: Indexers,
        source: KeySource,
        name: str,
        prefixes: Iterable[bytes],
        apply: Callable[[Sequence[Change]], None],
        *,
        excluded: tuple[bytes, ...],
        held_keys: Callable[[], Iterable[bytes]] | None,
        on_gap: Callable[[], None],
        on_ready: Callable[[], None],
        is_quick: Callable[[Sequence[Change]], bool] | None,
    ) -> None:
        super().__init__(indexers, name, apply, on_gap, on_ready, is_quick)
        self._source = source
        self._prefixes = _outermost(prefixes)
        self._excluded = excluded
        self._held_keys = held_keys
        self._gap: _Position | None = None
        """The first change that the index lacks, if it is not in the buffer."""
        self._closing_gap: _Position | None = None
        """The gap that the running job closes."""
        self._may_replay = False
        self._buffered_bytes = 0
        self._read_revision = 0
        """The revision of the last view, which can be ahead of the source's."""
        self._complete_revision = 0
        self.behind_since = 0.0
        """The time at which the indexer last ceased to be ready."""

    @property
    def revision(self) -> int:
        """The revision up to which the index has every change."""
        return self._known_revision() if self.ready else self._complete_revision

    def _known_revision(self) -> int:
        return max(self._read_revision, self._source.revision)

    def _attach(self) -> None:
        self._source.add(self, self._prefixes, self._excluded)
        self._gap = self._closing_gap = None
        self._buffered_bytes = self._complete_revision = 0
        self.behind_since = self._indexers.clock()
        if self._held_keys is None:
            self._read_revision = self._source.applied_revision()
            self._become_ready()
        else:
            self._gap, self._may_replay = (0, 0), False
            self._fall_behind()

    def _detach(self) -> None:
        self._source.remove(self)

    # ---- changes ---------------------------------------------------------------------------

    def receive(self, changes: Sequence[Change]) -> None:
        """Takes changes that are under the prefixes."""
        if self._gap is not None:
            return  # The view that closes the gap will include them.
        self.publish(changes)
        if self._buffer:
            self._buffered_bytes += sum([_size_bytes(change) for change in changes])
            if self._buffered_bytes > BUFFER_BYTES_MAX:
                self.missed_changes()

    def missed_changes(self) -> None:
        """Opens a gap after the last change that the index has received."""
        if self._gap is not None or not self.is_running:
            return
        if self._buffer:
            self._gap = self._buffer[0].revision, self._buffer[0].sub
        else:
            self._gap = self._known_revision() + 1, 0
        self._drop_buffer()
        self._may_replay = self._held_keys is None or not self.ready
        self._fall_behind()

    def _drop_buffer(self) -> None:
        self._buffer.clear()
        self._buffered_bytes = 0

    # ---- catching up -----------------------------------------------------------------------

    def _fall_behind(self) -> None:
        if self.ready:
            self._complete_revision = self._known_revision()
            self.behind_since = self._indexers.clock()
        super()._fall_behind()

    def _has_work(self) -> bool:
        return self._gap is not None or bool(self._buffer)

    def _schedule(self) -> None:
        """Even the buffer is applied in a read job, so that `apply` may always read the store."""
        stops = self._stops
        self._source.read(partial(self._start_job, stops), partial(self._read_ended, stops))

    def _start_job(self, stops: int, view: StateView) -> Job[None]:
        return self._until_stopped(stops, self._catch_up(view))

    def _catch_up(self, view: StateView) -> Job[None]:
        gap = self._gap
        if gap is not None:
            self._gap, self._closing_gap = None, gap
            self._read_revision = view.revision
            if self._may_replay and view.compact_revision < gap[0]:
                yield from self._replay(view, gap)
            else:
                self._on_gap()
                yield from self._scan(view, gap[0])
            self._closing_gap = None
        yield from self._deliver(self._take_buffered())
        if not self._buffer:
            self._buffered_bytes = 0

    def _read_ended(self, stops: int, _result: object, error: EtcdError | None) -> None:
        if stops != self._stops or error == STOPPED:
            return
        if error is None:
            self._job_ended()
            return
        if self._closing_gap is not None:
            # A second replay would repeat the changes that have been delivered.
            self._gap, self._closing_gap, self._may_replay = self._closing_gap, None, False
            self._drop_buffer()
        _LOG.info("cannot update the index %r: %s; retrying", self.name, error)
        asyncio.get_running_loop().call_later(_RETRY_S, self._read_ended, stops, None, None)

    def _replay(self, view: StateView, gap: _Position) -> Job[None]:
        page: list[Change] = []
        count = size_bytes = 0
        for change in view.changes(gap[0], view.revision + 1):
            is_missing = change.revision > gap[0] or change.sub >= gap[1]
            if is_missing and self._covers(change.key):
                page.append(change)
            count += 1
            size_bytes += len(change.kv)
            if count >= SLICE_CHANGES or size_bytes >= SLICE_BYTES:
                yield from self._deliver(iter(page))
                page, count, size_bytes = [], 0, 0
                yield
        yield from self._deliver(iter(page))

    def _scan(self, view: StateView, since: int) -> Job[None]:
        """Delivers the differences between the index and a view. The index has every change before
        revision `since`."""
        held_keys = self._held_keys
        if held_keys is None:
            return
        existing: set[bytes] = set()
        for prefix in self._prefixes:
            yield from self._scan_prefix(view, prefix, since, existing)
        deletions: list[Change] = []
        revision, count = view.revision, 0
        for key in held_keys():
            if key not in existing:
                event = tombstone_event(key, revision)
                deletions.append(Change(revision, 0, DELETE, key, event, False, 0))
            count += 1
            if count >= SLICE_CHANGES:
                yield from self._deliver(iter(deletions))
                deletions, count = [], 0
                yield
        yield from self._deliver(iter(deletions))

    def _scan_prefix(
        self, view: StateView, prefix: bytes, since: int, existing: set[bytes]
    ) -> Job[None]:
        """Delivers the keys that were written since a revision, and adds all keys to `existing`."""
        start: bytes | None = prefix
        end = prefix_end(prefix) or b"\0"
        while start is not None:
            request = RangeRequest(key=start, range_end=end, limit=SLICE_CHANGES)
            result = yield from view.range(request, SLICE_BYTES)
            puts: list[Change] = []
            for kv in RangeResponse.FromString(result.body).kvs:
                key: bytes = kv.key
                if key.startswith(self._excluded):
                    continue
                existing.add(key)
                if kv.mod_revision >= since:
                    encoded, is_new = kv.SerializeToString(), kv.version == 1
                    puts.append(
                        new_change((kv.mod_revision, 0, PUT, key, encoded, is_new, kv.lease))
                    )
            yield from self._deliver(iter(puts))
            start = self._start_after(result.last_key) if result.more else None
            yield

    def _start_after(self, key: bytes) -> bytes | None:
        """Returns where a scan continues after a key, or None at the end of all keys."""
        for excluded in self._excluded:
            if key.startswith(excluded):
                return prefix_end(excluded)
        return key + b"\0"

    def _covers(self, key: bytes) -> bool:
        return key.startswith(self._prefixes) and not key.startswith(self._excluded)


def _size_bytes(change: Change) -> int:
    return _CHANGE_OVERHEAD_BYTES + len(change.key) + len(change.kv)


def _outermost(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    """Returns the sorted prefixes without those that another one includes."""
    found: list[bytes] = []
    for prefix in sorted(prefixes):
        if not found or not prefix.startswith(found[-1]):
            found.append(prefix)
    return tuple(found)
