"""Tests the response cache's size limit, invalidation and shared builds."""

from __future__ import annotations

import asyncio
import tracemalloc

import pytest

from kvstore.registry.response_cache import ResponseCache
from tests.unit.store.node.on_loop import on_loop


def test_invalidation_removes_only_dependents() -> None:
    cache = ResponseCache()
    one, two = cache.section("one"), cache.section("two")
    one.put("key", "a", 10, ("x", "y", "x"))
    two.put("key", "b", 10, ("y",))
    is_current = one.validator("key", "a")
    cache.invalidate("unknown")
    assert is_current()
    cache.invalidate("x")
    assert (one.get("key"), two.get("key"), is_current()) == (None, "b", False)
    one.put("key", "c", 10, ("z",))
    assert not is_current()
    assert not one.validator("key", "a")()
    cache.invalidate("y")
    assert (one.get("key"), two.get("key")) == ("c", None)
    assert (one.hits, one.misses) == (2, 2)
    is_current = one.validator("key", "c")
    cache.clear()
    assert (one.get("key"), is_current(), cache.size) == (None, False, 0)


def test_least_recently_used_value_is_evicted() -> None:
    cache = ResponseCache(max_bytes=35_000)
    one, two = cache.section("one"), cache.section("two")
    for key in ("a", "b", "c"):
        one.put(key, key, 10_000, (key,))
    one.get("a")
    one.validator("b", "b")()
    two.put("d", "d", 10_000, ())
    assert [one.get(key) for key in "abc"] == ["a", "b", None]
    assert cache.evictions == 1
    two.put("d", "too large", 20_000, ())
    assert (two.get("d"), len(one)) == (None, 2)
    cache.invalidate("a")
    cache.invalidate("b")
    assert cache.size == 0


def test_size_includes_keys_with_many_parts() -> None:
    cache = ResponseCache()
    tracemalloc.start()
    try:
        key = "web", frozenset(map(str, range(1_000))), tuple((str(n), "") for n in range(1_000))
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    cache.section("one").put(key, b"[]", 2, ())
    assert cache.size >= allocated * 0.9


@on_loop
async def test_build_is_shared_until_a_dependency_changes() -> None:
    cache = ResponseCache()
    section = cache.section("one")
    builds: list[asyncio.Future[str]] = []

    async def build() -> tuple[str, int]:
        builds.append(asyncio.get_running_loop().create_future())
        return await builds[-1], 10

    async def start() -> asyncio.Task[str]:
        task = asyncio.create_task(section.load("key", ("x",), build))
        for _ in range(2):
            await asyncio.sleep(0)
        return task

    first, second = await start(), await start()
    first.cancel()
    cache.invalidate("x")
    third = await start()
    builds[1].set_result("new")
    assert await third == "new"
    builds[0].set_result("old")
    assert await second == "old"
    assert (section.get("key"), len(builds)) == ("new", 2)

    cache.invalidate("x")
    failing = await start()
    builds[2].set_exception(OSError())
    with pytest.raises(OSError):
        await failing
    assert (len(section), cache.size) == (0, 0)
