"""The `meta` table, and loading the state when a store is opened.

Every batch writes the `applied` record in the same transaction as its data, so the data and the
applied index are always consistent.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvstore.store.statemachine.alarms import load_alarms
from kvstore.store.statemachine.auth.records import (
    auth_records,
    hashed_auth,
    load_auth,
    put_auth_records,
    save_auth,
)
from kvstore.store.statemachine.change_journal import journal_oldest, load_extent
from kvstore.store.statemachine.features import (
    INCARNATIONS,
    KNOWN,
    pack_features,
    unpack_features,
    unsupported_error,
)
from kvstore.store.statemachine.incarnation import (
    Incarnation,
    pack_incarnation,
    pack_lost_revisions,
    unpack_incarnation,
)
from kvstore.store.statemachine.membership import MemberRecord, pack_member, unpack_member
from kvstore.store.statemachine.quotas.census import recount
from kvstore.store.statemachine.quotas.records import QUOTA_RECORDS, load_quotas, quota_records
from kvstore.store.statemachine.tables import MEMBERS, META, REMOVED, member_id
from kvstore.store.statemachine.write_txn import AppliedState
from kvstore.store.storage.errors import IncompatibleStoreError
from kvstore.store.storage.store import ReadTxn, WriteTxn

_FORMAT_KEY: Final = b"format"
_APPLIED_KEY: Final = b"applied"
_CLUSTER_VERSION_KEY: Final = b"cluster_version"
_SWEEP_KEY: Final = b"sweep"
_COMPACTIONS_KEY: Final = b"compactions"
_CLOCK_KEY: Final = b"clock"
_CORRECTIONS_KEY: Final = b"clock_corrections"
_FEATURES_KEY: Final = b"features"
_INCARNATION_KEY: Final = b"incarnation"
LOST_REVISIONS_KEY: Final = b"lost_revisions"

_FORMAT: Final = b"kvstore machine 1"
_FORMAT_WITH_FEATURES: Final = b"kvstore machine 2"
"""The format once a feature is enabled. The first version has no features and rejects such a
store."""
_APPLIED = struct.Struct(">QQQq")
_LOG_POSITION_BYTES: Final = 16
"""The length of the index and term at the start of that record."""
_SWEEP = struct.Struct(">qQQ")
_COMPACTION = struct.Struct(">qqq")
_COMPACTIONS_RETAINED: Final = 10
_CARRIED: Final = (
    _CLUSTER_VERSION_KEY,
    _CLOCK_KEY,
    _FEATURES_KEY,
    _COMPACTIONS_KEY,
    _CORRECTIONS_KEY,
    LOST_REVISIONS_KEY,
)
_HASHED: Final = (
    _CLUSTER_VERSION_KEY,
    _CLOCK_KEY,
    _FEATURES_KEY,
    _CORRECTIONS_KEY,
    _INCARNATION_KEY,
    LOST_REVISIONS_KEY,
)
_CLOCK = struct.Struct(">QQ")
_CORRECTION = struct.Struct(">QQQ")
_CORRECTIONS_RETAINED: Final = 1000

_EMPTY_REVISION: Final = 1
NEVER_COMPACTED: Final = -1


class FormatError(IncompatibleStoreError):
    """The store has a table layout that this version does not support."""


class SweepState(NamedTuple):
    """The progress of deleting compacted versions."""

    target: int
    """The compact revision of the current or last sweep; -1 if there was none."""
    main: int
    sub: int
    """Revisions before (main, sub) have been swept."""

    @property
    def done(self) -> bool:
        """Whether the sweep for this target is complete."""
        return (self.main, self.sub) == (max(self.target, 0), 0)


class Compaction(NamedTuple):
    """A compaction with the retained HashKV of its revision (see `hashing`)."""

    revision: int
    before: int
    """The previous compact revision."""
    hash: int = -1
    """The hash; negative until it is computed."""


def load_state(txn: ReadTxn) -> AppliedState:
    """Loads all state except keys and leases. An empty store yields the initial state."""
    # Never modify a store that this version does not fully understand.
    written = txn.get(META, _FORMAT_KEY)
    if written not in (None, _FORMAT, _FORMAT_WITH_FEATURES):
        raise FormatError(
            f"the store has format {written!r}, which this version cannot read; run the "
            "version that wrote it, or replace the member"
        )
    features = unpack_features(txn.get(META, _FEATURES_KEY))
    if reason := unsupported_error(features):
        raise FormatError(reason)

    applied = txn.get(META, _APPLIED_KEY)
    index, term, revision, compact = (
        _APPLIED.unpack(applied) if applied else (0, 0, _EMPTY_REVISION, NEVER_COMPACTED)
    )
    clock = txn.get(META, _CLOCK_KEY)
    members = {}
    for _, record in txn.scan(MEMBERS):
        member = unpack_member(record)
        members[member.id] = member
    return AppliedState(
        revision=revision,
        compact_revision=compact,
        applied_index=index,
        applied_term=term,
        cluster_version=(txn.get(META, _CLUSTER_VERSION_KEY) or b"").decode(),
        members=members,
        removed=frozenset(int.from_bytes(key) for key, _ in txn.scan(REMOVED)),
        alarms=load_alarms(txn),
        journal=load_extent(txn, *(_CLOCK.unpack(clock) if clock else (0, 0))),
        features=features,
        auth=load_auth(txn),
        incarnation=unpack_incarnation(
            txn.get(META, _INCARNATION_KEY), txn.get(META, LOST_REVISIONS_KEY)
        ),
        quotas=load_quotas(txn),
    )


def load_hashed(txn: ReadTxn) -> bytes:
    """Returns the part of this table that is included in the state hash.

    The applied index and the sweep's progress are excluded, because a restart changes both without
    changing any data.
    """
    applied = txn.get(META, _APPLIED_KEY) or b""
    records = b"".join(txn.get(META, key) or b"" for key in _HASHED)
    quotas = b"".join(record for _, record in quota_records(txn))
    return applied[_LOG_POSITION_BYTES:] + records + hashed_auth(txn) + quotas


def save_state(txn: WriteTxn, before: AppliedState, after: AppliedState) -> None:
    """Writes a batch's changes to the state. Members, alarms and quotas are written separately."""
    if before.applied_index == 0:
        txn.put(META, _FORMAT_KEY, _FORMAT)
    if before.cluster_version != after.cluster_version:
        txn.put(META, _CLUSTER_VERSION_KEY, after.cluster_version.encode())
    if before.features != after.features:
        txn.put(META, _FEATURES_KEY, pack_features(after.features))
        txn.put(META, _FORMAT_KEY, _FORMAT_WITH_FEATURES)
    if before.auth is not after.auth:
        save_auth(txn, before.auth, after.auth)
    if before.incarnation is not after.incarnation:
        txn.put(META, _INCARNATION_KEY, pack_incarnation(after.incarnation))
        txn.put(META, LOST_REVISIONS_KEY, pack_lost_revisions(after.incarnation.lost_revisions))
    if (
        before.journal.clock_ms != after.journal.clock_ms
        or before.journal.age_ms != after.journal.age_ms
    ):
        txn.put(META, _CLOCK_KEY, _CLOCK.pack(after.journal.clock_ms, after.journal.age_ms))
    applied = _APPLIED.pack(
        after.applied_index, after.applied_term, after.revision, after.compact_revision
    )
    txn.put(META, _APPLIED_KEY, applied)


