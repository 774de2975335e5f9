"""FIFO cache of encoded DNS responses, limited by entry count and by size."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.frontends.dns.dependencies import Dependency, named_nodes
from kvstore.frontends.dns.limits import CACHE_BYTES_MAX, CACHE_NAMES_MAX
from kvstore.frontends.dns.wire import EncodedAnswer

OVERHEAD_BYTES = 1_000
"""Approximate memory overhead of a cache entry."""
NODE_BYTES = 20
"""Approximate memory for each node that an entry depends on."""

Revision = int | tuple[int, ...]
"""The revisions of everything that a response depends on."""


@dataclass(slots=True)
class CacheEntry:
    """A cached response and the revision at which it is valid."""

    encoded: EncodedAnswer
    basis: Dependency
    revision: Revision


class ResponseCache:
    """Responses keyed by question section. The caller checks whether an entry is still valid."""

    def __init__(self, names_max: int = CACHE_NAMES_MAX, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._names_max = names_max
        self._bytes_max = bytes_max
        # A plain dict takes linear time to find its oldest entry after many evictions.
        self._entries: OrderedDict[bytes, CacheEntry] = OrderedDict()
        self.bytes = 0
        self.get = self._entries.get
        """Returns the entry for a key, or None."""

    def __len__(self) -> int:
        return len(self._entries)

    def put(self, key: bytes, entry: CacheEntry) -> None:
        """Adds or replaces an entry, and evicts the oldest entries beyond the limits."""
        self.drop(key)
        self._entries[key] = entry
        self.bytes += _size(entry)
        while len(self._entries) > self._names_max or self.bytes > self._bytes_max:
            self.bytes -= _size(self._entries.popitem(last=False)[1])

    def drop(self, key: bytes) -> None:
        """Removes an entry if it exists."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.bytes -= _size(entry)

    def drain(self) -> Iterator[None]:
        """Frees the entries incrementally. Use only on a cache that is no longer read."""
        while self._entries:
            self._entries.popitem()
            yield


def _size(entry: CacheEntry) -> int:
    return OVERHEAD_BYTES + 3 * entry.encoded.size + NODE_BYTES * named_nodes(entry.basis)
