"""Limits how long a learner authorizes requests with possibly stale authentication state.

A learner that is partitioned, lagging or removed does not see that a user was deleted. It therefore
performs a linearizable read several times per staleness period. A successful read proves that the
learner has applied every change from before the read started. Merely knowing a leader would not
prove that.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final

from kvstore.errors import Code, EtcdError, detach
from kvstore.store.node.interfaces import ReadingMember

_LOG = logging.getLogger(__name__)
_READS_PER_BOUND: Final = 4
_RETRY_S: Final = 0.1


class LearnerStaleness:
    """Tracks when this member's authentication state was last known to be current."""

    def __init__(self, node: ReadingMember) -> None:
        self._node = node
        self._bound_s = node.config.learner_max_staleness_s
        self._valid_until = -math.inf if self._bound_s else math.inf

    @property
    def error(self) -> EtcdError | None:
        """The error for requests that this member must not authorize now, or None."""
        node = self._node
        if (
            node.cluster.is_learner
            and node.clock() > self._valid_until
            and node.machine.auth.enabled
        ):
            return EtcdError(
                Code.UNAVAILABLE,
                "kvstore: this learner cannot authorize requests, because it has not synchronized "
                f"with the leader in the last {self._bound_s:g} s (--learner-max-staleness): "
                "use another endpoint",
            )
        return None

    async def confirm(self) -> None:
        """Waits until the member is up to date, and extends the validity. Raises EtcdError."""
        started = self._node.clock()
        await self._node.linearize()
        self._valid_until = max(self._valid_until, started + self._bound_s)

    async def run(self) -> None:
        """Calls `confirm` periodically while the member is a learner.

        This also runs with authentication disabled, so that enabling it causes no outage.
        """
        node = self._node
        warned = False
        while self._bound_s and (
            node.cluster.is_learner or node.member_id not in node.machine.members
        ):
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
                await asyncio.sleep(self._bound_s / _READS_PER_BOUND)
