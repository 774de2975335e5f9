"""Grants, revokes, expires and checkpoints leases. Their attached keys are in the store.

Leases have no deadlines here, because replicated state must not depend on a clock. The leader
tracks deadlines and proposes an entry when one passes.

The state must not depend on local settings either, and the minimum TTL can differ between members.
The member that receives the request therefore applies the minimum and flags the entry as final
(`with_final_ttl`). Entries from early versions have no flag, so each member applies its own minimum
to them, as those versions did. Early versions also do that for flagged entries, which makes no
difference if all members have the same settings.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from sys import getsizeof
from typing import Final

from kvstore import errors
from kvstore.base.protobuf_wire import int_field
from kvstore.pb.rpc_pb2 import LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest
from kvstore.store.statemachine.command import CommandError
from kvstore.store.statemachine.consul.locks import RESTORED_SESSION_TTL_S, HeldLocks, has_session
from kvstore.store.statemachine.features import LOCK_DELAYS, TEAMS
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S, SLICE_DELETES, SLICE_RECORDS
from kvstore.store.statemachine.quotas.enforcement import lease_error, lease_owner
from kvstore.store.statemachine.tables import LEASE_KEYS, LEASES, lease_id, ordered_key, prefix_end
from kvstore.store.statemachine.write_txn import Lease, PendingState
from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.store import ReadTxn, WriteTxn

_RECORD = struct.Struct(">qq")
_ENDED: Final = b"e"
"""Follows the TTLs in the record of a lease that a restore has ended."""
_OWNER: Final = b"o"
"""Precedes the owner, if there is one, at the end of the record."""
_ID = struct.Struct(">q")
_GRANT_ID_FIELD = 2
_GRANT_TTL_FIELD = 3

_FINAL_TTL: Final = int_field(1000, 1)
"""A flag in a field number that LeaseGrantRequest does not define."""

_ONLY_UNUSED: Final = int_field(1001, 1)
"""Likewise for LeaseRevokeRequest. It has no effect without the feature `TEAMS`."""

_KEY_STEP_BYTES: Final = 256
"""A long key is stored in segments. This many bytes of it cost as much as deleting a short key, or
as scanning four."""
_FIRST_DELAY_LEASE: Final = 1 << 61
"""Leaves room below 2**63 for the highest revision, which is added to it."""


def with_final_ttl(request: bytes, min_ttl_s: int) -> bytes:
    """Returns the encoded LeaseGrantRequest to propose, with a final TTL of at least the
    minimum."""
    requested = LeaseGrantRequest.FromString(request)
    granted = LeaseGrantRequest(ID=requested.ID, TTL=max(requested.TTL, min_ttl_s))
    return bytes(granted.SerializeToString()) + _FINAL_TTL


def min_grant_ttl(pending: PendingState, request: bytes) -> int:
    """Returns the minimum TTL for applying a LeaseGrantRequest; 0 if its TTL is final."""
    return 0 if request.endswith(_FINAL_TTL) else pending.config.min_lease_ttl_s


def revocation_payload(number: int, *, only_unused: bool) -> bytes:
    """Encodes a LEASE_REVOKE payload. With `only_unused`, it fails for a lease that has keys."""
    request = bytes(LeaseRevokeRequest(ID=number).SerializeToString())
    return request + _ONLY_UNUSED if only_unused else request


def check_unused(pending: PendingState, request: bytes, number: int) -> None:
    """Raises LEASE_HAS_KEYS if a revocation is only for a lease without keys, and it has any."""
    is_conditional = request == revocation_payload(number, only_unused=True)
    if is_conditional and TEAMS in pending.state.features and has_keys(pending.txn, number):
        raise errors.LEASE_HAS_KEYS


def load_leases(txn: ReadTxn) -> list[Lease]:
    """Loads all leases. Raises StoreCorruptError if any are missing.

    Leases are read only once, so a missing one would not be detected later. Checksums cannot reveal
    a record that a corrupt page hides.
    """
    found = [_read_lease(key, record) for key, record in txn.scan(LEASES)]
    counted = txn.count(LEASES)
    if len(found) != counted:
        reason = f"expected {counted} records, found {len(found)}"
        raise StoreCorruptError("of this member", f"table {LEASES}", reason)
    return found


def _read_lease(key: bytes, record: bytes) -> Lease:
    ttl_s, remaining_s = _RECORD.unpack_from(record)
    flags, _, owner = record[_RECORD.size :].partition(_OWNER)
    return Lease(_ID.unpack(key)[0], ttl_s, remaining_s, flags == _ENDED, owner.decode())


def stored_owner(txn: ReadTxn, number: int) -> str:
    """Returns the owner of a lease, or "" if it has none or does not exist."""
    key = lease_id(number)
    record = txn.get(LEASES, key)
    return "" if record is None else _read_lease(key, record).owner


def put_lease(txn: WriteTxn, lease: Lease) -> None:
    """Writes only the lease's own record."""
    record = _RECORD.pack(lease.ttl_s, lease.remaining_s)
    if lease.ended:
        record += _ENDED
    if lease.owner:
        record += _OWNER + lease.owner.encode()
    txn.put(LEASES, lease_id(lease.id), record)


