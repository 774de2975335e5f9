"""Tests for the shared Envoy's name prefixes, relay and settings, without Envoy."""

from __future__ import annotations

import re
from asyncio import gather, run
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest
from google.protobuf import text_format
from google.protobuf.any_pb2 import Any as Packed

from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    EnvoyConfig,
    MeshConfig,
    ServiceConfig,
    check_commands,
)
from kvstore.extensions.mesh.agent.shared_proxy.names import prefixed, rename
from kvstore.extensions.mesh.agent.shared_proxy.relay import Node, RequestSplitter
from kvstore.extensions.mesh.agent.shared_proxy.shared_envoy import AdminCache
from kvstore.extensions.mesh.envoy.names import PASSTHROUGH, PROXY
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.mesh.samples import SHOP, sidecar
from tests.unit.extensions.mesh.builders import document

DOCUMENTS = sorted((Path(__file__).parents[4] / "golden/mesh").glob("*.yaml"))
BOTH = sidecar(
    calls={
        "payment": "127.1.0.1:8080",
        "database": "127.1.0.2:5432",
        "api.example": "127.1.0.3:80",
    },
    inbound={"8081": {"listen": "10.0.0.5:18081", "to": "127.0.0.1:8081"}},
    proxy="127.0.0.1:15001",
    tracing={"format": "otlp", "cluster": "order-8081@tracing"},
    reads_reports=True,
)
MARK = "order-8081"
SHARED = {"default_host_for_http_10", "name"}
KEYS = """
selector: {matchLabels: {app: order}}
jwtRules:
- {issuer: a, jwksUri: "https://keys.example/jwks"}
- {issuer: "https://issuer.example"}
"""

# ---- names --------------------------------------------------------------------------------------


def prefixed_text(kind: ResourceType, body: bytes) -> str:
    """Returns a prefixed resource in text format."""
    packed = Packed(type_url=str(kind), value=body)
    assert rename(packed, MARK)
    return text_format.MessageToString(packed)


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.stem)
def test_all_resource_references_are_prefixed(path: Path) -> None:
    """Otherwise, workloads would use each other's clusters and certificates."""
    text = path.read_text().partition("\n# expected\n")[0]
    documents = read(text, path.name, Scope("shop")).resources
    translation = Translation(Policies([*documents, document("ra", KEYS)]), SHOP)
    ahead = [*translation.own(BOTH)]
    seen: set[Reference] = set()
    while ahead:
        reference = ahead.pop()
        found = translation.build(*reference, BOTH)
        if reference in seen or found.resource is None:
            continue
        seen.add(reference)
        ahead += found.refers_to
        text = prefixed_text(reference.type, found.resource.body)
        assert f'"{prefixed(reference.name, MARK)}"' in text
        leads_to = set(re.findall(r'\b(?:cluster|cluster_name|route_config_name): "(.*?)"', text))
        assert all(each.startswith(("inbound|", f"{MARK}@")) for each in leads_to), leads_to
        for _, name in (reference, *found.refers_to):
            if prefixed(name, MARK) == name:
                assert name.startswith("inbound|")
                continue
            left = set(re.findall(rf'(\w+): "{re.escape(name)}"', text))
            # Statistics and the DNS cache may be shared.
            assert left <= {"stat_prefix"} | (SHARED if name in (PASSTHROUGH, PROXY) else set())
    assert {each.type for each in seen} == set(ResourceType)


def test_http_proxy_request_uses_its_workloads_cluster() -> None:
    translation = Translation(Policies([]), SHOP)
    rendered = []
    for kind in (ResourceType.LISTENER, ResourceType.ROUTES):
        found = translation.build(kind, PROXY, BOTH).resource
        assert found
        rendered.append(prefixed_text(kind, found.body))
    listener, table = rendered
    assert 'key: "x-kvstore-called"' in listener
    assert 'value: "order-8081@%REQ(:authority)%"' in listener
    assert 'cluster_header: "x-kvstore-called"' in table
    assert 'request_headers_to_remove: "x-kvstore-called"' in table


# ---- requests -----------------------------------------------------------------------------------


def split() -> RequestSplitter:
    nodes = {mark: Node(id=f"default/{mark}/1", cluster=mark) for mark in ("order", "cart")}
    return RequestSplitter(nodes, {"8080": "order", "8081": "cart"})


def request(**fields: object) -> DeltaDiscoveryRequest:
    return DeltaDiscoveryRequest(type_url=str(ResourceType.CLUSTER), **fields)


