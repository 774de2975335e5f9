"""Tests for how often a client looks up the name of an unreachable endpoint."""

from concurrent.futures import Future
from types import SimpleNamespace

import grpc
import pytest

from kvstore.base.network.name_lookups import LOOKUPS
from kvstore.client import Client

UNREACHABLE = SimpleNamespace(
    code=lambda: grpc.StatusCode.UNAVAILABLE,
    details=lambda: "failed to connect to all addresses",
    trailing_metadata=lambda: (),
)


@pytest.fixture
def connection():
    with Client("localhost:1") as client:  # It makes no call, so it never connects.
        yield client._connection


@pytest.fixture
def lookups_after(connection, monkeypatch):
    """Reports a failed connection at each of the given times, and returns the lookups' times."""
    lookups = []
    monkeypatch.setattr(
        LOOKUPS, "submit", lambda *_: lookups.append(connection.clock()) or Future()
    )

    def fail_at(times):
        for now in times:
            connection.clock = lambda now=now: now
            connection.failure(UNREACHABLE, connection.rotation.current)
        return lookups

    return fail_at


@pytest.mark.parametrize("jitter", [0.0, 0.5, 1.0])
def test_every_retry_at_the_maximum_backoff_looks_up_the_name(connection, lookups_after, jitter):
    connection.random = lambda: jitter
    retries = [number * connection.reconnect_delay_s(100) for number in range(10)]
    assert lookups_after(retries) == retries


def test_frequent_failures_share_a_lookup(lookups_after):
    assert lookups_after([number / 4 for number in range(9)]) == [0, 1, 2]
