"""Tests of Gateway API status: conditions, reasons, counts and times."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import yaml

from kvstore.extensions.mesh.gateway_reports import GatewayReport, RunningGateway, running_gateways
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import service_view
from kvstore.extensions.mesh.proxies import GatewayAck, GatewayAcks
from kvstore.extensions.mesh.resources.common_types import CREDENTIALS_LABEL, GATEWAY_LABELS
from kvstore.extensions.mesh.status.context import CONTROLLER_NAME, StatusContext
from kvstore.extensions.mesh.status.reporter import StatusReporter
from kvstore.extensions.mesh.status.summary import sections, summarize, unmet
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName
from tests.support.mesh.gateway_api import document, gateway, listener, route, rule

GROUP = "gateway.networking.k8s.io"
REPORT = GatewayReport({"shop/good": "", "shop/bad": "no key"}, {"shop/good": ""}, is_complete=True)
PROCESS = RunningGateway("g1", "shop", "10.0.0.1", dict((CREDENTIALS_LABEL,)), REPORT)
NODE = "shop/gateway/g1"


def acks(revision: int = 99, errors: dict[str, str] | None = None) -> GatewayAcks:
    return GatewayAcks({NODE: GatewayAck(NODE, revision, errors or {})})


def context_of(*manifests: dict[str, Any], **changes: Any) -> StatusContext:
    """Returns a context in which the manifests have revisions 1, 2, ... and one gateway has
    acknowledged all of them."""
    reading = read(yaml.dump_all(manifests), "a.yaml")
    assert not reading.errors
    resources = [replace(each, created=at) for at, each in enumerate(reading.resources, 1)]
    revisions = {each.key: each.created for each in resources}
    registered = {ServiceName("shop", "payment"), ServiceName("far", "payment")}
    context = StatusContext(Policies(resources), revisions, registered, [PROCESS], acks())
    return replace(context, **changes)


def statuses(*manifests: dict[str, Any], **changes: Any) -> list[Any]:
    context = context_of(*manifests, **changes)
    found = StatusReporter().report(dict.fromkeys(context.revisions, 1), context, "now")
    return [found.get(key) for key in context.revisions]


def abnormal(section: dict[str, Any]) -> str:
    """Lists the conditions that are not in their normal state, as `Type=Status/Reason`."""
    return " ".join(
        f"{each['type']}={each['status']}/{each['reason']}"
        for each in section["conditions"]
        if each["reason"] not in (each["type"], "NoConflicts")
    )


def https(name: str = "good", **reference: str) -> dict[str, Any]:
    tls = {"certificateRefs": [{"name": name, **reference}]}
    return listener("https", port=443, protocol="HTTPS", tls=tls)


def client_ca(name: str, **reference: str) -> dict[str, Any]:
    validation = {"caCertificateRefs": [{"name": name, **reference}]}
    return gateway(https(), tls={"frontend": {"default": {"validation": validation}}})


INVALID = "Programmed=False/Invalid"
NO_CA = f"Accepted=False/NoValidCACertificate {INVALID} ResolvedRefs=False/"


@pytest.mark.parametrize(
    ("manifest", "expected", "is_served"),
    [
        (gateway(https()), "", True),
        (gateway(https("bad")), f"{INVALID} ResolvedRefs=False/InvalidCertificateRef", True),
        (gateway(https("none")), f"{INVALID} ResolvedRefs=False/InvalidCertificateRef", True),
        (gateway(https(kind="Pod")), f"{INVALID} ResolvedRefs=False/InvalidCertificateRef", False),
        (
            gateway(https(group="a.io")),
            f"{INVALID} ResolvedRefs=False/InvalidCertificateRef",
            False,
        ),
        (gateway(https(namespace="far")), f"{INVALID} ResolvedRefs=False/RefNotPermitted", False),
        (client_ca("good"), "", True),
        (client_ca("none"), f"{NO_CA}InvalidCACertificateRef", True),
        (client_ca("good", kind="Service"), f"{NO_CA}InvalidCACertificateKind", False),
        (client_ca("good", namespace="far"), f"{NO_CA}RefNotPermitted", False),
        (
            gateway(listener(protocol="SCTP")),
            f"Accepted=False/UnsupportedProtocol {INVALID}",
            False,
        ),
        (
            gateway(listener(allowedRoutes={"kinds": [{"kind": "TCPRoute"}]})),
            "ResolvedRefs=False/InvalidRouteKinds",
            True,
        ),
    ],
)
def test_listener_conditions(manifest: dict[str, Any], expected: str, is_served: bool) -> None:
    (status,) = statuses(manifest)
    assert abnormal(status["listeners"][0]) == expected
    policies = context_of(manifest).policies
    assert bool(policies.gateways) is is_served
    if not is_served:
        reason = expected.replace(INVALID, "").strip().rpartition("/")[2]
        assert any(f"({reason})" in each.text for each in check(policies.resources, []))


def client_certificate(name: str, **reference: str) -> dict[str, Any]:
    return gateway(tls={"backend": {"clientCertificateRef": {"name": name, **reference}}})


PARAMETERS = {"parametersRef": {"group": "", "kind": "ConfigMap", "name": "a"}}
SCTP = listener("other", protocol="SCTP")


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        (gateway(), ""),
        (gateway(SCTP), f"Accepted=False/ListenersNotValid {INVALID}"),
        (gateway(SCTP, listener()), "Accepted=True/ListenersNotValid"),
        (
            gateway(https("bad")),
            f"Accepted=True/ListenersNotValid {INVALID} ResolvedRefs=False/ListenersNotResolved",
        ),
        (gateway(infrastructure=PARAMETERS), f"Accepted=False/InvalidParameters {INVALID}"),
        (gateway(infrastructure={"labels": {"zone": "a"}}), "Programmed=False/Pending"),
        (gateway(addresses=[{"type": "a/b"}]), f"Accepted=False/UnsupportedAddress {INVALID}"),
        (gateway(addresses=[{"value": "10.0.0.2"}]), "Programmed=False/AddressNotUsable"),
        (gateway(addresses=[{"value": "10.0.0.1"}, {"type": "IPAddress"}]), ""),
        (client_certificate("bad"), "ResolvedRefs=False/InvalidClientCertificateRef"),
        (client_certificate("good", kind="Pod"), "ResolvedRefs=False/InvalidClientCertificateRef"),
        (client_certificate("good", namespace="far"), "ResolvedRefs=False/RefNotPermitted"),
        (document("GatewayClass", "a", controllerName="a.io/b"), ""),
        (
            document("GatewayClass", "a", controllerName="a.io/b", **PARAMETERS),
            "Accepted=False/InvalidParameters",
        ),
    ],
)
def test_gateway_and_class_conditions(manifest: dict[str, Any], expected: str) -> None:
    assert abnormal(statuses(manifest)[0]) == expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"acks": acks(1)}, ""),
        ({"acks": acks(0)}, "Programmed=False/Pending"),
        ({"acks": GatewayAcks({})}, "Programmed=False/Pending"),
        ({"acks": GatewayAcks({}, is_complete=False)}, "Programmed=Unknown/Pending"),
        ({"gateways": []}, "Programmed=False/Pending ResolvedRefs=Unknown/Pending"),
        (
            {"acks": acks(1, {"shop/edge/https": "cannot bind"})},
            f"Accepted=False/PortUnavailable {INVALID}",
        ),
    ],
)
def test_programmed_requires_an_acknowledgement(changes: dict[str, Any], expected: str) -> None:
    (status,) = statuses(gateway(https()), **changes)
    assert abnormal(status["listeners"][0]) == expected
    assert bool(unmet(status, "Programmed", "True")) is bool(expected)


@pytest.mark.parametrize("listeners", [[listener()], []])
def test_an_unserved_gateway_names_the_cause(listeners: list[Any]) -> None:
    def problems(labels: dict[str, str], *running: dict[str, str]) -> str:
        manifest = gateway(infrastructure={"labels": labels})
        manifest["spec"]["listeners"] = listeners
        (status,) = statuses(manifest, gateways=[replace(PROCESS, labels=it) for it in running])
        (programmed,) = (it for it in status["conditions"] if it["type"] == "Programmed")
        (problem,) = summarize(status).problems
        assert programmed["message"] in problem
        return str(programmed["message"])

    labels, start = {"team": "shop"}, "start one: kvstore gateway run -n shop --label team=shop"
    assert problems(labels, {"team": "bank"}) == (
        f"no running gateway has the labels in spec.infrastructure.labels; remove them, or {start}"
    )
    assert problems(labels) == f"no gateway is running; {start}"
    assert "(--gateway)" in problems(labels, {**labels, "kvstore/gateway": "shop/other"})


def to(**backend: Any) -> dict[str, Any]:
    return {"backendRefs": [{"name": "payment", "port": 80, **backend}]}


SERVICE = {"group": "", "kind": "Service", "name": "payment"}
EXTENSION = [{"type": "ExtensionRef", "extensionRef": {"group": "a.io", "kind": "B", "name": "c"}}]
MIRROR = [{"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "no", "port": 80}}}]


@pytest.mark.parametrize(
    ("manifest", "expected", "attached"),
    [
        (route("a", to()), "", 1),
        (route("a", to(name="no")), "ResolvedRefs=False/BackendNotFound", 1),
        (route("a", rule("payment", filters=MIRROR)), "ResolvedRefs=False/BackendNotFound", 1),
        (route("a", to(kind="Bucket")), "ResolvedRefs=False/InvalidKind", 1),
        (route("a", rule("payment", filters=EXTENSION)), "ResolvedRefs=False/InvalidKind", 1),
        (route("a", to(filters=EXTENSION)), "ResolvedRefs=False/InvalidKind", 1),
        (route("a", to(namespace="far")), "ResolvedRefs=False/RefNotPermitted", 1),
        (route("a", to(), hostnames=["a.org"]), "Accepted=False/NoMatchingListenerHostname", 0),
        (route("a", to(), kind="TCPRoute"), "Accepted=False/NotAllowedByListeners", 0),
        (
            route("a", to(name="no"), parentRefs=[{"name": "edge", "port": 81}]),
            "Accepted=False/NoMatchingParent ResolvedRefs=False/BackendNotFound",
            0,
        ),
        (route("a", to(namespace="far"), parentRefs=[SERVICE]), "", 0),
        (
            route("a", to(), parentRefs=[SERVICE | {"name": "no"}]),
            "Accepted=False/NoMatchingParent",
            0,
        ),
    ],
)
def test_route_conditions(manifest: dict[str, Any], expected: str, attached: int) -> None:
    edge, status = statuses(gateway(listener(hostname="*.example.com")), manifest)
    assert [abnormal(each) for each in status["parents"]] == [expected]
    assert edge["listeners"][0]["attachedRoutes"] == attached
    assert bool(summarize(status).problems) is bool(expected)


def test_an_extension_filter_is_never_skipped() -> None:
    redirect = {"type": "RequestRedirect", "requestRedirect": {"hostname": "a.org"}}
    for each in (rule("payment", filters=EXTENSION), {"filters": [*EXTENSION, redirect]}):
        (service,) = context_of(gateway(), route("a", each)).policies.gateway_api.at_gateways
        (http,) = service.spec.http
        assert http.direct_response
        assert (http.direct_response.status, http.route, http.redirect) == (500, (), None)


def test_each_parent_has_its_own_entry_and_controller() -> None:
    parents = [{"name": "edge", "port": 80}, {"name": "edge", "port": 81}, SERVICE]
    foreign = {"group": "a.io", "kind": "Mesh", "name": "a"}
    status, *_ = statuses(
        route("a", to(), parentRefs=[foreign, *parents]),
        gateway(),
        document("GatewayClass", "any", controllerName="a.io/b"),
    )
    defaults = {"group": GROUP, "kind": "Gateway"}
    assert [(it["parentRef"], it["controllerName"], abnormal(it)) for it in status["parents"]] == [
        (defaults | parents[0], "a.io/b", ""),
        (defaults | parents[1], "a.io/b", "Accepted=False/NoMatchingParent"),
        (SERVICE, CONTROLLER_NAME, ""),
    ]
    assert len(unmet(status, "Accepted", "True")) == 1


def test_conflicts_inside_the_mesh_do_not_name_unreadable_resources() -> None:
    older = document(
        "VirtualService", "secret", hosts=["payment"], http=[{"redirect": {"uri": "/"}}]
    )
    older["apiVersion"] = "networking.istio.io/v1"
    for winner in (older, route("secret", to(), kind="GRPCRoute", parentRefs=[SERVICE])):
        for may_read_all in (True, False):
            loser = route("a", to(), parentRefs=[SERVICE])
            _, status = statuses(winner, loser, may_read_all=may_read_all)
            assert abnormal(status["parents"][0]) == "Accepted=False/Conflicted"
            assert ("secret" in str(status)) is may_read_all


def test_listener_sets() -> None:
    def listener_set(name: str, *listeners: Any, namespace: str = "shop") -> dict[str, Any]:
        parent = {"name": "edge", "namespace": "shop"}
        return document("ListenerSet", name, namespace, parentRef=parent, listeners=[*listeners])

    edge, partly, conflicted, foreign = statuses(
        gateway(allowedListeners={"namespaces": {"from": "Same"}}),
        listener_set("partly", listener("a"), listener("b", "b.org")),
        listener_set("conflicted", listener(protocol="TCP")),
        listener_set("foreign", listener(port=81), namespace="far"),
    )
    assert (abnormal(edge), edge["attachedListenerSets"], len(edge["listeners"])) == ("", 1, 1)
    assert [abnormal(section) for _, section in sections(partly)] == [
        "Accepted=True/ListenersNotValid",
        "Accepted=False/{0} Programmed=False/{0} Conflicted=True/{0}".format("HostnameConflict"),
        "",
    ]
    rejected = "Accepted=False/{0} Programmed=False/{0}"
    assert abnormal(conflicted) == rejected.format("ListenersNotValid")
    assert abnormal(foreign) == rejected.format("NotAllowed")


def test_listener_sets_inherit_client_certificate_validation() -> None:
    edge = client_ca("good")
    edge["spec"]["allowedListeners"] = {"namespaces": {"from": "All"}}
    parent = {"name": "edge", "namespace": "shop"}
    added = document("ListenerSet", "a", "far", parentRef=parent, listeners=[https() | {"port": 1}])
    _, inherited = context_of(edge, added).policies.gateways
    tls = inherited.spec.servers[0].tls
    assert tls
    assert (tls.mode, tls.ca_namespace, tls.ca_cert_credential_name) == ("MUTUAL", "shop", "good")

    edge["spec"]["tls"]["frontend"]["default"]["validation"]["mode"] = "AllowInsecureFallback"
    assert abnormal(statuses(edge)[0]) == "InsecureFrontendValidationMode=True/ConfigurationChanged"


def policy(name: str, target: str = "payment", **reference: str) -> dict[str, Any]:
    validation = {"hostname": "a.org", "caCertificateRefs": [{"name": "good", **reference}]}
    targets = [SERVICE | {"name": target}]
    return document("BackendTLSPolicy", name, targetRefs=targets, validation=validation)


def test_backend_tls_policies() -> None:
    _, _, first, second, unused = statuses(
        gateway(), route("a", to()), policy("a"), policy("b"), policy("c", "no")
    )
    edge = {"group": GROUP, "kind": "Gateway", "namespace": "shop", "name": "edge"}
    assert [
        (ancestor["ancestorRef"], abnormal(ancestor))
        for each in (first, second, unused)
        for ancestor in each["ancestors"]
    ] == [
        (edge, ""),
        (edge, "Accepted=False/Conflicted"),
        (SERVICE | {"namespace": "shop", "name": "no"}, "Accepted=False/TargetNotFound"),
    ]
    missing = policy("a")
    missing["spec"]["validation"]["caCertificateRefs"] = [{"name": "none"}]
    for manifest, reason in (
        (policy("a", kind="Pod"), "InvalidKind"),
        (missing, "InvalidCACertificateRef"),
    ):
        (ancestor,) = statuses(manifest)[0]["ancestors"]
        assert (
            abnormal(ancestor) == f"Accepted=False/NoValidCACertificate ResolvedRefs=False/{reason}"
        )


def test_the_transition_time_changes_only_with_the_status() -> None:
    reporter, served = StatusReporter(), context_of(gateway())
    (key,) = served.revisions

    def times(context: StatusContext, generation: int, now: str) -> list[str]:
        conditions = reporter.report({key: generation}, context, now)[key]["conditions"]
        assert {each["observedGeneration"] for each in conditions} == {generation}
        return [each["lastTransitionTime"] for each in conditions[:2]]

    assert times(replace(served, gateways=[]), 1, "first") == ["first", "first"]
    assert times(served, 1, "second") == ["first", "second"]
    assert times(served, 2, "third") == ["first", "second"]
    assert reporter.report({}, context_of(), "deleted") == {}
    assert times(served, 1, "fourth") == ["fourth", "fourth"]


@pytest.mark.parametrize("protocol", ["TCP", "UDP"])
def test_a_port_that_opens_with_its_first_route_waits_for_that_route(protocol: str) -> None:
    edge = gateway(listener(port=9000, protocol=protocol))
    first = route("a", rule("payment"), kind=f"{protocol}Route")
    for manifests, revision, expected in (
        ((edge,), 1, ""),
        ((edge, first), 1, "Programmed=False/Pending"),
        ((edge, first), 2, ""),
    ):
        status = statuses(*manifests, acks=acks(revision))[0]
        assert abnormal(status["listeners"][0]) == expected


def test_an_application_named_gateway_is_no_gateway() -> None:
    instances = (
        Instance("shop", "gateway", "app", "10.0.0.2", {"http": 80}),
        Instance("shop", "gateway", "real", "10.0.0.1", {"http": 80}, metadata=GATEWAY_LABELS),
    )
    service = service_view(ServiceName("shop", "gateway"), instances, {})
    assert [each.id for each in running_gateways([service])] == ["real"]
