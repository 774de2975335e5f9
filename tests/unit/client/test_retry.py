"""Tests for the retry policy: retryable errors, backoff and deadlines."""

from __future__ import annotations

import math

import pytest

from kvstore import errors as catalogue
from kvstore.client.call import Effect
from kvstore.client.errors import KvError, Outcome, from_status
from kvstore.client.limits import BACKOFF_MAX_S
from kvstore.client.retry import Attempts, backoff_s, blames_endpoint
from kvstore.errors import Code, EtcdError

REFUSED = (Code.UNAVAILABLE, "failed to connect to all addresses")
BROKEN = (Code.UNAVAILABLE, "Socket closed")


def failure(status: tuple[Code, str], effect: Effect) -> KvError:
    return from_status(*status, write=effect is not Effect.READ)


def attempts(
    effect: Effect, *, deadline: float = 10.0, endpoints: int = 3, single: bool = False
) -> Attempts:
    return Attempts(effect, deadline, endpoints, lambda: 0.5, single=single)


def status_of(error: EtcdError) -> tuple[Code, str]:
    return error.code, error.message


@pytest.mark.parametrize(
    ("status", "read", "write"),
    [
        (REFUSED, True, True),
        (BROKEN, True, False),
        (status_of(catalogue.TIMEOUT), True, False),
        (status_of(catalogue.LEADER_CHANGED), True, False),
        (status_of(catalogue.STOPPED), True, False),
        (status_of(catalogue.NO_LEADER), True, True),
        (status_of(catalogue.PROPOSAL_DROPPED), True, True),
        (status_of(catalogue.NOT_SUPPORTED_FOR_LEARNER), True, True),
        (status_of(catalogue.MEMBER_FENCED), True, True),
        (status_of(catalogue.DISK_STALLED), True, True),
        (status_of(catalogue.DISK_SPACE_LOW), False, False),
        (status_of(catalogue.COMPACTED), False, False),
        (status_of(catalogue.EMPTY_KEY), False, False),
        (status_of(catalogue.NO_SPACE), False, False),
        (status_of(catalogue.TOO_MANY_REQUESTS), False, False),
        ((Code.DEADLINE_EXCEEDED, "Deadline Exceeded"), True, False),
        ((Code.INTERNAL, "what"), False, False),
    ],
)
def test_retryable_errors_depend_on_the_effect(
    status: tuple[Code, str], read: bool, write: bool
) -> None:
    for effect, repeats in (
        (Effect.READ, read),
        (Effect.REPEATABLE, read),
        (Effect.WRITE, write),
    ):
        backoff = attempts(effect).failed(failure(status, effect), 0.0)
        assert (backoff is not None) == repeats, effect


def test_call_to_specific_endpoint_is_not_retried() -> None:
    pinned = attempts(Effect.READ, single=True)
    assert pinned.failed(failure(REFUSED, Effect.READ), 0.0) is None


def test_backoff_follows_full_rounds_and_is_capped() -> None:
    calls = attempts(Effect.READ, deadline=math.inf)
    backoffs = [calls.failed(failure(REFUSED, Effect.READ), 0.0) for _ in range(30)]
    assert backoffs[:6] == [0.0, 0.0, 0.025, 0.0, 0.0, 0.05]
    assert max(each or 0.0 for each in backoffs) == BACKOFF_MAX_S
    assert backoff_s(1, lambda: 0.0) == pytest.approx(0.0225)
    assert backoff_s(1, lambda: 1.0) == pytest.approx(0.0275)


def test_retries_stop_at_the_deadline() -> None:
    calls = attempts(Effect.READ, deadline=1.0, endpoints=1)
    error = failure(REFUSED, Effect.READ)
    assert calls.failed(error, 0.97) == pytest.approx(0.025)
    assert calls.failed(error, 0.99) is None
    # Retries continue until the deadline, even if all endpoints fail immediately.
    many, now = attempts(Effect.READ, deadline=60.0, endpoints=5), 0.0
    while (backoff := many.failed(error, now)) is not None:
        now += backoff
    assert now > 60.0 - 1.1 * BACKOFF_MAX_S


def test_attempt_timeout_leaves_time_for_failover() -> None:
    assert attempts(Effect.READ).timeout_s(0.0) == 5.0
    assert attempts(Effect.READ).timeout_s(9.2) == pytest.approx(0.5)
    assert attempts(Effect.READ).timeout_s(9.8) == pytest.approx(0.2)
    assert attempts(Effect.READ).timeout_s(11.0) == 0.0
    assert attempts(Effect.READ, endpoints=1).timeout_s(0.0) == 10.0
    assert attempts(Effect.READ, single=True).timeout_s(0.0) == 10.0
    assert attempts(Effect.WRITE).timeout_s(0.0) == 10.0
    assert attempts(Effect.READ, deadline=math.inf).timeout_s(0.0) is None


def test_attempt_timeout_covers_server_side_wait() -> None:
    waiting = Attempts(Effect.REPEATABLE, 35.0, 3, lambda: 0.5, waits_s=30.0)
    assert waiting.timeout_s(0.0) == 31.0
    assert waiting.timeout_s(31.0) == 4.0


def test_unknown_outcome_carries_over_to_final_error() -> None:
    calls = attempts(Effect.REPEATABLE, deadline=1.0)
    assert calls.failed(failure(BROKEN, Effect.REPEATABLE), 0.0) is not None
    last = failure(REFUSED, Effect.REPEATABLE)
    assert last.outcome_known
    assert calls.failed(last, 2.0) is None
    assert last.outcome is Outcome.UNKNOWN


def test_only_endpoint_failures_cause_failover() -> None:
    assert blames_endpoint(failure(BROKEN, Effect.WRITE))
    assert blames_endpoint(from_status(Code.CANCELLED, "RST_STREAM", write=True))
    assert not blames_endpoint(from_status(Code.INVALID_ARGUMENT, "no", write=True))
