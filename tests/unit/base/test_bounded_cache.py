"""Tests for the bounded cache."""

from __future__ import annotations

from kvstore.base.bounded_cache import BoundedCache


def test_oldest_entry_is_evicted_unless_it_is_touched_or_replaced() -> None:
    cache: BoundedCache[str, int] = BoundedCache(3)
    for key in "abc":
        cache.put(key, 0)
    cache.touch("a")
    cache.put("b", 1)
    cache.put("d", 2)
    assert cache.list_keys() == ["a", "b", "d"]
    assert (cache.get("a"), cache.get("b"), cache.get("c")) == (0, 1, None)


def test_size_limit_applies_to_new_and_growing_values() -> None:
    cache: BoundedCache[str, bytearray] = BoundedCache(size_max=10, size_of=len)
    growing = bytearray(4)
    cache.put("a", bytearray(6))
    cache.put("b", growing)
    assert (len(cache), cache.size) == (2, 10)
    growing.append(0)
    cache.grow(1)
    assert (cache.list_keys(), cache.size) == (["b"], 5)
    cache.put("b", bytearray(11))
    assert (len(cache), cache.size) == (0, 0)
