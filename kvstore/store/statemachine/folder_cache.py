"""An in-memory cache of the names directly below key prefixes that end in a slash.

A scan passes every deleted key until it is compacted. A lock's folder has few live keys and gains a
deleted one with each handover, so without this cache each handover would be slower than the last.
Every committed change is applied to its folder, so the cache never becomes stale.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

from kvstore.base.bounded_cache import BoundedCache
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.key_listing import live_keys
from kvstore.store.statemachine.limits import FOLDER_CACHE_BYTES
from kvstore.store.statemachine.results import PUT, Change
from kvstore.store.storage.store import ReadTxn

_NAME_BYTES: Final = 48
_FOLDER_BYTES: Final = 320
"""The memory overhead of a name and of a folder."""


class _Folder:
    __slots__ = ("cost", "missed", "names", "since")

    def __init__(self, since: int) -> None:
        self.since = since
        """The first revision for which `names` is valid."""
        self.names: list[bytes] = []
        self.missed: dict[bytes, bool] | None = {}
        """While the first scan runs, whether each name that has changed since then exists."""
        self.cost = 0

    def change(self, name: bytes, exists: bool) -> int:
        """Adds or removes a name. Returns the change in the folder's size."""
        if self.missed is not None:
            self.missed[name] = exists
            return len(name) + _NAME_BYTES
        at = bisect_left(self.names, name)
        if exists == (at < len(self.names) and self.names[at] == name):
            return 0
        if exists:
            self.names.insert(at, name)
            return len(name) + _NAME_BYTES
        del self.names[at]
        return -len(name) - _NAME_BYTES


def _cost(folder: _Folder) -> int:
    return folder.cost


class FolderCache:
    """The recently listed folders of the state at the latest committed revision."""

    def __init__(self, revision: int, max_bytes: int = FOLDER_CACHE_BYTES) -> None:
        self._revision = revision
        self._folders: BoundedCache[bytes, _Folder] = BoundedCache(
            size_max=max_bytes, size_of=_cost
        )
        """The folders by prefix, least recently used first."""

    def committed(self, changes: Iterable[Change] | None, revision: int) -> None:
        """Updates the cache after a commit. `changes` is None if there were too many to list."""
        self._revision = revision
        if changes is None:
            self._folders.clear()
        elif len(self._folders):
            for change in changes:
                if change.created or change.kind != PUT:
                    split = change.key.rfind(b"/") + 1
                    folder = self._folders.get(change.key[:split])
                    if folder is not None:
                        folder.since = change.revision
                        self._charge(folder, folder.change(change.key[split:], change.created))

    def names(self, txn: ReadTxn, revision: int, prefix: bytes) -> Job[list[bytes]]:
        """Returns the sorted names without a slash that follow `prefix` in a key."""
        folder = self._folders.get(prefix)
        if folder is not None and folder.missed is None:
            if folder.since <= revision <= self._revision:
                self._folders.touch(prefix)
                return list(folder.names)
            folder = None
        elif revision != self._revision:
            folder = None
        elif folder is None:
            folder = _Folder(revision)
            self._folders.put(prefix, folder)
            self._charge(folder, len(prefix) + _FOLDER_BYTES)

        # Of several concurrent scans, the first to finish fills the folder.
        keys = yield from live_keys(txn, revision, prefix)
        start = len(prefix)
        names = [key[start:] for key in keys if key.find(b"/", start) < 0]
        if folder is not None and self._folders.get(prefix) is folder:
            self._fill(folder, names)
        return names

    def _fill(self, folder: _Folder, names: list[bytes]) -> None:
        missed = folder.missed
        if missed is not None:
            folder.missed = None
            folder.names = list(names)
            for name, exists in missed.items():
                folder.change(name, exists)
            self._charge(folder, sum(map(len, names)) + _NAME_BYTES * len(names))

    def _charge(self, folder: _Folder, size: int) -> None:
        folder.cost += size
        self._folders.grow(size)
