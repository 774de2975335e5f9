"""Batches: many individually conditional single-key changes in one revision.

Items are independent: one whose condition fails is skipped and reported, and the others are
applied. They are evaluated in order, so each sees the changes of earlier items, and a key changed
by an earlier item has the batch's revision.

The proposing member raises TTLs that are too short (`with_final_ttls`), for the reason given in
`leases`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.store.statemachine.auth.checks import item_denial
from kvstore.store.statemachine.command import (
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    CommandError,
    outcomes_body,
)
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.leases import create_lease, delete_lease, has_keys, is_only_key
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S, SLICE_BATCH
from kvstore.store.statemachine.quotas.enforcement import lease_error, lease_owner, put_error
from kvstore.store.statemachine.tables import Version
from kvstore.store.statemachine.write_txn import PendingState

# An enum member lookup costs as much as ten integer comparisons.
_DELETE: Final = int(BatchAction.DELETE)
_PUT_KEEP: Final = int(BatchAction.PUT_KEEP)
_PUT_LEASE: Final = int(BatchAction.PUT_LEASE)
_PUT_NEW_LEASE: Final = int(BatchAction.PUT_NEW_LEASE)
_NONE: Final = BatchFailure.NONE


def largest(items: Iterable[BatchItem]) -> int:
    """Returns the size of the largest item in bytes."""
    return max([len(item.key) + len(item.value) for item in items], default=0)


def with_final_ttls(items: Iterable[BatchItem], min_ttl_s: int) -> list[BatchItem]:
    """Returns the items with their TTLs raised to the minimum, ready to propose."""
    return [
        item._replace(ttl_s=min_ttl_s)
        if item.action == _PUT_NEW_LEASE and 0 < item.ttl_s < min_ttl_s
        else item
        for item in items
    ]


def apply(
    pending: PendingState, items: list[BatchItem], min_ttl_s: int, reserve: bool = False
) -> Job[bytes]:
    """Applies a batch and returns the outcome of each item (see `outcomes_body`).

    New leases have a TTL of at least `min_ttl_s`. With `reserve`, puts are applied despite
    NOSPACE and quotas.
    """
    full = not reserve and any(alarm == AlarmType.NOSPACE for _, alarm in pending.state.alarms)
    permissions = pending.permissions
    has_quotas = not reserve and bool(pending.state.quotas.limits)
    outcomes: list[tuple[int, int, str]] = []
    left = SLICE_BATCH
    for item in items:
        if not left:
            left = SLICE_BATCH
            yield
        left -= 1
        if permissions is not None:
            denial = item_denial(permissions, pending.state.auth, pending.txn, item)
            if denial is not None:
                outcomes.append((BatchFailure.DENIED, 0, denial.detail))
                continue
        before = pending.newest(item.key)
        failure = _check_item(pending, item, before, full)
        if failure is not _NONE:
            outcomes.append((failure, _revision_of(before), ""))
            continue
        if has_quotas and (error := _quota_error(pending, item, before)) is not None:
            outcomes.append((BatchFailure.OVER_QUOTA, _revision_of(before), error.message))
            continue
        pending.journal.reason = item.reason
        _change(pending, item, before, min_ttl_s)
        outcomes.append((_NONE, pending.revision + 1, ""))
    pending.journal.reason = ""
    return outcomes_body(outcomes) if pending.needs_response else b""


def void(pending: PendingState, items: list[BatchItem]) -> Job[bytes]:
    """Returns VOID outcomes for a batch that was prepared in another term, changing nothing."""
    outcomes = []
    for at, item in enumerate(items, 1):
        before = pending.newest(item.key)
        outcomes.append((BatchFailure.VOID, _revision_of(before), ""))
        if at % SLICE_BATCH == 0:
            yield
    return outcomes_body(outcomes) if pending.needs_response else b""


def _revision_of(version: Version | None) -> int:
    return 0 if version is None else version.main


def _quota_error(
    pending: PendingState, item: BatchItem, before: Version | None
) -> EtcdError | None:
    if item.action == _DELETE:
        return None
    if item.action == _PUT_NEW_LEASE and not _replaces_own_lease(pending, item.key, before):
        error = lease_error(pending)
        if error is not None:
            return error
    return put_error(pending, item.key, len(item.value))


def _replaces_own_lease(pending: PendingState, key: bytes, before: Version | None) -> bool:
    """Returns whether a key is the only one of a lease of the current user."""
    lease = None if before is None else pending.lease(before.lease)
    if lease is None or lease.owner != lease_owner(pending):
        return False
    return is_only_key(pending.txn, lease.id, key)


def _check_item(
    pending: PendingState, item: BatchItem, before: Version | None, full: bool
) -> BatchFailure:
    """Returns why an item cannot be applied, or NONE if it can."""
    if item.expected_mod not in (ANY_REVISION, _revision_of(before)):
        return BatchFailure.CONFLICT
    action = item.action
    if action == _DELETE:
        return BatchFailure.CONFLICT if before is None else _NONE
    if action == _PUT_LEASE:
        if not pending.accepts_keys(item.lease):
            return BatchFailure.LEASE_NOT_FOUND
    elif action == _PUT_NEW_LEASE:
        if not item.lease or not 0 < item.ttl_s <= LEASE_TTL_MAX_S:
            return BatchFailure.BAD_LEASE
        if pending.lease(item.lease) is not None:
            return BatchFailure.LEASE_EXISTS
    elif action != _PUT_KEEP:
        raise CommandError(f"batch item has action {action}, which this version does not support")
    return BatchFailure.NO_SPACE if full else _NONE


def _change(pending: PendingState, item: BatchItem, before: Version | None, min_ttl_s: int) -> None:
    """Applies an item that passed its checks."""
    old_lease = before.lease if before is not None else 0
    action = item.action
    if action == _DELETE:
        pending.deletes += 1
        pending.delete(item.key, old_lease)
    elif action == _PUT_KEEP:
        pending.put(item.key, item.value, old_lease, before)
        return
    else:
        if action == _PUT_NEW_LEASE:
            create_lease(pending, item.lease, max(item.ttl_s, min_ttl_s), lease_owner(pending))
        pending.put(item.key, item.value, item.lease, before)
        if action == _PUT_LEASE:
            return
    if old_lease and not has_keys(pending.txn, old_lease):
        delete_lease(pending, old_lease)
