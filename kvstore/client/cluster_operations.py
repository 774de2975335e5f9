"""Membership and maintenance operations. `kvstore.client.operations` re-exports them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvstore.client import lazy
from kvstore.client.call import Effect, Unary
from kvstore.client.enums import AlarmType
from kvstore.client.limits import LONG_TIMEOUT_S
from kvstore.pb import rpc_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client import values
    from kvstore.client.values import AlarmsResult, HashResult, MembersResult, Status
else:
    values = lazy.LazyModule("kvstore.client.values")

__all__ = (
    "alarm",
    "alarms",
    "defragment",
    "hash_kv",
    "member_add",
    "member_list",
    "member_promote",
    "member_remove",
    "member_update",
    "move_leader_at",
    "status",
)


def member_list(
    *, linearizable: bool = True, timeout: float | None = None, endpoint: str = ""
) -> Unary[MembersResult]:
    """Lists the members of the cluster.

    Args:
        linearizable: If false, return one member's local view, which works without a quorum.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The members.
    """
    request = pb.MemberListRequest(linearizable=linearizable)
    return Unary.of(request, Effect.READ, _members, timeout, endpoint)


def member_add(
    peer_urls: Sequence[str], *, is_learner: bool = False, timeout: float | None = None
) -> Unary[MembersResult]:
    """Adds a member to the cluster.

    Args:
        peer_urls: Peer URLs of the new member.
        is_learner: Add the member as a non-voting learner.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The new membership. Its `member` field is the added member.
    """
    request = pb.MemberAddRequest(peerURLs=peer_urls, isLearner=is_learner)
    return Unary.of(
        request,
        Effect.WRITE,
        lambda m: values.MembersResult(
            values.header(m.header),
            tuple(map(values.member, m.members)),
            values.member(m.member),
        ),
        timeout,
    )


def member_remove(member_id: int, *, timeout: float | None = None) -> Unary[MembersResult]:
    """Removes a member permanently. Its ID is never reused.

    Args:
        member_id: ID of the member.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The new membership.

    Raises:
        MemberNotFoundError: The member does not exist.
    """
    request = pb.MemberRemoveRequest(ID=member_id)
    return Unary.of(request, Effect.WRITE, _members, timeout)


def member_update(
    member_id: int, peer_urls: Sequence[str], *, timeout: float | None = None
) -> Unary[MembersResult]:
    """Changes a member's peer URLs.

    Args:
        member_id: ID of the member.
        peer_urls: The new peer URLs.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The new membership.

    Raises:
        MemberNotFoundError: The member does not exist.
    """
    request = pb.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
    return Unary.of(request, Effect.WRITE, _members, timeout)


def member_promote(member_id: int, *, timeout: float | None = None) -> Unary[MembersResult]:
    """Promotes a learner to a voting member.

    Args:
        member_id: ID of the learner.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The new membership.

    Raises:
        MemberNotFoundError: The member does not exist.
        PreconditionError: The member is not a learner, or has not caught up with the leader.
    """
    request = pb.MemberPromoteRequest(ID=member_id)
    return Unary.of(request, Effect.WRITE, _members, timeout)


def status(*, endpoint: str = "", timeout: float | None = None) -> Unary[Status]:
    """Reads the status of one member.

    Args:
        endpoint: Send the request only to this endpoint, without failover.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The member's version, database size and Raft state.
    """
    return Unary.of(
        pb.StatusRequest(),
        Effect.READ,
        lambda m: _status(endpoint, m),
        timeout,
        endpoint,
    )


def alarms(
    *, type: AlarmType = AlarmType.NONE, timeout: float | None = None, endpoint: str = ""
) -> Unary[AlarmsResult]:
    """Lists the active alarms.

    Args:
        type: Alarm type to list, or `AlarmType.NONE` for all types.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The alarms.
    """
    return _alarm(pb.AlarmRequest.GET, 0, type, timeout, endpoint)


def alarm(
    member_id: int,
    type: AlarmType,
    *,
    active: bool,
    timeout: float | None = None,
) -> Unary[AlarmsResult]:
    """Activates or clears one alarm.

    Args:
        member_id: ID of the member that the alarm belongs to.
        type: Alarm type.
        active: True to activate the alarm, False to clear it.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The affected alarms.
    """
    action = pb.AlarmRequest.ACTIVATE if active else pb.AlarmRequest.DEACTIVATE
    return _alarm(action, member_id, type, timeout, "")


def defragment(*, endpoint: str = "", timeout: float | None = None) -> Unary[None]:
    """Rewrites one member's database to release unused space. This blocks the member.

    Args:
        endpoint: Member to defragment. Defaults to the current endpoint.
        timeout: Timeout in seconds. Defaults to the client's timeout, but at least 60.
    """
    return Unary.of(
        pb.DefragmentRequest(),
        Effect.WRITE,
        lambda _response: None,
        timeout,
        endpoint,
        LONG_TIMEOUT_S,
    )


def hash_kv(
    *, revision: int = 0, endpoint: str = "", timeout: float | None = None
) -> Unary[HashResult]:
    """Computes a hash of one member's key-value history.

    Args:
        revision: Last revision to include, or 0 for the latest.
        endpoint: Send the request only to this endpoint, without failover.
        timeout: Timeout in seconds. Defaults to the client's timeout, but at least 60.

    Returns:
        The hash and the range of revisions that it covers.

    Raises:
        CompactedError: `revision` has been compacted.
        FutureRevisionError: `revision` does not exist yet.
    """
    return Unary.of(
        pb.HashKVRequest(revision=revision),
        Effect.READ,
        lambda m: values.HashResult(
            values.header(m.header), m.hash, m.compact_revision, m.hash_revision
        ),
        timeout,
        endpoint,
        LONG_TIMEOUT_S,
    )


def move_leader_at(endpoint: str, target_id: int, *, timeout: float | None = None) -> Unary[None]:
    """Transfers leadership from the leader at `endpoint` to the member `target_id`."""
    return Unary.of(
        pb.MoveLeaderRequest(targetID=target_id),
        Effect.WRITE,
        lambda _response: None,
        timeout,
        endpoint,
    )


def _members(message: Any) -> MembersResult:
    return values.MembersResult(
        values.header(message.header), tuple(map(values.member, message.members))
    )


def _alarm(
    action: pb.AlarmRequest.AlarmAction,
    member_id: int,
    type: AlarmType,
    timeout: float | None,
    endpoint: str,
) -> Unary[AlarmsResult]:
    request = pb.AlarmRequest(
        action=action,
        memberID=member_id,
        alarm=int(type),  # type: ignore[arg-type]  # the stubs accept only protobuf's enum
    )
    return Unary.of(
        request,
        Effect.READ if action == pb.AlarmRequest.GET else Effect.WRITE,
        lambda m: values.AlarmsResult(
            values.header(m.header),
            tuple(values.Alarm(each.memberID, AlarmType(each.alarm)) for each in m.alarms),
        ),
        timeout,
        endpoint,
    )


def _status(endpoint: str, message: Any) -> Status:
    return values.Status(
        endpoint=endpoint,
        header=values.header(message.header),
        version=message.version,
        storage_version=message.storageVersion,
        db_size_bytes=message.dbSize,
        db_in_use_bytes=message.dbSizeInUse,
        db_quota_bytes=message.dbSizeQuota,
        leader=message.leader,
        raft_index=message.raftIndex,
        raft_applied_index=message.raftAppliedIndex,
        raft_term=message.raftTerm,
        is_learner=message.isLearner,
        errors=tuple(message.errors),
    )
