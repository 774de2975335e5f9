"""Remembers the users that could write nodes without being allowed to register them.

Their nodes outlive their access to the tree, so removing such a user must not lift the restriction
on the nodes that it may have written. Each has a record in the store, which survives restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

import msgpack

from kvstore.extensions.zookeeper.bridge.access import BridgeAccess, Ranges
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.statemachine.command import ABSENT, BatchAction, BatchItem


class _Record(NamedTuple):
    until: int
    """The last revision at which the user may have written a node, or 0 while it still can."""
    ranges: Ranges
    """The keys of the instances that it could register."""


def _decode(value: bytes) -> _Record:
    """An invalid value, which only an etcd client can write, permits no instance."""
    try:
        until, ranges = msgpack.unpackb(value)
        return _Record(int(until), tuple((b"" + start, b"" + end) for start, end in ranges))
    except ValueError, TypeError, OverflowError:
        return _Record(0, ())


class WriterRecords:
    """The records under one prefix. Performs no I/O."""

    def __init__(self, prefix: bytes, permissions: Callable[[], BridgeAccess]) -> None:
        self._prefix = prefix
        self._permissions = permissions
        self._records: dict[bytes, tuple[int, _Record]] = {}
        """The mod revision and the record of each key."""

    def apply(self, change: KeyChange) -> None:
        """Applies the change of a key under the prefix."""
        if change.stored is None:
            self._records.pop(change.key, None)
        else:
            self._records[change.key] = change.revision, _decode(change.stored.value)

    def denied_writer(self, instance_key: bytes, mzxid: int) -> str | None:
        """Returns a former user of the tree that may have written a node with this mzxid, but could
        not register its instance."""
        for key, (until, ranges) in self._former().items():
            if mzxid <= until and not any(start <= instance_key < end for start, end in ranges):
                return self._user(key)
        return None

    def changes(self, mzxids: Collection[int], revision: int) -> list[BatchItem]:
        """Returns the writes that update the records, given all nodes up to `revision`."""
        desired = {
            key: record
            for key, record in self._former().items()
            if record.until > revision or any(mzxid <= record.until for mzxid in mzxids)
        }
        for user, ranges in self._permissions().restricted_writers().items():
            desired[self._prefix + user.encode()] = _Record(0, ranges)
        items = [
            BatchItem(key, mod_revision, BatchAction.DELETE)
            for key, (mod_revision, _) in self._records.items()
            if key not in desired
        ]
        for key, record in desired.items():
            mod_revision, stored = self._records.get(key, (ABSENT, None))
            if record != stored:
                value = msgpack.packb(record)
                items.append(BatchItem(key, mod_revision, BatchAction.PUT_KEEP, value))
        return items

    def _former(self) -> dict[bytes, _Record]:
        access = self._permissions()
        return {
            key: record._replace(until=record.until or access.changed_revision)
            for key, (_, record) in self._records.items()
            if not access.is_writer(self._user(key))
        }

    def _user(self, key: bytes) -> str:
        return key.removeprefix(self._prefix).decode(errors="replace")
