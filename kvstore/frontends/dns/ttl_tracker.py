"""Tracks which services may still be in clients' DNS caches. Clients can use an answer until its
TTL expires and never acknowledge a change."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final

from kvstore.frontends.dns.wire import EncodedAnswer
from kvstore.model.names import ServiceName

_MARGIN_S: Final = 1.0
"""Margin added to a TTL: resolvers count whole seconds, and a client may still be about to use an
answer with TTL 0."""
_PRUNE_THRESHOLD: Final = 1_000
"""Number of tracked services at which expired entries are first pruned."""


class TtlTracker:
    """Expiry times of the answers that one member has sent."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._until: dict[ServiceName, float] = {}
        self._all_until = 0.0
        self._prune_at = _PRUNE_THRESHOLD

    def assume_all(self, ttl_s: float) -> None:
        """Assumes that every service is cached for `ttl_s`. Used after a restart, which loses the
        record of earlier answers."""
        self._all_until = self._clock() + ttl_s + _MARGIN_S

    def record(self, answer: EncodedAnswer) -> None:
        """Records that an answer containing a service's instances was sent."""
        until = self._clock() + answer.ttl_s + _MARGIN_S
        for service in answer.services:
            if until > self._until.get(service, 0.0):
                self._until[service] = until
                if len(self._until) > self._prune_at:
                    self._prune()

    def _prune(self) -> None:
        now = self._clock()
        self._until = {name: until for name, until in self._until.items() if until > now}
        self._prune_at = max(_PRUNE_THRESHOLD, 2 * len(self._until))

    def clients(self, service: ServiceName) -> int:
        """Returns 1 if an answer for the service may still be cached, otherwise 0. The real number
        of clients is unknown, because resolvers query on behalf of others."""
        return int(self._clock() < max(self._until.get(service, 0.0), self._all_until))
