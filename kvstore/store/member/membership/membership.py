"""`Member.cluster`: lists the members, and validates, proposes and propagates changes to them.

Raft allows only one change at a time. While another is in progress, a new change is retried until
it times out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvstore import errors
from kvstore.base.network.peer_policy import describe_unprotected
from kvstore.errors import Code, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.limits import CONF_CHANGE_RETRY_S
from kvstore.store.member.membership.propagation import MembershipPropagation
from kvstore.store.member.membership.validator import (
    MembershipValidator,
    conf_change,
    learner_ready,
    member_id_of,
)
from kvstore.store.member.peer_rpc import PROMOTE, Handler, integer_of
from kvstore.store.member.roles import WritingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.member.users import Users
from kvstore.store.statemachine import MEMBER, ApplyResult, MemberRecord, Principal
from kvstore.store.statemachine.command import CommandKind
from raft.types import ConfChange, ConfChangeKind, Role

_LOG = logging.getLogger(__name__)
_STALE_VIEW_ERRORS: Final = (
    errors.MEMBER_NOT_FOUND,
    errors.MEMBER_NOT_LEARNER,
    errors.NOT_ENOUGH_STARTED,
    errors.PEER_URL_EXISTS,
    errors.TOO_MANY_LEARNERS,
)
"""The errors that depend on the current membership, which this member may see late."""
_LISTS_ALARMS: Final = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET).SerializeToString()
"""A no-op entry that is accepted even while an alarm is active."""


class Membership:
    """The cluster as this member sees it, and the operations of the Cluster service."""

    def __init__(self, member: WritingMember, runtime: MemberRuntime, users: Users) -> None:
        self._member, self._users = member, users
        self._runtime, self._core = runtime, runtime.core
        self.id, self.timing = runtime.cluster_id, runtime.timing
        self._lease_s = runtime.timing.confirmed_s
        self.propagation = MembershipPropagation(member, runtime)
        self.register_rpc(PROMOTE, lambda request: self.promote_on_leader(integer_of(request)))

    def register_rpc(self, method: str, handler: Handler) -> None:
        """Registers the handler of a peer RPC."""
        self._runtime.register_rpc(method, handler)

    def reject_leaderless_writes(self) -> None:
        """Rejects the writes that are waiting for a leader, so that clients can fail over."""
        self._core.reject_leaderless_writes()

    @property
    def is_learner(self) -> bool:
        member = self._core.applier.machine.members.get(self._member.member_id)
        return member is not None and member.is_learner

    @property
    def joined(self) -> bool:
        """Whether this member's state includes its own membership.

        False only for an added member that has not caught up with the entry that added it.
        """
        return self._member.member_id in self._core.applier.machine.members

    @property
    def remote_members(self) -> list[int]:
        """The sorted IDs of all other members."""
        return sorted(self._core.applier.machine.members.keys() - {self._member.member_id})

    @property
    def connected_members(self) -> list[int]:
        """The IDs of the other members that are connected."""
        return self._runtime.connected_members

    @property
    def recently_lost_leader(self) -> bool:
        """Whether this member lost its leader less than an election timeout ago."""
        lost_at = self._core.leader_lost_at
        return (
            lost_at is not None
            and self._core.clock() - lost_at < self._member.config.election_ms / 1000
        )

    @property
    def is_isolated(self) -> bool:
        """Whether this member has had no leader, or no connection to it, for an election timeout.

        A member that only receives its leader's heartbeats is isolated too: it applies no entries.
        """
        detector = self._core.lost_leader
        isolated_ms = detector.isolated_ticks * self._member.config.heartbeat_ms
        return isolated_ms >= self._member.config.election_ms and not detector.in_contact()

    @property
    def out_of_contact_s(self) -> float:
        """For how long this member has had no connection to a leader. Infinite before the first."""
        detector = self._core.lost_leader
        return 0.0 if detector.in_contact() else detector.isolated_ticks * self.timing.tick_s

    def has_leader_lease(self) -> bool:
        """Returns whether this member is the leader, has applied all committed entries, and was
        confirmed too recently for another leader to exist. Unlike a read round, this trusts the
        members' clocks to run at similar rates."""
        core = self._core
        if not self.caught_up_term() or core.raft.sent_timeout_now:
            return False
        return len(core.applier.machine.members) == 1 or core.rounds.confirmed_within(
            self._lease_s, core.clock()
        )

    def caught_up_term(self) -> int:
        """Returns the term if this member is the leader and has applied all committed entries,
        including one of its own term. Otherwise returns 0."""
        if not self._core.is_leader or self._runtime.disk_monitor.fenced:
            return 0
        raft = self._core.raft
        commit = raft.commit_index
        return (
            raft.term if raft.applied_index == commit and raft.term_at(commit) == raft.term else 0
        )

    async def members(self, linearizable: bool) -> list[MemberRecord]:
        """Returns all members, sorted by ID."""
        if linearizable:
            await self._member.linearize()
        return sorted(self._member.machine.members.values())

    async def _validate(self, check: Callable[[MembershipValidator], None]) -> None:
        """Raises EtcdError if `check` rejects a change.

        This member's view of the membership may be stale, so it repeats the check after a
        linearizable read before it returns an error that depends on that view.
        """
        member = self._member
        for is_certain in (False, True):
            validator = MembershipValidator(
                member.machine.members,
                member.member_id,
                member.clock(),
                self._healthy_since,
                strict=member.config.strict_reconfig_check,
            )
            try:
                check(validator)
                return
            except EtcdError as error:
                if is_certain or error not in _STALE_VIEW_ERRORS:
                    raise
                detach(error)
            await member.linearize()

    def _healthy_since(self, member_id: int) -> float | None:
        """A member that is under repair or has a stalled disk counts as one that is down."""
        is_able = not self._runtime.disk_monitor.is_unable(member_id)
        return self._runtime.peers.active_since(member_id) if is_able else None

    async def _authorize(self, principal: Principal | None) -> None:
        """Raises EtcdError unless the client is an administrator. Propose immediately afterwards.

        A membership change carries no principal, so nothing checks it when it is applied.
        """
        if principal is MEMBER:
            return
        users = self._users
        # A leader that has applied its whole log has the state that its next entry will follow.
        if not (self._member.is_leader and users.applied_index == users.last_index):
            await self._member.linearize()
        users.permit_admin(principal)

    async def _check_protected(self, urls: Sequence[str], principal: Principal | None) -> None:
        """Raises EtcdError if a process at these URLs could bypass clients' credentials."""
        if unprotected := self._member.config.peer_policy.unprotected(urls):
            # This also catches up, because authentication may have just been enabled.
            await self._authorize(principal)
            if self._member.config.requires_client_certificates or self._users.state.enabled:
                raise EtcdError(
                    Code.FAILED_PRECONDITION,
                    "kvstore: this cluster requires credentials from its clients, but "
                    f"{describe_unprotected(unprotected)}",
                )

    async def add(
        self, urls: Sequence[str], is_learner: bool, principal: Principal | None = MEMBER
    ) -> tuple[MemberRecord, list[MemberRecord]]:
        """Adds a voter or learner that has not started yet. Returns it and the new member list."""
        member, peer_urls = self._member, tuple(urls)
        max_learners = member.config.max_learners
        await self._validate(
            lambda validator: validator.add(
                peer_urls, learner=is_learner, max_learners=max_learners
            )
        )
        await self._check_protected(peer_urls, principal)
        # The salt is unique, so the ID of a removed member is never reused.
        member_id = member_id_of(peer_urls, "", str(self._core.proposals.new_id()))
        record = MemberRecord(member_id, "", peer_urls, (), is_learner)
        kind = ConfChangeKind.ADD_LEARNER if is_learner else ConfChangeKind.ADD_VOTER
        await self._change(
            conf_change(kind, record, max_learners=max_learners), member_id, principal
        )
        _LOG.info("added member %x at %s", member_id, ", ".join(peer_urls))
        return member.machine.members.get(member_id, record), await self.members(False)

    async def remove(
        self, member_id: int, principal: Principal | None = MEMBER
    ) -> list[MemberRecord]:
        """Removes a member permanently. Its ID cannot be reused."""
        await self._validate(lambda validator: validator.remove(member_id))
        await self._change(
            conf_change(ConfChangeKind.REMOVE, MemberRecord(member_id)), member_id, principal
        )
        _LOG.info("removed member %x", member_id)
        return await self.members(False)

    async def update(
        self, member_id: int, urls: Sequence[str], principal: Principal | None = MEMBER
    ) -> list[MemberRecord]:
        """Changes a member's peer URLs."""
        peer_urls = tuple(urls)
        await self._validate(lambda validator: validator.update(member_id, peer_urls))
        await self._check_protected(peer_urls, principal)
        member = MemberRecord(member_id, peer_urls=peer_urls)
        await self._change(conf_change(ConfChangeKind.UPDATE, member), member_id, principal)
        return await self.members(False)

    async def move_leader(
        self, target: int, timeout_s: float, principal: Principal | None = MEMBER
    ) -> None:
        """Transfers leadership to another voter. Leader only."""
        member = self._member
        if not member.is_leader:
            raise errors.NOT_LEADER
        record = member.machine.members.get(target)
        if record is None or record.is_learner:
            raise errors.BAD_LEADER_TRANSFEREE
        if target == member.member_id:
            return
        if principal is not MEMBER:
            # A leader with a stalled disk cannot catch up, but must still be able to step down.
            await self._users.try_catch_up()
            self._users.permit_admin(principal)
        if not await self._runtime.transfer(target, timeout_s):
            raise errors.TIMEOUT_LEADER_TRANSFER

    async def promote(
        self, member_id: int, principal: Principal | None = MEMBER
    ) -> list[MemberRecord]:
        """Promotes a learner to a voter. Followers forward the request to the leader."""
        member = self._member
        if member.is_leader:
            await self.promote_on_leader(member_id, principal)
            return await self.members(False)
        await self._validate(
            lambda validator: validator.promote(member_id, ready=lambda _learner: True)
        )
        await self._authorize(principal)
        try:
            await member.peer_rpc.call_leader(PROMOTE, member_id)
        except EtcdError as error:
            if error.outcome_known:
                raise
            if error != errors.MEMBER_NOT_LEARNER and not await self._is_voter(member_id):
                raise errors.TIMEOUT from None
            # It was a learner a moment ago, so an earlier attempt without a response succeeded.
        return await self._members_with_voter(member_id)

    async def _is_voter(self, member_id: int) -> bool:
        """A new leader can reject a retry because it has not applied the first attempt yet."""
        try:
            members = await self.members(True)
        except EtcdError as error:
            detach(error)
            return False
        return any(each.id == member_id and not each.is_learner for each in members)

    async def _members_with_voter(self, member_id: int) -> list[MemberRecord]:
        """Returns the members after waiting, with a timeout, for the promotion to be applied."""
        member = self._member
        deadline = member.clock() + self.timing.request_s
        while member.clock() < deadline:
            record = member.machine.members.get(member_id)
            if record is None or not record.is_learner:
                break
            await asyncio.sleep(CONF_CHANGE_RETRY_S)
        members = await self.members(False)
        return [m._replace(is_learner=False) if m.id == member_id else m for m in members]

    async def promote_on_leader(self, member_id: int, principal: Principal | None = MEMBER) -> None:
        """Performs a promotion on the leader."""
        if not self._member.is_leader:
            raise errors.NOT_LEADER
        await self._validate(lambda validator: validator.promote(member_id, ready=self._in_sync))
        change = conf_change(ConfChangeKind.ADD_VOTER, MemberRecord(member_id), promote=True)
        await self._change(change, member_id, principal)
        _LOG.info("promoted member %x", member_id)

    def _in_sync(self, member_id: int) -> bool:
        raft = self._core.raft
        progress = raft.progress()
        learner = progress.get(member_id)
        return learner is not None and learner_ready(learner[0], raft.last_index)

    async def _change(
        self, build: Callable[[int], ConfChange], member_id: int, principal: Principal | None
    ) -> None:
        """Proposes a change until it is applied, and waits until a majority has persisted it."""
        deadline = self._member.clock() + self.timing.request_s
        while True:
            await self._authorize(principal)
            try:
                await awaited(partial(self._propose, build))
                break
            except EtcdError as error:
                if error != errors.PROPOSAL_DROPPED:
                    raise
                detach(error)
            if self._member.clock() > deadline:
                raise errors.TIMEOUT
            await asyncio.sleep(CONF_CHANGE_RETRY_S)
        await self.propagation.wait_for_majority(member_id, deadline)

    def _propose(self, build: Callable[[int], ConfChange], done: Done[ApplyResult]) -> None:
        """Proposes a change. `done` receives PROPOSAL_DROPPED if the change is certain to be lost.

        The leader silently drops a forwarded change that it cannot accept, for example while
        another is in progress. It processes a follower's proposals in order, however, so the change
        is followed by a no-op entry: if that is applied first, the change was dropped.
        """
        core = self._core
        request_id = 0

        def built(number: int) -> ConfChange:
            nonlocal request_id
            request_id = number
            return build(number)

        def on_barrier_applied(result: ApplyResult | None, _error: EtcdError | None) -> None:
            dropped = None if result is None else core.proposals.settle(request_id)
            if dropped is not None:
                dropped.done(None, errors.PROPOSAL_DROPPED)

        if not core.change_membership(built, done):
            done(None, errors.PROPOSAL_DROPPED)
            return
        if core.raft.role is not Role.LEADER:
            self._member.write(CommandKind.ALARM, _LISTS_ALARMS, on_barrier_applied, MEMBER)
        self._runtime.loop.wake()
