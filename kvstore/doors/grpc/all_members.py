"""Cluster-wide barriers that let an API gateway command wait for every member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import Code, EtcdError, detach

if TYPE_CHECKING:
    from kvstore.store.node.node import Node

__all__ = ("AllMembers",)

_HEARD: Final = "gateway_heard"
_COUNTED: Final = "gateway_counted"
_ANSWER_S: Final = 1.0
"""Timeout for another member's response."""
_PAUSE_S: Final = 0.005


class AllMembers:
    """Sends barrier requests to the other members and serves theirs."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.write_usage: Callable[[], Awaitable[None]] | None = None
        """Flushes the usage counters to the store. Set by the quota service."""
        node.answer(_HEARD, self._hear)
        node.answer(_COUNTED, self._count)

    async def heard(self, revision: int) -> list[int]:
        """Waits until every member has applied `revision`. Returns the IDs of members that did not
        confirm in time."""
        return await self._ask(_HEARD, revision)

    async def counted(self) -> list[int]:
        """Waits until every member has flushed its usage counters. Returns the IDs of members that
        did not confirm."""
        silent = await self._ask(_COUNTED, 0)
        try:
            async with asyncio.timeout(_ANSWER_S):
                await self._count(0)
        except (EtcdError, TimeoutError):
            silent.append(self._node.member_id)
        return silent

    async def _ask(self, method: str, question: int) -> list[int]:
        members = self._node.remote_members
        answers = await asyncio.gather(*(self._answers(each, method, question) for each in members))
        return [member for member, done in zip(members, answers, strict=True) if not done]

    async def _answers(self, member: int, method: str, question: int) -> bool:
        try:
            return await self._node.calls.ask(member, method, question, _ANSWER_S) is True
        except EtcdError as error:
            detach(error)
            return False

    async def _hear(self, revision: Any) -> bool:
        if type(revision) is not int:
            raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from another member")
        end = self._node.clock() + _ANSWER_S
        while self._node.revision < revision:
            if self._node.clock() > end:
                return False
            await asyncio.sleep(_PAUSE_S)
        return True

    async def _count(self, _question: Any) -> bool:
        if self.write_usage is not None:
            await self.write_usage()
        return True
