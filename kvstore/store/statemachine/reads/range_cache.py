"""An in-memory cache of current key ranges, stored in key order and encoded for responses.

Reading a pair from the store costs two searches and two checksums, which is far more than copying a
cached pair into a response. A *block* holds all live keys between two positions in `keys`. Every
committed change is also applied to its block, so blocks never become stale. `since` is the first
revision for which a block is valid, and older reads go to the store.

Only pairs that were read are cached, up to RANGE_CACHE_BYTES. A block that is written often and not
read is evicted, so writes incur overhead only while there are readers.

Reads with `keys_only` use separate blocks without values, up to RANGE_CACHE_KEYS_ONLY_BYTES. Those
blocks stay small whatever the size of the values.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.base.protobuf_wire import varint
from kvstore.store.statemachine.limits import (
    RANGE_CACHE_BLOCKS,
    RANGE_CACHE_BYTES,
    RANGE_CACHE_ENTRY_BYTES,
    RANGE_CACHE_KEYS_ONLY_BYTES,
    RANGE_CACHE_PAIR_MAX,
)
from kvstore.store.statemachine.reads.folder_cache import FolderCache
from kvstore.store.statemachine.results import PUT, Change
from kvstore.store.statemachine.tables import AFTER_ALL_STAMPS, ordered_key
from kvstore.store.statemachine.wire import without_value

_KVS: Final = b"\x12"
_CHEAPER: Final = 16
"""The number of cached pairs that cost as much as one pair from the store."""
_FIELD_HEADS: Final = tuple(_KVS + varint(size) for size in range(RANGE_CACHE_PAIR_MAX))
"""The tag and length prefix of a pair in a RangeResponse, indexed by the pair's length."""


class PairRun(NamedTuple):
    """Consecutive pairs, and where to resume (None at the end of the range)."""

    fields: Sequence[bytes]
    """The `kvs` fields of a RangeResponse."""
    last: bytes
    """The ordered key of the last pair; empty if there is none."""
    resume: bytes | None
    cost: int
    """The work done, in equivalent store reads."""


def kvs_fields(pairs: Sequence[bytes]) -> list[bytes]:
    """Wraps each encoded pair as a `kvs` field of a RangeResponse."""
    heads = _FIELD_HEADS
    try:
        return [heads[len(pair)] + pair for pair in pairs]
    except IndexError:
        return [b"".join((_KVS, varint(len(pair)), pair)) for pair in pairs]


class _Block:
    """All live keys in [start, stop) of `keys`. A stop of None is the end of the table."""

    __slots__ = ("cost", "fields", "keys", "since", "start", "stop", "unread", "used")

    def __init__(
        self, start: bytes, stop: bytes | None, keys: list[bytes], fields: list[bytes], since: int
    ) -> None:
        self.start = start
        self.stop = stop
        self.keys = keys
        self.fields = fields
        self.since = since
        self.cost = sum(map(len, keys)) + sum(map(len, fields))
        self.cost += RANGE_CACHE_ENTRY_BYTES * (len(keys) + 1)
        self.used = False
        """Whether the block was read since the last eviction pass."""
        self.unread = 0
        """The number of changes since the block was last read."""

    def change(self, key: bytes, pair: bytes, revision: int) -> int:
        """Applies a put, or a deletion if `pair` is empty. Returns the change in size."""
        keys, fields = self.keys, self.fields
        at = bisect_left(keys, key)
        exists = at < len(keys) and keys[at] == key
        self.since = revision
        self.unread += 1
        before = len(fields[at]) if exists else 0
        if pair:
            field = b"".join((_KVS, varint(len(pair)), pair))
            if exists:
                fields[at] = field
                return len(field) - before
            keys.insert(at, key)
            fields.insert(at, field)
            return len(key) + len(field) + RANGE_CACHE_ENTRY_BYTES
        if not exists:
            return 0
        del keys[at], fields[at]
        return -(len(key) + before + RANGE_CACHE_ENTRY_BYTES)


class RangeCache:
    """The cached ranges of one state machine."""

    def __init__(self, revision: int, max_bytes: int = RANGE_CACHE_BYTES) -> None:
        self.pairs = PairCache(revision, max_bytes, False)
        self.keys_only = PairCache(revision, min(max_bytes, RANGE_CACHE_KEYS_ONLY_BYTES), True)
        self.folders = FolderCache(revision)

    def committed(self, changes: Sequence[Change] | None, revision: int) -> None:
        """Updates the cache after a commit. `changes` is None if there were too many to list."""
        self.pairs.committed(changes, revision)
        self.keys_only.committed(changes, revision)
        self.folders.committed(changes, revision)


