"""Resources that a configuration change does not invalidate are the same as if rebuilt."""

from __future__ import annotations

import functools
import json
import random
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.extensions.mesh.xds.cache import CacheEntry, ResourceCache
from kvstore.extensions.mesh.xds.invalidation import scope_of_change
from tests.golden.test_mesh import CLIENTS, FILES, SEPARATOR
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import SHOP, proxyless_client, sidecar
from tests.unit.extensions.mesh.envoy.test_transparent_listener import INTERCEPTION

CALLERS = {
    **CLIENTS,
    "by proxy": sidecar("order", proxy="127.0.0.1:15001"),
    "gRPC": proxyless_client(),
    "gateway": client_of_node("shop/web/1", {"kvstore": gateway_metadata("0.0.0.0:8080")}),
}
TARGETS = [
    Reference(ResourceType.LISTENER, name) for name in ("payment", "payment:8080", "cart.shop")
]
HOSTS = ("payment", "ghost", "cart.shop", "httpbin.org", "api.example.com", "other.example.com")
ADDRESSES = ("10.9.0.1", "10.9.0.2")
UPSTREAMS = (*HOSTS, "HTTPBIN.org.", "httpbin.org.svc", *ADDRESSES)


@functools.cache
def documents(path: Path) -> Sequence[AnyResource]:
    return read(path.read_text().partition(SEPARATOR)[0], path.name, Scope("shop")).resources


def changes() -> Iterator[tuple[Sequence[AnyResource], Sequence[AnyResource]]]:
    """Yields (before, after) configurations with one resource removed, one added, or all
    replaced."""
    found = [documents(path) for path in FILES]
    for number, those in enumerate(found):
        yield those, found[number - 1]
        for each in those:
            rest = [other for other in those if other is not each]
            yield those, rest
            yield rest, those


class NullSubscriber:
    def on_update(self, item: object) -> None:
        pass


def finish(cache: ResourceCache) -> None:
    while not cache.is_idle:
        cache.work()


def everything(
    translation: Translation, client: XdsClient, on_demand: Sequence[Reference] = ()
) -> tuple[ResourceCache, list[CacheEntry]]:
    """Builds every resource that a client needs."""
    cache, holder = ResourceCache(), NullSubscriber()
    cache.reset_builder(translation, SHOP)
    ahead = [*translation.own(client), *(TARGETS if client.dialect is Dialect.GRPC else ())]
    ahead += on_demand
    items: dict[Reference, CacheEntry] = {}
    while ahead:
        of = ahead.pop()
        if of not in items:
            items[of] = cache.subscribe(of, cache.shared(of, client), holder)
            finish(cache)
            ahead += items[of].refers_to
    return cache, list(items.values())


def check_change(before, after, client, on_demand=()) -> tuple[int, list[Reference]] | None:
    """Applies a change incrementally and compares every resource with a fresh build.

    Returns the number of resources and those that were rebuilt, or None if the change invalidates
    everything.
    """
    old, new = (it if isinstance(it, Policies) else Policies(it) for it in (before, after))
    touched = scope_of_change(old, new)
    if touched is None:
        return None
    previous, translation = Translation(old, SHOP), Translation(new, SHOP)
    cache, items = everything(previous, client, on_demand)
    regrouped, stale = touched.regrouped_entries(cache), touched.stale_entries(cache)
    cache.update_builder(translation, stale)
    finish(cache)
    assert touched.changes_listeners(client) or previous.own(client) == translation.own(client)
    for item in items:
        kind, of = item.reference
        fresh = translation.build(kind, of, item.client)
        assert (item.result.resource, item.refers_to) == (fresh.resource, fresh.refers_to), of
        assert item in regrouped or translation.sharing(kind, of, client) == item.client, of
    return len(items), [each.reference for each in stale]


@pytest.mark.integration
@pytest.mark.parametrize("name", CALLERS)
def test_retained_resources_equal_a_fresh_build(name: str) -> None:
    results = [check_change(before, after, CALLERS[name]) for before, after in changes()]
    retained = sum(total - len(rebuilt) for total, rebuilt in filter(None, results))
    assert retained or name == "gateway"


