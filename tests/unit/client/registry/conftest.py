"""Fixtures: an in-memory registry for each test, and a client for it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.client.clock import Clock
from tests.support.client.fake_registry import FakeRegistry


@pytest.fixture
def fake() -> Iterator[FakeRegistry]:
    registry = FakeRegistry()
    yield registry
    registry.stop()


@pytest.fixture
def client(clock: Clock, fake: FakeRegistry) -> Iterator[Client]:
    with Client(fake.endpoint) as client:
        yield client


@pytest.fixture
def either_client(fake: FakeRegistry, client_type: Any) -> Iterator[Any]:
    client = client_type(fake.endpoint)
    yield client
    client.close()