class PairCache:
    """Disjoint blocks of the state at `revision`, either all with values or all without.

    The state machine reports each commit as it takes effect. A block is invisible to readers whose
    revision or view predates its last change.
    """

    def __init__(self, revision: int, max_bytes: int, keys_only: bool) -> None:
        self.revision = revision
        """The latest revision reflected in the blocks."""
        self._max_bytes = max_bytes
        self._keys_only = keys_only
        self._cost = 0
        self._starts: list[bytes] = []
        self._blocks: dict[bytes, _Block] = {}
        """The blocks by start position, in eviction order."""

    @property
    def is_half_empty(self) -> bool:
        """Whether a long scan may add blocks, because they would evict no others."""
        return 2 * self._cost < self._max_bytes and 2 * len(self._starts) < RANGE_CACHE_BLOCKS

    def committed(self, changes: Sequence[Change] | None, revision: int) -> None:
        """See `RangeCache.committed`."""
        self.revision = revision
        if changes is None:
            self._starts.clear()
            self._blocks.clear()
            self._cost = 0
        elif self._starts:
            for change in changes:
                self._change(change)

    def take(
        self, position: bytes, stop: bytes | None, revision: int, want: int | None
    ) -> PairRun | None:
        """Returns up to `want` pairs from `position` within one block, or None on a cache miss.

        `position` and `stop` are positions in `keys`, and `want` must be positive or None.
        """
        block = self._at(position)
        if block is None or block.since > revision:
            return None
        block.used = True
        block.unread = 0
        keys = block.keys
        first = bisect_left(keys, position)
        after = len(keys)
        resume = block.stop
        if resume is None or (stop is not None and stop <= resume):
            resume = None
            if stop is not None:
                after = bisect_left(keys, stop)
        if want is not None and after - first > want:
            after = first + want
            resume = keys[after - 1] + AFTER_ALL_STAMPS
        last = keys[after - 1] if after > first else b""
        cost = 1 + (after - first) // _CHEAPER
        return PairRun(block.fields[first:after], last, resume, cost)

    def gap_end(self, position: bytes, stop: bytes | None) -> bytes | None:
        """Returns the start of the next block after `position`, capped at `stop`."""
        at = bisect_right(self._starts, position)
        if at < len(self._starts) and (stop is None or self._starts[at] < stop):
            return self._starts[at]
        return stop

    def keep(
        self, span: tuple[bytes, bytes | None], keys: list[bytes], fields: list[bytes]
    ) -> None:
        """Caches all keys that are live at `revision` in a span that overlaps no block.

        There must be at least one. Spans with large pairs are skipped, because caching would not
        speed them up.
        """
        if max(map(len, fields)) > RANGE_CACHE_PAIR_MAX:
            return
        block = _Block(*span, keys, fields, self.revision)
        insort(self._starts, block.start)
        self._blocks[block.start] = block
        self._cost += block.cost
        while self._cost > self._max_bytes or len(self._blocks) > RANGE_CACHE_BLOCKS:
            self._evict()

    def _at(self, position: bytes) -> _Block | None:
        at = bisect_right(self._starts, position)
        if not at:
            return None
        block = self._blocks[self._starts[at - 1]]
        return block if block.stop is None or position < block.stop else None

    def _change(self, change: Change) -> None:
        key = ordered_key(change.key)
        block = self._at(key)
        if block is None:
            return
        pair = change.kv if change.kind == PUT else b""
        if pair and self._keys_only:
            pair = without_value(pair, change.lease)
        more = block.change(key, pair, change.revision)
        block.cost += more
        self._cost += more
        if (
            block.unread > len(block.keys)
            or len(pair) > RANGE_CACHE_PAIR_MAX
            or self._cost > self._max_bytes
        ):
            self._drop(block)

    def _evict(self) -> None:
        """Evicts the oldest block, or moves it to the back if it was read (second chance).

        This is not a `BoundedCache`, because blocks are found by bisection, not by key.
        """
        block = next(iter(self._blocks.values()))
        if block.used:
            block.used = False
            del self._blocks[block.start]
            self._blocks[block.start] = block
        else:
            self._drop(block)

    def _drop(self, block: _Block) -> None:
        del self._blocks[block.start]
        del self._starts[bisect_left(self._starts, block.start)]
        self._cost -= block.cost