def as_ended(txn: ReadTxn, lease: Lease) -> Lease:
    """Returns a lease as a new history leaves it: it expires, but cannot be renewed.

    A Consul session without a TTL would keep its locks forever, so it gets one.
    """
    if lease.ttl_s >= LEASE_TTL_MAX_S and has_session(txn, lease.id):
        lease = lease._replace(ttl_s=RESTORED_SESSION_TTL_S)
    return lease._replace(ended=True)


def end(pending: PendingState, numbers: list[int]) -> None:
    """Ends leases (see `as_ended`). Skips leases that do not exist."""
    for number in numbers:
        lease = pending.lease(number)
        if lease is not None:
            _store(pending, as_ended(pending.txn, lease))


def _store(pending: PendingState, lease: Lease) -> None:
    put_lease(pending.txn, lease)
    pending.lease_overlay[lease.id] = lease


def grant(pending: PendingState, request: LeaseGrantRequest, min_ttl_s: int) -> bytes:
    """Grants a lease and returns the LeaseGrantResponse without its header."""
    if request.ID == 0:
        raise errors.LEASE_NOT_FOUND
    if request.TTL > LEASE_TTL_MAX_S:
        raise errors.LEASE_TTL_TOO_LARGE
    if pending.lease(request.ID) is not None:
        raise errors.LEASE_EXISTS
    if (over_quota := lease_error(pending)) is not None:
        raise over_quota
    lease = create_lease(pending, request.ID, max(request.TTL, min_ttl_s), lease_owner(pending))
    return int_field(_GRANT_ID_FIELD, lease.id) + int_field(_GRANT_TTL_FIELD, lease.ttl_s)


def create_lease(pending: PendingState, number: int, ttl_s: int, owner: str) -> Lease:
    """Creates a lease. The ID must be unused."""
    lease = Lease(number, ttl_s, 0, False, owner)
    pending.count_lease(owner, 1)
    _store(pending, lease)
    pending.granted[number] = lease
    return lease


def delete_lease(pending: PendingState, number: int) -> None:
    """Deletes a lease that has no attached keys."""
    lease = pending.lease(number)
    if lease is not None:  # A key from etcd's backup may refer to a lease that is gone.
        pending.count_lease(lease.owner, -1)
    pending.txn.delete(LEASES, lease_id(number))
    pending.lease_overlay[number] = None
    pending.granted.pop(number, None)
    pending.revoked.append(number)


