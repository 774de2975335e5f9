"""An index that finds the watchers of a key without scanning all watchers.

Watchers of the same range share one `WatchedRange`, so the cost depends on the number of distinct
ranges. Single keys are in a dict, bounded ranges in an interval tree, and open-ended ranges in a
sorted list.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection
from typing import Final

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


# ---- ranges -------------------------------------------------------------------------------------
# A dynamic interval tree that finds the key ranges containing a key.
#
# It is a treap: a search tree ordered by (start, end) and a heap ordered by random priority, which
# keeps it balanced for any insertion order. Each node also stores the largest `end` in its subtree
# (`top`), so a search skips subtrees that end before the key. A search takes O(log n + hits).


_PRIORITIES: Final = 1 << 30


class _Node[T]:
    __slots__ = ("end", "left", "priority", "right", "start", "top", "value")

    def __init__(self, start: bytes, end: bytes, value: T, priority: int) -> None:
        self.start = start
        self.end = end
        self.value = value
        self.priority = priority
        self.left: _Node[T] | None = None
        self.right: _Node[T] | None = None
        self.top = end

    def wrap(self, start: bytes, end: bytes) -> bool:
        return (self.start, self.end) < (start, end)

    def refresh(self) -> _Node[T]:
        """Recomputes `top` after a child has changed."""
        top = self.end
        if self.left is not None and self.left.top > top:
            top = self.left.top
        if self.right is not None and self.right.top > top:
            top = self.right.top
        self.top = top
        return self


class RangeTree[T]:
    """A map from distinct half-open ranges [start, end) to values."""

    __slots__ = ("_random", "_root", "_size")

    def __init__(self, random: Callable[[int], int]) -> None:
        """Creates an empty tree. `random(n)` returns an integer in [0, n), used only for
        balancing."""
        self._random = random
        self._root: _Node[T] | None = None
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, start: bytes, end: bytes, value: T) -> None:
        """Adds a range, which must not be in the tree."""
        assert start < end, f"empty range: {start!r} to {end!r}"
        self._root = _insert(self._root, _Node(start, end, value, self._random(_PRIORITIES)))
        self._size += 1

    def remove(self, start: bytes, end: bytes) -> None:
        """Removes a range, which must be in the tree."""
        self._root = _remove(self._root, start, end)
        self._size -= 1

    def covering(self, key: bytes) -> list[T]:
        """Returns the values of all ranges with start <= key < end."""
        found: list[T] = []
        pending = [self._root]
        while pending:
            node = pending.pop()
            if node is None or node.top <= key:
                continue
            pending.append(node.left)
            if node.start <= key:
                if key < node.end:
                    found.append(node.value)
                pending.append(node.right)
        return found


def _insert[T](node: _Node[T] | None, new: _Node[T]) -> _Node[T]:
    if node is None:
        return new
    if new.priority > node.priority:
        new.left, new.right = _split(node, new.start, new.end)
        return new.refresh()
    if node.wrap(new.start, new.end):
        node.right = _insert(node.right, new)
    else:
        node.left = _insert(node.left, new)
    return node.refresh()


def _split[T](
    node: _Node[T] | None, start: bytes, end: bytes
) -> tuple[_Node[T] | None, _Node[T] | None]:
    """Splits a tree into the nodes before (start, end) and the rest."""
    if node is None:
        return None, None
    if node.wrap(start, end):
        node.right, rest = _split(node.right, start, end)
        return node.refresh(), rest
    rest, node.left = _split(node.left, start, end)
    return rest, node.refresh()


def _merge[T](low: _Node[T] | None, high: _Node[T] | None) -> _Node[T] | None:
    """Merges two trees. All nodes of `low` must sort before those of `high`."""
    if low is None or high is None:
        return high if low is None else low
    if low.priority > high.priority:
        low.right = _merge(low.right, high)
        return low.refresh()
    high.left = _merge(low, high.left)
    return high.refresh()


def _remove[T](node: _Node[T] | None, start: bytes, end: bytes) -> _Node[T] | None:
    assert node is not None, f"no such range: {start!r} to {end!r}"
    if node.wrap(start, end):
        node.right = _remove(node.right, start, end)
    elif (node.start, node.end) == (start, end):
        return _merge(node.left, node.right)
    else:
        node.left = _remove(node.left, start, end)
    return node.refresh()
