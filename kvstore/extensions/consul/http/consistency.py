"""Consul's consistency modes: a read is current or fails, unless it accepts stale data.

A read that needs the leader waits for a read round, which outlasts an ordinary election, and fails
after the request timeout.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvstore.errors import EtcdError, detach
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, Handler
from kvstore.store.member.interface import Member

NO_CLUSTER_LEADER: Final = "No cluster leader"
"""Consul's error for a read without a leader, which clients recognize."""


def may_be_stale(member: Member, max_stale_s: float) -> bool:
    """Returns whether a read with this `ConsulRequest.max_stale_s` may skip the leader now."""
    return max_stale_s > 0 and member.cluster.out_of_contact_s <= max_stale_s


async def confirm_read(member: Member, req: ConsulRequest) -> None:
    """Waits until the member's state is as current as the request demands. Raises EtcdError."""
    if not may_be_stale(member, req.max_stale_s):
        await member.linearize()


class BlockedReads:
    """Fails the blocking queries of a member that cannot keep up with a leader.

    Their clients would otherwise take the silence to mean that nothing has changed, and stay with
    this member for their whole wait time.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._blocked: dict[asyncio.Timeout, float] = {}
        """The timeout that interrupts each query, and the query's `max_stale_s`."""
        self._failure: EtcdError | None = None
        """The error of the last probe, if it has failed."""

    async def serve(self, handler: Handler, req: ConsulRequest) -> ConsulResult:
        """Runs the handler of a blocking query. Raises EtcdError if a probe fails meanwhile."""
        interruption = asyncio.timeout(None)
        try:
            async with interruption:
                self._blocked[interruption] = req.max_stale_s
                if self._failure is not None:
                    # Otherwise, queries that share a wait would fail one by one, a probe apart.
                    await confirm_read(self._member, req)
                return await handler(req)
        except TimeoutError:
            if not interruption.expired() or (failure := self._failure) is None:
                raise
            raise EtcdError(failure.code, failure.message) from None
        finally:
            self._blocked.pop(interruption, None)

    async def run(self) -> None:
        """Probes the leader once per election timeout while queries are blocked."""
        while True:
            await asyncio.sleep(self._member.cluster.timing.election_s)
            try:
                if self._blocked:
                    await self._member.linearize()
            except EtcdError as error:
                detach(error)
                self._failure = error
                self._interrupt()
            else:
                self._failure = None

    def _interrupt(self) -> None:
        now = asyncio.get_running_loop().time()
        for interruption, max_stale_s in list(self._blocked.items()):
            if not may_be_stale(self._member, max_stale_s):
                del self._blocked[interruption]
                interruption.reschedule(now)