def test_each_node_is_sent_once() -> None:
    shared = split()
    first = request(node=Node(id="machine", cluster="machine", user_agent_name="envoy"))
    found = dict(shared.requests(first))
    assert {mark: each.node.id for mark, each in found.items()} == {
        "order": "default/order/1",
        "cart": "default/cart/1",
    }
    assert {each.node.user_agent_name for each in found.values()} == {"envoy"}
    assert not any(each.resource_names_subscribe for each in found.values())
    answer = request(response_nonce="cart@7", resource_names_subscribe=["order@payment"])
    again = dict(shared.requests(answer))
    assert not any(each.HasField("node") for each in again.values())
    assert [*again["order"].resource_names_subscribe] == ["payment"]
    assert (again["order"].response_nonce, again["cart"].response_nonce) == ("", "7")


def test_initial_resource_versions_are_split() -> None:
    known = {"order@outbound|80||a": "1", "cart@outbound|80||a": "2", "inbound|8081||": "3"}
    known |= {"gone@outbound|80||a": "4", "inbound|9999||": "5"}
    found = dict(
        split().requests(
            request(initial_resource_versions=known, resource_names_subscribe=["*", "cart@b"])
        )
    )
    assert dict(found["order"].initial_resource_versions) == {"outbound|80||a": "1"}
    assert dict(found["cart"].initial_resource_versions) == {
        "outbound|80||a": "2",
        "inbound|8081||": "3",
    }
    assert [*found["order"].resource_names_subscribe] == ["*"]
    assert [*found["cart"].resource_names_subscribe] == ["*", "b"]


def test_nack_is_routed_to_its_workload_without_the_prefix() -> None:
    shared = split()
    [*shared.requests(request())]
    nack = request(response_nonce="cart@3")
    nack.error_detail.message = "cart@outbound|80||a: no such thing"
    ((mark, part),) = shared.requests(nack)
    assert (mark, part.error_detail.message) == ("cart", "outbound|80||a: no such thing")


# ---- settings -----------------------------------------------------------------------------------

ORDER = ServiceConfig(service="order", ports={"main": 8080}, command=("true",), mesh=MeshConfig())


@pytest.mark.parametrize(
    ("other", "problem"),
    [
        ({}, "order and cart both use port 8080"),
        ({"mesh": MeshConfig(transparent=True)}, "cart uses transparent proxying"),
        ({"mesh": MeshConfig(trace_to="http://a:9411/api/v2/spans")}, "use an OTLP collector"),
        (
            {"mesh": MeshConfig(share=EnvoyConfig(threads=4)), "ports": {"main": 8081}},
            "order and cart have different Envoy settings",
        ),
    ],
)
def test_incompatible_services_cannot_share_an_envoy(
    other: dict[str, object], problem: str
) -> None:
    services = (ORDER, replace(ORDER, **{"service": "cart", **other}))
    with pytest.raises(ConfigError, match=problem):
        check_commands(AgentConfig(services=services, one_envoy=True))


def test_shared_envoy_requires_stop_with_agent() -> None:
    with pytest.raises(ConfigError, match="cannot be combined with --no-stop-with-agent"):
        check_commands(AgentConfig(services=(ORDER,), one_envoy=True, stop_with_agent=False))


def test_shared_envoy_requires_a_sidecar() -> None:
    with pytest.raises(ConfigError, match="no service has a sidecar"):
        check_commands(AgentConfig(services=(replace(ORDER, mesh=None),), one_envoy=True))


# ---- admin cache --------------------------------------------------------------------------------


def test_admin_responses_are_cached_briefly() -> None:
    async def ask() -> list[str]:
        sent: list[str] = []
        runs = ["first"]

        async def send(path: str, method: str) -> str:
            sent.append(f"{method} {path}")
            if runs == ["away"]:
                raise ConnectionRefusedError
            return f"{runs} {len(sent)}"

        answers = AdminCache(send, lambda: runs[0])
        answers.ttl_s = 60.0
        assert len({*(await gather(*(answers.request("/ready", "GET") for _ in range(9))))}) == 1
        await answers.request("/stats", "GET")
        await answers.request("/stats", "GET")
        runs[0] = "away"
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                await answers.request("/ready", "GET")
        runs[0] = "second"
        assert (await answers.request("/ready", "GET")).startswith("['second']")
        return sent

    assert run(ask()) == ["GET /ready", *["GET /stats"] * 2, *["GET /ready"] * 3]
