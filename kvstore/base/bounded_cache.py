"""A cache that evicts its oldest entries, limited by their number and their total size."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator


def _no_size(value: object) -> int:
    return 0


class BoundedCache[K, V]:
    """Evicts in insertion order. To evict the least recently used, call `touch` on each hit."""

    def __init__(
        self,
        entries_max: int = sys.maxsize,
        size_max: int = sys.maxsize,
        size_of: Callable[[V], int] = _no_size,
    ) -> None:
        self._entries_max = entries_max
        self._size_max = size_max
        self._size_of = size_of
        # A plain dict takes linear time to find its oldest entry after many evictions.
        self._entries: OrderedDict[K, V] = OrderedDict()
        self.size = 0
        self.get: Callable[[K], V | None] = self._entries.get
        """Returns the value for a key, or None. A hit costs no more than in a dict."""

    def __len__(self) -> int:
        return len(self._entries)

    def list_keys(self) -> list[K]:
        """Returns the keys, oldest first."""
        return list(self._entries)

    def put(self, key: K, value: V) -> None:
        """Adds or replaces an entry as the newest."""
        self.drop(key)
        self._entries[key] = value
        self.grow(self._size_of(value))

    def touch(self, key: K) -> None:
        """Makes an existing entry the newest."""
        self._entries.move_to_end(key)

    def grow(self, size: int) -> None:
        """Accounts for a change in a value's size, and evicts the entries beyond the limits."""
        self.size += size
        while len(self._entries) > self._entries_max or self.size > self._size_max:
            self.size -= self._size_of(self._entries.popitem(last=False)[1])

    def drop(self, key: K) -> None:
        """Removes an entry if it exists."""
        if key in self._entries:
            self.size -= self._size_of(self._entries.pop(key))

    def clear(self) -> None:
        self._entries.clear()
        self.size = 0

    def drain(self) -> Iterator[None]:
        """Frees the entries incrementally. Use only on a cache that is no longer read."""
        while self._entries:
            self._entries.popitem()
            yield
