"""A real member updates a gateway when a backend appears or disappears, or its slices change."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.route.v3.route_pb2 import RouteConfiguration

from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import encode, read
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.names import ServiceName
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from tests.support.event_loops import in_real_time
from tests.support.mesh.endpoint_slices import endpoint_slice, service
from tests.support.mesh.gateway_api import gateway, listener, path, route, rule
from tests.support.mesh.gateways import gateway_metadata
from tests.unit.extensions.mesh.xds.client import Client, Served, register, served
from tests.unit.store.member.nodes import put

GATEWAY = client_of_node("shop/gateway/1", {"kvstore": gateway_metadata("0.0.0.0:8080")})
TABLE = "edge|9000"
WEB = "outbound|8080||web.shop.svc.cluster.local"


async def apply(member: Served, *manifests: dict[str, Any]) -> None:
    for each in read(yaml.dump_all(manifests), "f.yaml").resources:
        await put(member.member, each.key, encode(each))


async def delete(member: Served, key: str) -> None:
    request = DeleteRangeRequest(key=key.encode()).SerializeToString()
    await member.channel.unary_unary("/etcdserverpb.KV/DeleteRange")(request)


async def receive(client: Client, kind: str, message: Any) -> Any:
    """Acknowledges the next response, and returns its only resource."""
    response = await client.receive()
    await client.send(kind, response_nonce=response.nonce)
    assert response.type_url.endswith(kind)
    (found,) = response.resources
    return message.FromString(found.resource.value)


@in_real_time("uses grpcio")
async def test_routes_change_when_a_backend_appears_and_not_when_it_is_down(tmp_path: Path) -> None:
    async def status() -> int:
        """Returns the status of the next route's direct response; 0 if it forwards requests."""
        table = await receive(client, "RouteConfiguration", RouteConfiguration)
        return int(table.virtual_hosts[0].routes[-1].direct_response.status)

    async with served(tmp_path) as member:
        await apply(member, gateway(listener(port=9000)), route("a", rule("web")))
        client = Client(member.channel)
        await client.send(
            "RouteConfiguration", TABLE, node="shop/gateway/1", **gateway_metadata("0.0.0.0:8080")
        )
        assert await status() == 500
        await register(member, "web", status="STARTING")
        assert await status() == 0
        await delete(member, "/kvstore/services/shop/web/1")
        # The next table has a new route, and still forwards to the service that is down.
        await apply(member, route("b", rule("web", path("/b"))))
        assert await status() == 0
        await apply(member, route("a", rule("new")))
        assert await status() == 500
        await apply(member, service("new", selector={"tier": "front"}))
        assert await status() == 0
        client.cancel()


@in_real_time("uses grpcio")
async def test_endpoints_track_slices(tmp_path: Path) -> None:
    async def addresses() -> set[str]:
        found = await receive(client, "ClusterLoadAssignment", ClusterLoadAssignment)
        endpoints = (each for group in found.endpoints for each in group.lb_endpoints)
        return {each.endpoint.address.socket_address.address for each in endpoints}

    async with served(tmp_path) as member:
        await apply(member, service("web"))
        client = Client(member.channel)
        await client.send("ClusterLoadAssignment", WEB, node="shop/order/1")
        assert await addresses() == set()
        await apply(member, endpoint_slice("web-1", "10.0.0.1"))
        assert await addresses() == {"10.0.0.1"}
        await apply(member, endpoint_slice("web-2", "10.0.0.2"))
        assert await addresses() == {"10.0.0.1", "10.0.0.2"}
        await apply(member, endpoint_slice("web-1", "10.0.0.3"))
        assert await addresses() == {"10.0.0.3", "10.0.0.2"}
        await delete(member, "/kvstore/mesh/endpointslice/shop/web-2")
        assert await addresses() == {"10.0.0.3"}
        client.cancel()


def test_a_route_table_does_not_depend_on_the_selector_of_a_backend() -> None:
    manifests = gateway(listener(port=9000)), route("a", rule("web"))
    text = yaml.dump_all((*manifests, service("web", selector={"tier": "front"})))
    translation = Translation(Policies(read(text, "f.yaml").resources), {})
    found = translation.build(ResourceType.ROUTES, TABLE, GATEWAY)
    assert found.resource is not None
    assert not found.basis.has(ServiceName("shop", "unrelated"))


def test_a_gateway_does_not_learn_whether_an_unreadable_service_exists() -> None:
    text = yaml.dump_all((gateway(listener(port=9000)), route("a", rule("web"))))
    translation = Translation(Policies(read(text, "f.yaml").resources), {})
    found = translation.build(
        ResourceType.ROUTES, TABLE, replace(GATEWAY, may_read=lambda _: False)
    )
    assert found.resource is not None
    table = RouteConfiguration.FromString(found.resource.body)
    assert table.virtual_hosts[0].routes[-1].route.cluster == WEB
