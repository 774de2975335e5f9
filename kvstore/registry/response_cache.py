"""The response cache that a member's HTTP and gRPC read APIs share.

Each API stores its values in its own `CacheSection`. All sections share one size limit, and the
least recently used value is evicted first.

A value is stored with its *dependencies*: names for the data that it was built from. The owner of
that data calls `invalidate` in the same step that changes it, so a cached value always equals one
built now. The catalog invalidates these, and clears the cache when it reloads:

    a `ServiceName`    the service's instances, settings, self-preservation record or invalid keys
    `ANY_SERVICE`      the same for any service
    `ANY_UNREPORTED`   any such write that yields no delta, as when only a revision changes

Invalidation takes constant time. Many values are freed over several event loop iterations, during
which each lookup checks that its value is still listed under all of its dependencies.

The cache knows nothing about users or time. Callers authorize every request, and put permissions
in the key if the content depends on them. The HTTP servers keep whole encoded responses here too
(`kvstore.frontends.http.cached_responses`).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Generator, Hashable, Sequence
from sys import getsizeof
from typing import Any, Final, cast

from kvstore.base.memory import CLIENT, MEMORY, SMALL_BYTES, Reservation
from kvstore.base.result_meter import reserve_estimate
from kvstore.base.tasks import shielded
from kvstore.registry.limits import (
    CACHE_BYTES_MAX,
    CACHE_DEPENDENCY_BYTES,
    CACHE_ENTRY_BYTES,
    CACHE_REMOVALS_INLINE,
    CACHE_REMOVALS_PER_ITERATION,
    CACHE_VALUE_SHARE,
    RESPONSE_COPIES,
)

ANY_SERVICE: Final = "any service"
ANY_UNREPORTED: Final = "any unreported write"
_EVERYTHING: Final = object()
"""A dependency of every value."""


def _size_of(key: object) -> int:
    """Returns the memory of a key. Clients choose its parts, and many short ones take far more
    memory than the request did."""
    size = getsizeof(key)
    if isinstance(key, (tuple, frozenset)):
        size += sum(map(_size_of, key))
    return size


async def within_account[T](build: Callable[[], Awaitable[T]], source_bytes: int) -> T:
    """Builds a response from stored instances of this size, once the member has memory for it."""
    size = RESPONSE_COPIES * source_bytes
    if size <= SMALL_BYTES:
        return await build()
    with Reservation(MEMORY.responses, CLIENT.get()) as reservation:
        await reserve_estimate(reservation, size)
        return await build()


class _Started:
    """The rest of a coroutine that has run until it first yielded a future or None."""

    def __init__(self, steps: Generator[Any, Any, Any], yielded: Any) -> None:
        self._steps, self._yielded = steps, yielded

    def __await__(self) -> Generator[Any, Any, Any]:
        if self._yielded is not None:
            yield from asyncio.wait((self._yielded,)).__await__()
        return (yield from self._steps)


class _Entry:
    """A cached value, or the task that is building it."""

    __slots__ = ("dependencies", "key", "section", "size", "task", "value")

    def __init__(
        self, section: CacheSection[Any], key: Hashable, dependencies: Sequence[Hashable]
    ) -> None:
        self.section = section
        self.key = key
        self.dependencies = (*dependencies, _EVERYTHING)
        self.size = CACHE_ENTRY_BYTES + _size_of(key)
        for dependency in dependencies:
            self.size += CACHE_DEPENDENCY_BYTES + getsizeof(dependency)
        self.value: Any = None
        """None while it is being built and after its removal."""
        self.task: asyncio.Task[Any] | None = None

    def use(self) -> bool:
        """Returns whether the value is cached, and records a hit if so."""
        cache = self.section._cache
        if self.value is None or (cache._stale and cache._is_stale(self)):
            return False
        self.section.hits += 1
        cache._by_use.move_to_end(self)
        return True


class ResponseCache:
    """Holds the size limit, the eviction order and the dependencies of all sections.

    Unlike a `BoundedCache`, it spreads evictions over event loop iterations.
    """

    def __init__(self, max_bytes: int = CACHE_BYTES_MAX) -> None:
        self.max_bytes = max_bytes
        self.size = 0
        """The estimated memory of all entries, in bytes."""
        self.evictions = 0
        """The number of entries removed to stay within `max_bytes`."""
        self.sections: dict[str, CacheSection[Any]] = {}
        self._by_use: OrderedDict[_Entry, None] = OrderedDict()
        """All entries, the least recently used first."""
        self._dependents: dict[Hashable, set[_Entry]] = {}
        self._stale: list[set[_Entry]] = []
        """The former dependents of invalidated dependencies, until they have been removed."""
        self._freeing: asyncio.Handle | None = None

    def section(self, name: str, max_bytes: int = 0) -> CacheSection[Any]:
        """Returns the section with this name, which also labels its metrics. With `max_bytes`, it
        evicts its oldest values to stay within that size."""
        if name not in self.sections:
            self.sections[name] = CacheSection(self, max_bytes)
        return self.sections[name]

    def invalidate(self, dependency: Hashable) -> None:
        """Invalidates the values that depend on `dependency`, including those still being built."""
        dependents = self._dependents.pop(dependency, None)
        if dependents is not None:
            self._stale.append(dependents)
            self._free(CACHE_REMOVALS_INLINE)

    def clear(self) -> None:
        """Invalidates all values."""
        self.invalidate(_EVERYTHING)

    def _is_stale(self, entry: _Entry) -> bool:
        """Returns whether an entry has been invalidated, but not removed yet."""
        return any(entry not in self._dependents.get(each, ()) for each in entry.dependencies)

    def _free(self, count: int) -> None:
        """Removes up to `count` entries that are stale or exceed the size limit, and schedules the
        removal of the rest."""
        while self._stale or self.size > self.max_bytes:
            if count <= 0 and self.size <= 2 * self.max_bytes:
                if self._freeing is None:
                    self._freeing = asyncio.get_running_loop().call_soon(self._free_more)
                return
            if not self._stale:
                self._remove(next(iter(self._by_use)))
                self.evictions += 1
            elif not self._stale[-1]:
                self._stale.pop()
            elif (entry := self._stale[-1].pop()) in self._by_use:
                self._remove(entry)
            count -= 1

    def _free_more(self) -> None:
        self._freeing = None
        self._free(CACHE_REMOVALS_PER_ITERATION)

    def _add(self, entry: _Entry) -> None:
        """Adds an entry, replacing any with the same key."""
        replaced = entry.section._entries.get(entry.key)
        if replaced is not None:
            self._remove(replaced)
        if entry.size > self.max_bytes * CACHE_VALUE_SHARE:
            return
        section = entry.section
        while section._entries and 0 < section.max_bytes < section.size + entry.size:
            self._remove(next(iter(section._entries.values())))
        section._entries[entry.key] = entry
        section.size += entry.size
        self._by_use[entry] = None
        for dependency in entry.dependencies:
            self._dependents.setdefault(dependency, set()).add(entry)
        self.size += entry.size
        self._free(CACHE_REMOVALS_INLINE)

    def _remove(self, entry: _Entry) -> None:
        del entry.section._entries[entry.key]
        del self._by_use[entry]
        entry.value = None
        self.size -= entry.size
        entry.section.size -= entry.size
        for dependency in entry.dependencies:
            dependents = self._dependents.get(dependency)
            if dependents is not None:  # a dependency may be listed twice
                dependents.discard(entry)
                if not dependents:
                    del self._dependents[dependency]


class CacheSection[V]:
    """The cached values of one API. A value is never None. A key's size is measured through tuples
    and frozensets only."""

    def __init__(self, cache: ResponseCache, max_bytes: int) -> None:
        self._cache = cache
        self.max_bytes = max_bytes
        self.size = 0
        self._entries: dict[Any, _Entry] = {}
        self.hits = 0
        self.misses = 0
        """The number of values that had to be built, whether or not they could be cached."""

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: Hashable) -> V | None:
        """Returns the current value, or None if there is none."""
        entry = self._entries.get(key)
        if entry is None or not entry.use():
            return None
        value: V = entry.value
        return value

    def put(self, key: Hashable, value: V, size: int, depends_on: Sequence[Hashable]) -> bool:
        """Stores a value that was built without yielding to the event loop. `size` is the memory
        that it occupies, in bytes. Returns False if it is too large to cache."""
        self.misses += 1
        self._store(_Entry(self, key, depends_on), value, size)
        return key in self._entries

    def drop(self, key: Hashable) -> None:
        """Removes a value that the caller has found to be outdated."""
        entry = self._entries.get(key)
        if entry is not None:
            self._cache._remove(entry)

    async def load(
        self,
        key: Hashable,
        depends_on: Sequence[Hashable],
        build: Callable[[], Awaitable[tuple[V, int]]],
        source_bytes: int = 0,
    ) -> V:
        """Returns the current value, calling `build` for the value and its size if there is none.

        Concurrent callers share one build. If a dependency changes during the build, they get its
        result, but later callers do not. A build that waits continues in a new task.

        `source_bytes` is passed to `within_account`. It must be 0 for a part of another build.
        """
        value = self.get(key)
        if value is not None:
            return value
        entry = self._entries.get(key)
        if entry is None or self._cache._is_stale(entry):
            self.misses += 1
            entry = _Entry(self, key, depends_on)
            steps = within_account(build, source_bytes).__await__()
            try:
                rest = _Started(steps, next(steps))
            except StopIteration as finished:  # most builds never wait, and need no task
                self._store(entry, *finished.value)
                return cast("V", finished.value[0])
            entry.task = asyncio.create_task(self._build(entry, rest), name="cached response")
            self._cache._add(entry)
        else:
            self.hits += 1
        assert entry.task is not None
        built: V = await shielded(entry.task)
        return built

    def validator(self, key: Hashable, value: V) -> Callable[[], bool]:
        """Returns a function that tells whether `value` is still the current one for `key`, for
        callers that keep a copy. Each positive result counts as a hit."""
        entry = self._entries.get(key)
        return entry.use if entry is not None and entry.value is value else lambda: False

    def _store(self, entry: _Entry, value: V, size: int) -> None:
        entry.value = value
        entry.size += size
        self._cache._add(entry)

    async def _build(self, pending: _Entry, rest: Awaitable[tuple[V, int]]) -> V:
        try:
            value, size = await rest
        finally:
            is_current = not self._cache._is_stale(pending)
            if is_current:
                self._cache._remove(pending)
            pending.task = None  # breaks the cycle through this frame
        if is_current:
            self._store(pending, value, size)
        return value
