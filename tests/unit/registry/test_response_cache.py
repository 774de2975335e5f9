"""Tests the response cache's size limit, invalidation and shared builds."""

from __future__ import annotations

import asyncio
import tracemalloc
from functools import partial
from itertools import pairwise

import pytest

from kvstore.registry.response_cache import ResponseCache
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.support.time_limits import until_async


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


def filled(count: int) -> ResponseCache:
    """Returns a full cache of small values that all depend on "x"."""
    cache = ResponseCache()
    for number in range(count):
        cache.section("one").put(number, "old", 10, ("x",))
    cache.max_bytes = cache.size
    return cache


@pytest.mark.parametrize("count", [6_000, nightly(90_000)])
@pytest.mark.parametrize("cause", ["invalidate", "clear", "large value"])
@on_loop
async def test_many_values_are_freed_over_many_iterations(count: int, cause: str) -> None:
    cache = filled(count)
    section = cache.section("one")
    sizes = [len(section)]
    match cause:
        case "invalidate":
            cache.invalidate("x")
        case "clear":
            cache.clear()
        case _:
            assert cache.section("two").put("key", "large", int(0.49 * cache.max_bytes), ())
    while len(section) < sizes[-1]:
        sizes.append(len(section))
        await asyncio.sleep(0)
    assert max(before - after for before, after in pairwise(sizes)) <= 500
    assert cache.size <= cache.max_bytes
    assert 0.5 < len(section) / count < 0.5112 if cause == "large value" else cache.size == 0


@pytest.mark.parametrize("clear", [False, True])
@on_loop
async def test_a_value_that_is_not_freed_yet_is_never_used(clear: bool) -> None:
    cache = filled(2_000)
    cache.max_bytes *= 10
    section, finish = cache.section("one"), asyncio.Event()
    validators = [section.validator(number, "old") for number in range(2_000)]

    async def build(value: str) -> tuple[str, int]:
        await finish.wait()
        return value, 10

    def load_all(value: str) -> asyncio.Future[list[str]]:
        build_value = partial(build, value)
        return asyncio.gather(*(section.load(-key, ("x",), build_value) for key in range(1, 500)))

    early = load_all("old")
    await asyncio.sleep(0)
    cache.clear() if clear else cache.invalidate("x")
    assert not any(is_current() for is_current in validators)
    assert [section.get(number) for number in range(2_000)] == [None] * 2_000
    for number in range(100):
        section.put(number, "new", 10, ("x",))
    late = load_all("new")
    finish.set()
    assert (set(await early), set(await late)) == ({"old"}, {"new"})
    await until_async(lambda: len(section) == 599)
    assert {section.get(number) for number in range(-499, 100)} == {"new"}


def test_a_section_with_a_limit_evicts_only_its_own_oldest_values() -> None:
    cache = ResponseCache(1_000_000)
    other, limited = cache.section("other"), cache.section("limited", 25_000)
    other.put("kept", 1, 10_000, ())
    for key in "abc":
        limited.put(key, 1, 10_000, ())
    assert [limited.get(key) for key in "abc"] + [other.get("kept")] == [None, 1, 1, 1]
    limited.drop("b")
    assert (len(limited), cache.size) == (1, limited.size + other.size)
