"""The retry and failover policy for calls and streams. Does no I/O; callers pass in the time.

The rules for calls match those of etcd's Go client, which servers expect:

- A read that fails with Unavailable is retried on the next endpoint.
- A write is retried only if it certainly was not applied: the connection failed, or the server
  rejected it before proposing it.
- Failover to an untried endpoint is immediate. Each full round of endpoints is followed by an
  exponential backoff.
- With several endpoints, a retryable attempt gets half of the remaining time, so that an
  unresponsive member cannot use up the entire deadline.
- On a new client and after a failover, a call that needs a leader first tries each endpoint with
  the metadata `hasleader`. If no member has a leader, it then waits for one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from kvstore import errors as catalogue
from kvstore.base.backoff import exponential_s
from kvstore.client.call import Effect
from kvstore.client.errors import (
    ConnectError,
    DeadlineError,
    KvError,
    NoLeaderError,
    Outcome,
    TlsError,
    UnavailableError,
)
from kvstore.client.limits import (
    BACKOFF_FIRST_S,
    BACKOFF_JITTER,
    BACKOFF_MAX_S,
    LEADERLESS_STREAM_S,
    RESPONSE_TIMEOUT_S,
    SPARE_CHANNELS,
)
from kvstore.client.transport.endpoints import Endpoint

__all__ = ("HAS_LEADER", "Attempts", "LeaderPreference", "backoff_s", "blames_endpoint")

HAS_LEADER = (("hasleader", "true"),)
"""The metadata that makes a member without a leader reject a request before executing it."""

_HALVING_MIN_S = 0.5
"""The lower limit when an attempt's timeout is halved."""

_REJECTED_BEFORE_APPLY = frozenset(
    {
        catalogue.PROPOSAL_DROPPED.message,
        catalogue.NOT_SUPPORTED_FOR_LEARNER.message,
        catalogue.NOT_CAPABLE.message,
        catalogue.MEMBER_FENCED.message,
        catalogue.DISK_STALLED.message,
    }
)


def backoff_s(rounds: int, random: Callable[[], float], limit_s: float = BACKOFF_MAX_S) -> float:
    """Returns the exponential backoff, with jitter, after `rounds` failed rounds (at least 1)."""
    backoff = exponential_s(rounds, BACKOFF_FIRST_S, limit_s)
    return backoff * (1 + BACKOFF_JITTER * (2 * random() - 1))


def blames_endpoint(error: KvError) -> bool:
    """Returns whether the error is specific to its endpoint, so that another may succeed."""
    return (
        isinstance(error, (UnavailableError, DeadlineError))
        or error.message in _REJECTED_BEFORE_APPLY
        or (error.code == catalogue.Code.CANCELLED and error.message not in catalogue.CATALOGUE)
    )


class LeaderPreference:
    """Keeps a long-lived stream on a member that has a leader.

    With the metadata `hasleader`, a member without a leader rejects or closes the stream, which
    then fails over. If no member has one, the consumer keeps its last state. A consumer that has
    none yet reads briefly from a member that has already rejected it.
    """

    def __init__(self) -> None:
        self._leaderless: set[Endpoint] = set()
        self._is_brief = False

    def options(
        self, endpoint: Endpoint, metadata: tuple[tuple[str, str], ...], *, required: bool
    ) -> dict[str, Any]:
        """Returns the arguments of `open_stream`. `required` rules out a brief stream."""
        self._is_brief = not required and endpoint in self._leaderless
        if self._is_brief:
            return {"metadata": metadata, "timeout": LEADERLESS_STREAM_S}
        return {"metadata": metadata + HAS_LEADER}

    def has_failed(self, endpoint: Endpoint, error: KvError) -> bool:
        """Records why a stream closed. Returns False if a brief stream has merely expired."""
        if isinstance(error, NoLeaderError):
            self._leaderless.add(endpoint)
        was_brief, self._is_brief = self._is_brief, False
        return not (was_brief and isinstance(error, DeadlineError))


class Attempts:
    """The retry state of one call."""

    __slots__ = (
        "_effect",
        "_endpoints",
        "_failures",
        "_maybe_applied",
        "_min_attempt_s",
        "_random",
        "_single",
        "deadline",
        "logins",
    )

    def __init__(
        self,
        effect: Effect,
        deadline: float,
        endpoints: int,
        random: Callable[[], float],
        *,
        single: bool = False,
        waits_s: float = 0.0,
        logins: int = 0,
    ) -> None:
        """Creates the state. `deadline` may be infinite.

        `single` disables retries, for a call to a specific endpoint. `waits_s` is as in `Unary`.
        """
        self._effect = effect
        self.deadline = deadline
        self._endpoints = endpoints
        self._random = random
        self._single = single
        self._min_attempt_s = max(waits_s + RESPONSE_TIMEOUT_S if waits_s else 0.0, _HALVING_MIN_S)
        self.logins = logins
        """How many more times a rejected token may be replaced."""
        self._failures = 0
        self._maybe_applied = False

    def timeout_s(self, now: float) -> float | None:
        """Returns the timeout of the next attempt, or None if there is no deadline."""
        remaining_s = self.deadline - now
        if math.isinf(remaining_s):
            return None
        halve = self._effect is not Effect.WRITE and self._endpoints > 1 and not self._single
        if halve:
            return max(remaining_s / 2, min(remaining_s, self._min_attempt_s), 0.0)
        return max(remaining_s, 0.0)

    @property
    def has_untried_member(self) -> bool:
        """Whether the call can still fail over. An only endpoint may lead to several members."""
        members = self._endpoints if self._endpoints > 1 else 1 + SPARE_CHANNELS
        return not self._single and self._failures < members

    def failed(self, error: KvError, now: float, *, probed: bool = False) -> float | None:
        """Returns the backoff before the next attempt, or None if `error` should be raised.

        If any attempt had an unknown outcome, the final error is marked as unknown too.
        `probed` is whether the attempt was sent with `HAS_LEADER`.
        """
        self._failures += 1
        self._maybe_applied |= error.outcome is Outcome.UNKNOWN
        if not self._single and self._should_retry(error):
            backoff = 0.0
            rejected_probe = probed and isinstance(error, NoLeaderError)
            if self._failures % self._endpoints == 0 and not rejected_probe:
                backoff = backoff_s(self._failures // self._endpoints, self._random)
            if now + backoff < self.deadline:
                return backoff
        if self._maybe_applied:
            error.mark_unknown()
        return None

    def _should_retry(self, error: KvError) -> bool:
        if isinstance(error, TlsError) and error.permanent and self._failures >= self._endpoints:
            return False  # retrying cannot help until the TLS configuration changes
        if (
            isinstance(error, (ConnectError, NoLeaderError))
            or error.message in _REJECTED_BEFORE_APPLY
        ):
            return error.outcome is Outcome.NOT_APPLIED
        if self._effect is Effect.WRITE:
            return False
        return blames_endpoint(error)
