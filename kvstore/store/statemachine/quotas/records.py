"""Stores each quota with its usage as one record of the `meta` table."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from typing import Final

import msgpack

from kvstore.store.statemachine.quotas.table import NO_QUOTAS, Limits, QuotaTable, Subject, Usage
from kvstore.store.statemachine.tables import META
from kvstore.store.storage.store import ReadTxn, WriteTxn

QUOTA_RECORDS: Final = b"quota/"
_END: Final = b"quota0"


def quota_records(txn: ReadTxn) -> list[tuple[bytes, bytes]]:
    """Returns the records of all quotas with their keys."""
    return list(txn.scan(META, QUOTA_RECORDS, _END))


def _decoded(txn: ReadTxn) -> Iterator[tuple[Subject, Limits, Usage]]:
    for _, record in quota_records(txn):
        subject, limits, usage = msgpack.unpackb(record)
        yield Subject(*subject), Limits(*limits), Usage(*usage)


def load_quotas(txn: ReadTxn) -> QuotaTable:
    """Loads the limits of all subjects."""
    limits = {subject: each for subject, each, _ in _decoded(txn)}
    return QuotaTable(limits) if limits else NO_QUOTAS


def load_usage(txn: ReadTxn) -> dict[Subject, Usage]:
    """Loads the usage of the prefixes and namespaces that have a quota."""
    return {subject: usage for subject, _, usage in _decoded(txn) if subject.has_keys}


def put_quota(txn: WriteTxn, subject: Subject, limits: Limits, usage: Usage) -> None:
    """Writes the record of a quota."""
    counts = usage.size_bytes, usage.keys, usage.instances, usage.counted_to
    txn.put(META, _key(subject), msgpack.packb([subject, limits, counts]))


def delete_quota(txn: WriteTxn, subject: Subject) -> None:
    """Deletes the record of a quota."""
    txn.delete(META, _key(subject))


def _key(subject: Subject) -> bytes:
    """A name may exceed the store's limit on the length of keys."""
    return QUOTA_RECORDS + bytes((subject.kind,)) + sha256(subject.name).digest()[:16]
