"""Limits how long a member authorizes requests with possibly stale users and API keys.

A member that is partitioned, lagging or removed does not see that a credential was revoked. It
therefore performs a linearizable read several times per staleness period. A successful read proves
that the member has applied every change from before the read started. Merely knowing a leader would
not prove that.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final

from kvstore.errors import Code, EtcdError, detach
from kvstore.store.member.roles import ReadingMember

_LOG = logging.getLogger(__name__)
_READS_PER_BOUND: Final = 4
_RETRY_S: Final = 0.1


class StalenessLimit:
    """Tracks when this member's state was last known to be current."""

    def __init__(self, member: ReadingMember) -> None:
        self._member = member
        self._bound_s = member.config.learner_max_staleness_s
        self._valid_until = -math.inf if self._bound_s else math.inf
        self._grace_until = member.clock() + self._bound_s
        """A voter opens its ports without a quorum, so its first period begins when it starts."""

    @property
    def error(self) -> EtcdError | None:
        """The error for requests whose users this member must not authorize now, or None."""
        return self.credential_error if self._member.machine.auth.enabled else None

    @property
    def credential_error(self) -> EtcdError | None:
        """Like `error`, for credentials that also apply while authentication is disabled."""
        now = self._member.clock()
        if now <= self._valid_until:
            return None
        if now <= self._grace_until and not self._member.cluster.is_learner:
            return None
        return EtcdError(
            Code.UNAVAILABLE,
            "kvstore: this member cannot authorize requests, because it has not synchronized "
            f"with the leader in the last {self._bound_s:g} s (--learner-max-staleness): "
            "use another endpoint",
        )

    async def confirm(self) -> None:
        """Waits until the member is up to date, and extends the validity. Raises EtcdError."""
        started = self._member.clock()
        await self._member.linearize()
        self._valid_until = max(self._valid_until, started + self._bound_s)

    async def run(self) -> None:
        """Calls `confirm` periodically.

        This also runs with authentication disabled, so that enabling it causes no outage.
        """
        member, interval_s = self._member, self._bound_s / _READS_PER_BOUND
        if member.member_id in member.machine.members and not member.cluster.is_learner:
            await asyncio.sleep(interval_s)
        warned = False
        while True:
            started = member.clock()
            try:
                await self.confirm()
            except EtcdError as failure:
                detach(failure)
                if not warned and (error := self.error) is not None:
                    warned = True
                    _LOG.warning("%s (last error: %s)", error.message, failure)
                await asyncio.sleep(_RETRY_S)
            else:
                warned = False
                # The validity counts from the start of the read, so a slow one leaves little.
                await asyncio.sleep(max(started + interval_s - member.clock(), 0))
