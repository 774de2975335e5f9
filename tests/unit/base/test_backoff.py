"""Tests for exponential backoff."""

from __future__ import annotations

from kvstore.base.backoff import exponential_s
from kvstore.client.registry import RetryPolicy


def test_delay_doubles_up_to_the_limit() -> None:
    assert [exponential_s(failures, 0.5, 3) for failures in range(1, 6)] == [0.5, 1, 2, 3, 3]


def test_many_failures_do_not_overflow() -> None:
    assert RetryPolicy(attempts=5_000, max_s=2).pause_s(2_000, lambda: 0.5) == 1
