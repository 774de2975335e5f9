"""A copy of Consul's keys and sessions in memory, with the JSON of the keys that have been read.

Reading a key from the store takes three searches and their checksums. Here it is one lookup, and a
listing is a join of bytes. Changes are applied before any client gets a response, so the copy is
always at the member's revision.

The first request starts loading it. While its indexer is not ready, and if the data exceeds
`INDEX_BYTES_MAX`, the methods return None, and the caller reads the store. They do not check
permissions.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.http.response import json_body
from kvstore.extensions.consul.model.keys import (
    NOTES,
    StoredEntry,
    StoredValue,
    assemble_entry,
    prefix_end,
    stored_value,
)
from kvstore.extensions.consul.storage import read_values
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.consul.records import DELAYS, LOCKS, SESSIONS
from kvstore.store.statemachine.results import PUT, Change

_CHUNK_KEYS: Final = 1024
_KEY_OVERHEAD_BYTES: Final = 400
_TOO_LARGE: Final = b""


class SortedKeys:
    """A sorted set, in chunks so that an insertion moves few keys."""

    def __init__(self) -> None:
        self._starts: list[bytes] = [b""]
        self._chunks: list[list[bytes]] = [[]]

    def add(self, key: bytes) -> None:
        """Adds a key that is not in the set."""
        at = bisect_right(self._starts, key) - 1
        chunk = self._chunks[at]
        insort(chunk, key)
        if len(chunk) >= 2 * _CHUNK_KEYS:
            self._starts.insert(at + 1, chunk[_CHUNK_KEYS])
            self._chunks[at : at + 1] = chunk[:_CHUNK_KEYS], chunk[_CHUNK_KEYS:]

    def remove(self, key: bytes) -> None:
        """Removes a key that is in the set."""
        at = bisect_right(self._starts, key) - 1
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, key)]
        if at and not chunk:
            del self._starts[at], self._chunks[at]

    def under(self, prefix: bytes, separator: bytes, limit: int) -> list[bytes] | None:
        """Returns the keys with a prefix, or None if there are more than `limit`. With a
        `separator`, keys end after its first occurrence behind the prefix, and are distinct."""
        found: list[bytes] = []
        start, stop = prefix, prefix_end(prefix)
        for at in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            chunk = self._chunks[at]
            position, end = bisect_left(chunk, start), bisect_left(chunk, stop)
            while separator and position < end:
                key, position = chunk[position], position + 1
                if (cut := key.find(separator, len(prefix))) >= 0:
                    key = key[: cut + len(separator)]
                    start = prefix_end(key)
                    position = bisect_left(chunk, start, position)
                found.append(key)
            found += chunk[position:end]
            if len(found) > limit:
                return None
        return found


class KeyRow:
    """A key's JSON and modify index. Both are empty for a key that does not exist."""

    __slots__ = ("index", "text")

    def __init__(self, text: bytes, index: int) -> None:
        self.text = text
        self.index = index


_ABSENT: Final = KeyRow(b"", 0)


class KeyIndex:
    """One member's index. All keys are those of the store. The caller must also call `run`."""

    def __init__(self, context: ExtensionContext, prefix: bytes) -> None:
        self._member = context.member
        self._store = context.store
        self._prefix = prefix
        self._indexer = context.store.follow_encoded(
            "consul keys",
            (prefix, NOTES, LOCKS, DELAYS, SESSIONS),
            self._apply,
            held_keys=lambda: list(self._pairs),
        )
        self._pairs: dict[bytes, bytes] = {}
        """The encoded KeyValues, or `_TOO_LARGE`."""
        self._rows: dict[bytes, KeyRow] = {}
        self._sorted = SortedKeys()
        self._size = 0
        self._may_load_at = math.inf
        """The time from which a request starts the indexer."""
        self.rendered_bytes = 0
        """The total size of the JSON that `row` has rendered, as a measure of its work."""

    @property
    def ready(self) -> bool:
        """Whether the index is complete. If not, requests that it be loaded."""
        if self._indexer.ready:
            return True
        if self._member.clock() >= self._may_load_at:
            self._indexer.start()
        return False

    def pair(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue. None can also mean that it does not exist."""
        return (self._pairs.get(key) or None) if self.ready else None

    def values(self, keys: Sequence[bytes]) -> list[StoredValue | None] | None:
        """Returns the value of each key, or None for one that does not exist."""
        pairs = [self._pairs.get(key) for key in keys]
        if not self.ready or _TOO_LARGE in pairs:
            return None
        return [None if each is None else stored_value(KeyValue.FromString(each)) for each in pairs]

    async def read(self, keys: Sequence[bytes]) -> tuple[int, list[StoredValue | None]]:
        """Returns the member's revision and `values`, from the store if necessary."""
        if (values := self.values(keys)) is not None:
            return self._store.revision, values
        return await read_values(self._store, keys, stale=True)

    def stored(self, key: bytes) -> StoredEntry | None:
        """Returns a Consul key, assembled from its value, its note and its lock."""
        name = key[len(self._prefix) :]
        values = self.values([key, NOTES + name, LOCKS + name])
        return None if values is None else assemble_entry(name, values[0], values[1], values[2])

    def row(self, key: bytes) -> KeyRow | None:
        """Returns the same object until the value, its note or its lock changes."""
        if not self.ready:
            return None
        if (row := self._rows.get(key)) is not None:
            return row
        if key not in self._pairs:
            return _ABSENT
        if (stored := self.stored(key)) is None or (entry := stored.entry) is None:
            return None
        row = self._rows[key] = KeyRow(json_body(entry.to_json(), pretty=False), entry.modified)
        self.rendered_bytes += len(row.text)
        return row

    def under(self, prefix: bytes, separator: bytes = b"") -> list[bytes] | None:
        """See `SortedKeys.under`. Skipping a folder takes as long as listing several keys."""
        limit = limits.INDEX_LISTED_KEYS_MAX // (4 if separator else 1)
        return self._sorted.under(prefix, separator, limit) if self.ready else None

    # ---- following the store ---------------------------------------------------------------

    async def run(self) -> None:
        """Lets requests load the index, until canceled."""
        self._may_load_at = self._member.clock()
        try:
            await asyncio.Event().wait()
        finally:
            self._drop(math.inf)

    def _apply(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self._set(change.key, change.kv if change.kind == PUT else None)
            if self._size > limits.INDEX_BYTES_MAX:
                self._drop(limits.INDEX_RETRY_S)
                return

    def _set(self, key: bytes, pair: bytes | None) -> None:
        before = self._pairs.pop(key, None)
        if pair is not None:
            pair = pair if len(pair) <= limits.INDEXED_PAIR_BYTES_MAX else _TOO_LARGE
            self._pairs[key] = pair
        if key.startswith(self._prefix):
            self._rows.pop(key, None)
            if before is None and pair is not None:
                self._sorted.add(key)
            elif before is not None and pair is None:
                self._sorted.remove(key)
        for start in (NOTES, LOCKS):
            if key.startswith(start):
                self._rows.pop(self._prefix + key[len(start) :], None)
        self._size += _size_of(key, pair) - _size_of(key, before)

    def _drop(self, retry_s: float) -> None:
        self._indexer.stop()
        self._pairs, self._rows, self._sorted, self._size = {}, {}, SortedKeys(), 0
        self._may_load_at = self._member.clock() + retry_s


def _size_of(key: bytes, pair: bytes | None) -> int:
    """Estimates the memory of a pair and its JSON, in which the value is a third larger."""
    return 0 if pair is None else _KEY_OVERHEAD_BYTES + 2 * len(key) + len(pair) * 7 // 3
