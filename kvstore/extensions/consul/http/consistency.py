"""Consul's consistency modes: a read is current or fails, unless it accepts stale data.

A read that needs the leader waits for a read round, which outlasts an ordinary election, and fails
after the request timeout.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError, detach
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.frontends.http.wait import Subscribe, Unsubscribe, Wait, Wake

if TYPE_CHECKING:
    from kvstore.api.member import MemberApi

NO_CLUSTER_LEADER: Final = "No cluster leader"
"""Consul's error for a read without a leader, which clients recognize."""


def may_be_stale(member: MemberApi, max_stale_s: float) -> bool:
    """Returns whether a read with this `ConsulRequest.max_stale_s` may skip the leader now."""
    return max_stale_s > 0 and member.out_of_contact_s <= max_stale_s


async def confirm_read(context: ExtensionContext, req: ConsulRequest) -> None:
    """Waits until the member's state is as current as the request demands. Raises EtcdError."""
    if not may_be_stale(context.member, req.max_stale_s):
        await context.store.linearize()


class BlockedReads:
    """Fails the blocking queries of a member that cannot keep up with a leader.

    Their clients would otherwise take the silence to mean that nothing has changed, and stay with
    this member for their whole wait time.
    """

    def __init__(self, context: ExtensionContext) -> None:
        self._member = context.member
        self._store = context.store
        self._blocked: dict[Wake, float] = {}
        """The function that ends each wait, and the `max_stale_s` of its queries."""

    def guard(self, wait: Wait, max_stale_s: float) -> Wait:
        """Returns a wait that also ends, with an error, if a probe fails."""
        subscribe = partial(self._subscribe, wait.subscribe, max_stale_s)
        return Wait(subscribe, wait.draw_timeout_s, wait.is_shared, wait.barrier)

    def _subscribe(self, subscribe: Subscribe, max_stale_s: float, wake: Wake) -> Unsubscribe:
        self._blocked[wake] = max_stale_s
        return partial(self._unsubscribe, subscribe(wake), wake)

    def _unsubscribe(self, unsubscribe: Unsubscribe, wake: Wake) -> None:
        del self._blocked[wake]
        unsubscribe()

    async def run(self) -> None:
        """Probes the leader once per election timeout while queries are blocked."""
        while True:
            await asyncio.sleep(self._member.election_s)
            try:
                if self._blocked:
                    await self._store.linearize()
            except EtcdError as error:
                detach(error)
                for wake, max_stale_s in self._blocked.items():
                    if not may_be_stale(self._member, max_stale_s):
                        wake(error)
