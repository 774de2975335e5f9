"""An index that finds the watchers of a key without scanning all watchers.

Watchers of the same range share one `WatchedRange`, so the cost depends on the number of distinct
ranges. Single keys are in a dict, bounded ranges in an interval tree, and open-ended ranges in a
sorted list.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection

from kvstore.store.watch.ranges import RangeTree
from kvstore.store.watch.watcher import Watcher


class WatchedRange:
    """A key range and its watchers."""

    __slots__ = ("end", "key", "watchers")

    def __init__(self, key: bytes, end: bytes | None) -> None:
        self.key = key
        self.end = end
        self.watchers: dict[Watcher, None] = {}


class WatcherIndex:
    """A set of watchers, searchable by key."""

    __slots__ = ("_bounded", "_interests", "_open", "_open_starts", "_single")

    def __init__(self, random: Callable[[int], int]) -> None:
        self._interests: dict[tuple[bytes, bytes | None], WatchedRange] = {}
        self._single: dict[bytes, WatchedRange] = {}
        self._bounded: RangeTree[WatchedRange] = RangeTree(random)
        self._open_starts: list[bytes] = []
        self._open: list[WatchedRange] = []

    def watched_ranges(self) -> Collection[WatchedRange]:
        """Returns all distinct watched ranges."""
        return self._interests.values()

    def interests_in(self, key: bytes) -> list[WatchedRange]:
        """Returns the distinct watched ranges that contain `key`."""
        found = self._bounded.covering(key) if len(self._bounded) else []
        single = self._single.get(key)
        if single is not None:
            found.append(single)
        if self._open:
            found += self._open[: bisect_right(self._open_starts, key)]
        return found

    def add(self, watcher: Watcher) -> None:
        """Adds a watcher, which must not be in the index."""
        key, end = watcher.key, watcher.end
        watched_range = self._interests.get((key, end))
        if watched_range is None:
            watched_range = self._interests[key, end] = WatchedRange(key, end)
            if end is None:
                self._single[key] = watched_range
            elif end:
                self._bounded.add(key, end, watched_range)
            else:
                position = bisect_left(self._open_starts, key)
                self._open_starts.insert(position, key)
                self._open.insert(position, watched_range)
        assert watcher not in watched_range.watchers, f"watcher {watcher.watch_id} added twice"
        watched_range.watchers[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Removes a watcher, which must be in the index."""
        key, end = watcher.key, watcher.end
        watched_range = self._interests[key, end]
        del watched_range.watchers[watcher]
        if watched_range.watchers:
            return
        del self._interests[key, end]
        if end is None:
            del self._single[key]
        elif end:
            self._bounded.remove(key, end)
        else:
            position = bisect_left(self._open_starts, key)
            del self._open_starts[position]
            del self._open[position]
