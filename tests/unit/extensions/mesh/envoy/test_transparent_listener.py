"""Tests of sidecar configuration with traffic interception."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.listener.v3.listener_pb2 import Listener

from kvstore.extensions.mesh.envoy.node_metadata import with_announced_upstreams
from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import Labels
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ValidationError
from tests.support.event_loops import in_real_time
from tests.support.mesh.samples import SHOP, sidecar
from tests.unit.extensions.mesh.builders import document
from tests.unit.extensions.mesh.test_lint import SERVICES
from tests.unit.extensions.mesh.xds.client import Client, register, served

INTERCEPTION = {
    "listen": ["0.0.0.0:15001", "[::]:15001"],
    "network": "/proc/7/fd/9",
    "virtual": ["240.240.0.0/16"],
    "own": ["127.0.0.0/8", "10.0.0.5"],
}
INBOUND = {"8080": {"listen": "10.0.0.5:8080", "to": "127.0.0.1:8080"}}
CALL = "call|240.240.0.1:8080|payment"
PAYMENT = "outbound|8080|payment.shop.svc.cluster.local"
WHOLE = "outbound|8080||payment.shop.svc.cluster.local"


def closed(name: str, namespace: str, mode: str, labels: Labels | None = None) -> AnyResource:
    """Returns a Sidecar resource."""
    chosen = f"workloadSelector: {{labels: {dict(labels)}}}" if labels else ""
    text = f"""
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  outboundTrafficPolicy: {{mode: {mode}}}
  {chosen}
"""
    (found,) = read(text, "f.yaml").resources
    return found


def chain_ranges(*documents: AnyResource) -> dict[str, list[str]]:
    """Returns the address ranges of each filter chain. An empty list matches all other
    addresses."""
    answer = Translation(Policies(documents), SHOP).build(
        ResourceType.LISTENER, "redirected", sidecar(redirected=INTERCEPTION)
    )
    assert answer.resource is not None
    listener = Listener.FromString(answer.resource.body)
    assert listener.use_original_dst.value
    address = listener.address.socket_address
    assert (address.port_value, address.network_namespace_filepath) == (15_001, "/proc/7/fd/9")
    return {
        chain.name: [
            f"{each.address_prefix}/{each.prefix_len.value}"
            for each in chain.filter_chain_match.prefix_ranges
        ]
        for chain in listener.filter_chains
    }


def test_other_hosts_go_to_their_original_destination() -> None:
    assert chain_ranges() == {"nowhere": ["240.240.0.0/16"], "original": []}


def test_registry_only_allows_declared_hosts() -> None:
    entry = document("se", "hosts: [db.example.com]\naddresses: [10.9.0.1]\nports: []")
    others = document("se", "hosts: [a.example.com]\naddresses: [10.9.0.2]\nexportTo: [cart]")
    found = chain_ranges(entry, others, closed("a", "shop", "REGISTRY_ONLY"))
    own = ["127.0.0.0/8", "10.0.0.5/32", "10.9.0.1/32"]
    assert found == {"original": own, "nowhere": []}


def test_declared_addresses_are_restricted_to_their_ports() -> None:
    entry = document(
        "se",
        "hosts: [git.example.com]\naddresses: [192.30.252.0/22, 52.74.223.119/32]\n"
        "ports: [{number: 22, name: tcp, protocol: tcp}]",
    )
    found = chain_ranges(entry, closed("a", "shop", "REGISTRY_ONLY"))
    own = ["127.0.0.0/8", "10.0.0.5/32"]
    assert found == {
        "original": own,
        "original:22": [*own, "192.30.252.0/22", "52.74.223.119/32"],
        "nowhere": [],
    }


def test_service_entry_address_maps_to_its_endpoints() -> None:
    """Follows Istio's ServiceEntry example, but only for single addresses."""
    text = """
hosts: [mymongodb.somedomain]
addresses: [192.192.192.192, 192.192.193.0/24]
ports: [{number: 27018, name: mongodb, protocol: MONGO}]
location: MESH_INTERNAL
resolution: %s
"""
    endpoints = "endpoints: [{address: 2.2.2.2}, {address: 3.3.3.3}]"
    entry = document("se", text % "STATIC" + endpoints)
    assert [each.field for each in entry.remarks] == ["spec.addresses"]
    client, name = sidecar(redirected=INTERCEPTION), "outbound|27018|192.192.192.192"
    translation = Translation(Policies([entry]), SHOP)
    listeners = [each.name for each in translation.own(client)]
    assert listeners == ["redirected", name]
    found = translation.build(ResourceType.LISTENER, name, client)
    assert [each.name for each in found.refers_to] == ["outbound|27018||mymongodb.somedomain"]
    assert found.resource
    listener = Listener.FromString(found.resource.body)
    assert listener.address.socket_address.address == "192.192.192.192"
    assert not listener.bind_to_port.value
    as_it_is = Translation(Policies([document("se", text % "NONE")]), SHOP)
    assert [each.name for each in as_it_is.own(client)] == ["redirected"]


