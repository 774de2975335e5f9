"""Tests that proxyless gRPC clients and servers apply the mesh features that they support."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance, Status
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.envoys import XdsServer
from tests.support.mesh.grpc_apps import ProxylessClient, Shop
from tests.support.mesh.samples import IN_MESH, services
from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.integration, pytest.mark.compat]

DOCUMENTS = """
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: encrypted}
spec:
  host: encrypted
  trafficPolicy: {tls: {mode: SIMPLE}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: split}
spec:
  hosts: [split]
  http:
  - match: [{headers: {x-user: {exact: beta}}}]
    route: [{destination: {host: split, subset: v2}}]
  - route:
    - {destination: {host: split, subset: v1}, weight: 90}
    - {destination: {host: split, subset: v2}, weight: 10}
    mirror: {host: plain}
    corsPolicy: {allowMethods: [GET]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: split}
spec:
  host: split
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: repeated}
spec:
  hosts: [repeated]
  http:
  - {route: [{destination: {host: repeated}}], retries: {attempts: 3, retryOn: 5xx}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: hurried}
spec:
  hosts: [hurried]
  http:
  - {route: [{destination: {host: hurried}}], timeout: 200ms}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: broken}
spec:
  hosts: [broken]
  http:
  - fault: {abort: {grpcStatus: NOT_FOUND, percentage: {value: 100}}}
    route: [{destination: {host: broken}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: sticky}
spec:
  host: sticky
  trafficPolicy: {loadBalancer: {consistentHash: {httpHeaderName: x-user}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: ejecting}
spec:
  host: ejecting
  trafficPolicy:
    outlierDetection: {consecutive5xxErrors: 5, interval: 500ms, maxEjectionPercent: 50}
"""
BACKEND_VERSIONS = {"a": "v1", "b": "v1", "c": "v2"}
SERVICES = ("plain", "split", "repeated", "hurried", "broken", "sticky", "ejecting", "tired")
SERVICES += ("twice", "named", "encrypted")


class ProxylessSetup:
    """A proxyless gRPC client and its backends."""

    def __init__(self) -> None:
        self.shops = {name: Shop(name) for name in BACKEND_VERSIONS}
        found = read(DOCUMENTS, "documents", Scope("shop"))
        assert not found.errors, "\n".join(map(str, found.errors))
        instances = [
            Instance(
                "shop", service, name, "localhost" if service == "named" else "127.0.0.1",
                {"grpc": self.shops[name].port},
                version=version,
                reported=Status.DEGRADED if service == "tired" else Status.UP,
            )
            for service in SERVICES
            for name, version in BACKEND_VERSIONS.items()
        ] + [
            # Stale registrations of the same servers under their previous IDs.
            Instance("shop", "twice", f"{name}-before", "127.0.0.1", {"grpc": shop.port})
            for name, shop in self.shops.items()
        ]  # fmt: skip
        translation = Translation(Policies(found.resources), services(*instances))
        self.discovery = XdsServer(translation)
        self.caller = ProxylessClient(self.discovery.port)

    def stop(self) -> None:
        self.caller.stop()
        self.discovery.stop()
        for each in self.shops.values():
            each.stop()


@pytest.fixture(scope="module")
def shared_env() -> Iterator[ProxylessSetup]:
    found = ProxylessSetup()
    yield found
    found.stop()


@pytest.fixture
def env(shared_env: ProxylessSetup) -> ProxylessSetup:
    for each in shared_env.shops.values():
        each.fails, each.wait_s = 0, 0.0
    return shared_env


def await_all(env: ProxylessSetup, target: str) -> None:
    """Waits until all instances respond. Until the others are connected, only the first does."""
    until(
        lambda: set(env.caller.call(target, 12)) == {*BACKEND_VERSIONS},
        f"all instances of {target}",
    )


def test_a_service_is_called_by_its_name(env: ProxylessSetup) -> None:
    await_all(env, "plain")
    await_all(env, "plain.shop:8080")
    assert env.discovery.nacks == []


def test_calls_that_require_tls_are_not_sent_in_plaintext(env: ProxylessSetup) -> None:
    assert set(env.caller.call("encrypted", 6)) == {"UNAVAILABLE"}


def test_an_address_may_be_registered_twice(env: ProxylessSetup) -> None:
    await_all(env, "twice")


def test_all_instances_with_host_names_are_called(env: ProxylessSetup) -> None:
    found = Counter(env.caller.call("named", 100))
    assert {*found} == {*BACKEND_VERSIONS}, found
    assert env.discovery.nacks == []


def test_calls_are_split_by_weight_and_header(env: ProxylessSetup) -> None:
    found = Counter(env.caller.call("split", 300))
    assert 10 <= found["c"] <= 55
    assert set(env.caller.call("split", 10, x_user="beta")) == {"c"}


def test_retries_and_timeouts(env: ProxylessSetup) -> None:
    for each in env.shops.values():
        each.fails = 1
    assert env.caller.call("repeated")[0] in BACKEND_VERSIONS
    for each in env.shops.values():
        each.fails, each.wait_s = 0, 0.4
    assert env.caller.call("hurried") == ["DEADLINE_EXCEEDED"]


def test_fault_injection(env: ProxylessSetup) -> None:
    assert env.caller.call("broken") == ["NOT_FOUND"]


def test_consistent_hashing(env: ProxylessSetup) -> None:
    found = [set(env.caller.call("sticky", 3, x_user=str(user))) for user in range(20)]
    assert all(len(names) == 1 for names in found)
    assert len(set.union(*found)) > 1


def test_failing_instance_is_ejected(env: ProxylessSetup) -> None:
    env.shops["a"].fails = 10_000
    until(lambda: "UNAVAILABLE" not in env.caller.call("ejecting", 30), "the instance is ejected")


def test_degraded_instances_are_used_if_none_is_healthy(env: ProxylessSetup) -> None:
    await_all(env, "tired")
    assert env.discovery.nacks == []


SECURITY_POLICIES = """
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: guarded}
spec: {selector: {matchLabels: {app: guarded}}, mtls: {mode: STRICT}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: order}
spec:
  selector: {matchLabels: {app: guarded}}
  rules:
  - from: [{source: {serviceAccounts: [order]}}]
    to: [{operation: {paths: [/tests.Shop/Buy]}}]
"""


def test_server_authenticates_and_authorizes_clients(tmp_path: Path) -> None:
    """Covers mutual TLS and authorization policies between proxyless workloads."""
    authority = CertificateAuthority(tmp_path)
    (port,) = free_ports(1)
    found = read(SECURITY_POLICIES, "documents", Scope("shop"))
    guarded = Instance("shop", "guarded", "1", "127.0.0.1", {"main": port}, metadata=IN_MESH)
    discovery = XdsServer(Translation(Policies(found.resources), services(guarded)))
    workloads = {}
    for name in ("guarded", "order", "cart"):
        issued = authority.issue(hosts=[f"spiffe://cluster.local/ns/shop/sa/{name}"])
        workloads[name] = ProxylessClient(discovery.port, f"shop/{name}/1", issued, authority.file)
    workloads["plaintext"] = ProxylessClient(discovery.port, "shop/order/2")
    try:
        workloads["guarded"].serve(port)
        until(lambda: workloads["order"].call("guarded") == ["guarded"], "the server listens")
        assert workloads["order"].call("guarded", method="/tests.Shop/Sell") == [
            "PERMISSION_DENIED"
        ]
        assert workloads["cart"].call("guarded") == ["PERMISSION_DENIED"]
        assert workloads["plaintext"].call("guarded") == ["UNAVAILABLE"]
        closed = read(SECURITY_POLICIES.replace("[order]", "[cart]"), "documents", Scope("shop"))
        discovery.publish(Translation(Policies(closed.resources), services(guarded)))
        # The client's connection is still open.
        until(
            lambda: workloads["order"].call("guarded") == ["PERMISSION_DENIED"],
            "the policy is applied",
        )
        assert workloads["cart"].call("guarded") == ["guarded"]
        assert discovery.nacks == []
    finally:
        for each in workloads.values():
            each.stop()
        discovery.stop()


def test_an_endpoint_without_an_identity_does_not_turn_encryption_off(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    (port,) = free_ports(1)
    with ExitStack() as stack:
        plaintext = Shop("plaintext")
        stack.callback(plaintext.stop)
        instances = services(
            Instance("shop", "guarded", "1", "127.0.0.1", {"main": port}, metadata=IN_MESH),
            Instance("shop", "guarded", "2", "127.0.0.1", {"main": plaintext.port}),
        )
        discovery = XdsServer(Translation(Policies(()), instances))
        stack.callback(discovery.stop)

        def start(name: str) -> ProxylessClient:
            issued = authority.issue(hosts=[f"spiffe://cluster.local/ns/shop/sa/{name}"])
            found = ProxylessClient(discovery.port, f"shop/{name}/1", issued, authority.file)
            stack.callback(found.stop)
            return found

        server, client = start("guarded"), start("order")
        server.serve(port)
        until(lambda: client.call("guarded") == ["guarded"], "the server listens")
        assert set(client.call("guarded", 10)) == {"guarded"}
        permissive = document("pa", "mtls: {mode: PERMISSIVE}")
        discovery.publish(Translation(Policies([permissive]), instances))
        until(lambda: "plaintext" in client.call("guarded", 4), "plaintext is allowed")
