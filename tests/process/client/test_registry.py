"""Both clients against the real registry: registration, expiry, failover and acknowledgments."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from dataclasses import replace

import pytest

from kvstore.client import AsyncClient, Client, InvalidRequestError, PreconditionError
from kvstore.client.registry import (
    Check,
    Health,
    Instance,
    InstanceName,
    NoInstanceError,
    Selection,
    Settings,
    Status,
    TcpCheck,
    Update,
)
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.builds import environment
from tests.support.event_loops import in_real_time
from tests.support.time_limits import until, until_async, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(3)


def test_deregistering_waits_for_subscribers_of_all_members(cluster: Cluster) -> None:
    # Must run before any member restarts: for 7 s afterward, it does not know its subscribers.
    clients = [Client(endpoint) for endpoint in cluster.endpoints]
    slow, notified = threading.Event(), threading.Event()
    try:
        resolvers = [each.registry.resolver("pay").wait_ready(within_s(5)) for each in clients]
        registration = clients[0].registry.register("pay", id="a", port=1)
        for each in resolvers:
            until(lambda r=each: r.instances())
        done = registration.deregister(wait=20)
        assert done.acknowledged is not None
        assert done.acknowledged.everyone
        assert done.acknowledged.acknowledged == len(clients)
        assert not any(each.instances() for each in resolvers)
        resolvers[1].on_change(lambda change: notified.set() or (slow.wait(60) and None))
        registration = clients[0].registry.register("pay", id="b", port=1)
        # An instance that is added and removed before the resolver is notified causes no change.
        assert notified.wait(within_s(5))
        done = registration.deregister(wait=4)
        assert done.acknowledged is not None
        assert not done.acknowledged.complete
        assert len(done.acknowledged.laggards) == 1
    finally:
        slow.set()
        for client in clients:
            client.close()


def test_every_registry_method(cluster: Cluster) -> None:
    with cluster.client() as client:
        registry = client.registry
        assert registry.create_namespace("shop")
        assert "shop" in tuple(registry.list_namespaces())
        one = Instance(
            service="pay",
            namespace="shop",
            id="a",
            address="10.0.0.1",
            ports={"http": 80, "admin": 81},
        )
        with pytest.raises(PreconditionError, match="agentless"):
            registry.register_instance(replace(one, checks=(Check(TcpCheck()),)))
        result = registry.register_instance(one)
        assert result.created
        registry.set_settings("pay", Settings(guard_enabled=False), namespace="shop")
        assert registry.get_settings("pay", namespace="shop").stored
        found = registry.get_instances("pay", namespace="shop", linearizable=True)
        assert [list(each.ports) for each in found] == [["http", "admin"]]
        assert [s.by_status[Status.UP] for s in registry.list_services(namespace="shop")] == [1]
        name = InstanceName("shop", "pay", "a")
        assert registry.heartbeat([result.instance.lease], instances=[name]).ttl_s == (10, 10)
        answers = registry.heartbeat_stream([[result.instance.lease], [1]])
        assert [each.ttl_s for each in answers] == [(10,), (0,)]
        out = registry.set_status(
            "pay", "a", namespace="shop", override=Status.OUT_OF_SERVICE, reason="repairs"
        )
        assert not out.instance.routable
        assert out.instance.reason.text == "repairs"
        why = registry.explain("pay", "a", namespace="shop")
        assert not why.routable
        assert {each.rule for each in why.findings if not each.passes} >= {"override"}
        registry.set_status("pay", "a", namespace="shop", release=True)
        assert registry.drain("pay", namespace="shop", wait=1).acknowledged is not None
        assert registry.drain("pay", namespace="shop", undo=True).instances[0].routable
        everyone = Selection(health=Health.ALL)
        assert len(registry.get_instances("pay", namespace="shop", selection=everyone)) == 1
        assert registry.deregister("pay", "a", namespace="shop", reason="done").existed
        events = [past.event.event for past in registry.history("pay", namespace="shop").events]
        assert events[0] == "registered"
        assert events[-1] == "deregistered"
        with pytest.raises(InvalidRequestError):
            registry.register_instance(Instance(service="Pay!", address="h", ports={"p": 1}))


SILENT = """
import os, signal, sys
from kvstore.client import Client
client = Client(sys.argv[1])
client.registry.register("mortal", id="m", port=1, ttl=1, grace=3)
print("up", flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_killed_instance_goes_down_and_then_expires(cluster: Cluster) -> None:
    with cluster.client() as client:
        everyone = Selection(health=Health.ALL)
        with client.registry.watch("mortal", selection=everyone) as watch:
            subprocess.run(
                [sys.executable, "-c", SILENT, ",".join(cluster.endpoints)],
                env=environment(),
                check=False,
            )
            events: list[tuple[str, Status, bool]] = []
            while not events or not events[-1][2]:
                update = watch.get(within_s(10))
                assert isinstance(update, Update)
                events += [(e.event, e.instance.status, e.left) for e in update.events]
        assert events == [
            ("registered", Status.UP, False),
            ("unhealthy", Status.DOWN, False),
            ("expired", Status.DOWN, True),
        ]


def test_resolver_survives_the_loss_of_its_member(cluster: Cluster) -> None:
    with (
        cluster.client() as client,
        Client(cluster.endpoints[1:], shuffle=False) as other,
        client.registry.resolver("pay") as resolver,
    ):
        resolver.wait_ready(within_s(5))
        first = cluster.servers[0]
        with other.registry.register("pay", id="a", port=1, ttl=30) as registration:
            until(lambda: len(resolver.instances()) == 1)
            first.kill()
            try:
                assert resolver.pick().id == "a"
                with other.registry.register("pay", id="b", port=2):
                    until(lambda: len(resolver.instances()) == 2, timeout_s=20)
                    until(lambda: not resolver.stale, timeout_s=20)
                done = registration.deregister(wait=5)
                until(lambda: not resolver.instances(), timeout_s=20)
                # The dead member cannot report its subscribers.
                assert done.acknowledged is not None
                assert done.acknowledged.acknowledged == 1
                with pytest.raises(NoInstanceError):
                    resolver.pick()
            finally:
                first.start()
                cluster.wait_ready()


@in_real_time("the servers are processes, and the client uses grpcio")
async def test_asyncio(cluster: Cluster) -> None:
    async with (
        AsyncClient(cluster.endpoints) as client,
        client.registry.resolver("pay") as resolver,
    ):
        await resolver.wait_ready(within_s(5))
        async with client.registry.register("pay", port=8080, ttl=3) as registration:
            await until_async(resolver.instances)
            await asyncio.sleep(4.5)  # longer than the TTL, so heartbeats are required
            assert [each.id for each in resolver.instances()] == [registration.id]
            await registration.set_status(Status.DRAINING)
            await until_async(lambda: not resolver.instances())
            await registration.set_status(Status.UP)
            await until_async(resolver.instances)
            done = await registration.deregister(wait=5)
            assert done.acknowledged is not None
            assert done.acknowledged.everyone
            assert not resolver.instances()
