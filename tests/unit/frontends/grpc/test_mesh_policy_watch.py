"""Python clients apply mesh policies without a proxy, using real members, clients and calls."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import grpc
import pytest

from kvstore.client import AsyncClient, Client, mesh
from kvstore.client.registry import (
    AsyncResolver,
    BulkheadFullError,
    Resolver,
    RetryPolicy,
    timeout_s,
)
from tests.support.in_process.member_thread import member_thread
from tests.support.mesh.grpc_apps import METHOD, Shop
from tests.support.time_limits import until

VERSIONS = {"a": "v1", "b": "v2"}
ROUTES = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http:
  - route: [{destination: {host: payment, subset: SUBSET}}]
    timeout: 3s
    retries: {attempts: 4}
"""
RULE = """
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec:
  host: payment
  trafficPolicy:
    connectionPool: {http: {http2MaxRequests: 1}}
    outlierDetection: {consecutive5xxErrors: 2}
  subsets: [{name: v1, labels: {version: v1}}, {name: v2, labels: {version: v2}}]
"""


def apply(client: Client, subset: str) -> None:
    files = {"routes.yaml": ROUTES.replace("SUBSET", subset), "rule.yaml": RULE}
    assert client.call(mesh.apply(files)).accepted


def in_flight(resolver: Resolver | AsyncResolver) -> int:
    """Returns the number of in-flight calls in the resolver's balancer."""
    (_, _, balancer), *_ = resolver._options.balancer._shares
    return sum(map(balancer.in_flight, VERSIONS))


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    shops = {name: Shop(name) for name in VERSIONS}
    directory = tmp_path_factory.mktemp("mesh")
    with member_thread(directory) as member, Client(member.address, timeout=30) as client:
        for name, shop in shops.items():
            client.registry.register(
                "payment", id=name, address="127.0.0.1", port=shop.port, version=VERSIONS[name]
            )
        yield member.address
    for shop in shops.values():
        shop.stop()


@pytest.fixture
def client(address: str) -> Iterator[Client]:
    with Client(address, timeout=30) as client:
        yield client
        client.delete("/kvstore/mesh/", prefix=True)


@pytest.fixture
def resolver(client: Client) -> Resolver:
    return client.registry.resolver("payment", caller="order").wait_ready(30)


def test_stubs_are_routed_to_the_configured_subset(client: Client, resolver: Resolver) -> None:
    with resolver.channel() as channel:
        buy = channel.unary_unary(METHOD)
        assert {buy(b"") for _ in range(20)} == {b"a", b"b"}
        apply(client, "v2")
        until(lambda: {buy(b"") for _ in range(10)} == {b"b"}, "the policy takes effect")
        stream = channel.unary_stream(METHOD)(b"", timeout=30)
        assert list(stream) == [b"b"]
        assert channel.stream_unary(METHOD)(iter([b""]), timeout=30) == b"b"
        until(lambda: in_flight(resolver) == 0, "the end of the stream is noticed")


def test_the_first_call_may_be_a_stream(client: Client) -> None:
    with client.registry.resolver("payment").channel() as channel:
        assert list(channel.unary_stream(METHOD)(b"", timeout=30)) in ([b"a"], [b"b"])


def test_timeouts_and_limits_come_from_mesh_policy(client: Client, resolver: Resolver) -> None:
    def left_s() -> float:
        return resolver.call(lambda _: timeout_s()) or 0.0

    assert left_s() == 0.0
    apply(client, "v1")
    until(lambda: 0 < left_s() <= 3, "a call has a timeout")
    assert resolver._options.retry.attempts == 5
    assert resolver._options.outliers.policy.consecutive_failures == 2
    with pytest.raises(BulkheadFullError, match="1 calls are in flight"):
        resolver.call(lambda _: left_s())


def test_asyncio(client: Client, address: str) -> None:
    async def calls() -> set[bytes]:
        async with (
            AsyncClient(address, timeout=30) as client,
            client.registry.resolver("payment", caller="") as resolver,
            resolver.channel(idempotent=True) as channel,
        ):
            await resolver.wait_ready(30)
            buy = channel.unary_unary(METHOD)
            found = {await buy(b"") for _ in range(5)}
            found |= {each async for each in channel.unary_stream(METHOD)(b"")}
            description = "the end of the stream is noticed"
            await asyncio.to_thread(until, lambda: in_flight(resolver) == 0, description)
            with pytest.raises(grpc.RpcError):
                await channel.unary_unary("/tests.Other/Buy")(b"")
            return found

    apply(client, "v1")
    assert asyncio.run(calls()) == {b"a"}


def test_caller_and_retry_policy_cannot_be_combined(client: Client) -> None:
    with pytest.raises(ValueError, match="cannot be combined"):
        client.registry.resolver("payment", caller="order", retry=RetryPolicy())
