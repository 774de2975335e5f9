"""Fixtures: an in-process server, and clients that run each test as blocking and as asyncio."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.unit.frontends.grpc.conftest import Local

MakeClient = Callable[[], Any]
Spawn = Callable[..., Future[Any]]


def each_kind(*kinds: str) -> pytest.MarkDecorator:
    """Runs a test per kind. Both clients run the same generators, so they alternate."""
    cases = list(zip(kinds, itertools.cycle(("blocking", "asyncio"))))
    return pytest.mark.parametrize(("kind", "client_type"), cases, indirect=["client_type"])


@pytest.fixture(scope="module")
def server() -> Iterator[Local]:
    local = Local()
    yield local
    local.close()


@pytest.fixture
def make_client(client_type: Any, server: Local) -> Iterator[MakeClient]:
    """Yields a factory for clients, which are closed after the test."""
    clients: list[Any] = []

    def make() -> Any:
        clients.append(client_type(server.target))
        return clients[-1]

    yield make
    for each in clients:
        each.close()


@pytest.fixture
def client(make_client: MakeClient) -> Any:
    return make_client()


@pytest.fixture
def other(make_client: MakeClient) -> Any:
    """Returns a second client, which stands for another process."""
    return make_client()


@pytest.fixture
def name() -> str:
    """Returns a unique recipe name."""
    return f"r-{uuid.uuid4().hex[:10]}"


@pytest.fixture
def spawn() -> Iterator[Spawn]:
    """Yields a function that runs calls in threads, which must finish with the test."""
    with ThreadPoolExecutor(32) as pool:
        yield pool.submit
