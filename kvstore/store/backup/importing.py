"""Builds a store from an etcd database: all keys with their history, leases, users and roles.

Members and alarms are not imported, because a restored cluster starts with its own.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

import msgpack
from google.protobuf.message import DecodeError

from kvstore.pb import auth_pb2, etcd_files_pb2, kv_pb2
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.exporting import JOURNAL_CHUNK_RECORDS
from kvstore.store.backup.history import compacted_revision, records_up_to
from kvstore.store.statemachine.auth.state import AuthState, Permission, Role, User
from kvstore.store.statemachine.features import AUTH, KNOWN
from kvstore.store.statemachine.leases import put_lease
from kvstore.store.statemachine.meta import (
    NEVER_COMPACTED,
    SweepState,
    load_state,
    put_carried,
    save_state,
    save_sweep,
)
from kvstore.store.statemachine.tables import (
    JOURNAL,
    KEYS,
    LEASE_KEYS,
    REVISIONS,
    STAMP_BYTES,
    key_of,
    lease_id,
    ordered_key,
    read_version,
    stamp_of,
    version_record,
)
from kvstore.store.statemachine.wire import pair, tombstone
from kvstore.store.statemachine.write_txn import Lease
from kvstore.store.storage.errors import SnapshotCorruptError
from kvstore.store.storage.store import ReadTxn, Store, WriteTxn

_BATCH_KEYS: Final = 50_000
"""The number of keys that are sorted and written in one transaction."""
_BATCH_BYTES: Final = 32 * 1024**2
_JOURNAL_RECORD_MAX: Final = 64 * 1024**2
"""Far larger than the largest request that a record can come from."""
_REVIVED_LEASE_TTL_S: Final = 60
"""The TTL of a lease that ended between the restored revision and the backup. Its own is lost."""
_DECODE_ERRORS: Final = (DecodeError, ValueError, TypeError, zlib.error, msgpack.UnpackException)


def last_entry(file: BoltFile) -> tuple[int, int]:
    """Returns the index and term of the last log entry applied to the file.

    etcd versions before 3.5 do not store the term, in which case it is 1.
    """
    meta = dict(file.records(buckets.META))
    return max(_number(meta, buckets.INDEX), 1), max(_number(meta, buckets.TERM), 1)


def import_file(file: BoltFile, path: Path, store: Store, up_to: int | None = None) -> None:
    """Populates an empty store, omitting changes to keys after revision `up_to`.

    Raises SnapshotCorruptError if the file is invalid.
    """
    try:
        newest = _import_keys(file, path, store, up_to)
        with closing(store.write()) as txn:
            leases = _import_leases(file, txn)
            if up_to is not None:
                leases |= _revive_leases(txn, leases)
            _attach(txn, leases)
            _import_state(file, txn, newest)
            _import_journal(file, txn, up_to)
            txn.commit()
    except _DECODE_ERRORS as error:
        raise SnapshotCorruptError(path, 0, f"cannot decode a record ({error})") from error


def _import_keys(file: BoltFile, path: Path, store: Store, up_to: int | None) -> int:
    """Writes all revisions and indexes them by key. Returns the latest revision."""
    newest = 0
    records = records_up_to(file, up_to)
    while batch := list(_next_batch(records)):
        revisions: list[tuple[bytes, bytes]] = []
        versions: list[tuple[bytes, bytes]] = []
        for stored, value in batch:
            at = buckets.revision_key_of(stored)
            if at is None:
                raise SnapshotCorruptError(path, 0, f"invalid revision key {stored.hex()} (hex)")
            kv = _decode(at, value)
            stamp = stamp_of(at[:STAMP_BYTES])
            is_put = len(at) == STAMP_BYTES
            record = version_record(kv.create_revision, kv.version, kv.lease) if is_put else b""
            revisions.append((at, value))
            versions.append((ordered_key(kv.key) + stamp, record))
        newest = int.from_bytes(revisions[-1][0][:8])
        with closing(store.write()) as txn:
            txn.put_many(REVISIONS, revisions)
            txn.put_many(KEYS, sorted(versions))
            txn.commit()
    return newest


def _decode(at: bytes, value: bytes) -> kv_pb2.KeyValue:
    """Decodes a record of `revisions`. Raises ValueError unless it is encoded as etcd does it.

    The sweep and the hashes find fields by their position, and would fail in the running member.
    """
    kv, main = kv_pb2.KeyValue.FromString(value), int.from_bytes(at[:8])
    if len(at) > STAMP_BYTES:
        is_valid = value.startswith(tombstone(kv.key))
    else:
        start = pair(kv.key, b"", create=kv.create_revision, mod=main, version=kv.version, lease=0)
        is_valid = not value or (value.startswith(start) and 0 < kv.create_revision <= main)
    if not is_valid or kv.version < 0:
        raise ValueError(f"revision {main} has an invalid key, version or revision number")
    return kv


def _next_batch(records: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Yields the next transaction's worth of records."""
    left = _BATCH_BYTES
    for record in islice(records, _BATCH_KEYS):
        yield record
        left -= len(record[1])
        if left < 0:
            return