def bump_revision(txn: WriteTxn, by: int) -> None:
    """Raises the revision of a restored store and marks everything below it as compacted.

    Clients may have read or watched revisions that are newer than the backup. They then get a
    compaction error instead of confusing new revisions with the ones they saw.
    """
    before = load_state(txn)
    revision = before.revision + by
    save_state(txn, before, before._replace(revision=revision, compact_revision=revision))


def prepare_incarnation(txn: WriteTxn, must_exceed: int) -> None:
    """Makes a restored store wait for the first entry of its incarnation.

    `must_exceed` is the backup's revision, or 0 to continue the backup's history.
    """
    before = load_state(txn)
    # The journal outlives compaction.
    oldest = journal_oldest(txn)
    start = min(before.compact_revision, before.revision if oldest is None else oldest.revision)
    still_in_history = tuple(
        (last_before, first_after)
        for last_before, first_after in before.incarnation.lost_revisions
        if start < first_after <= before.revision
    )
    incarnation = Incarnation(
        must_exceed=must_exceed, delays_sessions=must_exceed > 0, lost_revisions=still_in_history
    )
    features = {**before.features, INCARNATIONS: KNOWN[INCARNATIONS]}
    save_state(txn, before, before._replace(features=features, incarnation=incarnation))


def load_carried(txn: ReadTxn) -> list[tuple[bytes, bytes]]:
    """Returns the records of this table that have no equivalent in etcd's backup format."""
    found = [(key, record) for key in _CARRIED if (record := txn.get(META, key)) is not None]
    return found + auth_records(txn) + quota_records(txn)


