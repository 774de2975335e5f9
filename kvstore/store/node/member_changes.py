"""Carries out membership changes: checks them, proposes them, and waits until they are
applied and known.

The log allows one change at a time. While another one is under way, a new one is offered again
until its time is over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvstore import errors
from kvstore.errors import EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.machine import MEMBER, Member, Result
from kvstore.store.machine.command import CommandKind
from kvstore.store.node.callbacks import Done, awaited
from kvstore.store.node.interfaces import ClusterMember, Proposer, StateReader
from kvstore.store.node.limits import CONF_CHANGE_RETRY_S
from kvstore.store.node.member_calls import PROMOTE, integer_of
from kvstore.store.node.member_checks import Judge, conf_change, learner_ready, member_id_of
from kvstore.store.node.member_news import MemberNews
from raft.types import ConfChange, ConfChangeKind, Role

if TYPE_CHECKING:
    from kvstore.store.node.lifecycle import Running

__all__ = ("MemberChanges",)

_LOG = logging.getLogger(__name__)
_OF_THE_PRESENT: Final = (
    errors.MEMBER_NOT_FOUND,
    errors.MEMBER_NOT_LEARNER,
    errors.NOT_ENOUGH_STARTED,
    errors.PEER_URL_EXISTS,
    errors.TOO_MANY_LEARNERS,
)
"""These refusals follow from who is a member and who has started."""
_LISTS_ALARMS: Final = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET).SerializeToString()
"""This entry changes nothing, and no alarm refuses it."""


class _Member(ClusterMember, StateReader, Proposer, Protocol):
    """The part of `Node` that membership changes use."""

    async def members(self, linearizable: bool) -> list[Member]: ...


class MemberChanges:
    """The changes that the cluster service makes."""

    def __init__(self, node: _Member, running: Running) -> None:
        self._node = node
        self._core = running.core
        self._loop = running.loop
        self._peers = running.peers
        self._transfer = running.transfer
        self.news = MemberNews(node, running)

    async def _approve(self, check: Callable[[Judge], None]) -> None:
        """Raises if something speaks against a change.

        This member may not have heard yet who came and who left. So before it refuses anything for
        that reason, it makes sure that it is up to date.
        """
        node = self._node
        for is_certain in (False, True):
            judge = Judge(
                node.machine.members,
                node.member_id,
                node.clock(),
                self._peers.active_since,
                strict=node.config.strict_reconfig_check,
            )
            try:
                check(judge)
                return
            except EtcdError as error:
                if is_certain or error not in _OF_THE_PRESENT:
                    raise
                detach(error)
            await node.linearize()

    async def add(
        self, peer_urls: tuple[str, ...], is_learner: bool
    ) -> tuple[Member, list[Member]]:
        """Adds a voter or learner."""
        node = self._node
        most = node.config.max_learners
        await self._approve(
            lambda judge: judge.add(peer_urls, learner=is_learner, max_learners=most)
        )
        # The salt is a number that never comes again, so the id of a removed member
        # never does, either.
        member_id = member_id_of(peer_urls, "", str(self._core.proposals.new_id()))
        member = Member(member_id, "", peer_urls, (), is_learner)
        kind = ConfChangeKind.ADD_LEARNER if is_learner else ConfChangeKind.ADD_VOTER
        await self._change(conf_change(kind, member, max_learners=most), member_id)
        _LOG.info("added member %x at %s", member_id, ", ".join(peer_urls))
        return node.machine.members.get(member_id, member), await node.members(False)

    async def remove(self, member_id: int) -> list[Member]:
        """Removes a member."""
        await self._approve(lambda judge: judge.remove(member_id))
        await self._change(conf_change(ConfChangeKind.REMOVE, Member(member_id)), member_id)
        _LOG.info("removed member %x", member_id)
        return await self._node.members(False)

    async def update(self, member_id: int, peer_urls: tuple[str, ...]) -> list[Member]:
        """Changes a member's peer URLs."""
        await self._approve(lambda judge: judge.update(member_id, peer_urls))
        member = Member(member_id, peer_urls=peer_urls)
        await self._change(conf_change(ConfChangeKind.UPDATE, member), member_id)
        return await self._node.members(False)

    async def move_leader(self, target: int, timeout_s: float) -> None:
        """Hands leadership to another voter."""
        node = self._node
        if not node.is_leader:
            raise errors.NOT_LEADER
        member = node.machine.members.get(target)
        if member is None or member.is_learner:
            raise errors.BAD_LEADER_TRANSFEREE
        if target == node.member_id:
            return
        if not await self._transfer(target, timeout_s):
            raise errors.TIMEOUT_LEADER_TRANSFER

    async def promote(self, member_id: int) -> list[Member]:
        """Makes a learner a voter. Only the leader can judge that, so the other members ask it."""
        node = self._node
        if node.is_leader:
            await self.promote_here(member_id)
            return await node.members(False)
        await self._approve(lambda judge: judge.promote(member_id, ready=lambda _learner: True))
        try:
            await node.calls.ask_leader(PROMOTE, member_id)
        except EtcdError as error:
            if error.outcome_known:
                raise
            if error != errors.MEMBER_NOT_LEARNER:
                raise errors.TIMEOUT from None
            # It was a learner a moment ago, so the question that was not answered did arrive.
        return await self._members_with_voter(member_id)

    async def _members_with_voter(self, member_id: int) -> list[Member]:
        """The members, once the promotion of this one is known here, or once that
        has taken too long."""
        node = self._node
        deadline = node.clock() + self._core.timing.request_s
        while node.clock() < deadline:
            member = node.machine.members.get(member_id)
            if member is None or not member.is_learner:
                break
            await asyncio.sleep(CONF_CHANGE_RETRY_S)
        members = await node.members(False)
        return [m._replace(is_learner=False) if m.id == member_id else m for m in members]

    async def promote_here(self, member_id: int) -> None:
        """The leader's part of a promotion."""
        if not self._node.is_leader:
            raise errors.NOT_LEADER
        await self._approve(lambda judge: judge.promote(member_id, ready=self._in_sync))
        change = conf_change(ConfChangeKind.ADD_VOTER, Member(member_id), promote=True)
        await self._change(change, member_id)
        _LOG.info("promoted member %x", member_id)

    def _in_sync(self, member_id: int) -> bool:
        raft = self._core.raft
        progress = raft.progress()
        learner = progress.get(member_id)
        return learner is not None and learner_ready(learner[0], raft.last_index)

    async def _change(self, build: Callable[[int], ConfChange], member_id: int) -> None:
        """Offers a change until it is taken and applied, and waits until a majority knows it."""
        deadline = self._node.clock() + self._core.timing.request_s

        def offer(done: Done[Result]) -> None:
            self._offer(build, done)

        while True:
            try:
                await awaited(offer)
                break
            except EtcdError as error:
                if error != errors.PROPOSAL_DROPPED:
                    raise
                detach(error)
            if self._node.clock() > deadline:
                raise errors.TIMEOUT
            await asyncio.sleep(CONF_CHANGE_RETRY_S)
        await self.news.spread(member_id, deadline)

    def _offer(self, build: Callable[[int], ConfChange], done: Done[Result]) -> None:
        """Proposes a change. Raises PROPOSAL_DROPPED if the change is in no log and never will be.

        If a follower asks for a change at a bad moment, such as while another one is under way,
        the leader drops it without a word. But it takes the proposals of one follower in order,
        or not at all. So once an entry that was sent later has come back, a change that has not
        come back never will.
        """
        core = self._core
        request_id = 0

        def built(number: int) -> ConfChange:
            nonlocal request_id
            request_id = number
            return build(number)

        def came_back(result: Result | None, _error: EtcdError | None) -> None:
            missed = None if result is None else core.proposals.settle(request_id)
            if missed is not None:
                missed.done(None, errors.PROPOSAL_DROPPED)

        if not core.change_membership(built, done):
            done(None, errors.PROPOSAL_DROPPED)
            return
        if core.raft.role is not Role.LEADER:
            self._node.write(CommandKind.ALARM, _LISTS_ALARMS, came_back, MEMBER)
        self._loop.wake()

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """The questions that other members may ask about members."""

        async def promote(question: Any) -> Any:
            await self.promote_here(integer_of(question))

        return {PROMOTE: promote, **self.news.answer_table()}
