"""An in-memory cache of the names directly below key prefixes that end in a slash.

A scan passes every deleted key until it is compacted. A lock's folder has few live keys and gains a
deleted one with each handover, so without this cache each handover would be slower than the last.
Every committed change is applied to its folder, so the cache never becomes stale.

A *framed* name follows its length as four bytes, so that ZooKeeper's response is one join.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

from kvstore.base.bounded_cache import BoundedCache
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import FOLDER_CACHE_BYTES
from kvstore.store.statemachine.reads.key_listing import MayKeep, keep_all, live_keys
from kvstore.store.statemachine.results import PUT, Change
from kvstore.store.storage.store import ReadTxn

_NAME_BYTES: Final = 52
_FOLDER_BYTES: Final = 320
"""The memory overhead of a name and of a folder."""
_SLICE_NAMES: Final = 2048

unframed: Final = itemgetter(slice(4, None))


def set_name(names: list[bytes], name: bytes, exists: bool) -> int:
    """Adds a name to sorted, framed names, or removes it. Returns the change in their size."""
    at = bisect_left(names, name, key=unframed)
    if exists == (at < len(names) and unframed(names[at]) == name):
        return 0
    if exists:
        names.insert(at, len(name).to_bytes(4, "big") + name)
        return len(name) + _NAME_BYTES
    del names[at]
    return -len(name) - _NAME_BYTES


class _Folder:
    __slots__ = ("cost", "is_valid", "missed", "names", "names_bytes", "since")

    def __init__(self, since: int, is_valid: Callable[[bytes], bool]) -> None:
        self.since = since
        """The first revision for which `names` is valid."""
        self.is_valid = is_valid
        self.names: list[bytes] = []
        self.names_bytes = 0
        """The total length of `names`."""
        self.missed: dict[bytes, bool] | None = {}
        """While the first scan runs, whether each name that has changed since then exists."""
        self.cost = 0

    def change(self, name: bytes, exists: bool) -> int:
        """Adds or removes a name. Returns the change in the folder's size."""
        if self.missed is not None:
            self.missed[name] = exists
            return len(name) + _NAME_BYTES
        count = len(self.names)
        growth = set_name(self.names, name, exists and self.is_valid(name))
        self.names_bytes += (len(self.names) - count) * (4 + len(name))
        return growth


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

    def names(
        self,
        txn: ReadTxn,
        revision: int,
        prefix: bytes,
        is_valid: Callable[[bytes], bool],
        may_keep: MayKeep = keep_all,
    ) -> Job[list[bytes]]:
        """Returns the valid names without a slash that follow `prefix` in a key, sorted and framed.

        `is_valid` must be the same in all calls for a prefix.
        """
        folder = self._folders.get(prefix)
        if folder is not None and folder.missed is None:
            if folder.since <= revision <= self._revision:
                self._folders.touch(prefix)
                return list(folder.names) if may_keep(folder.names_bytes) else []
            folder = None
        elif revision != self._revision:
            folder = None
        elif folder is None:
            folder = _Folder(revision, is_valid)
            self._folders.put(prefix, folder)
            self._charge(folder, len(prefix) + _FOLDER_BYTES)

        # Of several concurrent scans, the first to finish fills the folder.
        keys = yield from live_keys(txn, revision, prefix, may_keep=may_keep)
        names: list[bytes] = []
        for at, key in enumerate(keys, 1):
            name = key[len(prefix) :]
            if b"/" not in name and is_valid(name):
                names.append(len(name).to_bytes(4, "big") + name)
            if at % _SLICE_NAMES == 0:
                yield
        is_complete = may_keep(0)
        if is_complete and folder is not None and self._folders.get(prefix) is folder:
            self._fill(folder, names)
        return names

    def _fill(self, folder: _Folder, names: list[bytes]) -> None:
        missed = folder.missed
        if missed is not None:
            folder.missed = None
            folder.names = list(names)
            folder.names_bytes = size = sum(map(len, names))
            for name, exists in missed.items():
                folder.change(name, exists)
            self._charge(folder, size + _NAME_BYTES * len(names))

    def _charge(self, folder: _Folder, size: int) -> None:
        folder.cost += size
        self._folders.grow(size)
