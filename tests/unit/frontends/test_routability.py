"""All lookup methods agree on which instances receive traffic."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message
import grpc
import pytest
from envoy.config.core.v3.health_check_pb2 import HealthStatus
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from kvstore.agent.kubernetes.objects import Name
from kvstore.agent.kubernetes.to_kubernetes import desired_objects
from kvstore.agent.on_change.service_watch import ServiceWatch
from kvstore.agent.on_change.settings import ServiceArgument
from kvstore.client import AsyncClient
from kvstore.client.base import connection_of
from kvstore.client.registry import (
    HEALTHY,
    ConsistentHash,
    Health,
    LeastRequests,
    Random,
    RoundRobin,
    Selection,
    ServiceName,
    Weighted,
    ZoneAware,
)
from kvstore.registry import selection
from kvstore.registry.watch.feeds import Batch
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.mesh_services import proxy_services
from tests.unit.extensions.mesh.xds.client import Client as XdsClient
from tests.unit.frontends.grpc.serving import transport
from tests.unit.frontends.test_every_protocol import Protocols, serving
from tests.unit.store.member.nodes import put

LIVE: dict[str, Any] = {}
STALE = {"stale": True}
ZERO = {"weight": 0}
DOWN = {"status": "DOWN"}

CASES: dict[str, tuple[list[dict[str, Any]], set[int]]] = {
    "all live": ([LIVE, LIVE], {0, 1}),
    "weight 0": ([ZERO, LIVE], {1}),
    "only weight 0": ([ZERO, ZERO], {0, 1}),
    "weight 0 replaces an unhealthy instance": ([ZERO, DOWN], {0}),
    "4 of 10 stale": ([STALE] * 4 + [LIVE] * 6, {4, 5, 6, 7, 8, 9}),
    "half stale": ([STALE, LIVE], {1}),
    "most stale": ([STALE, STALE, LIVE], {0, 1, 2}),
    "all stale": ([STALE, STALE], {0, 1}),
    "a heavy live instance": ([STALE, STALE, {"weight": 2}], {2}),
    "a heavy stale instance": ([STALE | {"weight": 3}, LIVE, LIVE], {0, 1, 2}),
    "weight 0 adds no live capacity": ([STALE, ZERO, ZERO], {0}),
    "unhealthy instances add no live capacity": ([STALE, STALE, LIVE, DOWN], {0, 1, 2}),
    "stale among weight 0": ([STALE | ZERO, ZERO], {1}),
}
"""Each case has the instances of a service, and the positions of those that receive traffic."""

SERVICE = ServiceName("default", "pay")
CLUSTER = "outbound|8080||pay.default.svc.cluster.local"


def address(position: int) -> str:
    return f"10.0.0.{position + 1}"


async def store(frontends: Protocols, position: int, fields: dict[str, Any]) -> int:
    value = json.dumps({"address": address(position), "port": 8080, **fields})
    key = f"/kvstore/services/default/pay/{position}"
    return await put(frontends.registry.member, key.encode(), value.encode())


@asynccontextmanager
async def grpc_endpoint(frontends: Protocols) -> AsyncIterator[str]:
    proxy_services(frontends.api).discovery.register()
    listener = transport(frontends.api.table)
    (endpoint,) = await listener.listen("127.0.0.1:0")
    await listener.start()
    try:
        yield endpoint
    finally:
        await listener.stop(0)


async def from_client(client: AsyncClient) -> dict[str, set[str]]:
    registry = client.registry
    everything = await registry.get_instances("pay", selection=Selection(Health.ALL))
    found = {
        "GetInstances": {each.address for each in await registry.get_instances("pay")},
        "routable field": {each.address for each in everything if each.routable},
        "Explain": {
            e.address for e in everything if (await registry.explain("pay", e.id)).routable
        },
    }
    resolvers: dict[str, dict[str, Any]] = {
        "resolver": {},
        "resolver of all instances": {"selection": Selection(Health.ALL)},
        "resolver with a caller": {"caller": ""},
    }
    for name, options in resolvers.items():
        async with registry.resolver("pay", **options) as resolver:
            await resolver.wait_ready(30)
            count = 300 if "caller" in options else 30  # mesh policies do not use round robin
            found[name] = {resolver.pick().address for _ in range(count)}
    healthy = tuple(await registry.get_instances("pay", selection=Selection(include_standby=True)))
    rng = random.Random(1).random
    for balancer in (
        RoundRobin(rng),
        Random(rng),
        Weighted(),
        LeastRequests(rng),
        ConsistentHash(random=rng),
        ZoneAware(RoundRobin(rng), ""),
    ):
        picks = found[type(balancer).__name__] = set()
        for _ in range(100):
            picked = balancer.pick(healthy)
            assert picked is not None
            balancer.began(picked.id)
            picks.add(picked.address)
    ready = asyncio.Event()
    on_change = ServiceWatch(
        connection_of(client), ServiceArgument("pay", SERVICE), HEALTHY, "", ready.set
    )
    on_change.start()
    await ready.wait()
    await on_change.stop()
    found["on-change"] = {each["address"] for each in on_change.instances or ()}
    return found


async def from_dns(frontends: Protocols, name: str, kind: str) -> set[str]:
    query = dns.message.make_query(name, kind, use_edns=0)
    response = await dns.asyncquery.tcp(query, "127.0.0.1", port=frontends.dns_port, timeout=30)
    section = response.additional if kind == "SRV" else response.answer
    return {record.address for records in section for record in records}


async def from_xds(endpoint: str) -> set[str]:
    async with grpc.aio.insecure_channel(endpoint) as channel:
        client = XdsClient(channel)
        await client.send("ClusterLoadAssignment", CLUSTER, node="default/order/1")
        (resource,) = (await client.receive()).resources
    assignment = ClusterLoadAssignment.FromString(resource.resource.value)
    return {
        each.endpoint.address.socket_address.address
        for locality in assignment.endpoints
        for each in locality.lb_endpoints
        if each.health_status in (HealthStatus.HEALTHY, HealthStatus.DEGRADED)
    }


async def from_http(frontends: Protocols) -> dict[str, set[str]]:
    passing = await frontends.consul.get("health/service/pay?passing")
    query = await frontends.consul.get("query/nearby/execute")
    (application,) = (await frontends.eureka.json("apps"))["applications"]["application"]
    return {
        "Consul": {row["Service"]["Address"] for row in passing},
        "Consul query": {row["Service"]["Address"] for row in query["Nodes"]},
        "Eureka": {each["ipAddr"] for each in application["instance"] if each["status"] == "UP"},
    }


def from_kubernetes(frontends: Protocols) -> set[str]:
    instances = [entry.valid_instance for entry in frontends.registry.catalog.entries(SERVICE)]
    objects = desired_objects(Name("default", "pay"), instances)
    assert objects is not None
    endpoints = [each for part in objects.slices for each in part["endpoints"]]
    return {each["addresses"][0] for each in endpoints if each["conditions"]["ready"]}


@pytest.mark.integration
@in_real_time("uses grpcio")
async def test_every_lookup_agrees_on_the_routable_instances(tmp_path: Path) -> None:
    """The cases run in sequence on one member, so that cached responses are tested too."""
    async with (
        serving(tmp_path) as frontends,
        grpc_endpoint(frontends) as endpoint,
        AsyncClient(endpoint) as client,
    ):
        query = {"Name": "nearby", "Service": {"Service": "pay"}}
        assert (
            await frontends.consul.opened.request("POST", "/v1/query", json=query)
        ).status == 200
        for case, (instances, positions) in CASES.items():
            padded = (instances + [DOWN] * 10)[:10]
            await asyncio.gather(*(store(frontends, *each) for each in enumerate(padded)))
            found = await from_client(client) | await from_http(frontends)
            found["DNS A"] = await from_dns(frontends, "pay.service.consul", "A")
            found["DNS SRV"] = await from_dns(frontends, "pay.service.consul", "SRV")
            found["xDS"] = await from_xds(endpoint)
            found["Kubernetes"] = from_kubernetes(frontends)
            found["/find"] = await from_find(frontends)
            assert found == dict.fromkeys(found, frozenset(map(address, positions))), case
            (summary,) = await client.registry.list_services()
            assert summary.routable == len(positions), case


async def from_find(frontends: Protocols) -> set[str]:
    async with frontends.consul.opened.session.get(
        f"{frontends.web_url}/api/v1/find/pay"
    ) as response:
        return {each["address"] for each in (await response.json())["instances"]}


@pytest.mark.parametrize("resumes", [False, True])
@on_loop
async def test_a_watch_tracks_the_routable_instances(resumes: bool, tmp_path: Path) -> None:
    rng = random.Random(5)
    async with serving(tmp_path) as frontends:
        registry = frontends.registry
        await store(frontends, 0, LIVE)
        subscriber = await registry.watching.subscribe(SERVICE, selection.HEALTHY)
        snapshot = await subscriber.next()
        assert isinstance(snapshot, Batch)
        seen = {entry.name.id for entry in snapshot.entries}
        for _ in range(60):
            revision = registry.catalog.revision
            if resumes:
                subscriber.close()
            states = rng.choices([LIVE, STALE, ZERO, DOWN, STALE | ZERO], k=3)
            await asyncio.gather(*(store(frontends, rng.randrange(4), each) for each in states))
            expected = {entry.name.id for entry in (await registry.instances(SERVICE)).entries}
            if resumes:
                subscriber = await registry.watching.subscribe(
                    SERVICE, selection.HEALTHY, after_revision=revision
                )
                batches = [subscriber.resumed] if subscriber.resumed else []
                if subscriber.needs_snapshot:
                    snapshot = await subscriber.next()
                    assert isinstance(snapshot, Batch)
                    seen = {entry.name.id for entry in snapshot.entries}
            else:
                feed = subscriber.feed
                feed.flush()
                batches = [feed.batch(number) for number in range(subscriber.position, feed.end)]
                subscriber.position = feed.end
            for event in (event for batch in batches for event in batch.events):
                (seen.remove if event.left else seen.add)(event.entry.name.id)
            assert seen == expected
        subscriber.close()


@pytest.mark.parametrize("standby", [ZERO, STALE])
@on_loop
async def test_a_watch_resumed_from_an_older_member_drops_instances_on_standby(
    standby: dict[str, Any], tmp_path: Path
) -> None:
    """An older member has sent the instance, and this member would never report its removal."""
    async with serving(tmp_path) as frontends:
        await store(frontends, 0, LIVE)
        revision = await store(frontends, 1, standby)
        subscriber = await frontends.registry.watching.subscribe(
            SERVICE, selection.HEALTHY, after_revision=revision
        )
        first = await subscriber.next()
        subscriber.close()
        assert isinstance(first, Batch)
        assert first.is_snapshot
        assert [entry.name.id for entry in first.entries] == ["0"]