def revoke(pending: PendingState, number: int) -> Job[None]:
    """Revokes a lease and deletes its keys, in key order and in one revision. If it is a Consul
    session, that revision also starts the delays of its locks."""
    if pending.lease(number) is None:
        raise errors.LEASE_NOT_FOUND
    prefix = lease_id(number)
    stop = prefix_end(prefix)
    locks = HeldLocks()
    while True:
        # Deleting a key detaches it from the lease, so each pass starts from the beginning.
        keys, left = [], SLICE_DELETES
        for attached, _ in pending.txn.scan(LEASE_KEYS, prefix, stop):
            keys.append(attached[len(prefix) :])
            if (left := left - 1 - len(attached) // _KEY_STEP_BYTES) <= 0:
                break
        locks.collect(pending, keys)
        pending.deletes += len(keys)
        if len(keys) == 1:  # Most leases have one key, for which the bulk path is slower.
            pending.delete(keys[0], number)
        else:
            yield from pending.delete_many(
                [(key, ordered_key(key)) for key in keys], [prefix + key for key in keys]
            )
        if left > 0:
            break
        yield
    if locks.delay_ns:
        yield from _delay_locks(pending, locks)
    delete_lease(pending, number)


def _delay_locks(pending: PendingState, locks: HeldLocks) -> Job[None]:
    """Starts the delay of lost locks. Their records share a new lease, whose expiry removes them
    without a wall clock."""
    is_stored = LOCK_DELAYS in pending.state.features
    locks.report_lost(pending, is_stored)
    if is_stored:
        number = _FIRST_DELAY_LEASE + pending.revision + 1
        while pending.lease(number) is not None:
            number += 1
        create_lease(pending, number, -(-locks.delay_ns // 10**9), "")
        yield from locks.store_delays(pending, number)


def expire(pending: PendingState, numbers: list[int]) -> Job[None]:
    """Revokes expired leases, each in its own revision. Skips leases that no longer exist."""
    left = SLICE_DELETES
    for at, number in enumerate(numbers, 1):
        deletes = pending.deletes
        if pending.lease(number) is not None:
            yield from revoke(pending, number)
            pending.finish_request()
        left -= 1 + pending.deletes - deletes
        if left <= 0 and at < len(numbers):
            left = SLICE_DELETES
            yield


def revocation_work(txn: ReadTxn, number: int, limit: int) -> int:
    """Returns the work of revoking a lease, in deleted records. Stops counting at `limit`."""
    prefix = lease_id(number)
    work = 1
    for attached, _ in txn.scan(LEASE_KEYS, prefix, prefix_end(prefix)):
        work += 1 + len(attached) // _KEY_STEP_BYTES
        if work >= limit:
            break
    return work


def has_keys(txn: ReadTxn, number: int) -> bool:
    """Returns whether any key is attached to a lease."""
    prefix = lease_id(number)
    found = txn.seek(LEASE_KEYS, prefix)
    return found is not None and found[0].startswith(prefix)


def is_only_key(txn: ReadTxn, number: int, key: bytes) -> bool:
    """Returns whether no other key is attached to a lease."""
    prefix = lease_id(number)
    records = txn.scan(LEASE_KEYS, prefix, prefix_end(prefix))
    return all(attached == prefix + key for attached, _ in records)


def checkpoint(pending: PendingState, request: LeaseCheckpointRequest) -> None:
    """Records the remaining TTL of long leases for the next leader. Skips unknown leases."""
    for item in request.checkpoints:
        lease = pending.lease(item.ID)
        if lease is not None:
            _store(pending, lease._replace(remaining_s=item.remaining_TTL))


def checkpoints_payload(term: int, remaining_s: Mapping[int, int]) -> bytes:
    """Encodes a LEADER_CHECKPOINTS payload: the leader's term, and remaining seconds by lease
    ID."""
    return _ID.pack(term) + b"".join([_RECORD.pack(*item) for item in remaining_s.items()])


def lower_checkpoints(pending: PendingState, payload: bytes) -> None:
    """Applies a `checkpoints_payload`, unless it is from another term. 0 clears a checkpoint.

    A lease without a checkpoint only gets its full TTL, because the entry may be meant for an
    earlier lease with the same ID.
    """
    if len(payload) % _RECORD.size != _ID.size:
        raise CommandError(f"invalid lease checkpoints of {len(payload)} bytes")
    if _ID.unpack_from(payload)[0] != pending.term:
        return
    for number, remaining_s in _RECORD.iter_unpack(payload[_ID.size :]):
        lease = pending.lease(number)
        if lease is not None:
            if remaining_s:
                remaining_s = min(remaining_s, lease.remaining_s) or lease.ttl_s
            _store(pending, lease._replace(remaining_s=remaining_s))


def clear_checkpoints(pending: PendingState) -> None:
    """Clears all checkpoints."""
    for lease in load_leases(pending.txn):
        if lease.remaining_s:
            _store(pending, lease._replace(remaining_s=0))


def attached_keys(
    txn: ReadTxn, number: int, may_keep: Callable[[int], bool] | None = None
) -> Job[list[bytes]]:
    """Returns the keys attached to a lease, in key order, if `may_keep` the memory of each."""
    prefix = lease_id(number)
    keys, left = [], SLICE_RECORDS
    for attached, _ in txn.scan(LEASE_KEYS, prefix, prefix_end(prefix)):
        if may_keep is None or may_keep(getsizeof(attached)):
            keys.append(attached[len(prefix) :])
        if (left := left - 1 - 4 * (len(attached) // _KEY_STEP_BYTES)) <= 0:
            left = SLICE_RECORDS
            yield
    return keys
