"""FIFO cache of encoded DNS responses, limited by entry count and by size."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.base.bounded_cache import BoundedCache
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


class ResponseCache(BoundedCache[bytes, CacheEntry]):
    """Responses keyed by question section. The caller checks whether an entry is still valid."""

    def __init__(self, names_max: int = CACHE_NAMES_MAX, bytes_max: int = CACHE_BYTES_MAX) -> None:
        super().__init__(names_max, bytes_max, _size)


def _size(entry: CacheEntry) -> int:
    return OVERHEAD_BYTES + 3 * entry.encoded.size + NODE_BYTES * named_nodes(entry.basis)
