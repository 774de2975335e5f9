"""Tests for how calls leave a member that has no leader or does not respond."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from kvstore.client import Client, operations
from kvstore.client.call import Effect
from kvstore.client.limits import SPARE_CHANNELS
from kvstore.errors import NO_LEADER, Code

PUT = operations.put("k", "v")


class Members:
    """One address that leads to another member with each connection."""

    def __init__(self) -> None:
        self.leaderless = 0
        """How many of the first connections lead to a member without a leader."""
        self.requests: list[tuple[int, bool]] = []
        """The number of each request's connection, and whether it required a leader."""
        self._peers: dict[str, int] = {}
        handler = grpc.unary_unary_rpc_method_handler(self._handle)
        methods = dict.fromkeys(("Put", "Range"), handler)
        generic = grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)
        self.server = grpc.server(ThreadPoolExecutor(1), [generic])
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def _handle(self, _request: bytes, context: Any) -> bytes:
        number = self._peers.setdefault(context.peer(), len(self._peers))
        required = "hasleader" in dict(context.invocation_metadata())
        self.requests.append((number, required))
        if required and number < self.leaderless:
            context.abort(grpc.StatusCode.UNAVAILABLE, NO_LEADER.message)
        return b""


@pytest.fixture
def members() -> Iterator[Members]:
    started = Members()
    yield started
    started.server.stop(0).wait()


@pytest.fixture
def client(members: Members) -> Iterator[Client]:
    with Client(members.endpoint) as created:
        yield created


def test_first_write_skips_members_without_a_leader(members: Members, client: Client) -> None:
    members.leaderless = 2
    client.call(PUT)
    assert members.requests == [(0, True), (1, True), (2, True)]


def test_without_any_leader_writes_wait_and_serializable_reads_are_served(
    members: Members, client: Client
) -> None:
    members.leaderless = 100
    client.call(operations.range("k", serializable=True))
    client.call(PUT)
    probes = [(number, True) for number in range(1 + SPARE_CHANNELS)]
    assert members.requests == [(0, False), *probes, (0, False)]


def test_confirmed_member_is_used_until_requests_time_out(members: Members) -> None:
    with Client(members.endpoint) as client:
        client.call(PUT)
        client.call(PUT)
        endpoint = client._connection.rotation.current
        for _ in range(1 + SPARE_CHANNELS):  # requests that fail together
            client._connection.failure_of(Code.DEADLINE_EXCEEDED, "late", endpoint, Effect.WRITE)
        client.call(PUT)
    assert members.requests == [(0, True), (0, False), (1, True)]
