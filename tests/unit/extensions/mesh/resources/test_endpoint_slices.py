"""Tests of EndpointSlice parsing, endpoint selection and encryption."""

from __future__ import annotations

from typing import Any

import pytest
import yaml

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.backends import backend_of
from kvstore.extensions.mesh.envoy.push_context import PushContext, TranslationContext
from kvstore.extensions.mesh.explain.descriptions import describe_subject
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import decode, encode, read
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import ServiceView, Workload
from kvstore.extensions.mesh.resources.common_types import TLS_MODE, Protocol
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.extensions.mesh.xds.invalidation import scope_of_change
from kvstore.model.instances import Instance, Status
from kvstore.model.names import ServiceName
from tests.support.mesh.endpoint_slices import endpoint, endpoint_slice, service
from tests.support.mesh.samples import services, sidecar
from tests.unit.extensions.mesh.builders import document
from tests.unit.extensions.mesh.resources.test_registry_entries import endpoint_addresses

HOST = "web.shop.svc.cluster.local"
WEB = service("web")
ONE = endpoint_slice("web-1", "10.0.0.1")
STRICT = document("pa", "mtls: {mode: STRICT}")
REGISTERED = Instance("shop", "web", "1", "10.9.9.9", {"main": 8080})


def resources(*manifests: dict[str, Any]) -> tuple[AnyResource, ...]:
    reading = read(yaml.dump_all(manifests), "f.yaml")
    assert not reading.errors
    return reading.resources


def addresses(*manifests: dict[str, Any], port: int = 8080, of: Any = None) -> set[str]:
    return endpoint_addresses(HOST, port, *resources(*manifests), of=of or {})


def warnings(*configured: AnyResource, views: tuple[ServiceView, ...] = ()) -> list[str]:
    return [f"{each.field}: {each.text}" for each in check(configured, views)]


def test_a_slice_is_stored_as_written() -> None:
    pod = {"kind": "Pod", "name": "web-x", "namespace": "shop", "uid": "1-2"}
    full = {**endpoint("10.0.0.1", ready=True), "nodeName": "n", "zone": "a", "targetRef": pod}
    manifest = endpoint_slice("web-1", full, ports=[{"name": "", "port": 3000, "protocol": "TCP"}])
    (found,) = resources(manifest)
    assert (found.written, found.remarks) == (manifest, ())
    assert found.key == b"/kvstore/mesh/endpointslice/shop/web-1"
    assert decode(found.key, encode(found)) == found
    assert describe_subject(found) == "web: 1 of 1 endpoints ready"


@pytest.mark.parametrize(
    ("manifest", "error"),
    [
        (endpoint_slice("web-1", "web.example.com"), "is not an IP address"),
        (endpoint_slice("web-1", "unix:///run/x"), "is not an IP address"),
        (endpoint_slice("web-1", "fd00::1"), "is not a plain IPv4 address"),
        (endpoint_slice("web-1", "fd00::1%a", addressType="IPv6"), "is not a plain IPv6 address"),
        (endpoint_slice("web-1", "169.254.0.1"), "link-local"),
        (endpoint_slice("web-1", "::ffff:a9fe:1", addressType="IPv6"), "link-local"),
        (endpoint_slice("web-1", "0.0.0.0"), "unspecified"),
        (endpoint_slice("web-1", {"addresses": []}), "must not be empty"),
        (endpoint_slice("web-1", ports=[{"port": 1}, {"port": 2}]), "names must be unique"),
        (endpoint_slice("web-1", addressType="IP"), "unknown value IP"),
        (endpoint_slice("web-1", spec={}), "unknown field"),
        (endpoint_slice("web.x-1"), "service"),
        (endpoint_slice("web-1", endpoints=[{}] * 1001), "(maximum 1000)"),
    ],
)
def test_invalid_slices_are_rejected(manifest: dict[str, Any], error: str) -> None:
    (found,) = read(yaml.dump(manifest), "f.yaml").errors
    assert error in found.text
    assert found.line


def test_slices_add_to_each_other_and_to_instances() -> None:
    again = endpoint_slice("web-2", "10.0.0.1", "10.0.0.2")
    ipv6 = endpoint_slice("web-3", "fd00:0::1", addressType="IPv6", ports=4000)
    names = endpoint_slice("web-4", "web.example.com", addressType="FQDN")
    other = endpoint_slice("other-1", "10.0.0.7")
    foreign = endpoint_slice("web-5", "10.0.0.8")
    foreign["metadata"]["namespace"] = "far"
    expected = {"10.0.0.1:3000", "10.0.0.2:3000", "fd00::1:4000", "10.9.9.9:8080"}
    for web in (WEB, service("web", clusterIP="None"), service("web", selector={"app": "web"})):
        found = addresses(web, ONE, again, ipv6, names, other, foreign, of=services(REGISTERED))
        assert found == expected


def test_a_slice_needs_a_service() -> None:
    assert addresses(ONE, of=services(REGISTERED)) == {"10.9.9.9:8080"}
    assert "Service shop/web not found" in warnings(*resources(ONE))[0]
    assert "service-name is missing" in warnings(*resources(endpoint_slice("web")))[0]


