"""Lists one level of the key hierarchy and the versions of a key, for browsing.

A folder is found by its first key, and a seek skips the rest. Listing a level therefore costs time
proportional to its entries, however many keys they contain.
"""

from __future__ import annotations

from collections.abc import Callable
from sys import getsizeof
from typing import Final, NamedTuple

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import (
    FOLDER_COUNTED,
    FOLDER_COUNTED_ALL,
    SLICE_BYTES,
    SLICE_RECORDS,
    SLICE_VALUES,
    SLICE_VERSIONS,
)
from kvstore.store.statemachine.mvcc import newest, newest_any, stored, walk
from kvstore.store.statemachine.tables import (
    REVISIONS,
    Version,
    floor_of,
    key_of,
    ordered_key,
    prefix_end,
    range_bounds,
    read_version,
)
from kvstore.store.storage.store import ReadTxn

_WALK_COST: Final = 5
"""The fixed cost of one scan step, in value reads."""
KeyRevision = tuple[int, bytes | None]
"""A revision that wrote a key, and the encoded KeyValue, or None for a deletion."""
MayKeep = Callable[[int], bool]
"""See `ranges.Meter.add`."""


def keep_all(_count: int) -> bool:
    """The `MayKeep` of a read without a meter."""
    return True


class KeyFolder(NamedTuple):
    """The keys that share a prefix up to the next delimiter."""

    prefix: bytes
    """The prefix, including the delimiter."""
    count: int  # type: ignore[assignment]  # shadows tuple.count
    """The number of keys, up to the counting limit."""
    more: bool
    """Whether there are more keys than `count`."""


class KeyListing(NamedTuple):
    """The folders and keys directly below a prefix, in key order."""

    folders: list[KeyFolder]
    keys: list[tuple[bytes, Version]]
    last: bytes
    """The key or folder after which to continue; empty if the listing is complete."""