def _import_leases(file: BoltFile, txn: WriteTxn) -> set[int]:
    numbers = set()
    details = dict(file.records(buckets.KVSTORE))
    by_owner = dict(msgpack.unpackb(details.get(buckets.LEASE_OWNERS, b"\x80")))
    owners = {number: str(owner) for owner, owned in by_owner.items() for number in owned}
    ids = details.get(buckets.ENDED_LEASES, b"")
    size = buckets.NUMBER.size
    ended = {ids[start : start + size] for start in range(0, len(ids), size)}
    for _, value in file.records(buckets.LEASE):
        lease = etcd_files_pb2.Lease.FromString(value)
        # Drop its checkpoint: the lease may have been renewed after the backup.
        has_ended = lease_id(lease.ID) in ended
        put_lease(txn, Lease(lease.ID, lease.TTL, ended=has_ended, owner=owners.get(lease.ID, "")))
        numbers.add(lease.ID)
    return numbers


def _revive_leases(txn: WriteTxn, leases: set[int]) -> set[int]:
    """Recreates the missing leases of live keys, which would otherwise never expire."""
    missing = {lease for _, lease in _leased_keys(txn)} - leases
    for number in sorted(missing):
        put_lease(txn, Lease(number, _REVIVED_LEASE_TTL_S, 0))
    return missing


def _attach(txn: WriteTxn, leases: set[int]) -> None:
    """Indexes keys by lease. As in etcd, a key may refer to a lease that no longer exists."""
    if leases:
        attached = [lease_id(lease) + key for key, lease in _leased_keys(txn) if lease in leases]
        txn.put_many(LEASE_KEYS, [(record, b"") for record in attached])


def _leased_keys(txn: ReadTxn) -> Iterator[tuple[bytes, int]]:
    """Yields each live key that has a lease, with the lease's ID."""
    before = b""
    for record_key, record in txn.scan(KEYS):
        ordered = record_key[:-STAMP_BYTES]
        if ordered != before:  # the newest version of a key comes first
            before = ordered
            lease = read_version(record_key, record).lease
            if lease:
                yield key_of(record_key), lease


def _import_state(file: BoltFile, txn: WriteTxn, newest: int) -> None:
    compacted = compacted_revision(file)
    before = load_state(txn)
    index, term = last_entry(file)
    auth = _auth(file)
    # etcd derives its current revision the same way.
    state = before._replace(
        applied_index=index,
        applied_term=term,
        revision=max(newest, compacted, before.revision),
        compact_revision=compacted or NEVER_COMPACTED,
        auth=auth,
    )
    save_state(txn, before, state)
    if compacted:
        # The source cluster may not have finished this compaction.
        save_sweep(txn, SweepState(compacted, 0, 0))
    put_carried(txn, dict(file.records(buckets.KVSTORE)))
    # Without this feature, entries carry no user and every write would be denied.
    state = load_state(txn)
    if (auth.enabled or auth.users or auth.roles) and AUTH not in state.features:
        save_state(txn, state, state._replace(features={**state.features, AUTH: KNOWN[AUTH]}))


def _number(records: dict[bytes, bytes], name: bytes) -> int:
    """Returns an integer or the main part of a revision; 0 if the record is missing."""
    return int.from_bytes(records.get(name, b"")[:8])


def _auth(file: BoltFile) -> AuthState:
    auth_records = dict(file.records(buckets.AUTH))
    revision = max(_number(auth_records, buckets.AUTH_REVISION), 1)
    users, roles = {}, {}
    for _, value in file.records(buckets.AUTH_USERS):
        user = auth_pb2.User.FromString(value)
        name = user.name.decode()
        user_roles = tuple(sorted(user.roles))
        # Tokens from the source cluster are invalidated, so users must log in again.
        users[name] = User(
            name, user.password, user_roles, user.options.no_password, revision, revision
        )
    for _, value in file.records(buckets.AUTH_ROLES):
        role = auth_pb2.Role.FromString(value)
        permissions = [Permission(p.key, p.range_end, p.permType) for p in role.keyPermission]
        name = role.name.decode()
        roles[name] = Role(name, tuple(sorted(permissions)))
    return AuthState(
        enabled=auth_records.get(buckets.AUTH_ENABLED) == b"\x01",
        revision=revision,
        since=revision,
        users=users,
        roles=roles,
    )


def _import_journal(file: BoltFile, txn: WriteTxn, up_to: int | None) -> None:
    for _, chunk in file.records(buckets.KVSTORE_JOURNAL):
        for key, value in _journal_records(chunk):
            if up_to is None or int.from_bytes(key[:8]) <= up_to:
                txn.put(JOURNAL, key, value)


def _journal_records(chunk: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Decompresses one record at a time, so that a small chunk cannot consume much memory."""
    unpacker = msgpack.Unpacker(
        _Inflater(chunk), max_buffer_size=_JOURNAL_RECORD_MAX, max_array_len=0, max_map_len=0
    )
    count = unpacker.read_array_header()
    if count > JOURNAL_CHUNK_RECORDS:
        raise ValueError("a journal chunk has too many records")
    for _ in range(count):
        if unpacker.read_array_header() != 2:
            raise ValueError("a journal record is not a pair")
        key, value = unpacker.unpack(), unpacker.unpack()
        if type(key) is not bytes or len(key) != STAMP_BYTES or type(value) is not bytes:
            raise ValueError("a journal record is not a revision with a value")
        yield key, value


class _Inflater:
    """A readable stream of decompressed zlib data."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._zlib = zlib.decompressobj()

    def read(self, size: int) -> bytes:
        chunk = self._zlib.decompress(self._data, size)
        self._data = self._zlib.unconsumed_tail
        return chunk
