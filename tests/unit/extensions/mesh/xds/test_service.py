"""The xDS server of a real member."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.route.v3.route_pb2 import RouteConfiguration

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.proxies import Proxy
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.extensions.mesh.xds import service as service_module
from kvstore.extensions.mesh.xds.delta import DeltaSession
from kvstore.model.names import InstanceName, ServiceName
from tests.support.event_loops import in_real_time
from tests.support.time_limits import until_async
from tests.unit.extensions.mesh.xds.client import Client, register, served
from tests.unit.frontends.grpc.test_registry_users import Caller, two_services
from tests.unit.store.member.nodes import put

NODE = "shop/order/1"
CALLS = {"payment": "127.0.0.1:8080"}
CLUSTER = "outbound|8080||payment.shop.svc.cluster.local"
LISTENER = "outbound|8080|payment.shop.svc.cluster.local"


async def connected(channel: object, token: str = "", node: str = NODE) -> Client:
    """Connects an Envoy and ACKs its complete initial configuration."""
    client = Client(channel, token=token)
    await client.send("Cluster", node=node, calls=CALLS)
    assert await client.take("Cluster") == [CLUSTER]
    await client.send("ClusterLoadAssignment", CLUSTER)
    assert await client.take("ClusterLoadAssignment") == [CLUSTER]
    await client.send("Listener")
    assert await client.take("Listener") == [LISTENER]
    await client.send("RouteConfiguration", LISTENER)
    assert await client.take("RouteConfiguration") == [LISTENER]
    return client


@in_real_time("uses grpcio")
async def test_nack_is_reported_with_its_source_resources(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        client = await connected(member.channel)
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "DestinationRule",
            "metadata": {"name": "slow"},
            "spec": {"host": "payment", "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}}},
        }
        key = b"/kvstore/mesh/destinationrule/shop/slow"
        await put(member.member, key, json.dumps(resource).encode())
        refused = await client.receive()
        assert [each.name for each in refused.resources] == [CLUSTER]
        await client.send("Cluster", response_nonce=refused.nonce, error=f"{CLUSTER}: no dice")
        assert await client.take("ClusterLoadAssignment") == [CLUSTER]

        async def about(service: str) -> Proxy:
            collector = member.api.parts.get(ProxyCollector)
            fleet = await collector.collect(ServiceName("shop", service))
            assert fleet.silent_members == []
            (proxy,) = fleet.proxies
            return proxy

        await until_async(lambda: _refused(member))
        proxy = await about("payment")
        assert (proxy.name, proxy.agent, proxy.revision) == (NODE, "envoy", member.member.revision)
        (blamed,) = proxy.refused
        assert blamed == ("cluster", CLUSTER, f"{CLUSTER}: no dice", ("DestinationRule shop/slow",))
        assert {(each.kind, each.is_newest) for each in proxy.resources} == {
            ("cluster", False), ("endpoints", True), ("listener", True), ("routes", True)
        }  # fmt: skip
        assert Proxy.of_packed(proxy.packed()) == proxy
        client.cancel()


def _refused(member: Any) -> bool:
    return any(proxy.refused for proxy in member.discovery.proxies(None))


@pytest.mark.no_pauses("one client must ACK within a wait that the other lets expire")
@in_real_time("uses grpcio")
async def test_drain_waits_for_acks_from_xds_clients(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        for number in (1, 2):
            await register(member, "payment", number)
        client = await connected(member.channel)
        grpc_client = Client(member.channel, sotw=True)
        await grpc_client.send("ClusterLoadAssignment", CLUSTER, node="shop/cart/1")
        response = await grpc_client.receive()
        await grpc_client.send("ClusterLoadAssignment", CLUSTER, response_nonce=response.nonce)
        name = InstanceName("shop", "payment", "1")
        drain = member.registry.service.drain(name.of, name.id, "test", wait_s=10)
        waiting = asyncio.ensure_future(drain)
        assert await client.take("ClusterLoadAssignment") == [CLUSTER]
        response = await grpc_client.receive()
        assert not waiting.done()
        # A request without a nonce is not an ACK.
        await grpc_client.send("ClusterLoadAssignment", CLUSTER)
        response = await grpc_client.receive()
        assert not waiting.done()
        await grpc_client.send("ClusterLoadAssignment", CLUSTER, response_nonce=response.nonce)
        done = (await waiting).acknowledged
        assert (done.complete, done.acknowledged) == (True, 2)
        # A client that does not ACK is reported, and one that disconnects is not waited for.
        drain = member.registry.service.drain(name.of, name.id, "test", undo=True, wait_s=0.2)
        waiting = asyncio.ensure_future(drain)
        await client.take("ClusterLoadAssignment")
        done = (await waiting).acknowledged
        assert [each.id for each in done.laggards] == ["shop/cart/1"]
        drain = member.registry.service.drain(name.of, name.id, "test", wait_s=10)
        waiting = asyncio.ensure_future(drain)
        await client.take("ClusterLoadAssignment")
        grpc_client.cancel()
        assert (await waiting).acknowledged.complete
        client.cancel()


@in_real_time("uses grpcio")
async def test_drain_does_not_wait_for_unaffected_clients(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        for number in (1, 2):
            await register(member, "payment", number, version=f"v{number}")
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "DestinationRule",
            "metadata": {"name": "payment"},
            "spec": {
                "host": "payment",
                "subsets": [{"name": "v2", "labels": {"version": "v2"}}],
            },
        }
        key = b"/kvstore/mesh/destinationrule/shop/payment"
        await put(member.member, key, json.dumps(resource).encode())
        client = Client(member.channel)
        subset = CLUSTER.replace("||", "|v2|")
        await client.send("ClusterLoadAssignment", subset, node=NODE)
        assert await client.take("ClusterLoadAssignment") == [subset]
        name = ServiceName("shop", "payment")
        await until_async(lambda: all(each.acked for each in followers(member)))
        # The wait starts before the endpoints are rebuilt, as on a busy member.
        discovery = await member.discovery.discovery()
        with patch.object(discovery, "schedule"):
            drain = member.registry.service.drain(name, "1", "test", wait_s=10)
            waiting = asyncio.ensure_future(drain)
            await until_async(lambda: member.registry.service.subscribers.is_waiting)
        discovery.schedule()
        done = (await waiting).acknowledged
        assert (done.complete, done.acknowledged) == (True, 1)
        client.cancel()


@pytest.mark.parametrize("instances", [1, 700], ids=["in one frame", "in several"])
@in_real_time("uses grpcio")
async def test_endpoint_updates_are_coalesced_until_acked(tmp_path: Path, instances: int) -> None:
    async with served(tmp_path) as member:
        await asyncio.gather(
            *(
                register(member, "payment", number, address=f"10.1.{number // 99}.{number % 99}")
                for number in range(instances)
            )
        )
        client = await connected(member.channel)
        await until_async(lambda: followers(member)[0].has_acked(0))
        await register(member, "payment", 1_000, address="10.2.0.1")
        first = await client.receive()
        assert b"10.2.0.1" in first.resources[0].resource.value
        assert (first.ByteSize() > 16_384) is (instances > 1)
        for address in ("10.2.0.2", "10.2.0.3"):
            await register(member, "payment", 1_000, address=address)
        await client.send("ClusterLoadAssignment", response_nonce=first.nonce)
        assert b"10.2.0.3" in (await client.receive()).resources[0].resource.value
        client.cancel()


@pytest.mark.patches
@in_real_time("uses grpcio")
async def test_client_remains_a_subscriber_while_its_entry_is_replaced(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        client = await connected(member.channel)
        assert len(followers(member)) == 1
        discovery = await member.discovery.discovery()
        # This rule makes caller labels relevant, and the new endpoints have not been built yet.
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "DestinationRule",
            "metadata": {"name": "cart"},
            "spec": {"host": "cart", "workloadSelector": {"matchLabels": {"app": "order"}}},
        }
        with patch.object(discovery.cache, "work", return_value=True):
            key = b"/kvstore/mesh/destinationrule/shop/cart"
            await put(member.member, key, json.dumps(resource).encode())
            about = ServiceName("shop", "payment")
            kinds = {ResourceType.ENDPOINTS}
            await until_async(
                lambda: (
                    not any(
                        it.subscribers and it.reference.type in kinds
                        for it in discovery.cache.dependents(about)
                    )
                )
            )
            assert any(it.reference.type in kinds for it in discovery.cache.unbuilt)
            assert [each.has_acked(0) for each in followers(member)] == [False]
        await until_async(lambda: [each.has_acked(0) for each in followers(member)] == [True])
        client.cancel()


def followers(member: Any) -> list[Any]:
    """Returns the clients that receive the endpoints of payment."""
    (proxies_of,) = member.registry.service.subscribers.proxy_sources
    return list(proxies_of(ServiceName("shop", "payment")))


@in_real_time("uses grpcio")
async def test_caller_specific_rule_updates_only_those_callers(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        order = await connected(member.channel)
        cart = await connected(member.channel, node="shop/cart/1")
        for seconds in (1, 2):
            # Before this rule exists, both clients share the same routes.
            match = {"sourceLabels": {"app": "order"}}
            route = [{"destination": {"host": "payment"}}]
            resource = {
                "apiVersion": "networking.istio.io/v1",
                "kind": "VirtualService",
                "metadata": {"name": "payment"},
                "spec": {
                    "hosts": ["payment"],
                    "http": [{"match": [match], "route": route, "timeout": f"{seconds}s"}],
                },
            }
            key = b"/kvstore/mesh/virtualservice/shop/payment"
            await put(member.member, key, json.dumps(resource).encode())
            # The first HTTP route also closes the port's TCP fallback. The listener follows the
            # routes if it is rebuilt in a later time slice.
            kinds = [ResourceType.ROUTES, *[ResourceType.LISTENER] * (seconds == 1)]
            responses = {each.type_url: each for each in [await order.receive() for _ in kinds]}
            assert responses.keys() == set(kinds)
            assert all(len(each.resources) == 1 for each in responses.values())
            (content,) = responses[ResourceType.ROUTES].resources
            routes = RouteConfiguration.FromString(content.resource.value)
            assert routes.virtual_hosts[0].routes[0].route.timeout.seconds == seconds
            for kind, each in responses.items():
                await order.send(kind.rpartition(".")[2], response_nonce=each.nonce)
        await register(member, "payment", 2)
        assert await order.take("ClusterLoadAssignment") == [CLUSTER]
        assert await cart.take("ClusterLoadAssignment") == [CLUSTER]
        order.cancel()
        cart.cancel()


@in_real_time("uses grpcio")
async def test_clients_receive_only_services_that_their_user_may_read(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        root = Caller(member.channel)
        early = await connected(member.channel)
        callers = await two_services(member.channel)
        # This client connected without credentials.
        assert await early.end() == ("INVALID_ARGUMENT", "etcdserver: user name is empty")
        root = callers["root"]
        token = callers["payment"].metadata[0][1]
        client = Client(member.channel, token=token)
        await client.send("Cluster", CLUSTER, "search", node=NODE)
        removed = await client.take("Cluster")
        if len(removed) == 1:  # the member yielded between the two resources
            removed += await client.take("Cluster")
        assert removed == [f"-{CLUSTER}", "-search"]
        (proxy,) = member.discovery.proxies(None)
        assert (proxy.user, proxy.hidden) == ("payment", ("shop/payment", "shop/search"))
        # A service's routing configuration may contain passwords.
        routes = Client(member.channel, token=token)
        table = CLUSTER.replace("||", "|")
        await routes.send("RouteConfiguration", table, node=NODE)
        assert await routes.take("RouteConfiguration") == [f"-{table}"]
        prefix = b"/kvstore/services/shop/payment"
        perm = {"permType": "READ", "key": prefix + b"/", "range_end": prefix + b"0"}
        await root.auth("RoleGrantPermission", name="payment", perm=perm)
        assert await client.take("Cluster") == [CLUSTER]
        assert await routes.take("RouteConfiguration") == [table]
        fields = {"role": "payment", "key": perm["key"], "range_end": perm["range_end"]}
        await root.auth("RoleRevokePermission", **fields)
        assert await client.take("Cluster") == [f"-{CLUSTER}"]
        await root.auth("UserDelete", name="payment")
        assert await client.end() == ("PERMISSION_DENIED", "etcdserver: permission denied")


@in_real_time("uses grpcio")
async def test_inbound_configuration_requires_permission_to_register(tmp_path: Path) -> None:
    inbound = {"8080": {"listen": "127.0.0.1:18080", "to": "127.0.0.1:8080"}}
    async with served(tmp_path) as member:
        callers = await two_services(member.channel)
        token = callers["payment"].metadata[0][1]

        async def denial(service: str, *names: str, **content: object) -> str:
            client = Client(member.channel, token=token, sotw=bool(names))
            await client.send("Listener", *names, node=f"default/{service}/1", **content)
            code, text = await client.end()
            assert code == "PERMISSION_DENIED"
            return text

        key = "/kvstore/services/default/search/1"
        why = (
            "cannot send the inbound configuration of default/search to payment: write permission "
            f"on {key} is required"
        )
        assert await denial("search", inbound=inbound) == f"discovery: {why}"
        assert why in await denial("payment", inbound=inbound, metadata={"app": "search"})
        assert why in await denial("search", "inbound|10.0.0.1:8080")
        client = Client(member.channel, token=token)
        await client.send("Listener", node="default/payment/1", inbound=inbound)
        assert await client.take("Listener") == ["inbound|8080"]
        await callers["root"].auth("UserRevokeRole", name="payment", role="payment")
        assert (await client.end())[0] == "PERMISSION_DENIED"


@in_real_time("uses grpcio")
async def test_proxy_route_table_lists_only_readable_services(tmp_path: Path) -> None:
    def content(response: Any) -> str:
        (found,) = response.resources
        return str(RouteConfiguration.FromString(found.resource.value))

    async with served(tmp_path) as member:
        await register(member, "payment")
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "VirtualService",
            "metadata": {"name": "payment"},
            "spec": {"hosts": ["payment"], "http": [{"directResponse": {"status": 418}}]},
        }
        key = b"/kvstore/mesh/virtualservice/shop/payment"
        await put(member.member, key, json.dumps(resource).encode())
        callers = await two_services(member.channel)
        client = Client(member.channel, token=callers["search"].metadata[0][1])
        await client.send("RouteConfiguration", "proxy", node="default/search/1")
        response = await client.receive()
        assert "shop" not in content(response)
        await client.send("RouteConfiguration", response_nonce=response.nonce)
        prefix = b"/kvstore/services/shop/"
        perm = {"permType": "READ", "key": prefix, "range_end": prefix[:-1] + b"0"}
        await callers["root"].auth("RoleGrantPermission", name="search", perm=perm)
        text = content(await client.receive())
        assert "payment.shop.svc.cluster.local" in text
        assert "(default|shop)" in text
        client.cancel()


@in_real_time("uses grpcio")
async def test_a_change_whose_adoption_fails_is_sent_after_a_retry(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        client = await connected(member.channel)
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "DestinationRule",
            "metadata": {"name": "payment"},
            "spec": {"host": "payment", "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}}},
        }
        key = b"/kvstore/mesh/destinationrule/shop/payment"
        failing = "kvstore.extensions.mesh.xds.discovery.scope_of_change"
        with patch(failing, side_effect=RuntimeError("injected")):
            await put(member.member, key, json.dumps(resource).encode())
            assert await client.take("Cluster") == [CLUSTER]
        metrics = member.member.status.metrics.registry
        labels = {"task": "xds configuration"}
        assert metrics.get_sample_value("kvstore_background_task_failures_total", labels) == 1
        client.cancel()


@in_real_time("uses grpcio")
async def test_a_configuration_that_cannot_be_loaded_fails_the_stream(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        with patch("kvstore.extensions.mesh.services.config.load", side_effect=OSError("injected")):
            code, text = await Client(member.channel).end()
        assert (code, text) == ("INTERNAL", "discovery: internal error: OSError")
        (await connected(member.channel)).cancel()


@in_real_time("uses grpcio")
async def test_incompatible_package_fails_the_stream(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        with patch.object(service_module, "load", side_effect=TypeError("another protobuf")):
            code, text = await Client(member.channel).end()
    assert (code, text) == ("INTERNAL", "discovery: internal error: TypeError")


@in_real_time("uses grpcio")
async def test_invalid_requests_close_the_stream_with_an_error(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        client = Client(member.channel)
        await client.send("Cluster", node="Shop/x/1")
        code, text = await client.end()
        assert code == "INVALID_ARGUMENT"
        assert text.startswith("discovery: node 'Shop/x/1': namespace name 'Shop' is not")
        client = Client(member.channel)
        await client.send("Cluster")
        assert await client.end() == (
            "INVALID_ARGUMENT", "discovery: the first request has no node"
        )  # fmt: skip
        client = Client(member.channel)
        await client.send("Secret", "mine", node=NODE)
        response = await client.receive()
        assert list(response.removed_resources) == ["mine"]
        # The name limit is checked before the names are processed.
        client = Client(member.channel)
        with patch.object(DeltaSession, "handle_request", side_effect=AssertionError):
            await client.send("Cluster", *map(str, range(20_001)), node=NODE)
            code, text = await client.end()
        assert code == "RESOURCE_EXHAUSTED"
        assert text.endswith("20000 resources per type")
        client = Client(member.channel)
        await client.send("Secret", "mine", node=NODE)
        await client.receive()
        # A stopping member makes its clients fail over.
        member.discovery.close()
        assert await client.end() == ("UNAVAILABLE", "etcdserver: server stopped")


@in_real_time("uses grpcio")
async def test_missing_package_error_explains_how_to_install_it(tmp_path: Path) -> None:
    async def missing(_module: str) -> None:
        raise ModuleNotFoundError("No module named 'envoy'", name="envoy")

    async with served(tmp_path) as member:
        with patch.object(service_module, "load", missing):
            code, text = await Client(member.channel).end()
    assert code == "UNIMPLEMENTED"
    assert "install kvstore[mesh]" in text
