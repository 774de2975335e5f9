"""Retry policies and retry budgets for calls to instances."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.base.backoff import exponential_s
from kvstore.client.transport.forks import reset_in_child

__all__ = ("NO_RETRY", "RetryBudget", "RetryPolicy")


class _DefaultAttempts(int):
    """Distinguishes the default number of attempts from the same number set explicitly."""


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The number of attempts and the backoff between them."""

    attempts: int = _DefaultAttempts(3)
    """The maximum number of attempts, including the first. Unless it is set explicitly, attempts
    that could not connect do not count while there is an instance that the call has not tried."""
    first_s: float = 0.025
    """The upper limit of the first backoff (full jitter). The limit doubles with each attempt."""
    max_s: float = 1.0
    """The maximum backoff."""
    attempt_s: float | None = None
    """The timeout of each attempt, or None to use all of the call's remaining time."""

    @property
    def fails_over(self) -> bool:
        """Whether `attempts` has its default, and so does not limit failover."""
        return isinstance(self.attempts, _DefaultAttempts)

    def pause_s(self, failures: int, random: Callable[[], float]) -> float:
        """Returns a random backoff in seconds for the given number of failures."""
        return random() * exponential_s(failures, self.first_s, self.max_s)


NO_RETRY = RetryPolicy(attempts=1)
"""A policy that makes a single attempt."""


class RetryBudget:
    """Limits retries to a fraction of all calls, to prevent retry storms. Thread-safe.

    Args:
        ratio: Retries earned by each call.
        reserve: Maximum and initial number of saved retries.
        least_per_s: Retries earned per second, so that infrequent callers can retry too.
        clock: Monotonic clock in seconds.
    """

    def __init__(
        self,
        ratio: float = 0.2,
        *,
        reserve: float = 50.0,
        least_per_s: float = 1.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._ratio = ratio
        self._reserve = reserve
        self._least_per_s = least_per_s
        self._clock = clock
        self._saved = reserve
        self._at = clock()
        self._lock = reset_in_child(threading.Lock())

    @property
    def saved(self) -> float:
        """The number of retries that are currently available."""
        with self._lock:
            self._earn(0.0)
            return self._saved

    def called(self) -> None:
        """Records a new call. Do not call this for retries."""
        with self._lock:
            self._earn(self._ratio)

    def spend(self) -> bool:
        """Takes one retry from the budget. Returns False if none is available."""
        with self._lock:
            self._earn(0.0)
            if self._saved < 1.0:
                return False
            self._saved -= 1.0
            return True

    def _earn(self, more: float) -> None:
        now = self._clock()
        more += (now - self._at) * self._least_per_s
        self._at = now
        self._saved = min(self._saved + more, self._reserve)
