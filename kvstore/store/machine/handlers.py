"""One handler per kind of command, from the encoded request to the response body.

A handler may raise EtcdError only before its first write. A short handler returns the body, and a
long one returns a job that produces it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from kvstore import errors
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from kvstore.store.machine import alarms, batch, features, leases, membership, txn
from kvstore.store.machine.auth import checks, entering
from kvstore.store.machine.auth.rights import Rights
from kvstore.store.machine.command import (
    CommandError,
    CommandKind,
    is_settled,
    read_batch,
    read_expiry,
    read_member_attributes,
)
from kvstore.store.machine.compaction import keeps_hash
from kvstore.store.machine.draft import Draft
from kvstore.store.machine.jobs import Job
from kvstore.store.machine.journal import Cause
from kvstore.store.machine.meta import Compaction, note_compaction, put_member
from kvstore.store.machine.quota import txn_cost
from kvstore.store.machine.results import Result
from raft.types import ConfChange

__all__ = ("HANDLERS", "apply_conf_change")

Handler: TypeAlias = Callable[[Draft, bytes], "bytes | Job[bytes]"]


def _put(draft: Draft, payload: bytes) -> bytes:
    request = PutRequest.FromString(payload)
    if draft.rights is not None:
        checks.check_put(draft.rights, draft.txn, request)
    if request.lease and draft.lease(request.lease) is None:
        raise errors.LEASE_NOT_FOUND
    before = draft.newest(request.key)
    if before is None and (request.ignore_value or request.ignore_lease):
        raise errors.KEY_NOT_FOUND
    return txn.put(draft, request, before)


def _delete_range(draft: Draft, payload: bytes) -> Job[bytes]:
    request = DeleteRangeRequest.FromString(payload)
    if draft.rights is not None:
        checks.check_delete(draft.rights, request)
    return txn.delete_range(draft, request)


def _txn(draft: Draft, payload: bytes) -> bytes | Job[bytes]:
    request = TxnRequest.FromString(payload)
    if draft.state.alarms and txn_cost(request):
        types = {alarm for _, alarm in draft.state.alarms}
        if AlarmType.NOSPACE in types:
            raise errors.NO_SPACE
    if draft.rights is not None:
        return _checked_txn(draft, request, draft.rights)
    return txn.write_txn(draft, request)


def _checked_txn(draft: Draft, request: TxnRequest, rights: Rights) -> Job[bytes]:
    yield from checks.check_txn(rights, draft.txn, request)
    outcome = txn.write_txn(draft, request)
    if isinstance(outcome, bytes):
        return outcome
    return (yield from outcome)


def _compact(draft: Draft, payload: bytes) -> bytes:
    if draft.rights is not None:
        draft.rights.administer()
    revision = CompactionRequest.FromString(payload).revision
    if revision <= draft.compact_revision:
        raise errors.COMPACTED
    if revision > draft.revision:
        raise errors.FUTURE_REVISION
    if keeps_hash(payload):
        note_compaction(draft.txn, Compaction(revision, draft.compact_revision))
    draft.compact_revision = revision
    return b""


def _lease_grant(draft: Draft, payload: bytes) -> bytes:
    if draft.rights is not None:
        draft.rights.identify()
    request = LeaseGrantRequest.FromString(payload)
    return leases.grant(draft, request, leases.shortest_to_grant(draft, payload))


def _lease_revoke(draft: Draft, payload: bytes) -> Job[bytes]:
    number = LeaseRevokeRequest.FromString(payload).ID
    if draft.rights is not None:
        draft.rights.identify()
        checks.check_lease_writing(draft.rights, draft.txn, number)
    draft.journal.cause = Cause.LEASE_REVOKED
    yield from leases.revoke(draft, number)
    return b""


def _lease_expire(draft: Draft, payload: bytes) -> Job[bytes]:
    term, numbers, time_ms = read_expiry(payload)
    # Deadlines are tracked by one term's leader and are meaningless in another term.
    if term == draft.term:
        draft.journal.cause = Cause.LEASE_EXPIRED
        draft.journal.advance(time_ms)
        yield from leases.expire(draft, numbers)
    return b""


def _lease_checkpoint(draft: Draft, payload: bytes) -> bytes:
    leases.checkpoint(draft, LeaseCheckpointRequest.FromString(payload))
    return b""


def _batch(draft: Draft, payload: bytes, reserve: bool = False) -> Job[bytes]:
    time_ms, if_term, items = read_batch(payload)
    if if_term not in (0, draft.term):
        return batch.void(draft, items)
    draft.journal.cause = Cause.REGISTRY
    draft.journal.advance(time_ms)
    shortest_s = 0 if is_settled(payload) else draft.config.min_lease_ttl_s
    return batch.apply(draft, items, shortest_s, reserve)


def _reserve_batch(draft: Draft, payload: bytes) -> Job[bytes]:
    return _batch(draft, payload, features.HEALTH_RESERVE in draft.state.features)


def _alarm(draft: Draft, payload: bytes) -> bytes:
    if draft.rights is not None:
        draft.rights.administer()
    return alarms.change(draft, AlarmRequest.FromString(payload))


def _member_attributes(draft: Draft, payload: bytes) -> bytes:
    number, name, client_urls = read_member_attributes(payload)
    member = draft.state.members.get(number)
    # The member may have been removed while it was publishing its attributes.
    if member is not None:
        _set_member(draft, member._replace(name=name, client_urls=client_urls))
    return b""


def _cluster_version(draft: Draft, payload: bytes) -> bytes:
    draft.state = draft.state._replace(cluster_version=payload.decode())
    return b""


def _set_member(draft: Draft, member: membership.Member) -> None:
    put_member(draft.txn, member.id, member)
    members = {**draft.state.members, member.id: member}
    draft.state = draft.state._replace(members=members)


def _remove_member(draft: Draft, number: int) -> None:
    put_member(draft.txn, number, None)
    members = {key: member for key, member in draft.state.members.items() if key != number}
    draft.state = draft.state._replace(members=members, removed=draft.state.removed | {number})


def apply_conf_change(draft: Draft, data: bytes) -> Result:
    """Applies a CONF_CHANGE entry. An invalid change has no effect."""
    try:
        change = ConfChange.decode(data)
    except ValueError as error:
        raise CommandError(f"cannot decode a membership change: {error}") from error
    context = membership.ConfContext.decode(change.context)
    state = draft.state
    refused = membership.refusal(
        change,
        context,
        state.members,
        state.removed,
        max_learners=draft.config.max_learners,
    )
    if refused is None:
        member = membership.apply_change(change, context, state.members)
        if member is None:
            _remove_member(draft, change.node_id)
        else:
            _set_member(draft, member)
    return Result(
        context.request_id,
        draft.revision,
        error=refused,
        conf_change=change,
        conf_valid=refused is None,
    )


HANDLERS: Final[dict[int, Handler]] = {
    CommandKind.PUT: _put,
    CommandKind.DELETE_RANGE: _delete_range,
    CommandKind.TXN: _txn,
    CommandKind.COMPACT: _compact,
    CommandKind.LEASE_GRANT: _lease_grant,
    CommandKind.LEASE_REVOKE: _lease_revoke,
    CommandKind.LEASE_EXPIRE: _lease_expire,
    CommandKind.LEASE_CHECKPOINT: _lease_checkpoint,
    CommandKind.ALARM: _alarm,
    CommandKind.MEMBER_ATTRIBUTES: _member_attributes,
    CommandKind.CLUSTER_VERSION: _cluster_version,
    CommandKind.FEATURES: features.enable,
    CommandKind.AUTH_CHANGE: entering.change,
    CommandKind.LOGIN: entering.login,
    CommandKind.BATCH: _batch,
    CommandKind.RESERVE_BATCH: _reserve_batch,
}
