"""Applies ZNODES commands: writes, and opening, moving and closing sessions.

A write requires kvstore's write permission for the whole prefix. Session commands require only read
permission and are exempt from NOSPACE, because a client needs a session even to read or delete.
"""

from __future__ import annotations

from typing import Final, cast

from kvstore import errors
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.leases import create_lease, delete_lease, has_keys
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S
from kvstore.store.statemachine.quotas.enforcement import lease_error, lease_owner
from kvstore.store.statemachine.reads.key_listing import live_keys
from kvstore.store.statemachine.write_txn import PendingState
from kvstore.store.statemachine.znodes.paths import Keys, decoded_path, range_end_of, shared_keys
from kvstore.store.statemachine.znodes.payloads import (
    CloseSession,
    MoveSession,
    OpenSession,
    Writes,
    decode_payload,
    encode_outcomes,
    write_cost,
)
from kvstore.store.statemachine.znodes.records import new_tuple, read_session, session_value
from kvstore.store.statemachine.znodes.transaction import WRITE_BYTES_MAX, TreeTransaction
from kvstore.store.statemachine.znodes.types import (
    SUPER,
    Code,
    Delete,
    Operation,
    OpResult,
    Outcome,
    ZnodeError,
)

_SLICE_OPERATIONS: Final = 128
_SLICE_WORK: Final = 1024 * 1024


def apply_command(pending: PendingState, payload: bytes) -> Job[bytes]:
    """Applies a command and returns its outcomes (see `read_outcomes`)."""
    request = yield from decode_payload(payload)
    keys = shared_keys(request.prefix)
    permissions = pending.permissions
    if permissions is not None:
        in_tree = permissions.in_tree
        check = in_tree.write if isinstance(request, Writes) else in_tree.read
        check(keys.prefix, range_end_of(keys.prefix))
    if isinstance(request, Writes):
        outcomes = yield from _write_all(pending, keys, request)
    else:
        if isinstance(request, OpenSession):
            code = _open(pending, keys, request)
        elif isinstance(request, MoveSession):
            code = _move(pending, keys, request)
        else:
            code = yield from _close(pending, keys, request)
        outcomes = [Outcome(code, [], pending.reading_revision)]
    if not pending.needs_response:
        return b""
    return (yield from encode_outcomes(outcomes))


def _write_all(pending: PendingState, keys: Keys, request: Writes) -> Job[list[Outcome]]:
    """Applies each write in its own revision.

    Once the writes have staged WRITE_BYTES_MAX, the remaining ones are not executed and have no
    outcome. The session proposes them again.
    """
    if request.session_id and (code := _session_error(pending, keys, request)):
        return [Outcome(code, [], pending.revision)] * len(request.writes)
    full = any(alarm == AlarmType.NOSPACE for _, alarm in pending.state.alarms)
    outcomes: list[Outcome] = []
    spent = work = staged_bytes = 0
    transaction = TreeTransaction(
        pending, keys, request.session_id, request.identities, request.time_ms
    )
    writes = cast("list[list[Operation]]", request.writes)  # Compiled loops are faster on lists.
    for operations in writes:
        if staged_bytes >= WRITE_BYTES_MAX:
            break
        pending.finish_request()
        if spent >= _SLICE_OPERATIONS or work >= _SLICE_WORK:
            spent = work = 0
            yield
        spent += len(operations)
        transaction.begin()
        code, results = yield from _execute(transaction, operations, full)
        work += transaction.work
        staged_bytes += transaction.staged_bytes
        if not code:
            yield from transaction.store()
        if pending.needs_response:
            outcomes.append(new_tuple(Outcome, (code, results, pending.reading_revision)))
    return outcomes


