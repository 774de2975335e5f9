"""The state of a tree cache, updated from range results and watch events. Does no I/O."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum

from kvstore.client import operations
from kvstore.client.base import AnySignal, ConnectionBase, check_process
from kvstore.client.errors import KvError
from kvstore.client.keys import Key, span, to_bytes
from kvstore.client.limits import SCAN_PAGE
from kvstore.client.paging import smaller_page
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.recipes.wait_queue import unexpected_response
from kvstore.client.values import Event, KeyValue, RangeResult

__all__ = ("Tree", "TreeCacheBase", "TreeChange", "TreeEvent", "read_tree")

logger = logging.getLogger("kvstore.client")


class TreeChange(Enum):
    """The type of a `TreeEvent`."""

    ADDED = "added"
    UPDATED = "updated"
    REMOVED = "removed"
    READY = "ready"
    """The initial load is complete. Its keys were delivered as ADDED events before this one."""
    REREAD = "reread"
    """The cache was reloaded after a compaction. The differences were delivered before this event;
    they omit keys that were created and deleted in the meantime."""


@dataclass(frozen=True, slots=True)
class TreeEvent:
    """A change to a tree cache.

    Attributes:
        change: The type of the change.
        revision: The store revision of the change.
        key: The affected key; empty for READY and REREAD.
        kv: The new key-value pair; None for REMOVED.
        before: The previous key-value pair; None for ADDED.
    """

    change: TreeChange
    revision: int
    key: bytes = b""
    kv: KeyValue | None = None
    before: KeyValue | None = None


class Tree:
    """The keys and values under one prefix, as of a single `revision`."""

    def __init__(self, prefix: Key) -> None:
        self.prefix = to_bytes(prefix)
        self.revision = 0
        """The store revision of the contents, or 0 before the first load."""
        self._kvs: dict[bytes, KeyValue] = {}

    def __len__(self) -> int:
        return len(self._kvs)

    def get(self, key: Key) -> KeyValue | None:
        return self._kvs.get(to_bytes(key))

    def items(self) -> tuple[KeyValue, ...]:
        """Returns all key-value pairs in key order."""
        return tuple(sorted(self._kvs.values(), key=lambda kv: kv.key))

    def children(self, path: Key) -> tuple[bytes, ...]:
        """Returns the names of the direct children of `path`, treating keys as paths."""
        base = to_bytes(path)
        if base and not base.endswith(b"/"):
            base += b"/"
        names = {
            key[len(base) :].split(b"/", 1)[0] for key in list(self._kvs) if key.startswith(base)
        }
        return tuple(sorted(names - {b""}))

    def load(self, kvs: Iterable[KeyValue], revision: int) -> list[TreeEvent]:
        """Replaces the contents. Returns the differences, followed by READY or REREAD."""
        before, self._kvs = self._kvs, {kv.key: kv for kv in kvs}
        first, self.revision = self.revision == 0, revision
        events = [
            TreeEvent(TreeChange.REMOVED, revision, key, None, old)
            for key, old in before.items()
            if key not in self._kvs
        ]
        for key, kv in self._kvs.items():
            old = before.get(key)
            if old is None:
                events.append(TreeEvent(TreeChange.ADDED, revision, key, kv))
            elif old.mod_revision != kv.mod_revision:
                events.append(TreeEvent(TreeChange.UPDATED, revision, key, kv, old))
        events.append(TreeEvent(TreeChange.READY if first else TreeChange.REREAD, revision))
        return events

    def apply(self, changes: Iterable[Event], revision: int) -> list[TreeEvent]:
        """Applies watch events up to `revision` and returns the resulting changes in order."""
        events = []
        for each in changes:
            key, old = each.kv.key, self._kvs.get(each.kv.key)
            if each.is_delete:
                if self._kvs.pop(key, None) is not None:
                    at = each.kv.mod_revision
                    events.append(TreeEvent(TreeChange.REMOVED, at, key, None, old))
            else:
                self._kvs[key] = each.kv
                change = TreeChange.ADDED if old is None else TreeChange.UPDATED
                events.append(TreeEvent(change, each.kv.mod_revision, key, each.kv, old))
        self.revision = max(self.revision, revision)
        return events


class TreeCacheBase:
    """The contents and listeners of a tree cache, shared by both clients."""

    _connection: ConnectionBase
    _changed: AnySignal

    def __init__(self, prefix: Key) -> None:
        self._tree = Tree(prefix)
        self._listeners: list[Callable[[TreeEvent], None]] = []

    def listen(self, listener: Callable[[TreeEvent], None]) -> None:
        """Registers a listener for all later changes.

        A listener that is registered before `start` also receives the initial contents.

        Args:
            listener: Called with each `TreeEvent`. It runs in the cache's thread or task and must
                return quickly.
        """
        self._listeners.append(listener)

    @property
    def prefix(self) -> bytes:
        return self._tree.prefix

    @property
    def revision(self) -> int:
        """The store revision up to which the cache is known to be current."""
        return self._tree.revision

    def get(self, key: Key) -> KeyValue | None:
        """Looks up a key in the cache.

        Args:
            key: The full key, including the prefix.

        Returns:
            The cached key-value pair, or None if there is none.
        """
        return self._checked_tree.get(key)

    def items(self) -> tuple[KeyValue, ...]:
        """Returns all cached key-value pairs in key order."""
        tree = self._checked_tree
        with self._changed:
            return tree.items()

    def children(self, path: Key) -> tuple[bytes, ...]:
        """Lists one level of the cache, treating keys as slash-separated paths.

        Args:
            path: The parent path.

        Returns:
            The sorted names of the direct children of `path`.
        """
        tree = self._checked_tree
        with self._changed:
            return tree.children(path)

    def __len__(self) -> int:
        return len(self._checked_tree)

    @property
    def _checked_tree(self) -> Tree:
        """The cached tree. Raises ClientClosedError in a forked child."""
        check_process(self._connection.pid)
        return self._tree

    def _notify(self, events: list[TreeEvent]) -> None:
        for event in events:
            for listener in list(self._listeners):
                try:
                    listener(event)
                except Exception:
                    logger.exception("listener of tree cache %r failed", self.prefix)
        self._changed.fire()


def read_tree(prefix: bytes) -> RecipeGenerator[tuple[list[KeyValue], int]]:
    """Reads all keys with `prefix` in pages from one revision. Returns them and the revision."""
    start, end = span(prefix, prefix=True)
    kvs: list[KeyValue] = []
    revision, limit = 0, SCAN_PAGE
    while True:
        try:
            page: RangeResult = yield operations.range(
                start, range_end=end, limit=limit, revision=revision
            )
        except KvError as error:
            limit = smaller_page(limit, error)
            continue
        kvs.extend(page.kvs)
        revision = revision or page.header.revision
        if not page.more:
            return kvs, revision
        if not page.kvs:
            raise unexpected_response()
        start = page.kvs[-1].key + b"\0"
