"""The functions that apply commands to the state machine, one for each kind of command.

A handler receives the pending state of the current batch and the command's payload. It changes the
state and returns the encoded response without its header. A handler that can take long returns a
*job* instead: a generator that yields between time slices and finally returns the response.

Every member runs the same handler on the same state, so a handler must be deterministic. It rejects
a request by raising EtcdError, and may do so only before its first write, because nothing undoes
the writes of a single command. `pending.permissions` holds the client's permissions, or None if the
command needs no permission check.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.pb.rpc_pb2 import (
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from kvstore.store.statemachine import alarms, batch, cost, features, leases, membership, txn
from kvstore.store.statemachine.auth import apply_check, checks
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.change_journal import ChangeCause
from kvstore.store.statemachine.command import (
    CommandError,
    CommandKind,
    has_final_ttls,
    read_batch,
    read_expiry,
    read_member_attributes,
)
from kvstore.store.statemachine.compaction.sweep import keeps_hash
from kvstore.store.statemachine.incarnation import Incarnation, read_join, read_new_history
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import JOURNAL_STEP_MAX_MS, REVISION_GAPS_PREFIX
from kvstore.store.statemachine.meta import Compaction, put_member, save_compaction, save_correction
from kvstore.store.statemachine.quota import txn_cost
from kvstore.store.statemachine.quotas import commands as quota_commands
from kvstore.store.statemachine.quotas.enforcement import put_error
from kvstore.store.statemachine.results import ApplyResult
from kvstore.store.statemachine.wire import simple_put
from kvstore.store.statemachine.write_txn import PendingState
from raft.types import ConfChange

type Handler = Callable[[PendingState, bytes], "bytes | Job[bytes]"]


def _put(pending: PendingState, payload: bytes) -> bytes:
    """Applies a put. A simple one that needs no permission or quota check skips protobuf."""
    is_unrestricted = pending.permissions is None and not pending.state.quotas.limits_keys
    put = simple_put(payload) if is_unrestricted else None
    if put is None:
        return _general_put(pending, payload)
    key, value, lease = put
    if lease and not pending.accepts_keys(lease):
        raise errors.LEASE_NOT_FOUND
    pending.put(key, value, lease, pending.newest(key))
    return b""


def _general_put(pending: PendingState, payload: bytes) -> bytes:
    """Applies a put with any options, after checking permissions and quotas."""
    request = PutRequest.FromString(payload)
    if pending.permissions is not None:
        checks.check_put(pending.permissions, pending.state.auth, pending.txn, request)
    if request.lease and not pending.accepts_keys(request.lease):
        raise errors.LEASE_NOT_FOUND
    before = pending.newest(request.key)
    if before is None and (request.ignore_value or request.ignore_lease):
        raise errors.KEY_NOT_FOUND
    if pending.state.quotas.limits_keys and not request.ignore_value:
        over_quota = put_error(pending, request.key, len(request.value))
        if over_quota is not None:
            raise over_quota
    return txn.put(pending, request, before)


def _delete_range(pending: PendingState, payload: bytes) -> Job[bytes]:
    request = DeleteRangeRequest.FromString(payload)
    if pending.permissions is not None:
        checks.check_delete(pending.permissions, request)
    return txn.delete_range(pending, request)


def _txn(pending: PendingState, payload: bytes) -> bytes | Job[bytes]:
    request = TxnRequest.FromString(payload)
    if pending.state.alarms and txn_cost(request):
        types = {alarm for _, alarm in pending.state.alarms}
        if AlarmType.NOSPACE in types:
            raise errors.NO_SPACE
    if pending.permissions is not None:
        return _checked_txn(pending, request, payload, pending.permissions)
    return txn.write_txn(pending, request, payload)


def _checked_txn(
    pending: PendingState, request: TxnRequest, payload: bytes, permissions: UserPermissions
) -> Job[bytes]:
    yield from checks.check_txn(permissions, pending.state.auth, pending.txn, request)
    outcome = txn.write_txn(pending, request, payload)
    if isinstance(outcome, bytes):
        return outcome
    return (yield from outcome)


def _metered(pending: PendingState, payload: bytes) -> Job[bytes]:
    """Measures the command inside, and applies it only if its cost is within the allowance."""
    allowance, kind, command = cost.read_metered(payload)
    rejection = alarms.alarm_error(pending.state.alarms, kind)
    if rejection is not None:
        raise rejection
    meter = cost.CostMeter(pending.reader(), allowance)
    yield from meter.measure(cost.as_txn(kind, command))
    if meter.is_exceeded:
        raise cost.ALLOWANCE_EXCEEDED
    outcome = HANDLERS[kind](pending, command)
    if isinstance(outcome, bytes):
        return outcome
    return (yield from outcome)


def _compact(pending: PendingState, payload: bytes) -> bytes:
    """Records the compact revision. The old revisions are deleted later, in the background."""
    if pending.permissions is not None:
        pending.permissions.require_admin()
    revision = CompactionRequest.FromString(payload).revision
    if revision <= pending.compact_revision:
        raise errors.COMPACTED
    if revision > pending.revision:
        raise errors.FUTURE_REVISION
    if keeps_hash(payload):
        save_compaction(pending.txn, Compaction(revision, pending.compact_revision))
    pending.compact_revision = revision
    return b""


def _raise_revision(pending: PendingState, payload: bytes) -> bytes:
    if pending.permissions is not None:
        pending.permissions.require_admin()
    revision = int.from_bytes(payload)
    if len(payload) != 8 or revision > 2**62:
        raise DecodeError(f"invalid revision {payload[:16].hex()} (hex)")
    if revision > pending.revision:
        # Write a key at the new revision, because watchers, caches and etcd's backup format all
        # take the revision from the last change.
        key = b"%s%019d" % (REVISION_GAPS_PREFIX, revision)
        skipped = revision - 1 - pending.revision
        pending.revision += skipped
        pending.put(key, b"%d" % skipped, 0, pending.newest(key))
    return b""


def _join_incarnation(pending: PendingState, payload: bytes) -> bytes:
    """Records a restored member's data directory. The first such entry also sets the identity and
    the first revision of the restored cluster (see `incarnation`)."""
    member_id, directory_id, time_us = read_join(payload)
    incarnation = pending.state.incarnation
    if not incarnation.id:
        incarnation = incarnation._replace(id=directory_id)
        if incarnation.must_exceed:
            incarnation = _jump(pending, incarnation, time_us)
    directories = {member_id: directory_id, **incarnation.directories}
    incarnation = incarnation._replace(directories=directories)
    pending.state = pending.state._replace(incarnation=incarnation)
    return b""


def _new_history(pending: PendingState, payload: bytes) -> bytes:
    """Skips the revisions that lost members may have issued, ends leases and delays new ones."""
    time_us, ending = read_new_history(payload)
    incarnation = pending.state.incarnation
    must_exceed = max(incarnation.must_exceed, pending.revision)
    incarnation = incarnation._replace(must_exceed=must_exceed, delays_sessions=True)
    leases.end(pending, ending)
    incarnation = _jump(pending, incarnation, time_us)
    pending.state = pending.state._replace(incarnation=incarnation)
    return b""


def _jump(pending: PendingState, incarnation: Incarnation, time_us: int) -> Incarnation:
    """Advances to the first revision of a new history. Returns `incarnation` with the gap."""
    first_revision = incarnation.first_revision(pending.revision, time_us)
    lost = (*incarnation.lost_revisions, (pending.revision, first_revision))
    pending.jump_to(first_revision)
    return incarnation._replace(lost_revisions=lost)


def _allow_sessions(pending: PendingState, _payload: bytes) -> bytes:
    incarnation = pending.state.incarnation._replace(delays_sessions=False)
    pending.state = pending.state._replace(incarnation=incarnation)
    return b""


def _lease_grant(pending: PendingState, payload: bytes) -> bytes:
    if pending.permissions is not None:
        pending.permissions.require_authenticated()
    request = LeaseGrantRequest.FromString(payload)
    return leases.grant(pending, request, leases.min_grant_ttl(pending, payload))


def _lease_revoke(pending: PendingState, payload: bytes) -> Job[bytes]:
    number = LeaseRevokeRequest.FromString(payload).ID
    if pending.permissions is not None:
        pending.permissions.require_authenticated()
        checks.check_lease_writing(pending.permissions, pending.state.auth, pending.txn, number)
    leases.check_unused(pending, payload, number)
    pending.journal.cause = ChangeCause.LEASE_REVOKED
    yield from leases.revoke(pending, number)
    return b""


def _lease_expire(pending: PendingState, payload: bytes) -> Job[bytes]:
    """Revokes the leases that a leader has found expired."""
    term, numbers, time_ms = read_expiry(payload)
    # The deadlines were those of the leader of `term`. If a later leader has appended this entry,
    # it may have renewed the leases since, so the entry must have no effect.
    if term == pending.term:
        pending.journal.cause = ChangeCause.LEASE_EXPIRED
        _advance_clock(pending, time_ms)
        yield from leases.expire(pending, numbers)
    return b""


def _lease_checkpoint(pending: PendingState, payload: bytes) -> bytes:
    leases.checkpoint(pending, LeaseCheckpointRequest.FromString(payload))
    return b""


def _leader_checkpoints(pending: PendingState, payload: bytes) -> bytes:
    leases.lower_checkpoints(pending, payload)
    return b""


def _features(pending: PendingState, payload: bytes) -> bytes:
    had_checkpoints = features.LEASE_CHECKPOINTS in pending.state.features
    features.enable(pending, payload)
    if features.LEASE_CHECKPOINTS in pending.state.features and not had_checkpoints:
        # Older versions restored checkpoints from backups, and no renewal has cleared them.
        leases.clear_checkpoints(pending)
    return b""


def _batch(pending: PendingState, payload: bytes, reserve: bool = False) -> Job[bytes]:
    time_ms, if_term, items = read_batch(payload)
    if if_term not in (0, pending.term):
        return batch.void(pending, items)
    pending.journal.cause = ChangeCause.REGISTRY
    _advance_clock(pending, time_ms)
    min_ttl_s = 0 if has_final_ttls(payload) else pending.config.min_lease_ttl_s
    return batch.apply(pending, items, min_ttl_s, reserve)


def _reserve_batch(pending: PendingState, payload: bytes) -> Job[bytes]:
    return _batch(pending, payload, features.HEALTH_RESERVE in pending.state.features)


def _znodes(pending: PendingState, payload: bytes) -> Job[bytes]:
    # Loaded lazily, because most clusters have no ZooKeeper clients.
    from kvstore.store.statemachine.znodes.commands import apply_command

    if features.ZOOKEEPER not in pending.state.features:
        raise features.ZOOKEEPER_DISABLED
    return apply_command(pending, payload)


def _alarm(pending: PendingState, payload: bytes) -> bytes:
    if pending.permissions is not None:
        pending.permissions.require_admin()
    return alarms.change(pending, payload)


def _trim_journal(pending: PendingState, payload: bytes) -> bytes:
    if pending.permissions is not None:
        pending.permissions.require_admin()
    if len(payload) != 16:
        raise DecodeError(f"invalid journal position {payload[:32].hex()} (hex)")
    pending.journal.trim(payload)
    return b""


def _advance_clock(pending: PendingState, time_ms: int) -> None:
    """Advances log time to the clock of a command's proposer.

    Once clock correction is enabled, a large jump is ignored, because that clock may be wrong. Only
    SET_CLOCK can then move log time that far.
    """
    is_jump = time_ms > pending.journal.clock_ms + JOURNAL_STEP_MAX_MS
    is_ignored = is_jump and features.CLOCK_CORRECTION in pending.state.features
    pending.journal.advance(0 if is_ignored else time_ms)


def _set_clock(pending: PendingState, payload: bytes) -> bytes:
    time_ms, journal = int.from_bytes(payload), pending.journal
    if len(payload) != 8 or time_ms >= 2**63:
        raise DecodeError(f"invalid log time {payload[:16].hex()} (hex)")
    if time_ms < journal.clock_ms - JOURNAL_STEP_MAX_MS:
        save_correction(pending.txn, pending.revision, journal.clock_ms, time_ms)
        journal.clock_ms = time_ms
    journal.advance(time_ms)
    return b""


def _member_attributes(pending: PendingState, payload: bytes) -> bytes:
    number, name, client_urls = read_member_attributes(payload)
    member = pending.state.members.get(number)
    # The member may have been removed while it was publishing its attributes.
    if member is not None:
        _set_member(pending, member._replace(name=name, client_urls=client_urls))
    return b""


def _cluster_version(pending: PendingState, payload: bytes) -> bytes:
    pending.state = pending.state._replace(cluster_version=payload.decode())
    return b""


def _set_member(pending: PendingState, member: membership.MemberRecord) -> None:
    put_member(pending.txn, member.id, member)
    members = {**pending.state.members, member.id: member}
    pending.state = pending.state._replace(members=members)


def _remove_member(pending: PendingState, number: int) -> None:
    put_member(pending.txn, number, None)
    members = {key: member for key, member in pending.state.members.items() if key != number}
    pending.state = pending.state._replace(
        members=members, removed=pending.state.removed | {number}
    )


def apply_conf_change(pending: PendingState, data: bytes) -> ApplyResult:
    """Applies a CONF_CHANGE entry. An invalid change has no effect."""
    try:
        change = ConfChange.decode(data)
    except ValueError as error:
        raise CommandError(f"cannot decode a membership change: {error}") from error
    context = membership.ConfContext.decode(change.context)
    state = pending.state
    rejection = membership.change_error(
        change,
        context,
        state.members,
        state.removed,
        max_learners=pending.config.max_learners,
    )
    if rejection is None:
        member = membership.apply_change(change, context, state.members)
        if member is None:
            _remove_member(pending, change.node_id)
        else:
            _set_member(pending, member)
    return ApplyResult(
        context.request_id,
        pending.revision,
        error=rejection,
        conf_change=change,
        conf_valid=rejection is None,
    )


HANDLERS: Final[dict[int, Handler]] = {
    CommandKind.PUT: _put,
    CommandKind.DELETE_RANGE: _delete_range,
    CommandKind.TXN: _txn,
    CommandKind.METERED: _metered,
    CommandKind.COMPACT: _compact,
    CommandKind.RAISE_REVISION: _raise_revision,
    CommandKind.JOIN_INCARNATION: _join_incarnation,
    CommandKind.ALLOW_SESSIONS: _allow_sessions,
    CommandKind.NEW_HISTORY: _new_history,
    CommandKind.LEASE_GRANT: _lease_grant,
    CommandKind.LEASE_REVOKE: _lease_revoke,
    CommandKind.LEASE_EXPIRE: _lease_expire,
    CommandKind.LEASE_CHECKPOINT: _lease_checkpoint,
    CommandKind.ALARM: _alarm,
    CommandKind.MEMBER_ATTRIBUTES: _member_attributes,
    CommandKind.CLUSTER_VERSION: _cluster_version,
    CommandKind.FEATURES: _features,
    CommandKind.LEADER_CHECKPOINTS: _leader_checkpoints,
    CommandKind.AUTH_CHANGE: apply_check.change,
    CommandKind.LOGIN: apply_check.login,
    CommandKind.TOKEN_LOGIN: apply_check.token_login,
    CommandKind.QUOTAS: quota_commands.apply_command,
    CommandKind.BATCH: _batch,
    CommandKind.RESERVE_BATCH: _reserve_batch,
    CommandKind.TRIM_JOURNAL: _trim_journal,
    CommandKind.SET_CLOCK: _set_clock,
    CommandKind.ZNODES: _znodes,
}
