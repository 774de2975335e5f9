"""Tracks which services may still be in clients' DNS caches. Clients can use an answer until its
TTL expires and never acknowledge a change."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final

from kvstore.doors.dns.wire import Finished
from kvstore.model.names import ServiceName

__all__ = ("Told",)

_ROUNDED_S: Final = 1.0
"""Margin added to a TTL: resolvers count whole seconds, and a client may still be about to use an
answer with TTL 0."""
_TIDY_FROM: Final = 1_000
"""Number of tracked services at which expired entries are first pruned."""


class Told:
    """Expiry times of the answers that one member has sent."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._until: dict[ServiceName, float] = {}
        self._all_until = 0.0
        self._tidy_at = _TIDY_FROM

    def assume_all(self, ttl_s: float) -> None:
        """Assumes that every service is cached for `ttl_s`. Used after a restart, which loses the
        record of earlier answers."""
        self._all_until = self._clock() + ttl_s + _ROUNDED_S

    def note(self, answer: Finished) -> None:
        """Records that an answer containing a service's instances was sent."""
        assert answer.shows is not None
        until = self._clock() + answer.ttl_s + _ROUNDED_S
        if until > self._until.get(answer.shows, 0.0):
            self._until[answer.shows] = until
            if len(self._until) > self._tidy_at:
                self._tidy()

    def _tidy(self) -> None:
        now = self._clock()
        self._until = {name: until for name, until in self._until.items() if until > now}
        self._tidy_at = max(_TIDY_FROM, 2 * len(self._until))

    def clients(self, service: ServiceName) -> int:
        """Returns 1 if an answer for the service may still be cached, otherwise 0. The real number
        of clients is unknown, because resolvers query on behalf of others."""
        return int(self._clock() < max(self._until.get(service, 0.0), self._all_until))
