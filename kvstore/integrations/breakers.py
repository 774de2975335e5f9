"""The default circuit breakers of a service, which reject only requests that are likely to fail."""

from __future__ import annotations

from functools import lru_cache

from kvstore.client import KvError
from kvstore.client.registry import CircuitBreaker, Failure
from kvstore.client.registry.failures import UNAVAILABLE_STATUSES, judge, status_of
from kvstore.client.registry.liveness import Liveness

__all__ = ("DefaultBreakers",)

_BREAKERS_MAX = 256


class DefaultBreakers:
    """One breaker for each recently used path, and one for the time when no instance responds."""

    def __init__(self, name: str, liveness: Liveness) -> None:
        self.liveness = liveness
        self._breaker = lru_cache(_BREAKERS_MAX)(
            lambda generation, path: CircuitBreaker(name, judge=self._judge)
        )

    def for_path(self, path: str) -> CircuitBreaker:
        """Returns the breaker for a request. A new instance replaces all breakers."""
        liveness = self.liveness
        return self._breaker(liveness.generation, "" if liveness.all_unresponsive() else path)

    def _judge(self, error: BaseException) -> Failure:
        """Counts only failures that show that no instance is available to serve the request."""
        status = status_of(error)
        unavailable = status is None or status in UNAVAILABLE_STATUSES
        if isinstance(error, KvError) or not unavailable or not self.liveness.all_failing():
            return Failure.CALLER
        return judge(error)