def list_level(
    txn: ReadTxn,
    revision: int,
    span: tuple[bytes, bytes | None],
    prefix_length: int,
    delimiter: bytes,
    limit: int,
    may_keep: MayKeep = keep_all,
) -> Job[KeyListing]:
    """Lists up to `limit` entries in [start, stop), whose keys share their first `prefix_length`
    bytes.

    With an empty delimiter, there are no folders.
    """
    floor = floor_of(revision)
    stop = None if span[1] is None else ordered_key(span[1])
    folders: list[KeyFolder] = []
    keys: list[tuple[bytes, Version]] = []
    position: bytes | None = ordered_key(span[0])
    last = b""
    want = 1
    listed = 0
    left = FOLDER_COUNTED_ALL
    spent = 0
    while position is not None:
        # Double the scan size until a folder is found. Folders tend to be next to other folders, so
        # then restart with one key.
        remaining = limit - listed
        want = min(want, max(remaining, 1), SLICE_VALUES // 2)
        found, position = walk(txn, position, stop, floor=floor, want=want, records=SLICE_RECORDS)
        if found and remaining <= 0:
            return KeyListing(folders, keys, last)
        # A short result means that the scan skipped versions that are not live.
        spent += _WALK_COST + (len(found) if len(found) == want else SLICE_VALUES)
        want *= 2
        for record_key, record in found:
            key = key_of(record_key)
            end = key.find(delimiter, prefix_length) if delimiter else -1
            listed += 1
            is_kept = may_keep(getsizeof(key))
            if end < 0:
                last = key
                if is_kept:
                    keys.append((key, read_version(record_key, record)))
                continue

            # This key starts a folder. Count its keys up to the limit and continue after it.
            last = key[: end + len(delimiter)]
            folder_end = _folder_end(last, stop)
            folder = _count(txn, last, (ordered_key(key), folder_end), floor, max(left, 1))
            if is_kept:
                folders.append(folder)
            left -= folder.count
            spent += _WALK_COST + folder.count
            position = None if folder_end == stop else folder_end
            want = 1
            break
        if spent >= SLICE_VALUES:
            yield
            spent = 0
    return KeyListing(folders, keys, b"")


def _folder_end(prefix: bytes, stop: bytes | None) -> bytes | None:
    """Returns the end of a folder in `keys`, capped at `stop`."""
    end = prefix_end(prefix)
    folder_end = None if end is None else ordered_key(end)
    if folder_end is None or (stop is not None and stop < folder_end):
        return stop
    return folder_end


def _count(
    txn: ReadTxn, prefix: bytes, span: tuple[bytes, bytes | None], floor: bytes, left: int
) -> KeyFolder:
    cap = min(FOLDER_COUNTED, left)
    found, resume = walk(txn, *span, floor=floor, want=cap + 1, records=SLICE_RECORDS)
    count = len(found)
    return KeyFolder(prefix, min(count, cap), count > cap or resume is not None)


def key_sizes(
    txn: ReadTxn, revision: int, position: bytes
) -> Job[tuple[list[tuple[bytes, int]], bytes | None]]:
    """Returns the next few live keys with their stored sizes, and where to resume (None at the
    end). The first `position` is empty."""
    found, resume = walk(
        txn, position, None, floor=floor_of(revision), want=SLICE_VALUES // 8, records=SLICE_RECORDS
    )
    sizes: list[tuple[bytes, int]] = []
    spent = 0
    for record_key, record in found:
        size = len(stored(txn, read_version(record_key, record)))
        sizes.append((key_of(record_key), size))
        spent += size
        if spent >= SLICE_BYTES:
            yield
            spent = 0
    return sizes, resume


def history_sizes(txn: ReadTxn, stop: bytes) -> Job[tuple[list[tuple[bytes, int]], bytes | None]]:
    """Like `key_sizes`, for superseded versions and deletions, newest first."""
    sizes: list[tuple[bytes, int]] = []
    for count, (at, kv) in enumerate(txn.scan(REVISIONS, b"", stop or None, reverse=True), 1):
        key = KeyValue.FromString(kv).key
        if (live := newest(txn, key)) is None or live.at != at:
            sizes.append((key, len(kv)))
        if count == SLICE_VALUES // 8:
            return sizes, at
        if len(kv) >= SLICE_BYTES // SLICE_VALUES:
            yield
    return sizes, None


def versions(
    txn: ReadTxn, key: bytes, revision: int, limit: int, max_bytes: int
) -> Job[tuple[list[KeyRevision], int]]:
    """Returns the retained versions of a key up to `revision`, newest first.

    Also returns the revision at which to continue, or 0 if there are no older versions. The first
    version is included regardless of its size.
    """
    found: list[KeyRevision] = []
    left = max_bytes
    while (version := newest_any(txn, key, revision)) is not None:
        kv = stored(txn, version) if version.version else None
        left -= len(kv or b"")
        if found and (len(found) == limit or left < 0):
            return found, version.main
        found.append((version.main, kv))
        revision = version.main - 1
        if len(found) % SLICE_VERSIONS == 0:
            yield
    return found, 0


def live_keys(
    txn: ReadTxn,
    revision: int,
    prefix: bytes,
    limit: int | None = None,
    after: bytes = b"",
    may_keep: MayKeep = keep_all,
) -> Job[list[bytes]]:
    """Returns up to `limit` keys with a prefix that sort after `after`, without reading values."""
    position, stop = range_bounds(
        after + b"\x00" if after else prefix, prefix_end(prefix) or b"\x00"
    )
    floor = floor_of(revision)
    keys: list[bytes] = []
    count = 0
    while True:
        want = None if limit is None else limit - count
        found, resume = walk(txn, position, stop, floor=floor, want=want, records=SLICE_RECORDS)
        part = [key_of(record_key) for record_key, _ in found]
        count += len(part)
        if may_keep(sum(map(getsizeof, part))):
            keys += part
        if resume is None or count == limit:
            return keys
        position = resume
        yield
