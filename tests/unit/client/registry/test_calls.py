"""Tests for unary calls and watches of both clients against an in-memory registry."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    ClientClosedError,
    DeadlineError,
    InvalidRequestError,
    NotSupportedError,
)
from kvstore.client.registry import Instance, Status
from tests.support.client.clock import Clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.event_loops import in_real_time
from tests.support.time_limits import until
from tests.unit.client.registry.helpers import put

ONE = Instance(service="payment", id="a", address="10.0.0.1", ports={"http": 80}, zone="z1")


def test_register_find_and_deregister(client: Client) -> None:
    registry = client.registry
    result = registry.register_instance(ONE)
    assert result.created
    assert result.instance.target == "10.0.0.1:80"
    assert result.instance.ttl_s == 10
    assert not registry.register_instance(ONE).created
    assert [each.id for each in registry.get_instances("payment")] == ["a"]
    assert registry.heartbeat([result.instance.lease, 99]).ttl_s == (10, 0)
    down = registry.set_status("payment", "a", reported=Status.DOWN).instance
    assert (down.status, down.routable) == (Status.DOWN, False)
    gone = registry.deregister("payment", "a", wait=1)
    assert gone.existed
    assert gone.acknowledged is not None
    assert gone.acknowledged.everyone


def test_rejected_request_raises_typed_error_with_reason(client: Client) -> None:
    with pytest.raises(InvalidRequestError, match="no port"):
        client.registry.register_instance(Instance(service="payment", address="h"))
    with pytest.raises(NotSupportedError):
        client.registry.list_namespaces()
    with pytest.raises(ValueError, match="one of"):
        client.registry.set_status("payment", "a")


def test_closing_the_client_fails_a_call_in_flight(fake: FakeRegistry, client: Client) -> None:
    fake.busy = True
    with ThreadPoolExecutor(1) as thread:
        registering = thread.submit(client.registry.register_instance, ONE)
        until(lambda: fake.registering)
        client.close()
        with pytest.raises(ClientClosedError) as raised:
            registering.result()
    assert not raised.value.outcome_known


def test_heartbeats_over_a_stream(client: Client) -> None:
    lease = client.registry.register_instance(ONE).instance.lease
    results = client.registry.heartbeat_stream([[lease], [lease, 5]])
    assert [each.ttl_s for each in results] == [(10,), (10, 0)]


def test_watch_delivers_snapshot_then_changes(clock: Clock, client: Client) -> None:
    client.registry.register_instance(ONE)
    with client.registry.watch("payment") as watch:
        first = next(watch)
        assert first.is_snapshot
        assert [each.id for each in first.snapshot] == ["a"]
        client.registry.deregister("payment", "a")
        (event,) = next(watch).events
        assert (event.event, event.left, event.instance.id) == ("deregistered", True, "a")
        with clock.expiring(1):
            assert watch.get(1) is None


def test_watch_resumes_after_outage(clock: Clock, fake: FakeRegistry, client: Client) -> None:
    with client.registry.watch("payment") as watch:
        assert next(watch).is_snapshot
        fake.stop()
        put(fake, "b")
        fake.start()
        with clock.skipping(2):
            update = next(watch)
        assert [event.instance.id for event in update.events] == ["b"]
        assert fake.watches_opened[-1].after_revision == 1


def test_subscriber_moves_to_the_connection_of_its_acknowledgments(
    clock: Clock, fake: FakeRegistry, client: Client
) -> None:
    with client.registry.watch("payment", subscriber="me") as watch:
        assert next(watch).is_snapshot
        fake.fail["Heartbeat"] = (grpc.StatusCode.DEADLINE_EXCEEDED, "late")
        with pytest.raises(DeadlineError):
            client.registry.heartbeat([1], timeout=0.01)
        with clock.skipping(2):
            put(fake, "b")
            assert [event.instance.id for event in next(watch).events] == ["b"]
            until(lambda: len(fake.watches_opened) == 2)


def test_rejected_watch_raises(fake: FakeRegistry, client: Client) -> None:
    fake.fail["Watch"] = (grpc.StatusCode.INVALID_ARGUMENT, "bad name")
    with pytest.raises(InvalidRequestError, match="bad name"):
        client.registry.watch("Payment!")


@in_real_time("grpcio")
async def test_asyncio(fake: FakeRegistry) -> None:
    async with AsyncClient(fake.endpoint) as client:
        registry = client.registry
        await registry.register_instance(ONE)
        async with registry.watch("payment", subscriber="me") as watch:
            assert (await anext(watch)).is_snapshot
            gone = await registry.deregister("payment", "a", wait=60)
            assert gone.acknowledged is not None
            assert gone.acknowledged.acknowledged == 1
            assert (await anext(watch)).events[0].left
        results = [each.ttl_s async for each in registry.heartbeat_stream([[1], [2]])]
        assert results == [(0,), (0,)]
        open_one = await registry.watch("payment")
        await open_one.get(1)
    left = [each for each in asyncio.all_tasks() if each.get_name().startswith("kvstore")]
    assert not left
