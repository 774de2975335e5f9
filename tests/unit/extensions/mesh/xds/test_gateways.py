"""The xDS server of a real member, as used by gateways."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.route.v3.route_pb2 import RouteConfiguration

from tests.support.event_loops import in_real_time
from tests.support.mesh.gateways import gateway_metadata
from tests.unit.extensions.mesh.xds.client import Client, Served, register, served
from tests.unit.frontends.grpc.test_registry_users import two_services
from tests.unit.store.member.nodes import put

NODE = "shop/gateway/1"
TABLE = "edge|8080"


def both(service: str) -> list[str]:
    """Returns a service's HTTP and gRPC clusters."""
    return sorted(f"{how}|80||{service}.shop.svc.cluster.local" for how in ("outbound", "grpc"))


def endpoints(service: str) -> str:
    return f"outbound|8080||{service}.shop.svc.cluster.local"


async def apply(member: Served, kind: str, name: str, spec: Any) -> None:
    version = "networking.istio.io/v1"
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
    key = f"/kvstore/mesh/{kind.lower()}/shop/{name}".encode()
    await put(member.member, key, json.dumps(document).encode())


def names(response: Any) -> list[str]:
    """Returns the hosts in a response with a route table."""
    (found,) = response.resources
    hosts = RouteConfiguration.FromString(found.resource.value).virtual_hosts
    return sorted(host.domains[0] for host in hosts)


@in_real_time("uses grpcio")
async def test_gateway_tracks_services_and_configuration(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        client = Client(member.channel)
        await client.send("Cluster", node=NODE, **gateway_metadata("0.0.0.0:8080"))
        assert sorted(await client.take("Cluster")) == both("payment")
        await client.send("ClusterLoadAssignment", endpoints("payment"))
        assert await client.take("ClusterLoadAssignment") == [endpoints("payment")]
        await client.send("Listener")
        assert await client.take("Listener") == [TABLE]
        await client.send("RouteConfiguration", TABLE)
        assert await client.take("RouteConfiguration") == [TABLE]
        # A new service's clusters and endpoints are sent before its route.
        await register(member, "order")
        clusters = await client.take("Cluster")
        if len(clusters) == 1:  # a time slice ended between the two builds
            clusters += await client.take("Cluster")
        assert sorted(clusters) == both("order")
        await client.send("ClusterLoadAssignment", endpoints("order"))
        assert await client.take("ClusterLoadAssignment") == [endpoints("order")]
        response = await client.receive()
        assert names(response) == [
            "*",
            "order.lb.kvstore.local", "payment.lb.kvstore.local"
        ]  # fmt: skip
        await client.send("RouteConfiguration", response_nonce=response.nonce)
        # A Gateway resource opens a port.
        port = {"number": 9000, "name": "http", "protocol": "HTTP"}
        await apply(member, "Gateway", "edge", {"servers": [{"port": port, "hosts": ["*"]}]})
        assert await client.take("Listener") == ["edge|9000"]
        client.cancel()


@in_real_time("uses grpcio")
async def test_certificates_are_sent_in_separate_responses(tmp_path: Path) -> None:
    """If one certificate in a response were missing, Envoy would reject all of them."""
    async with served(tmp_path) as member:
        client = Client(member.channel)
        own, other = "certificate|/a.pem|/a.key", "certificate|/b.pem|/b.key"
        await client.send(
            "Secret", own, other, "unheard-of", node=NODE, **gateway_metadata("0.0.0.0:8080")
        )
        assert await client.take("Secret") == [own]
        response = await client.receive()
        assert [each.name for each in response.resources] == [other]
        assert b"/b.key" in response.resources[0].resource.value
        await client.send("Secret", response_nonce=response.nonce, error="Invalid path: /b.pem")
        assert await client.take("Secret") == ["-unheard-of"]
        client.cancel()


@in_real_time("uses grpcio")
async def test_gateway_receives_only_services_that_its_user_may_read(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "order")
        await register(member, "payment")
        callers = await two_services(member.channel)
        root, token = callers["root"], callers["search"].metadata[0][1]
        client = Client(member.channel, token=token)
        await client.send(
            "RouteConfiguration", TABLE, node=NODE, **gateway_metadata("0.0.0.0:8080")
        )
        code, text = await client.end()
        assert code == "PERMISSION_DENIED"
        assert "inbound configuration of shop/gateway to search" in text

        async def grant(kind: str, service: str) -> None:
            prefix = f"/kvstore/services/shop/{service}".encode()
            perm = {"permType": kind, "key": prefix + b"/", "range_end": prefix + b"0"}
            await root.auth("RoleGrantPermission", name="search", perm=perm)

        await grant("READWRITE", "gateway")
        await grant("READ", "payment")
        client = Client(member.channel, token=token)
        await client.send(
            "RouteConfiguration", TABLE, node=NODE, **gateway_metadata("0.0.0.0:8080")
        )
        response = await client.receive()
        assert names(response) == ["*", "payment.lb.kvstore.local"]
        await client.send("RouteConfiguration", response_nonce=response.nonce)
        await grant("READ", "order")
        assert "order.lb.kvstore.local" in names(await client.receive())
        client.cancel()