def test_ports_are_matched_by_name_and_transport() -> None:
    web = service(
        "web",
        {"name": "http", "port": 80, "targetPort": 9},
        {"name": "admin", "port": 81, "targetPort": "named"},
        {"name": "dns", "port": 53, "protocol": "UDP"},
    )
    ports = [{"name": name, "port": 3000 + at} for at, name in enumerate(("admin", "http", "dns"))]
    both = web, endpoint_slice("web-1", "10.0.0.1", ports=ports)
    found = [addresses(*both, port=port) for port in (80, 81, 53, 3000)]
    assert found == [{"10.0.0.1:3001"}, {"10.0.0.1:3000"}, set(), set()]
    (warning,) = warnings(*resources(*both))
    assert warning.startswith("ports[2]: Service shop/web has no TCP port 'dns'")
    headless = service("web", clusterIP="None", ports=[])
    assert addresses(headless, ONE, port=3000) == {"10.0.0.1:3000"}


def test_terminating_endpoints_are_the_last_resort() -> None:
    unready = endpoint_slice(
        "web-2",
        endpoint("10.0.0.2", ready=False),
        endpoint("10.0.0.3", ready=False, serving=True, terminating=True),
        endpoint("10.0.0.4", ready=False, serving=False, terminating=True),
    )
    assert addresses(WEB, ONE, unready) == {"10.0.0.1:3000"}
    assert addresses(WEB, unready) == {"10.0.0.3:3000"}
    assert addresses(WEB, unready, of=services(REGISTERED)) == {"10.9.9.9:8080"}
    down = services(REGISTERED._replace(override=Status.DOWN))
    assert "10.0.0.3:3000" in addresses(WEB, unready, of=down)
    found = explain(PushContext(Policies(resources(WEB, ONE, unready)), {}), "web", "shop")
    assert found.route_summaries[0].destinations[0].instances == ("10.0.0.1",)
    ready, others = (each.text for each in found.findings if each.topic == "endpoints")
    assert ready == "EndpointSlice shop/web-1: 1 of 1 ready on port 3000"
    assert "0 of 3 ready on port 3000; 10.0.0.2 (not ready), 10.0.0.3 (terminating)" in others


def test_slices_upgrade_a_port_to_http2_only_if_all_backends_support_it() -> None:
    def protocol(*manifests: dict[str, Any], of: Any = None) -> Protocol:
        world = PushContext(Policies(resources(*manifests)), of or {})
        return backend_of(
            TranslationContext(world, sidecar()), world.host(HOST, "shop"), 8080
        ).port.protocol

    def declaring(name: str) -> dict[str, Any]:
        return endpoint_slice("web-2", "10.0.0.2", ports=[{"port": 1, "appProtocol": name}])

    h2c, tcp = declaring("kubernetes.io/h2c"), service("web", {"port": 8080, "appProtocol": "tcp"})
    assert protocol(WEB, h2c) is Protocol.HTTP2
    assert protocol(WEB, declaring("kubernetes.io/ws")) is Protocol.HTTP
    assert protocol(WEB, h2c, ONE) is Protocol.HTTP
    assert protocol(WEB, h2c, of=services(REGISTERED)) is Protocol.HTTP
    assert protocol(tcp, h2c) is Protocol.TCP
    assert protocol(service("web", {"port": 8080, "appProtocol": "http"}), h2c) is Protocol.HTTP
    assert warnings(*resources(WEB, h2c)) == []
    assert "specifies TCP for this port" in warnings(*resources(tcp, h2c))[0]


def test_a_slice_cannot_opt_out_of_strict_mutual_tls() -> None:
    exempt = document("pa", "{selector: {matchLabels: {old: x}}, mtls: {mode: DISABLE}}", "b")
    evasive = endpoint_slice("web-1", "10.0.0.1", labels={"old": "x", TLS_MODE[0]: "disabled"})
    configured = *resources(WEB, evasive), STRICT, exempt
    assert endpoint_addresses(HOST, 8080, *configured, of={}) == {"10.0.0.1:3000s"}
    assert any("requires mutual TLS as web" in each for each in warnings(*configured))
    narrow = document("pa", "{selector: {matchLabels: {app: pods}}, mtls: {mode: STRICT}}")
    selecting = resources(service("web", selector={"app": "pods"}), ONE)
    assert endpoint_addresses(HOST, 8080, *selecting, narrow, of={}) == {"10.0.0.1:3000s"}


def test_lint_warns_about_plaintext_endpoints_among_encrypted_instances() -> None:
    secure = ServiceView(ServiceName("shop", "web"), (Workload("web-a", {}, {"main": 1}, "id"),))
    (warning,) = warnings(*resources(WEB, ONE), views=(secure,))
    assert "plaintext for these endpoints, although web-a of web.shop use mutual TLS" in warning
    labelled = endpoint_slice("web-1", "10.0.0.1", labels=dict([TLS_MODE]))
    assert warnings(*resources(WEB, labelled), views=(secure,)) == []
    assert addresses(WEB, labelled) == {"10.0.0.1:3000s"}


def test_a_changed_slice_invalidates_only_its_services() -> None:
    moved = endpoint_slice("web-1", "10.0.0.1", labels={"kubernetes.io/service-name": "other"})
    touched = scope_of_change(Policies(resources(WEB, ONE)), Policies(resources(WEB, moved)))
    assert touched is not None
    assert (touched.rules, touched.routes) == ({HOST, "other.shop.svc.cluster.local"}, set())
