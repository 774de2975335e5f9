"""Cluster-wide barriers that let a command wait for every member."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.tasks import poll_until
from kvstore.errors import Code, EtcdError

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


APPLIED_METHOD: Final = "gateway_heard"
"""The peer RPC that returns whether a member has applied a revision."""
_CATCH_UP_METHOD: Final = "catch_up"
RESPONSE_TIMEOUT_S: Final = 1.0
"""Timeout for another member's response."""
_POLL_INTERVAL_S: Final = 0.005


class MemberBarrier:
    """Sends barrier requests to the other members and serves theirs."""

    def __init__(self, member: Member, *, serving: bool = True) -> None:
        """One barrier per member must be `serving`."""
        self._member = member
        if serving:
            member.cluster.register_rpc(APPLIED_METHOD, self._handle_applied)
            member.cluster.register_rpc(_CATCH_UP_METHOD, lambda _request: member.users.catch_up())

    async def wait_applied(self, revision: int) -> list[int]:
        """Waits until every member has applied `revision`. Returns the IDs of members that did not
        confirm in time."""
        return await self._broadcast(APPLIED_METHOD, revision)

    async def catch_up(self) -> None:
        """Waits until every member that responds in time has applied all acknowledged entries."""
        await self._broadcast(_CATCH_UP_METHOD, 0)

    async def _broadcast(self, method: str, request: int) -> list[int]:
        """Calls a peer RPC on the other members. Returns the IDs of those that did not return
        True in time."""
        members = self._member.cluster.remote_members
        responses = await asyncio.gather(
            *(
                self._member.peer_rpc.try_call(each, method, request, RESPONSE_TIMEOUT_S)
                for each in members
            )
        )
        return [member for member, done in zip(members, responses, strict=True) if done is not True]

    async def _handle_applied(self, revision: Any) -> bool:
        if type(revision) is not int:
            raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from another member")
        return await poll_until(
            lambda: self._member.revision >= revision, _POLL_INTERVAL_S, RESPONSE_TIMEOUT_S
        )