def _execute(
    transaction: TreeTransaction, operations: list[Operation], full: bool
) -> Job[tuple[int, list[OpResult]]]:
    results: list[OpResult] = []
    for at, operation in enumerate(operations):
        if at and (at % _SLICE_OPERATIONS == 0 or transaction.work >= _SLICE_WORK):
            transaction.work = 0
            yield
        if type(operation) is Delete:
            yield from transaction.repair_child_count(operation.path)
        try:
            results.append(transaction.execute(operation))
            if full and write_cost([operation]):
                raise ZnodeError(Code.QUOTA_EXCEEDED)
        except ZnodeError as error:
            return _failure(error.code, at, len(operations))
    if (
        transaction.has_quotas
        and write_cost(operations)
        and (yield from transaction.exceeds_quota())
    ):
        culprit = max([at for at, each in enumerate(operations) if write_cost([each])])
        return _failure(Code.QUOTA_EXCEEDED, culprit, len(operations))
    return 0, results


def _failure(code: int, at: int, count: int) -> tuple[int, list[OpResult]]:
    """Returns the outcome of `count` operations, of which the one at `at` has failed."""
    skipped = [OpResult(Code.RUNTIME_INCONSISTENCY)] * (count - at - 1)
    return code, [OpResult(0)] * at + [OpResult(code)] + skipped


def _session_error(pending: PendingState, keys: Keys, request: Writes | CloseSession) -> int:
    version = pending.newest(keys.session(request.session_id))
    if version is None or version.lease != request.session_id:
        return Code.SESSION_EXPIRED
    return 0 if request.epoch in (0, version.main) else Code.SESSION_MOVED


def _open(pending: PendingState, keys: Keys, request: OpenSession) -> int:
    number = request.session_id
    if not number or not 0 < request.ttl_s <= LEASE_TTL_MAX_S:
        return Code.BAD_ARGUMENTS
    if pending.lease(number) is not None:
        raise errors.LEASE_EXISTS
    if (over_quota := lease_error(pending)) is not None:
        raise over_quota
    create_lease(pending, number, request.ttl_s, lease_owner(pending))
    key = keys.session(number)
    pending.put(key, session_value(request.timeout_ms, request.secret), number, pending.newest(key))
    return 0


def _move(pending: PendingState, keys: Keys, request: MoveSession) -> int:
    number = request.session_id
    key = keys.session(number)
    version, lease = pending.newest(key), pending.lease(number)
    session = None if version is None else read_session(number, pending.stored(version))
    if session is None or lease is None or lease.ended:
        return Code.SESSION_EXPIRED
    if not 0 <= request.ttl_s <= LEASE_TTL_MAX_S:
        return Code.BAD_ARGUMENTS
    if request.ttl_s not in (0, lease.ttl_s):
        # The leader sets a deadline only for a new lease. The session key stays attached.
        delete_lease(pending, number)
        create_lease(pending, number, request.ttl_s, lease.owner)
    value = session_value(request.timeout_ms or session.timeout_ms, session.secret)
    pending.put(key, value, number, version)
    return 0


def _close(pending: PendingState, keys: Keys, request: CloseSession) -> Job[int]:
    number = request.session_id
    if _session_error(pending, keys, request) == Code.SESSION_MOVED:
        return Code.SESSION_MOVED
    yield from _delete_ephemerals(pending, keys, number)
    if (marker := pending.newest(keys.owner(number))) is not None:
        pending.delete(keys.owner(number), marker.lease)
    key = keys.session(number)
    version = pending.newest(key)
    if version is not None:
        pending.deletes += 1
        pending.delete(key, version.lease)
        # Keys that an etcd client attached to the lease are not the session's to delete.
        if number and version.lease == number and not has_keys(pending.txn, number):
            delete_lease(pending, number)
    return 0


def _delete_ephemerals(pending: PendingState, keys: Keys, number: int) -> Job[None]:
    """Deletes any number of nodes in one revision, holding only a slice of them in memory."""
    prefix = keys.owned_by(number)
    last = b""
    while True:
        revision = pending.reading_revision
        found = yield from live_keys(pending.txn, revision, prefix, _SLICE_OPERATIONS, last)
        transaction = TreeTransaction(pending, keys, number, SUPER, 0)
        transaction.begin()
        for last in found:
            transaction.delete_ephemeral(last, decoded_path(last[len(prefix) :]))
        yield from transaction.store()
        if len(found) < _SLICE_OPERATIONS:
            return
        yield
