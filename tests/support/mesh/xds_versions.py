"""Prints the version of every xDS resource of many configurations, as JSON.

Usage: python -m tests.support.mesh.xds_versions SEED all|few. The seed sets every order that
differs between members: of manifests, services, instances, node metadata and requests. `few`
selects the manifests that set every field, and two sets of generated policies.
"""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from random import Random
from typing import Any

from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.builds import ROOT
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import SHOP, instance, services
from tests.support.policies.generator import Generator
from tests.support.policies.layout import Layout, resource

__all__ = ("SIDECAR", "versions")


INSTANCES = (
    *(each for service in SHOP.values() for each in service.all),
    # They disagree about their ports, as during a rolling update.
    instance("mixed", 1, "eu/a", ports={"http": 8080, "grpc": 9090}),
    instance("mixed", 2, "eu/a", ports={"grpc-web": 8080, "tcp": 9090}),
    instance("mixed", 3, "eu/a", ports={"tcp": 8080}),
    # They share an address.
    instance("twins", 1, "eu/a"),
    instance("twins", 1, "eu/b", weight=2)._replace(id="other"),
    *(instance("named", at, "eu/a")._replace(address=f"host-{at}.example") for at in range(3)),
    *(instance(f"part-{at}", 1, "eu/a", "v3") for at in range(3)),
)
SIDECAR = {
    "identity": "/id",
    "version": "v1",
    "metadata": {"team": "a", "tier": "b"},
    "proxy": "127.0.0.1:15001",
    "access_log": "-",
    "reads_reports": True,
    "tracing": {"format": "otlp", "cluster": "tracing"},
    "inbound": {
        str(port): {"listen": f"10.0.0.1:{port}", "to": f"127.0.0.1:{port}", "name": name}
        for port, name in ((8080, "http"), (9090, "tcp"), (9091, "main"))
    },
}
_INTERCEPTION = {"listen": ["127.0.0.1:15002"], "virtual": ["240.240.0.0/16"], "own": []}
_NAMESAKES = """
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Service, metadata: {name: parts},
   spec: {selector: {version: v3}, ports: [{name: http, port: 8080}]}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: a},
   spec: {gatewayClassName: istio, listeners: [{name: a, port: 8080, protocol: HTTP}]}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: a},
   spec: {parentRefs: [{name: a}], rules: [{backendRefs: [{name: payment, port: 8080}]}]}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: GRPCRoute, metadata: {name: a},
   spec: {parentRefs: [{name: a}], rules: [{backendRefs: [{name: cart, port: 8080}]}]}}
"""
"""Resources of different kinds with the same name and age."""


def _manifests(*, few: bool) -> Iterator[tuple[str, str]]:
    yield "namesakes", _NAMESAKES
    golden = () if few else ("golden/mesh/*.yaml", "golden/gateway/*.yaml")
    for pattern in ("compat/every_*.yaml", *golden):
        for path in sorted((ROOT / "tests").glob(pattern)):
            text = path.read_text().partition("\n# expected\n")[0].replace("FOLDER", "/etc")
            for port, word in enumerate(("EDGE_PORT", "EDGE_TCP", "EDGE_TLS"), 7000):
                text = text.replace(word, str(port))
            yield f"{path.parent.name}/{path.name}", text
    layout = Layout(8080, 9090, 7000, 7001, 7002)
    generated = {str(seed): Generator(seed, layout).resources for seed in range(20)}
    # The order of a protobuf map shows only if many rules apply to the same port.
    rules = [
        {"from": [source]}
        for resources in generated.values()
        for each in resources
        for rule in each["spec"].get("rules", ())
        for source in rule.get("from", ())
        if source["source"].keys() & {"principals", "namespaces"}
        and "requestPrincipals" not in str(source)
    ]
    merged = resource("AuthorizationPolicy", "shop", "merged", {"rules": rules})
    selected = {"16": generated["16"]} if few else generated
    for title, resources in {**selected, "merged": [merged]}.items():
        items = [*resources, *layout.fixed_resources()]
        yield f"policies {title}", json.dumps({"apiVersion": "v1", "kind": "List", "items": items})


def _shuffled[T](seed: int, values: Iterable[T]) -> list[T]:
    """Seeds 1 and 2 give opposite orders, as do 3 and 4, and so on."""
    found = list(values)
    Random((seed + 1) // 2).shuffle(found)
    return found if seed % 2 else found[::-1]


def _reordered(seed: int, value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {key: _reordered(seed, each) for key, each in _shuffled(seed, value.items())}


def _clients(seed: int, hosts: list[str]) -> Iterator[tuple[str, XdsClient]]:
    calls = {host: f"127.1.0.{at}:8080" for at, host in enumerate(hosts, 1)}
    secure = {"at": "0.0.0.0:8443", "certificate": "/cert.pem", "key": "/key.pem"}
    gateway = {**gateway_metadata("0.0.0.0:8080", secure), "identity": "/id", "secrets": "agent"}
    for name, node, metadata in (
        ("sidecar", "shop/payment/1", {**SIDECAR, "calls": calls}),
        ("transparent", "shop/order/1", {"identity": "/id", "redirected": _INTERCEPTION}),
        ("gateway", "shop/gateway/1", gateway),
        ("gateway of another namespace", "edge/gateway/1", gateway),
        ("proxyless", "shop/payment/1", {"identity": "yes"}),
    ):
        dialect = Dialect.GRPC if name == "proxyless" else Dialect.ENVOY
        fields = {"kvstore": _reordered(seed, metadata)}
        yield name, client_of_node(node, fields, region="eu", zone="a", dialect=dialect)


def _versions(seed: int, text: str) -> Iterator[tuple[str, str]]:
    found = read(text, "manifest", Scope("shop"))
    assert not found.errors, found.errors
    # Resources that are applied together have the same age.
    policies = Policies(replace(each, created=1) for each in _shuffled(seed, found.resources))
    translation = Translation(policies, services(*_shuffled(seed, INSTANCES)))
    declared = (*policies.virtual_services, *policies.service_entries)
    hosts = sorted(
        {host.name for each in declared for host in each.spec.hosts if not host.is_pattern}
        | {each.spec.host.name for each in policies.kubernetes_services}
        | {"payment.shop.svc.cluster.local", "database", "mixed", "twins", "named"}
    )
    for label, client in _shuffled(seed, _clients(seed, hosts)):
        pending, seen = list(translation.own(client)), set()
        if client.dialect is Dialect.GRPC:
            names = ("inbound|10.0.0.1:8080", *(f"{host}:8080" for host in hosts))
            pending = [Reference(ResourceType.LISTENER, name) for name in names]
        while pending:
            reference = pending.pop(seed % len(pending))
            if reference not in seen:
                seen.add(reference)
                result = translation.build(*reference, translation.sharing(*reference, client))
                pending += result.refers_to
                if result.resource:
                    yield (
                        f"{label}, {reference.type.name} {reference.name}",
                        result.resource.version,
                    )


def versions(seed: int, manifests: str) -> dict[str, str]:
    return {
        f"{title}, {name}": version
        for title, manifest in _shuffled(seed, _manifests(few=manifests == "few"))
        for name, version in _versions(seed, manifest)
    }


if __name__ == "__main__":
    gc.set_threshold(50_000)
    json.dump(versions(int(sys.argv[1]), sys.argv[2]), sys.stdout)