def test_host_is_blocked_without_its_service_entry() -> None:
    call = "call|240.240.0.1:443|api.example.com"
    client = with_announced_upstreams(sidecar(redirected=INTERCEPTION), (call,))
    entry = document("se", "hosts: [api.example.com]\nports: [{number: 443, name: tls}]")

    def is_reached(*documents: AnyResource) -> bool:
        name = "outbound|443|api.example.com"
        found = Translation(Policies(documents), SHOP).build(ResourceType.LISTENER, name, client)
        return found.resource is not None

    only = closed("a", "shop", "REGISTRY_ONLY")
    assert (is_reached(), is_reached(only), is_reached(only, entry)) == (True, False, True)

    def failing(*documents: AnyResource) -> list[str]:
        found = explain(PushContext(Policies(documents), SHOP), "api.example.com", "shop")
        return [each.text for each in found.findings if not each.passes]

    assert failing() == failing(only, entry) == []
    assert failing(only)[0].startswith("Sidecar shop/a blocks this host")


@pytest.mark.parametrize(
    ("documents", "is_closed"),
    [
        ([("istio-system", "REGISTRY_ONLY", None)], True),
        ([("cart", "REGISTRY_ONLY", None)], False),
        ([("istio-system", "REGISTRY_ONLY", None), ("shop", "ALLOW_ANY", None)], False),
        ([("shop", "ALLOW_ANY", None), ("shop", "REGISTRY_ONLY", {"app": "order"})], True),
        ([("shop", "REGISTRY_ONLY", {"app": "cart"})], False),
    ],
)
def test_most_specific_sidecar_applies(documents: Any, is_closed: bool) -> None:
    found = [closed(f"d{at}", *each) for at, each in enumerate(documents)]
    assert (chain_ranges(*found)["nowhere"] == []) is is_closed


def test_sidecar_that_selects_nothing_is_reported() -> None:
    (advice,) = check([closed("a", "shop", "REGISTRY_ONLY", {"app": "ordr"})], SERVICES)
    assert advice.field == "spec.workloadSelector"
    assert advice.text.startswith("the resource has no effect: it matches no instance in shop")
    assert not check([closed("a", "shop", "REGISTRY_ONLY", {"app": "order"})], SERVICES)


def test_inbound_cluster_uses_the_application_network_namespace() -> None:
    def made(**metadata: Any) -> Cluster:
        client = sidecar(inbound=INBOUND, **metadata)
        answer = Translation(Policies(()), SHOP).build(
            ResourceType.CLUSTER, "inbound|8080||", client
        )
        assert answer.resource is not None
        return Cluster.FromString(answer.resource.body)

    address = made(redirected=INTERCEPTION).upstream_bind_config.source_address
    assert (address.address, address.network_namespace_filepath) == ("127.0.0.1", "/proc/7/fd/9")
    shared = {name: value for name, value in INTERCEPTION.items() if name != "network"}
    assert not made(redirected=shared).HasField("upstream_bind_config")
    assert not made().HasField("upstream_bind_config")


def test_upstreams_are_derived_from_cluster_names() -> None:
    client = sidecar(redirected=INTERCEPTION)
    (called,) = with_announced_upstreams(
        client, (CALL, "call|nonsense", "call|1.2.3.4:80|a b", "x")
    ).calls
    assert (called.host, called.port, called.listen[0].ip) == ("payment", 8080, "240.240.0.1")
    assert with_announced_upstreams(sidecar(), (CALL,)).calls == ()


@pytest.mark.parametrize("wrong", [{"listen": []}, {"virtual": ["x"]}, {"own": ["10.0.0.1/8"]}])
def test_invalid_interception_metadata_is_rejected(wrong: Any) -> None:
    with pytest.raises(ValidationError, match="redirected"):
        sidecar(redirected={**INTERCEPTION, **wrong})


@in_real_time("uses grpcio")
async def test_member_sends_listeners_for_announced_upstreams(tmp_path: Path) -> None:
    async with served(tmp_path) as member:
        await register(member, "payment")
        client = Client(member.channel)
        await client.send("Cluster", node="shop/order/1", redirected=INTERCEPTION)
        assert await client.take("Cluster") == ["original"]
        await client.send("Listener")
        assert await client.take("Listener") == ["redirected"]
        await client.send("Cluster", CALL)
        missing = {CALL, PAYMENT}
        while missing:  # `receive` times out eventually
            response = await client.receive()
            kind = response.type_url.rpartition(".")[2]
            names = [each.name for each in response.resources]
            await client.send(kind, response_nonce=response.nonce)
            if kind == "Cluster" and WHOLE in names:
                await client.send("ClusterLoadAssignment", WHOLE)
            missing.difference_update(names)
        client.cancel()
