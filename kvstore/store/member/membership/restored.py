"""What a member does when it first starts from a restored backup.

It joins the cluster's incarnation (see `kvstore.store.statemachine.incarnation`), and does not
publish its client URLs or serve clients before that.

A restore also ends the sessions of the former cluster. A lock that is in the backup stays until its
lease expires, and its holder learns of that at its next renewal. A lock that was acquired after the
backup is simply missing, although its holder is still working. Every lock needs a new session,
however, so the cluster delays those until the former holders have had time to try a renewal. The
same applies after --force-new-cluster.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from kvstore.base.backoff import Backoff
from kvstore.base.tasks import poll_until
from kvstore.store.member.limits import PUBLISH_RETRY_S
from kvstore.store.member.roles import WritingMember
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.incarnation import join_payload

_LOG = logging.getLogger(__name__)

SESSION_DELAY_S: Final = 15.0
"""How long a restored cluster delays new sessions. This is also Consul's default lock delay."""
_POLL_S: Final = 0.02


class RestoredStart:
    """`Member.restored`. It does nothing in a cluster that was never restored."""

    def __init__(
        self,
        member: WritingMember,
        directory_id: int,
        update_peer_urls: Callable[[int, Sequence[str]], Awaitable[object]],
    ) -> None:
        """`directory_id` is 0 unless `snapshot restore` has created the data directory."""
        self._member = member
        self._directory_id = directory_id
        self._update_peer_urls = update_peer_urls
        self._sessions_allowed = asyncio.Event()

    @property
    def must_join(self) -> bool:
        """Whether this member was restored and has not joined the incarnation yet."""
        member = self._member
        return bool(self._directory_id) and (
            member.member_id not in member.machine.incarnation.directories
        )

    @property
    def delays_sessions(self) -> bool:
        """Whether a request for a lease or session must call `wait_for_sessions` first."""
        return self._member.machine.incarnation.delays_sessions

    def has_ended(self, lease_id: int) -> bool:
        """Returns whether a restore has ended a lease that has not expired yet."""
        lease = self._member.machine.leases.get(lease_id)
        return lease is not None and lease.ended

    async def wait_for_sessions(self) -> None:
        """Waits until clients may start sessions, with which they could acquire locks."""
        if self.delays_sessions:
            await self._sessions_allowed.wait()

    async def run(self) -> None:
        """Joins the incarnation, and later ends the delay of sessions. Raises EtcdError."""
        member = self._member
        if self.must_join:
            await self._adopt_peer_urls()
        await self._propose_until(lambda: not self.must_join, self._join)
        # A member that was added learns of the restore from its first snapshot.
        await poll_until(lambda: member.machine.applied_index, _POLL_S)
        if self.delays_sessions:
            _LOG.info(
                "the cluster has started a new history and continues at revision %d; new leases "
                "and sessions wait for up to %g s, so that the former holders of locks can stop",
                member.revision,
                SESSION_DELAY_S,
            )
            # Each member counts from its own start, so the first one to finish is never early.
            await poll_until(lambda: not self.delays_sessions, _POLL_S, SESSION_DELAY_S)
            await self._propose_until(lambda: not self.delays_sessions, self._allow_sessions)
        self._sessions_allowed.set()

    async def _adopt_peer_urls(self) -> None:
        """Gives a sole member its configured peer URLs, because its restore may not have named
        them. Members that are added later would otherwise dial the default URL."""
        member = self._member
        urls = member.config.advertise_peer_urls
        members = list(member.machine.members.values())
        if len(members) == 1 and sorted(members[0].peer_urls) != sorted(urls):
            await poll_until(lambda: member.leader_id, _POLL_S)
            await self._update_peer_urls(member.member_id, urls)

    async def _join(self) -> None:
        member = self._member
        payload = join_payload(member.member_id, self._directory_id, member.wall_ms() * 1000)
        await member.write_async(CommandKind.JOIN_INCARNATION, payload)

    async def _allow_sessions(self) -> None:
        await self._member.write_async(CommandKind.ALLOW_SESSIONS, b"")

    async def _propose_until(
        self, is_applied: Callable[[], bool], propose: Callable[[], Awaitable[None]]
    ) -> None:
        """Repeats an idempotent proposal. It is often lost, because members reconnect when the
        incarnation begins, so this does not wait for the request timeout."""
        timeouts = Backoff(PUBLISH_RETRY_S, math.inf)
        while not is_applied():
            await poll_until(lambda: self._member.leader_id, _POLL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeouts.next_s()):
                    await propose()
