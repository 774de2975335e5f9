"""Cluster members in the state machine, and the validation of membership changes.

Before proposing a change, the node checks that it is *safe*: enough members are started, connected
and in sync. When the change is applied, this module checks that it is *valid*. It uses only
replicated state, so all members reach the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

import msgpack

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.store.statemachine.command import CommandError
from raft.types import ConfChange, ConfChangeKind, ConfState


class MemberRecord(NamedTuple):
    """A cluster member. `name` and `client_urls` are empty until its first start."""

    id: int
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False


class ConfContext(NamedTuple):
    """The contents of `ConfChange.context`, which is opaque to Raft."""

    request_id: int
    member: MemberRecord
    promote: bool = False
    """For ADD_VOTER: whether this promotes an existing learner."""
    max_learners: int = 0
    """For ADD_LEARNER: the learner limit of the member that received the request, so that all
    members apply the same limit. 0 in logs from early versions, which omit it."""

    def encode(self) -> bytes:
        """Returns the bytes for `ConfChange.context`.

        `max_learners` is stored in the slot of `promote`, which no version reads for a new learner.
        """
        flag_or_limit = (
            self.max_learners if self.member.is_learner and self.max_learners else self.promote
        )
        packed: bytes = msgpack.packb([self.request_id, flag_or_limit, list(self.member)])
        return packed

    @classmethod
    def decode(cls, context: bytes) -> ConfContext:
        """Parses the output of `encode`. Raises CommandError if it is invalid."""
        try:
            request_id, flag_or_limit, member = msgpack.unpackb(context)
            if type(flag_or_limit) is int:
                return cls(request_id, _member(member), max_learners=flag_or_limit)
            return cls(request_id, _member(member), bool(flag_or_limit))
        except (ValueError, TypeError) as error:
            raise CommandError(
                f"cannot decode the context of a membership change: {error}"
            ) from error


def pack_member(member: MemberRecord) -> bytes:
    """Encodes a member's record for the `members` table."""
    packed: bytes = msgpack.packb(list(member))
    return packed


def unpack_member(record: bytes) -> MemberRecord:
    """Decodes the output of `pack_member`."""
    return _member(msgpack.unpackb(record))


def _member(fields: list) -> MemberRecord:  # type: ignore[type-arg]
    number, name, peer_urls, client_urls, is_learner = fields
    return MemberRecord(number, name, tuple(peer_urls), tuple(client_urls), bool(is_learner))


def conf_state(members: Iterable[MemberRecord]) -> ConfState:
    """Returns the Raft configuration of voters and learners."""
    voters: list[int] = []
    learners: list[int] = []
    for member in members:
        (learners if member.is_learner else voters).append(member.id)
    return ConfState(tuple(sorted(voters)), tuple(sorted(learners)))


def change_error(
    change: ConfChange,
    context: ConfContext,
    members: Mapping[int, MemberRecord],
    removed: Set[int],
    *,
    max_learners: int,
) -> EtcdError | None:
    """Returns the error that invalidates a committed change, or None if it is valid.

    `max_learners` applies if the change does not carry its own limit.
    """
    existing = members.get(change.node_id)
    if change.node_id in removed:
        return errors.MEMBER_NOT_FOUND

    # Promote a learner to a voter.
    if change.kind == ConfChangeKind.ADD_VOTER and context.promote:
        if existing is None:
            return errors.MEMBER_NOT_FOUND
        return None if existing.is_learner else errors.MEMBER_NOT_LEARNER

    # Add a new member.
    if change.kind in (ConfChangeKind.ADD_VOTER, ConfChangeKind.ADD_LEARNER):
        if existing is not None:
            return errors.MEMBER_EXISTS
        if _urls_taken(change.node_id, context.member, members):
            return errors.PEER_URL_EXISTS
        learners = sum(member.is_learner for member in members.values())
        limit = context.max_learners or max_learners
        if change.kind == ConfChangeKind.ADD_LEARNER and learners >= limit:
            return errors.TOO_MANY_LEARNERS
        return None

    # Remove a member or update its addresses.
    if existing is None:
        return errors.MEMBER_NOT_FOUND
    if change.kind == ConfChangeKind.REMOVE:
        voters = conf_state(members.values()).voters
        # Without a voter, the cluster could never commit again.
        return errors.NOT_ENOUGH_STARTED if voters == (change.node_id,) else None
    taken = _urls_taken(change.node_id, context.member, members)
    return errors.PEER_URL_EXISTS if taken else None


def _urls_taken(node_id: int, candidate: MemberRecord, members: Mapping[int, MemberRecord]) -> bool:
    return any(
        url in member.peer_urls
        for member in members.values()
        if member.id != node_id
        for url in candidate.peer_urls
    )


def apply_change(
    change: ConfChange, context: ConfContext, members: Mapping[int, MemberRecord]
) -> MemberRecord | None:
    """Returns the affected member after a valid change, or None if it was removed."""
    existing = members.get(change.node_id)
    match change.kind:
        case ConfChangeKind.REMOVE:
            return None
        case ConfChangeKind.ADD_VOTER if context.promote and existing is not None:
            return existing._replace(is_learner=False)
        case ConfChangeKind.UPDATE if existing is not None:
            return existing._replace(peer_urls=context.member.peer_urls)
        case _:
            learner = change.kind == ConfChangeKind.ADD_LEARNER
            return context.member._replace(id=change.node_id, is_learner=learner)
