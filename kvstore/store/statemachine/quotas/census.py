"""Counts the keys that exist already: for a new quota, and to report usage without a quota.

A step ends after a number of live keys or of their bytes. Deleted keys and old versions differ
between members, so they decide only when a step yields.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.store.statemachine import namespaces
from kvstore.store.statemachine.jobs import Job, run
from kvstore.store.statemachine.limits import SLICE_BYTES, SLICE_VALUES
from kvstore.store.statemachine.mvcc import fetch, walk
from kvstore.store.statemachine.quotas.records import load_quotas, put_quota
from kvstore.store.statemachine.quotas.table import Subject, SubjectKind, Usage
from kvstore.store.statemachine.tables import floor_of, key_of, ordered_key, prefix_end
from kvstore.store.statemachine.wire import pair_size
from kvstore.store.storage.store import ReadTxn, WriteTxn

STEP_KEYS: Final = 2_000
STEP_BYTES: Final = 8 * 1024**2
"""The size of a step. It decides the outcome of entries, so changing it requires a feature."""

_SLICE_PREFIXES: Final = 256

type SizedKeys = tuple[list[tuple[bytes, int]], bool]
"""Live keys with their sizes, and whether more may follow."""


def prefixes_of(subject: Subject) -> list[bytes]:
    """Returns sorted prefixes that include the keys of a prefix or a namespace."""
    if subject.kind == SubjectKind.PREFIX:
        return [subject.name]
    return sorted([*namespaces.prefixes_of(subject.name), namespaces.MESH_ROOT])


def next_keys(
    txn: ReadTxn, revision: int, prefixes: Sequence[bytes], after: bytes
) -> Job[SizedKeys]:
    """Returns one step of the live keys after `after` that have one of the `prefixes`, which are
    sorted and do not overlap."""
    sized: list[tuple[bytes, int]] = []
    floor, left_bytes = floor_of(revision), STEP_BYTES
    slice_end_bytes = left_bytes - SLICE_BYTES
    first = max(bisect_right(prefixes, after) - 1, 0)
    for number, prefix in enumerate(prefixes[first:], 1):
        end = prefix_end(prefix)
        if end is not None and end <= after:
            continue
        if number % _SLICE_PREFIXES == 0:
            yield
        stop = None if end is None else ordered_key(end)
        position: bytes | None = ordered_key(max(prefix, after + b"\x00"))
        while position is not None:
            found, position = walk(
                txn, position, stop, floor=floor, want=None, records=SLICE_VALUES
            )
            while found:
                pairs = fetch(txn, found)
                for (record_key, _), kv in zip(found, pairs, strict=False):
                    size = pair_size(kv)
                    sized.append((key_of(record_key), size))
                    left_bytes -= size
                    if len(sized) == STEP_KEYS or left_bytes <= 0:
                        return sized, True
                found = found[len(pairs) :]
                if left_bytes < slice_end_bytes:
                    slice_end_bytes = left_bytes - SLICE_BYTES
                    yield
            if position is not None:
                yield
    return sized, False


def count_step(txn: ReadTxn, revision: int, subject: Subject, usage: Usage) -> Job[None]:
    """Adds the next keys of a subject to its incomplete `usage`."""
    assert usage.counted_to is not None, "the count is complete"
    sized, has_more = yield from next_keys(txn, revision, prefixes_of(subject), usage.counted_to)
    is_prefix = subject.kind == SubjectKind.PREFIX
    for key, size in sized:
        if is_prefix or namespaces.locate(key)[1] == subject.name:
            usage.change(key, 0, size)
    usage.counted_to = sized[-1][0] if has_more else None


def add_by_namespace(totals: dict[bytes, Usage], sized: Iterable[tuple[bytes, int]]) -> None:
    """Adds keys to those namespaces in `totals` that they belong to."""
    for key, size in sized:
        usage = totals.get(namespaces.locate(key)[1])
        if usage is not None:
            usage.change(key, 0, size)


def recount(txn: WriteTxn, revision: int) -> None:
    """Counts the usage of all quotas again, in a store whose keys come from a backup."""
    for subject, limits in load_quotas(txn).limits.items():
        usage = Usage(counted_to=b"" if subject.has_keys else None)
        while usage.counted_to is not None:
            run(count_step(txn, revision, subject, usage))
        put_quota(txn, subject, limits, usage)