def put_carried(txn: WriteTxn, records: Mapping[bytes, bytes]) -> None:
    """Restores the records from `load_carried` into a store that has the rest of the backup.

    If users changed while etcd held the data, the auth records are stale and are ignored. Raises
    FormatError if the records come from a newer, unsupported version.
    """
    for key in _CARRIED:
        if key in records:
            txn.put(META, key, records[key])
    if _FEATURES_KEY in records:
        txn.put(META, _FORMAT_KEY, _FORMAT_WITH_FEATURES)
    put_auth_records(txn, records)
    for key, record in records.items():
        if key.startswith(QUOTA_RECORDS):
            txn.put(META, key, record)
    # The keys may differ, after a restore to an earlier time or after writes to etcd.
    recount(txn, load_state(txn).revision)


def put_member(txn: WriteTxn, number: int, member: MemberRecord | None) -> None:
    """Writes a member's record or, for None, deletes it and records the ID as removed."""
    if member is not None:
        txn.put(MEMBERS, member_id(number), pack_member(member))
    else:
        txn.delete(MEMBERS, member_id(number))
        txn.put(REMOVED, member_id(number), b"")


def load_sweep(txn: ReadTxn) -> SweepState:
    """Loads the sweep's progress."""
    record = txn.get(META, _SWEEP_KEY)
    return SweepState(*_SWEEP.unpack(record)) if record else SweepState(NEVER_COMPACTED, 0, 0)


def save_sweep(txn: WriteTxn, sweep: SweepState) -> None:
    """Writes the sweep's progress. Use the transaction that performed the deletions."""
    txn.put(META, _SWEEP_KEY, _SWEEP.pack(*sweep))


def load_corrections(txn: ReadTxn) -> list[tuple[int, int, int]]:
    """Returns when log time was set back, in order: the revision, the old time and the new one."""
    return list(_CORRECTION.iter_unpack(txn.get(META, _CORRECTIONS_KEY) or b""))


def save_correction(txn: WriteTxn, revision: int, from_ms: int, to_ms: int) -> None:
    """Adds to `load_corrections`."""
    record = (txn.get(META, _CORRECTIONS_KEY) or b"") + _CORRECTION.pack(revision, from_ms, to_ms)
    txn.put(META, _CORRECTIONS_KEY, record[-_CORRECTIONS_RETAINED * _CORRECTION.size :])


def load_compactions(txn: ReadTxn) -> list[Compaction]:
    """Returns the compactions with retained hashes, in order."""
    record = txn.get(META, _COMPACTIONS_KEY) or b""
    return [Compaction(*fields) for fields in _COMPACTION.iter_unpack(record)]


def save_compaction(txn: WriteTxn, compaction: Compaction) -> None:
    """Adds a compaction or updates its hash. The last ten are retained, as in etcd."""
    others = [each for each in load_compactions(txn) if each.revision != compaction.revision]
    retained = sorted([*others, compaction])[-_COMPACTIONS_RETAINED:]
    txn.put(META, _COMPACTIONS_KEY, b"".join(_COMPACTION.pack(*each) for each in retained))
