"""Converts a store to etcd's buckets plus kvstore-specific ones.

Keys and their history have the same encoding in both systems. Users, roles and leases are
converted. Data without an etcd equivalent goes into buckets that etcd preserves without reading:
token hashes, clocks, enabled features and the journal. The journal is compressed because it counts
toward etcd's quota.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgpack

from kvstore.pb import auth_pb2, etcd_files_pb2
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_writer import Batch, Bucket, Record, in_memory
from kvstore.store.statemachine.auth.state import AuthState, key_permissions
from kvstore.store.statemachine.leases import load_leases
from kvstore.store.statemachine.membership import conf_state
from kvstore.store.statemachine.meta import load_carried, load_state, load_sweep
from kvstore.store.statemachine.tables import JOURNAL, REVISIONS, lease_id
from kvstore.store.statemachine.write_txn import AppliedState
from kvstore.store.storage.store import ReadTxn

JOURNAL_CHUNK_RECORDS: Final = 1_000
"""The number of journal records that are compressed together."""


def exported_buckets(txn: ReadTxn, time_marks: bytes = b"") -> list[Bucket]:
    """Returns all buckets of the backup file."""
    state = load_state(txn)
    return [
        Bucket(
            buckets.KEY,
            buckets.LONGEST_REVISION,
            lambda: txn.value_sizes(REVISIONS),
            lambda counts: _revisions(txn, counts),
        ),
        in_memory(buckets.META, _meta(txn, state)),
        in_memory(buckets.LEASE, _leases(txn)),
        *_auth(state.auth),
        *(in_memory(name, ()) for name in buckets.EMPTY),
        in_memory(buckets.KVSTORE, sorted([*load_carried(txn), *_lease_details(txn)])),
        in_memory(buckets.KVSTORE_JOURNAL, list(_journal(txn))),
        *([in_memory(buckets.KVSTORE_MARKS, [(b"marks", time_marks)])] if time_marks else []),
    ]


def _revisions(txn: ReadTxn, counts: Iterable[int]) -> Iterator[Batch]:
    for keys, values in txn.scan_batches(REVISIONS, counts):
        yield buckets.stored_revisions(keys), values


def _meta(txn: ReadTxn, state: AppliedState) -> list[Record]:
    conf = conf_state(state.members.values())
    records = [
        (buckets.INDEX, buckets.NUMBER.pack(state.applied_index)),
        (buckets.TERM, buckets.NUMBER.pack(state.applied_term)),
        (buckets.CONF_STATE, _conf_state(conf.voters, conf.learners)),
        (buckets.STORAGE_VERSION, buckets.SCHEMA),
    ]
    compacted = state.compact_revision
    if compacted > 0:
        revision = buckets.stored_revision(buckets.NUMBER.pack(compacted) + bytes(8))
        records.append((buckets.COMPACTION, revision))
        if load_sweep(txn).done:
            records.append((buckets.COMPACTED, revision))
    return records


def _conf_state(voters: Sequence[int], learners: Sequence[int]) -> bytes:
    """Encodes the membership as Go does, omitting empty lists."""
    fields = {"voters": list(voters), "learners": list(learners)}
    return json.dumps({k: v for k, v in fields.items() if v} | {"auto_leave": False}).encode()


def _lease_details(txn: ReadTxn) -> Iterator[Record]:
    """Yields what etcd does not store about leases."""
    leases = load_leases(txn)
    if ended := b"".join(lease_id(lease.id) for lease in leases if lease.ended):
        yield buckets.ENDED_LEASES, ended
    by_owner: dict[str, list[int]] = {}
    for lease in leases:
        if lease.owner:
            by_owner.setdefault(lease.owner, []).append(lease.id)
    if by_owner:
        yield buckets.LEASE_OWNERS, msgpack.packb(by_owner)


def _leases(txn: ReadTxn) -> list[Record]:
    return [
        (
            lease_id(lease.id),
            etcd_files_pb2.Lease(
                ID=lease.id, TTL=lease.ttl_s, remaining_TTL=lease.remaining_s
            ).SerializeToString(),
        )
        for lease in load_leases(txn)
    ]


def _auth(auth: AuthState) -> list[Bucket]:
    users = [
        auth_pb2.User(
            name=user.name.encode(),
            password=user.password,
            roles=user.roles,
            options=auth_pb2.UserAddOptions(no_password=user.no_password),
        )
        for user in auth.users.values()
    ]
    roles = [
        auth_pb2.Role(
            name=role.name.encode(),
            keyPermission=[
                auth_pb2.Permission(permType=each.kind, key=each.key, range_end=each.range_end)  # type: ignore[arg-type]
                for each in key_permissions(role)
            ],
        )
        for role in auth.roles.values()
    ]
    auth_records = [
        (buckets.AUTH_ENABLED, bytes((auth.enabled,))),
        (buckets.AUTH_REVISION, buckets.NUMBER.pack(auth.revision)),
    ]
    return [
        in_memory(buckets.AUTH, auth_records),
        in_memory(buckets.AUTH_USERS, [(user.name, user.SerializeToString()) for user in users]),
        in_memory(buckets.AUTH_ROLES, [(role.name, role.SerializeToString()) for role in roles]),
    ]


def _journal(txn: ReadTxn) -> Iterator[Record]:
    records = iter(txn.scan(JOURNAL))
    while batch := list(islice(records, JOURNAL_CHUNK_RECORDS)):
        yield batch[0][0], zlib.compress(msgpack.packb(batch), 1)