def document(kind, name, spec, namespace="shop") -> AnyResource:
    group = "security" if kind == "PeerAuthentication" else "networking"
    manifest = {
        "apiVersion": "v1" if kind == "Service" else f"{group}.istio.io/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }
    found = read(json.dumps(manifest), "test.yaml", Scope("shop"))
    assert not found.errors, found.errors
    return found.resources[0]


def peer_authentication(name, mode, app=None, namespace="shop", **more) -> AnyResource:
    selector = {"selector": {"matchLabels": {"app": app}}} if app else {}
    spec = {"mtls": {"mode": mode}, **selector, **more}
    return document("PeerAuthentication", name, spec, namespace)


def service_entry(name, host, namespace="shop", protocol="HTTP", **more) -> AnyResource:
    ports = [{"number": 80, "name": "main", "protocol": protocol}]
    spec = {"hosts": [host], "ports": ports, "resolution": "DNS", **more}
    return document("ServiceEntry", name, spec, namespace)


def random_document(rng: random.Random) -> AnyResource:
    name, namespace = rng.choice("abc"), rng.choice(["shop", "shop", "istio-system", "other"])
    modes = ["STRICT", "DISABLE", "PERMISSIVE", "UNSET"]
    if rng.random() < 0.5:
        app = rng.choice([None, None, "payment", "order", "legacy", "sliced"])
        ports = {"portLevelMtls": {"8080": {"mode": rng.choice(modes)}}}
        more = ports if app and rng.random() < 0.3 else {}
        return peer_authentication(name, rng.choice(modes), app, namespace, **more)
    host = rng.choice([*HOSTS[2:], "ghost.shop.svc.cluster.local", "*.example.com"])
    more = {"exportTo": [rng.choice(["*", "*", "."])]}
    if rng.random() < 0.5:
        more["addresses"] = [rng.choice(ADDRESSES)]
    if host.startswith("*"):
        more["resolution"] = "NONE"
    elif rng.random() < 0.5:
        endpoint = {"address": "10.8.0.1", "labels": {"app": "legacy"}, "serviceAccount": "legacy"}
        more |= {"resolution": "STATIC", "location": "MESH_INTERNAL", "endpoints": [endpoint]}
    return service_entry(name, host, namespace, rng.choice(["HTTP", "TCP"]), **more)


SLICED = """
apiVersion: v1
kind: Service
metadata: {name: sliced}
spec: {ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: sliced, labels: {kubernetes.io/service-name: sliced}}
addressType: IPv4
ports: [{name: http, port: 8080}]
endpoints: [{addresses: [10.7.0.1]}]
"""


@pytest.mark.integration
@pytest.mark.parametrize("name", ["sidecar", "transparent", "gRPC"])
@pytest.mark.parametrize("steps", [10, pytest.param(600, marks=pytest.mark.slow)])
def test_random_peer_authentications_and_service_entries(name: str, steps: int) -> None:
    hosts = (*UPSTREAMS, "sliced")
    metadata = {
        "calls": {f"{host}:80": f"127.1.0.{at}:80" for at, host in enumerate(hosts, 1)},
        "inbound": {"8080": {"listen": "10.0.0.5:8080", "to": "127.0.0.1:8080"}},
    }
    kind, more = ResourceType.CLUSTER, []
    if name == "gRPC":
        client, kind, more = proxyless_client(), ResourceType.LISTENER, ["inbound|10.0.0.5:8080"]
    elif name == "sidecar":
        client = sidecar(proxy="127.0.0.1:15001", **metadata)
    else:
        client = sidecar(redirected=INTERCEPTION, **metadata)
    on_demand = [Reference(kind, each) for each in (*(f"{host}:80" for host in hosts), *more)]
    fixed = [
        *read(SLICED, "sliced.yaml", Scope("shop")).resources,
        document("Sidecar", "closed", {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}),
    ]
    rng, current = random.Random(name), {}
    for _ in range(steps):
        before = [*fixed, *current.values()]
        if len(current) > rng.randrange(8):
            del current[rng.choice(list(current))]
        else:
            added = random_document(rng)
            current[added.key] = added
        assert check_change(before, [*fixed, *current.values()], client, on_demand) is not None


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        (peer_authentication("a", "STRICT", "cart"), {}),
        (peer_authentication("a", "DISABLE", namespace="other"), {}),
        (peer_authentication("a", "STRICT", "payment"), {"payment": "inbound|"}),
        (peer_authentication("a", "STRICT", namespace="istio-system"), {"payment": "inbound|"}),
        (service_entry("a", "httpbin.org", addresses=["10.9.0.1"]), {}),
        (service_entry("a", "api.example.com"), {"order": "api.example.com"}),
    ],
)
def test_only_affected_resources_are_rebuilt(added, expected) -> None:
    for name, client in CLIENTS.items():
        _, rebuilt = check_change([], [added], client)
        assert bool(rebuilt) == (name in expected)
        assert all(expected[name] in each.name for each in rebuilt), rebuilt


@pytest.mark.parametrize("app", ["payment", "cart"])
@pytest.mark.parametrize("modes", [("DISABLE", "STRICT"), ("STRICT", "DISABLE")])
def test_a_rollout_rebuilds_only_the_sidecars_that_it_selects(app: str, modes) -> None:
    kept = peer_authentication("kept", "STRICT")
    versions = old, new = [Policies([kept, peer_authentication("a", it, app)]) for it in modes]
    stages = (Policies(each.resources, mtls_versions=versions) for each in versions)
    for before, after in pairwise((old, *stages, new)):
        _, rebuilt = check_change(before, after, CLIENTS["payment"])
        assert any(each.name.startswith("inbound|") for each in rebuilt) == (app == "payment")


def test_an_entry_that_is_not_built_yet_is_regrouped() -> None:
    # Without the ServiceEntry, all namespaces share the cluster. With it, `shop` needs its own.
    old, new = Policies([]), Policies([service_entry("a", "api.example.com", exportTo=["."])])
    cluster = Reference(ResourceType.CLUSTER, "outbound|80||api.example.com")
    cache, client = ResourceCache(), CLIENTS["order"]
    cache.reset_builder(Translation(old, SHOP), SHOP)
    item = cache.subscribe(cluster, cache.shared(cluster, client), NullSubscriber())
    assert Translation(new, SHOP).sharing(*cluster, client) != item.client
    assert item in scope_of_change(old, new).regrouped_entries(cache)


def test_a_workload_is_compared_only_with_the_policies_of_its_namespace(monkeypatch) -> None:
    # Otherwise one apply for all namespaces blocks the event loop for seconds.
    compared = []
    monkeypatch.setattr(
        "kvstore.extensions.mesh.policy.policies.matches_labels", lambda *it: compared.append(it)
    )
    added = [peer_authentication("a", "STRICT", namespace=it) for it in ("shop", *"abcdefgh")]
    cache, _ = everything(Translation(Policies([]), SHOP), CLIENTS["payment"])
    scope_of_change(Policies([]), Policies(added)).stale_entries(cache)
    assert len(compared) == 1
