"""Tests of gateway xDS resources: ports, certificates, hosts and route fields."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from google.protobuf.json_format import MessageToDict

from kvstore.extensions.mesh.envoy.gateway.tls import secret_of
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ServiceName, ValidationError
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import SHOP, instance, services, sidecar
from tests.unit.extensions.mesh.builders import document

PLAIN = "0.0.0.0:8080"
SECURE = {"at": "0.0.0.0:8443", "certificate": "/own.pem", "key": "/own.key"}
PAYMENT = "outbound|80||payment.shop.svc.cluster.local"
HTTP = "port: {number: 80, name: http, protocol: HTTP}"
FILES = "serverCertificate: /c.pem, privateKey: /c.key"
TYPES = {
    ResourceType.CLUSTER: Cluster,
    ResourceType.LISTENER: Listener,
    ResourceType.ROUTES: RouteConfiguration,
}
KEY = "envoy.filters.http.ext_authz"


def gateway(*listen: Any, labels: dict[str, str] | None = None, **more: Any) -> XdsClient:
    node = {**gateway_metadata(*(listen or (PLAIN, SECURE)), **more), "metadata": labels or {}}
    return client_of_node("shop/gateway/1", {"kvstore": node})


def build_result(
    kind: ResourceType, name: str, *documents: AnyResource, **more: Any
) -> BuildResult:
    of, client = more.get("of", SHOP), more.get("client") or gateway()
    return Translation(Policies(documents), of).build(kind, name, client)


def as_json(*arguments: Any, **more: Any) -> Any:
    """Returns the resource in JSON form."""
    found = build_result(*arguments, **more).resource
    assert found is not None
    message = TYPES[found.type].FromString(found.body)
    return MessageToDict(message, preserving_proto_field_name=True)


def served(spec: str, *, name: str = "edge", created: int = 1) -> AnyResource:
    return document("gw", f"servers: [{spec}]", name, created=created)


def web(http: str, *, hosts: str = "a.b.c", name: str = "web", created: int = 1) -> AnyResource:
    """Returns a VirtualService for the gateway `edge`."""
    return document(
        "vs", f"hosts: [{hosts}]\ngateways: [edge]\nhttp: [{http}]", name, created=created
    )


def annotated(name: str, value: str, spec: str) -> AnyResource:
    lines = "\n".join(f"  {line}" for line in spec.split("\n"))
    head = "apiVersion: networking.istio.io/v1\nkind: VirtualService\n"
    meta = f'metadata: {{name: noted, annotations: {{kvstore/{name}: "{value}"}}}}\n'
    found = read(f"{head}{meta}spec:\n{lines}\n", "f", Scope("shop"))
    assert not found.problems, "\n".join(map(str, found.problems))
    return found.resources[0]


def hosts(*documents: AnyResource, name: str = "edge|8080", **more: Any) -> dict[str, Any]:
    """Returns virtual hosts by their first domain."""
    table = as_json(ResourceType.ROUTES, name, *documents, **more)
    return {each["domains"][0]: each for each in table["virtual_hosts"]}


def routes(*documents: AnyResource, host: str = "a.b.c", **more: Any) -> list[Any]:
    """Returns the routes of one host, without their gRPC copies and the one for ambiguous paths."""
    found = hosts(*documents, **more)[host]["routes"]
    return [it for it in found if "grpc" not in it["match"] and it.get("name") != "ambiguous_path"]


ALL = served(f"{{{HTTP}, hosts: ['*']}}")
TO = "route: [{destination: {host: payment}}]"


# ---- node metadata ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gateway", "expected"),
    [
        ({"zone": "a"}, "listen must be a list"),
        ({"listen": [{"at": "0.0.0.0:1"}]}, "zone .* is required"),
        ({"listen": ["0.0.0.0:1"], "zone": "a"}, "expected an object with `at`"),
        ({"listen": [{"at": "here"}], "zone": "a"}, "not an IP address with a port"),
        ({"listen": [{"at": "0.0.0.0:1", "key": "/k"}], "zone": "a"}, "must be set together"),
        ({"listen": [{"at": "0.0.0.0:1"}], "zone": "a b"}, "invalid host"),
        (
            {"listen": [{"at": "0.0.0.0:1"}], "zone": "a", "without_cluster": "maybe"},
            "expected refuse or allow",
        ),
        (
            {"listen": [{"at": "0.0.0.0:1"}], "zone": "a", "without_cluster": ["allow"]},
            "expected refuse or allow",
        ),
        (
            {"listen": [{"at": "::1", "certificate": "c", "key": "k"}], "zone": "a"},
            "not an IP address with a port",
        ),
        (
            {
                "listen": [
                    {"at": "127.0.0.1:1"},
                    {"at": "127.0.0.2:1", "certificate": "c", "key": "k"},
                ],
                "zone": "a",
            },
            "conflicting TLS settings for port 1",
        ),
        ({"listen": [{"at": "0.0.0.0:1"}], "zone": "a", "files": 1}, "expected a cluster name"),
    ],
)
def test_invalid_gateway_metadata_is_rejected(gateway: Any, expected: str) -> None:
    with pytest.raises(ValidationError, match=expected):
        client_of_node("shop/gateway/1", {"kvstore": {"gateway": gateway}})


# ---- built-in host names ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "documents", [(), (document("vs", "hosts: [payment]\nhttp: [{" + TO + "}]"),)]
)
def test_built_in_name_routes_to_the_main_port(documents: tuple[AnyResource, ...]) -> None:
    """This holds even if another port has the default number 80."""
    of = services(instance("payment", 1, "eu/a", ports={"main": 8080, "admin": 80}))
    found = hosts(*documents, of=of)["payment.lb.kvstore.local"]
    cluster = found["routes"][1]["route"]["cluster"]
    assert cluster == "outbound|8080||payment.shop.svc.cluster.local"


def test_large_route_configuration_is_built_incrementally() -> None:
    many = services(*(instance(f"s{number:04}", 1, "eu/a") for number in range(1_000)))
    translation = Translation(Policies(()), many)
    steps = translation.steps(ResourceType.ROUTES, "edge|8080", gateway())
    assert sum(1 for _ in steps) > 100
    found = hosts(of=many)
    assert len(found) == 1_001
    assert sorted(found)[1:] == [f"s{number:04}.lb.kvstore.local" for number in range(1_000)]


def test_built_in_names_qualify_other_namespaces_and_omit_the_gateway() -> None:
    of = services(instance("payment", 1, "eu/a"), instance("gateway", 1, "eu/a"))
    client = client_of_node("edge/gateway/1", {"kvstore": gateway_metadata(PLAIN)})
    assert [*hosts(of=of, client=client)] == [
        "*", "gateway.shop.lb.kvstore.local", "payment.shop.lb.kvstore.local"
    ]  # fmt: skip
    assert [*hosts(of=of)] == ["*", "payment.lb.kvstore.local"]


def test_only_published_services_have_a_built_in_name() -> None:
    assert [*hosts(client=gateway(publish=[]))] == ["*"]
    assert [*hosts(client=gateway(publish=["shop/order"]))] == ["*", "order.lb.kvstore.local"]


@pytest.mark.parametrize(
    "flags", [{"publish": ["shop/order", "shop/payment"]}, {"open": True}, {}], ids=str
)
@pytest.mark.parametrize(
    ("server", "routes"),
    [
        (HTTP, f"http: [{{{TO}}}]"),
        ("port: {number: 9000, name: a, protocol: HTTP}", f"http: [{{{TO}}}]"),
        (HTTP, "http: [{route: [{destination: {host: other}}], mirror: {host: payment}}]"),
        ("port: {number: 9000, name: a, protocol: TCP}", f"tcp: [{{{TO}}}]"),
        (
            "port: {number: 9000, name: a, protocol: TLS}, tls: {mode: PASSTHROUGH}",
            f"tls: [{{match: [{{sniHosts: [a.b.c]}}], {TO}}}]",
        ),
    ],
    ids=["http", "other-port", "mirror", "tcp", "tls"],
)
def test_a_service_with_its_own_host_has_no_built_in_name(
    server: str, routes: str, flags: dict[str, Any]
) -> None:
    edge = served(f"{{{server}, hosts: ['*']}}")
    routing = document("vs", f"hosts: [a.b.c]\ngateways: [edge]\n{routes}")
    of = services(instance("payment", 1, "eu/a"), instance("order", 1, "eu/a"))
    found = hosts(edge, routing, of=of, client=gateway(**flags))
    assert [each for each in found if ".lb." in each] == ["order.lb.kvstore.local"]


def test_a_service_keeps_its_built_in_name_alongside_its_built_in_port() -> None:
    edge = served("{port: {number: 9000, name: a, protocol: TCP}, hosts: ['*']}", name="lb-payment")
    routing = document("vs", f"hosts: ['*']\ngateways: [lb-payment]\ntcp: [{{{TO}}}]")
    assert "payment.lb.kvstore.local" in hosts(edge, routing)


def test_unreadable_services_are_omitted() -> None:
    def may_read(service: ServiceName) -> bool:
        return service.service != "payment"

    name = document("svc", "ports: [{port: 80}]", "payment")
    found = hosts(name, client=replace(gateway(), may_read=may_read))
    assert "payment.lb.kvstore.local" not in found
    assert "order.lb.kvstore.local" in found


def test_kubernetes_service_has_a_built_in_name() -> None:
    spec = "selector: {version: v2}\nports: [{port: 9090, name: grpc, targetPort: 8080}]"
    found = hosts(document("svc", spec, "newest"))["newest.lb.kvstore.local"]
    cluster = "outbound|9090||newest.shop.svc.cluster.local"
    assert found["routes"][1]["route"]["cluster"] == cluster
    by_tcp = document("svc", "ports: [{port: 5432, name: tcp-db}]", "newest")
    assert "newest.lb.kvstore.local" not in hosts(by_tcp)


def test_mesh_routes_apply_to_built_in_names() -> None:
    spec = """\
hosts: [payment]
http:
- match: [{headers: {cookie: {regex: '.*canary=1.*'}}}]
  route: [{destination: {host: payment, subset: v2}}]
- route: [{destination: {host: payment, subset: v1}}]
  timeout: 5s"""
    canary, rest = routes(document("vs", spec), host="payment.lb.kvstore.local")
    assert canary["route"]["cluster"].startswith("outbound|8080|v2|payment")
    assert (rest["route"]["timeout"], rest["route"]["cluster"][:16]) == ("5s", "outbound|8080|v1")


# ---- ports --------------------------------------------------------------------------------------


def listener(*documents: AnyResource, name: str = "edge|8080", **more: Any) -> Any:
    return as_json(ResourceType.LISTENER, name, *documents, **more)


def own(*documents: AnyResource, **more: Any) -> list[str]:
    found = Translation(Policies(documents), SHOP).own(more.get("client") or gateway())
    return [each.name for each in found]


def test_ports_come_from_flags_and_gateway_resources() -> None:
    assert own() == ["edge|8080", "edge|8443"]
    several = served(
        f"{{{HTTP}, hosts: [a.b.c]}}, "
        "{port: {number: 8443, name: b, protocol: HTTP}, hosts: [a.b.c]}, "
        "{port: {number: 9000, name: c, protocol: HTTP}, hosts: [a.b.c]}, "
        "{port: {number: 9000, name: d, protocol: HTTP}, bind: 10.0.0.5, hosts: [a.b.c]}"
    )
    assert own(several) == ["edge|8080", "edge|8443", "edge|9000", "edge|9000|10.0.0.5"]
    assert own(several, client=gateway("127.0.0.1:8080"))[-2:] == [
        "edge|9000",
        "edge|9000|10.0.0.5",
    ]
    # Port 80 is served on the plaintext address, if there is one.
    assert "edge|80" in own(several, client=gateway(SECURE))
    at = listener(several, name="edge|9000|10.0.0.5")["address"]["socket_address"]
    assert (at["address"], at["port_value"]) == ("10.0.0.5", 9000)
    file = served("{port: {number: 1, name: a, protocol: HTTP}, bind: unix:///run/a, hosts: ['*']}")
    assert listener(file, name="edge|1|unix:///run/a")["address"] == {"pipe": {"path": "/run/a"}}


def test_address_in_use_gets_no_second_listener() -> None:
    edge = served(
        "{port: {number: 8080, name: a, protocol: HTTP}, bind: 0.0.0.0, hosts: [a.b.c]}, "
        "{port: {number: 9000, name: b, protocol: HTTP}, bind: 0.0.0.0, hosts: [a.b.c]}, "
        "{port: {number: 9000, name: c, protocol: HTTP}, hosts: [d.b.c]}"
    )
    assert own(edge, client=gateway(PLAIN)) == ["edge|8080", "edge|9000|0.0.0.0"]
    both = web("{" + TO + "}", hosts="a.b.c, d.b.c")
    assert "a.b.c" in hosts(edge, both)
    assert {"a.b.c", "d.b.c"} <= {*hosts(edge, both, name="edge|9000|0.0.0.0")}


def test_one_port_at_two_addresses_is_one_listener() -> None:
    client = gateway("127.0.0.1:8080", "127.0.0.2:8080")
    assert own(client=client) == ["edge|8080"]
    assert len(listener(client=client)["additional_addresses"]) == 1


def test_a_gateway_is_selected_by_labels() -> None:
    other = document(
        "gw", f"selector: {{room: attic}}\nservers: [{{{HTTP}, hosts: ['*']}}]", "edge"
    )
    found = web("{" + TO + "}")
    assert "a.b.c" not in hosts(other, found)
    assert "a.b.c" in hosts(other, found, client=gateway(labels={"room": "attic"}))


@pytest.mark.parametrize(
    ("label", "fits"),
    [
        ("app: istio-ingressgateway", True),
        ("istio: ingressgateway", True),
        ("app: gateway", True),
        ("app: istio-ingressgateway, istio: ingressgateway", True),
        ("app: istio-egressgateway", False),
        ("app: payment", False),
    ],
)
def test_istio_selectors_match_gateways(label: str, fits: bool) -> None:
    spec = f"selector: {{matchLabels: {{{label}}}}}\naction: DENY\n"
    spec += "rules: [{from: [{source: {ipBlocks: [10.0.0.1]}}]}]"
    denying = document("ap", spec, "ingress-policy", "istio-system")
    assert ("access.deny" in rules(denying)) is fits
    edge = document("gw", f"selector: {{{label}}}\nservers: [{{{HTTP}, hosts: ['*']}}]", "edge")
    assert ("a.b.c" in hosts(edge, web("{" + TO + "}"))) is fits


def test_default_certificate_is_served_as_file_secret() -> None:
    found = listener(name="edge|8443")["default_filter_chain"]["transport_socket"]["typed_config"]
    (secret,) = found["common_tls_context"]["tls_certificate_sds_secret_configs"]
    assert secret["name"] == "certificate|/own.pem|/own.key"
    assert "ads" in secret["sds_config"]
    certificate = secret_of(secret["name"])
    assert certificate
    assert certificate.tls_certificate.certificate_chain.filename == "/own.pem"
    assert certificate.tls_certificate.private_key.filename == "/own.key"
    revoked = secret_of("authorities|/ca.pem|/crl.pem")
    assert revoked
    assert revoked.validation_context.trusted_ca.filename == "/ca.pem"
    assert revoked.validation_context.crl.filename == "/crl.pem"
    assert [secret_of(name) for name in ("default", "certificate|/a", "keys|/a|/b")] == [None] * 3


def filters(chain: Any) -> dict[str, Any]:
    """Returns the HTTP filters by short name."""
    found = chain["filters"][-1]["typed_config"]["http_filters"]
    return {each["name"].removeprefix("envoy.filters.http."): each for each in found}


def rules(*documents: AnyResource, name: str = "edge|8080", **more: Any) -> dict[str, Any]:
    """Returns a route configuration's per-filter settings by filter name."""
    table = as_json(ResourceType.ROUTES, name, *documents, **more)
    found: dict[str, Any] = table.get("typed_per_filter_config", {})
    return found


def test_mutual_tls_denies_existing_connections_without_a_certificate() -> None:
    for mode, is_needed in (("MUTUAL", True), ("OPTIONAL_MUTUAL", False)):
        edge = served(secure(f"mode: {mode}, {FILES}, caCertificates: /ca"))
        found = rules(edge, name="edge|8443|shop/edge|s")
        assert ("access.deny" in found) is is_needed


def test_removed_server_responds_with_421() -> None:
    found = hosts(name="edge|8443|shop/edge|s")
    assert [each["direct_response"]["status"] for each in found["*"]["routes"]] == [421]
    nothing = build_result(ResourceType.ROUTES, "edge|8443|shop/edge|s", client=sidecar())
    assert nothing.resource is None


def test_filter_order() -> None:
    keys = "jwks: '{\"keys\": []}'"
    tokens = document("ra", f"jwtRules: [{{issuer: a, {keys}}}]")
    found = listener(tokens)["default_filter_chain"]
    names = "normalize_path key_in_url grpc_web grpc_stats cors authorizers authorizers.1 "
    names += "authorizers.2 authorizers.3 tokens local_ratelimit lua ext_authz access.audit "
    names += "access.deny access.allow body_limit fault repeating router"
    assert " ".join(filters(found)) == f"policy_headers {names}"
    # Without tokens the route is final, so rate limits protect the authorizers too.
    assert "local_ratelimit authorizers" in " ".join(filters(listener()["default_filter_chain"]))
    assert filters(found)["lua"]["typed_config"]["clear_route_cache"] is False
    asked = filters(found)["ext_authz"]["typed_config"]
    assert asked["grpc_service"]["envoy_grpc"] == {"cluster_name": "discovery"}
    assert asked["grpc_service"]["timeout"] == "4s"  # an election takes one or two seconds
    assert asked["status_on_error"] == {"code": "ServiceUnavailable"}
    assert "failure_mode_allow" not in asked
    manager = found["filters"][0]["typed_config"]
    (cleaned,) = manager["early_header_mutation_extensions"]
    (removed,) = cleaned["typed_config"]["mutations"]
    regex = removed["remove_on_match"]["key_matcher"]["safe_regex"]["regex"]
    forged = "x-api-client x-api-plan x_api_client x_forwarded-for x-forwarded-client_cert"
    assert all(re.fullmatch(regex, each) for each in forged.split())
    assert not any(re.fullmatch(regex, each) for each in ("x-forwarded-for", "x_api_key", "my_id"))
    assert manager["http_protocol_options"]["accept_http_10"] is True


@pytest.mark.parametrize(
    ("listen", "port", "is_meant"),
    [
        (["0.0.0.0:8080"], 8080, True),
        (["0.0.0.0:8080"], 80, True),
        (["0.0.0.0:8080"], 443, False),
        (["0.0.0.0:8080", "0.0.0.0:80"], 80, False),
    ],
)
def test_port_rules_match_gateway_ports(listen: list[str], port: int, is_meant: bool) -> None:
    """This holds regardless of the port number in Gateway resources, and without any."""
    denying = document(
        "ap",
        "selector: {matchLabels: {app: gateway}}\naction: DENY\n"
        f"rules: [{{to: [{{operation: {{ports: ['{port}']}}}}]}}]",
    )
    exact = served("{port: {number: 8080, name: a, protocol: HTTP}, hosts: [a.b.c]}")
    for documents in ((), (exact, served(f"{{{HTTP}, hosts: [d.b.c]}}", name="b", created=2))):
        found = rules(denying, *documents, client=gateway(*listen))["access.deny"]
        (policy,) = found["rbac"]["rules"]["policies"].values()
        assert ("not_rule" not in str(policy["permissions"])) is is_meant


def test_without_cluster_allow_fails_open() -> None:
    found = listener(client=gateway(without_cluster="allow"))["default_filter_chain"]
    assert filters(found)["ext_authz"]["typed_config"]["failure_mode_allow"] is True


# ---- TLS ----------------------------------------------------------------------------------------


def secure(tls: str, host: str = "a.b.c", protocol: str = "HTTPS", name: str = "s") -> str:
    port = f"{{number: 443, name: {name}, protocol: {protocol}}}"
    return f"{{port: {port}, hosts: ['{host}'], tls: {{{tls}}}}}"


def chains(*documents: AnyResource, **more: Any) -> list[Any]:
    found: list[Any] = listener(*documents, name="edge|8443", **more).get("filter_chains", [])
    return found


def context(tls: str) -> Any:
    (found,) = chains(served(secure(tls)))
    return found["transport_socket"]["typed_config"]


def test_hosts_have_their_own_certificates() -> None:
    both = served(f"{secure(f'mode: SIMPLE, {FILES}')}, {secure('', 'd.b.c', 'TLS', 't')}")
    to = document(
        "vs",
        "hosts: [d.b.c]\ngateways: [edge]\ntls: [{match: [{sniHosts: [d.b.c]}], " + TO + "}]",
    )
    first, second = chains(both, to)
    assert first["filter_chain_match"] == {
        "server_names": ["a.b.c"], "transport_protocol": "tls"
    }  # fmt: skip
    rds = first["filters"][0]["typed_config"]["rds"]
    assert rds["route_config_name"] == "edge|8443|shop/edge|s"
    common = first["transport_socket"]["typed_config"]["common_tls_context"]
    assert common["tls_certificate_sds_secret_configs"][0]["name"] == "certificate|/c.pem|/c.key"
    assert common["alpn_protocols"] == ["h2", "http/1.1"]
    # Passthrough connections are not terminated.
    assert "transport_socket" not in second
    assert second["filters"][0]["typed_config"]["cluster"].endswith(
        "payment.shop.svc.cluster.local"
    )


@pytest.mark.parametrize(
    ("tls", "path", "value"),
    [
        ("mode: SIMPLE", "require_client_certificate", None),
        ("mode: MUTUAL, caCertificates: /ca", "require_client_certificate", True),
        ("mode: OPTIONAL_MUTUAL, caCertificates: /ca", "require_client_certificate", False),
        (
            "mode: MUTUAL, caCertificates: /ca, caCrl: /crl",
            (
                "common_tls_context.combined_validation_context"
                ".validation_context_sds_secret_config.name"
            ),
            "authorities|/ca|/crl",
        ),
        (
            "mode: MUTUAL, caCertificates: /ca, subjectAltNames: [x.y]",
            (
                "common_tls_context.combined_validation_context.default_validation_context"
                ".match_typed_subject_alt_names"
            ),
            [{"san_type": "DNS", "matcher": {"exact": "x.y"}}],
        ),
        (
            "mode: MUTUAL, caCertificates: /ca, insecureSkipVerify: true",
            (
                "common_tls_context.combined_validation_context.default_validation_context"
                ".trust_chain_verification"
            ),
            "ACCEPT_UNTRUSTED",
        ),
        (
            "mode: SIMPLE, minProtocolVersion: TLSV1_3",
            "common_tls_context.tls_params.tls_minimum_protocol_version",
            "TLSv1_3",
        ),
        (
            "mode: SIMPLE, maxProtocolVersion: TLSV1_2",
            "common_tls_context.tls_params.tls_maximum_protocol_version",
            "TLSv1_2",
        ),
        (
            "mode: SIMPLE, maxProtocolVersion: TLSV1_1",
            "common_tls_context.tls_params.tls_minimum_protocol_version",
            "TLSv1_1",
        ),
        (
            "mode: SIMPLE, cipherSuites: [AES128-SHA, unheard-of]",
            "common_tls_context.tls_params.cipher_suites",
            ["AES128-SHA"],
        ),
    ],
)
def test_tls_fields(tls: str, path: str, value: Any) -> None:
    found = context(f"{tls}, {FILES}")
    for part in path.split("."):
        found = found.get(part) if found else None
    assert found == value


def test_unavailable_credential_falls_back_or_fails_closed() -> None:
    simple = context("mode: SIMPLE, credentialName: shop-cert")["common_tls_context"]
    (secret,) = simple["tls_certificate_sds_secret_configs"]
    assert secret["name"] == "certificate|/own.pem|/own.key"
    assert chains(served(secure("mode: MUTUAL, credentialName: shop-cert"))) == []
    assert chains(served(secure("mode: ISTIO_MUTUAL"))) == []  # the gateway has no identity


def test_named_credentials_are_served_by_the_agent() -> None:
    """Envoy reaches the agent through a dedicated cluster."""
    client = replace(gateway(), credentials="agent")

    def secrets(tls: str) -> list[tuple[str, str]]:
        (found,) = chains(served(secure(tls)), client=client)
        common = found["transport_socket"]["typed_config"]["common_tls_context"]
        checked = common.get("combined_validation_context", {})
        signers = checked.get("validation_context_sds_secret_config")
        configured = [
            *common["tls_certificate_sds_secret_configs"],
            *([signers] if signers else []),
        ]
        return [
            (each["name"], "agent" if "api_config_source" in each["sds_config"] else "member")
            for each in configured
        ]

    own = "namespaced|certificate|shop|shop", "agent"
    signers = "namespaced|istio-ca|shop|shop", "agent"
    rsa = "namespaced|certificate|shop|rsa", "agent"
    assert secrets("mode: SIMPLE, credentialName: shop") == [own]
    assert secrets("mode: MUTUAL, credentialName: shop") == [own, signers]
    two = "mode: MUTUAL, credentialNames: [shop, rsa], caCertificates: /ca"
    assert secrets(two) == [own, rsa, ("authorities|/ca|", "member")]
    apart = f"mode: MUTUAL, {FILES}, caCertCredentialName: shop"
    assert secrets(apart) == [("certificate|/c.pem|/c.key", "member"), signers]


def test_agent_serves_certificate_files() -> None:
    """The agent is preferred because it detects new files however they are replaced."""
    edge = served(secure(f"mode: MUTUAL, caCertificates: /ca, {FILES}"))
    for_agent = (
        "namespaced|certificate|shop|/c.pem|/c.key",
        "namespaced|ca|shop|/ca|",
    )
    for_member = "certificate|/c.pem|/c.key", "authorities|/ca|"
    for files, source, names in (
        ("agent", "api_config_source", for_agent),
        ("", "ads", for_member),
    ):
        (found,) = chains(edge, client=gateway(files=files))
        common = found["transport_socket"]["typed_config"]["common_tls_context"]
        (secret,) = common["tls_certificate_sds_secret_configs"]
        checked = common["combined_validation_context"]["validation_context_sds_secret_config"]
        assert (secret["name"], checked["name"]) == names
        assert source in secret["sds_config"]
        assert source in checked["sds_config"]


def test_older_gateway_wins_an_sni_conflict() -> None:
    one = served(secure(f"mode: SIMPLE, {FILES}"), name="one")
    two = served(secure("mode: SIMPLE, credentialName: x"), name="two", created=2)
    (found,) = chains(one, two)
    assert found["filters"][0]["typed_config"]["rds"]["route_config_name"].endswith("shop/one|s")


@pytest.mark.parametrize("host", ["*", "*.kvstore.local"])
def test_wildcard_server_does_not_capture_built_in_names(host: str) -> None:
    every, fixed = chains(served(secure(f"mode: SIMPLE, {FILES}", host)))
    names = [] if host == "*" else [host]
    assert every["filter_chain_match"].get("server_names", []) == names
    assert fixed["filter_chain_match"]["server_names"] == ["*.lb.kvstore.local"]
    assert "route_config_name" in fixed["filters"][0]["typed_config"]["rds"]


def test_plaintext_port_can_also_serve_tls() -> None:
    at = secure("mode: SIMPLE, credentialName: a", "*").replace("443", "8080")
    found = listener(served(at))
    (chain,) = found["filter_chains"]
    assert chain["filter_chain_match"] == {"transport_protocol": "tls"}
    assert "transport_socket" in chain
    assert "transport_socket" not in found["default_filter_chain"]


def test_host_of_another_certificate_is_misdirected() -> None:
    """A client must not reach a host that requires a certificate through another host's
    connection."""
    edge = served(
        f"{secure(f'mode: MUTUAL, caCertificates: /ca, {FILES}')}, "
        f"{secure(f'mode: SIMPLE, {FILES}', 'd.b.c', name='t')}"
    )
    both = web("{" + TO + "}", hosts="a.b.c, d.b.c")
    table = "edge|8443|shop/edge|t"
    found = hosts(edge, both, name=table)
    assert "route" in found["d.b.c"]["routes"][0]
    assert found["a.b.c"]["routes"][0]["direct_response"]["status"] == 421
    assert "payment.lb.kvstore.local" not in found


def test_built_in_name_can_have_its_own_certificate() -> None:
    """Envoy rejects a route configuration with a duplicate domain."""
    name = "payment.lb.kvstore.local"
    edge = served(secure(f"mode: MUTUAL, caCertificates: /ca, {FILES}", name))
    inside = document("vs", "hosts: [payment]\nhttp: [{" + TO + "}]")
    for documents in ((edge,), (edge, inside)):
        table = as_json(ResourceType.ROUTES, "edge|8443", *documents)["virtual_hosts"]
        domains = [domain for host in table for domain in host["domains"]]
        assert len(domains) == len(set(domains))
        found = hosts(*documents, name="edge|8443")
        assert found[name]["routes"][0]["direct_response"]["status"] == 421
        assert "route" in found["payment.shop.lb.kvstore.local"]["routes"][0]


def test_https_redirect() -> None:
    edge = served(
        f"{{{HTTP}, hosts: [a.b.c], tls: {{httpsRedirect: true}}}}, "
        f"{secure(f'mode: SIMPLE, {FILES}')}"
    )
    with_port, without = routes(edge)
    assert with_port["redirect"] == {"https_redirect": True, "port_redirect": 8443}
    assert without["redirect"] == {"https_redirect": True}
    assert without["typed_per_filter_config"][KEY]["disabled"] is True
    elsewhere = document(
        "gw",
        f"servers: [{{{HTTP}, hosts: [a.b.c], tls: {{httpsRedirect: true}}}}, "
        f"{secure(f'mode: SIMPLE, {FILES}').replace('443', '9443')}]",
    )
    assert {each["redirect"]["port_redirect"] for each in routes(elsewhere)} == {9443}
    # A request that already uses HTTPS is not redirected.
    both = served(secure(f"mode: SIMPLE, httpsRedirect: true, {FILES}"))
    (found,) = routes(both, web("{" + TO + "}"), name="edge|8443|shop/edge|s")
    assert "route" in found


# ---- connections --------------------------------------------------------------------------------


def test_tcp_port_gets_its_own_listener() -> None:
    port = "{number: 20000, name: tcp, protocol: TCP}"
    edge = served(f"{{port: {port}, hosts: ['*']}}")
    to = document(
        "vs",
        "hosts: ['*']\ngateways: [edge]\n"
        "tcp: [{match: [{port: 20000}], route: [{destination: {host: database}}]}]",
    )
    assert build_result(ResourceType.LISTENER, "edge|20000", edge).resource is None
    deny = document(
        "ap",
        "selector: {matchLabels: {app: gateway}}\naction: DENY\n"
        "rules: [{from: [{source: {ipBlocks: [10.0.0.0/8]}}]}]",
    )
    found = build_result(ResourceType.LISTENER, "edge|20000", edge, to, deny)
    cluster = "outbound|5432||database.shop.svc.cluster.local"
    assert [each.name for each in found.refers_to] == [cluster]
    assert set(map(str, found.sources)) == {"VirtualService shop/a", "AuthorizationPolicy shop/a"}
    rules, proxy = listener(edge, to, deny, name="edge|20000")["default_filter_chain"]["filters"]
    assert rules["name"] == "envoy.filters.network.rbac"
    assert proxy["typed_config"]["cluster"] == cluster


@pytest.mark.parametrize(
    ("host", "named", "met"),
    [
        ("a.b.c", "a.b.c", ["a.b.c"]),
        ("*.b.c", "a.b.c", ["a.b.c"]),
        ("a.b.c", "*.b.c", ["a.b.c"]),
        ("*", "*.b.c", ["*.b.c"]),
        ("d.b.c", "a.b.c", []),
    ],
)
def test_passthrough_matches_intersecting_hosts(host: str, named: str, met: list[str]) -> None:
    edge = served(secure("mode: PASSTHROUGH", host, "TLS"))
    to = document(
        "vs",
        "hosts: ['*']\ngateways: [edge]\n"
        f"tls: [{{match: [{{sniHosts: ['{named}']}}], route: [{{destination: {{host: cart}}}}]}}]",
    )
    found = [each["filter_chain_match"]["server_names"] for each in chains(edge, to)]
    assert [name for names in found for name in names if "kvstore" not in name] == met


def test_terminated_tls_is_routed_by_sni() -> None:
    port = "{number: 9443, name: db, protocol: TLS}"
    edge = served(f"{{port: {port}, hosts: ['*.b.c'], tls: {{mode: SIMPLE, {FILES}}}}}")

    def to(service: str, host: str, created: int) -> AnyResource:
        spec = f"hosts: ['{host}']\ngateways: [edge]\ntcp: [{{route: [{{destination: {{host: "
        return document("vs", f"{spec}{service}}}}}]}}]", service, created=created)

    found = listener(edge, to("cart", "cart.b.c", 1), to("database", "*", 2), name="edge|9443")
    assert {
        each["filter_chain_match"]["server_names"][0]: each["filters"][-1]["typed_config"][
            "cluster"
        ]
        for each in found["filter_chains"]
    } == {
        "cart.b.c": "outbound|8080||cart.shop.svc.cluster.local",
        "*.b.c": "outbound|5432||database.shop.svc.cluster.local",
    }


# ---- hosts --------------------------------------------------------------------------------------


def test_virtual_services_are_merged_longest_path_first() -> None:
    """The catch-all route comes last. If there are several, the oldest wins."""
    old = web("{match: [{uri: {prefix: /ap}}], " + TO + "}, {" + TO + ", timeout: 1s}", name="old")
    new = web(
        "{match: [{uri: {prefix: /api}}], " + TO + "}, {" + TO + ", timeout: 2s}",
        name="new",
        created=2,
    )
    found = routes(ALL, new, old)
    assert [each["match"]["prefix"] for each in found] == ["/api", "/ap", "/"]
    assert found[-1]["route"]["timeout"] == "1s"


@pytest.mark.parametrize("match", ["port: 80", "gateways: [edge]", "sourceLabels: {app: gateway}"])
def test_gateway_catch_all_route_comes_last(match: str) -> None:
    behind = "{match: [{uri: {prefix: /hidden}}], " + TO + "}"
    old = web(f"{{match: [{{{match}}}], {TO}, timeout: 1s}}, {behind}", name="old")
    new = web("{match: [{uri: {prefix: /api}}], " + TO + "}", name="new", created=2)
    found = routes(ALL, new, old)
    assert [each["match"]["prefix"] for each in found] == ["/api", "/"]
    assert found[-1]["route"]["timeout"] == "1s"


@pytest.mark.parametrize(
    ("gateway", "service", "met"),
    [
        ("a.b.c", "a.b.c", "a.b.c"),
        ("'*.b.c'", "a.b.c", "a.b.c"),
        ("a.b.c", "'*.b.c'", "a.b.c"),
        ("'*'", "'*'", "*"),
        ("'*.b.c'", "b.c", ""),
        ("shop/a.b.c", "a.b.c", "a.b.c"),
        ("bank/a.b.c", "a.b.c", ""),
        ("./a.b.c", "a.b.c", "a.b.c"),
    ],
)
def test_host_intersection(gateway: str, service: str, met: str) -> None:
    found = hosts(served(f"{{{HTTP}, hosts: [{gateway}]}}"), web("{" + TO + "}", hosts=service))
    configured = [domain for domain, host in found.items() if "lb.kvstore" not in domain]
    assert configured == ([met] if met == "*" else [met, "*"] if met else ["*"])


def test_two_label_name_is_an_external_host() -> None:
    """For mesh clients, `b.c` is the service `b` in the namespace `c`."""
    spec = "hosts: [b.c]\ngateways: [mesh, edge]\nhttp: [{" + TO + "}]"
    assert "b.c" in hosts(ALL, document("vs", spec))
    private = document(
        "vs", "hosts: [a.b.c]\ngateways: [edge]\nexportTo: [bank]\nhttp: [{" + TO + "}]"
    )
    assert "a.b.c" not in hosts(ALL, private)


def test_virtual_service_can_override_a_built_in_name() -> None:
    found = hosts(ALL, web("{directResponse: {status: 418}}", hosts="payment.lb.kvstore.local"))
    assert "direct_response" in found["payment.lb.kvstore.local"]["routes"][0]
    assert "route" in found["payment.shop.lb.kvstore.local"]["routes"][0]


@pytest.mark.parametrize(
    ("fields", "path", "value"),
    [
        (f"{TO}, timeout: 5s", "route.timeout", "5s"),
        (f"{TO}, retries: {{attempts: 3}}", "route.retry_policy.num_retries", 3),
        (f"{TO}, rewrite: {{uri: /v2/}}", "route.prefix_rewrite", "/v2/"),
        (f"{TO}, rewrite: {{authority: x.y}}", "route.host_rewrite_literal", "x.y"),
        ("redirect: {uri: /new, redirectCode: 308}", "redirect.path_redirect", "/new"),
        ("directResponse: {status: 204}", "direct_response.status", 204),
        (
            f"{TO}, headers: {{request: {{set: {{x-a: b}}}}}}",
            "request_headers_to_add",
            [
                {
                    "header": {"key": "x-a", "value": "b"},
                    "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
                }
            ],
        ),
        (
            f"{TO}, headers: {{response: {{remove: [server]}}}}",
            "response_headers_to_remove",
            ["server"],
        ),
        (
            f"{TO}, corsPolicy: {{allowOrigins: [{{exact: 'https://x.y'}}]}}",
            "typed_per_filter_config.cors.allow_origin_string_match",
            [{"exact": "https://x.y"}],
        ),
        (
            f"{TO}, fault: {{abort: {{httpStatus: 503, percentage: {{value: 100}}}}}}",
            "typed_per_filter_config.fault.abort.http_status",
            503,
        ),
        (
            f"{TO}, match: [{{headers: {{x-canary: {{exact: '1'}}}}}}]",
            "match.headers",
            [{"name": "x-canary", "string_match": {"exact": "1"}}],
        ),
        (f"{TO}, match: [{{port: 80}}]", "match.prefix", "/"),
        (
            f"{TO}, match: [{{headers: {{'@request.auth.claims[role]': {{exact: staff}}}}}}]",
            "match.dynamic_metadata.0.path",
            [{"key": "payload"}, {"key": "role"}],
        ),
        (
            f"{TO}, match: [{{withoutHeaders: {{'@request.auth.claims[role]': {{exact: a}}}}}}]",
            "match.dynamic_metadata.0.invert",
            True,
        ),
        (TO, "typed_per_filter_config.ext_authz.check_settings.context_extensions", {
            "service": "shop/payment", "route": "default"
        }),
    ],
)  # fmt: skip
def test_route_fields(fields: str, path: str, value: Any) -> None:
    (found,) = (it for it in routes(ALL, web(f"{{{fields}}}")) if it.get("name") != "no_route")
    for part in path.split("."):
        names = (part, f"envoy.filters.http.{part}")
        found = (
            found[int(part)]
            if isinstance(found, list)
            else next((found[name] for name in names if name in found), None)
        )
    assert found == value


def test_source_labels_match_the_gateway() -> None:
    def asked(**labels: str) -> bool:
        selector = ", ".join(f"{name}: {value}" for name, value in labels.items())
        match = f"{{match: [{{sourceLabels: {{{selector}}}}}], {TO}}}"
        return "a.b.c" in hosts(ALL, web(match))

    assert asked(app="gateway")
    assert not asked(app="order")


def test_source_ip_hash_uses_the_client_address() -> None:
    rule = document("dr", "host: payment\ntrafficPolicy: {loadBalancer: {consistentHash: "
                    "{useSourceIp: true}}}")  # fmt: skip
    (found,) = routes(ALL, web("{" + TO + "}"), rule)
    assert found["route"]["hash_policy"] == [{"connection_properties": {"source_ip": True}}]


# ---- annotations --------------------------------------------------------------------------------

TWO = f"""\
hosts: [a.b.c]
gateways: [edge]
http:
- name: health
  match: [{{uri: {{exact: /health}}}}]
  {TO}
- {TO}"""


def wants_key(found: Any, *, is_open: bool) -> bool:
    config = found.get("typed_per_filter_config", {}).get(KEY, {})
    assert ("disabled" in config) is (not is_open and "check_settings" not in config)
    return "check_settings" in config


@pytest.mark.parametrize(
    ("value", "is_open", "asked"),
    [
        ("", False, [True, True]),
        ("true", False, [False, False]),
        ("health, other", False, [False, True]),
        ("", True, [False, False]),
        ("false", True, [True, True]),
    ],
)
def test_open_annotation_controls_key_checks(value: str, is_open: bool, asked: list[bool]) -> None:
    found = annotated("open", value, TWO) if value else document("vs", TWO)
    client = gateway(open=is_open)
    as_json = routes(ALL, found, client=client)
    assert [wants_key(each, is_open=is_open) for each in as_json] == asked
    # If the gateway checks keys at all, it removes them even on routes that require none.
    hidden = [each.get("request_headers_to_remove") == ["x-api-key"] for each in as_json]
    assert hidden == [not is_open or each for each in asked]
    twins = hosts(ALL, found, client=client)["a.b.c"]["routes"]
    assert all(each.get("request_headers_to_remove") for each in twins if "route" in each) is all(
        hidden
    )
    key = filters(listener(client=client)["default_filter_chain"])["ext_authz"]
    assert key.get("disabled", False) is is_open


def test_key_parameter_annotation() -> None:
    found = annotated("key-parameter", "api_key", TWO)
    health, rest = routes(ALL, found)
    for each in (health, rest):
        config = each["typed_per_filter_config"]["key_in_url"]
        assert config["filter_context"] == {"parameter": "api_key"}
        assert each["request_headers_to_remove"] == ["x-api-key"]
    assert filters(listener(ALL, found)["default_filter_chain"])["key_in_url"]["disabled"] is True
    some = TWO.rpartition("\n")[0]
    assert (
        "key_in_url"
        in routes(ALL, annotated("key-parameter", "a", some))[-1]["typed_per_filter_config"]
    )  # also if no route matches
    assert "key_in_url" not in str(routes(ALL, document("vs", TWO)))


def test_escaped_slashes_cannot_bypass_the_key_check() -> None:
    def first_route(value: str) -> Any:
        config = annotated("open", value, TWO) if value else document("vs", TWO)
        assert listener(ALL, config) == listener(ALL)
        return hosts(ALL, config)["a.b.c"]["routes"][0]

    split, uniform = map(first_route, ("health", "true"))
    only_health = TWO.rpartition("\n")[0]
    public, keyed = (
        hosts(ALL, annotated("open", each, only_health))["a.b.c"]["routes"][0]
        for each in ("true", "false")
    )
    assert [each["name"] for each in (split, public, keyed)] == ["ambiguous_path"] * 3
    assert "normalize_path" in split["typed_per_filter_config"]
    assert "normalize_path" not in public["typed_per_filter_config"]
    assert uniform["name"] == "health"


def test_maintenance_applies_to_every_route_to_the_service() -> None:
    inside = "hosts: [payment]\nhttp: [{" + TO + "}]"
    closed = annotated("maintenance", "back at 50% past 8", inside)
    others = web("{match: [{uri: {prefix: /pay}}], " + TO + "}, "
                 "{route: [{destination: {host: order}}]}")  # fmt: skip
    pay, order = routes(ALL, closed, others)
    (fixed,) = routes(ALL, closed, host="payment.lb.kvstore.local")
    for found in (pay, fixed):
        answered = found["direct_response"]
        assert answered["status"] == 503
        assert answered["body_format"]["json_format"]["message"] == "back at 50%% past 8"
        assert found["response_headers_to_add"][0]["header"] == {
            "key": "retry-after", "value": "60"
        }  # fmt: skip
    assert pay["match"]["prefix"] == "/pay"
    assert "route" in order


def test_max_body_annotation() -> None:
    simple = f"hosts: [a.b.c]\ngateways: [edge]\nhttp: [{{{TO}}}]"
    refused, counted, rest = routes(ALL, annotated("max-body", "10kB", simple))
    assert refused["direct_response"]["status"] == 413
    assert refused["match"]["headers"][0]["range_match"]["start"] == "10001"
    action = counted["typed_per_filter_config"]["body_limit"]["xds_matcher"]["on_no_match"][
        "action"
    ]
    limit = action["typed_config"]["filter_chain"]["typed_config"][0]["typed_config"]["value"]
    assert limit == {"max_request_bytes": "10000"}
    assert [each["name"] for each in counted["match"]["headers"]] == ["content-length", "upgrade"]
    assert "headers" not in rest["match"]


# ---- sharing ------------------------------------------------------------------------------------


def test_equivalent_gateways_share_resources() -> None:
    translation = Translation(Policies([]), SHOP)

    def shared(kind: ResourceType, name: str, number: int, **more: Any) -> XdsClient:
        node = {"kvstore": gateway_metadata(PLAIN, **more)}
        return translation.sharing(kind, name, client_of_node(f"shop/gateway/{number}", node))

    table = ResourceType.ROUTES, "edge|8080"
    assert shared(*table, 1) == shared(*table, 2)
    assert shared(*table, 1) != shared(*table, 1, open=True)
    assert shared(ResourceType.CLUSTER, PAYMENT, 1) == shared(ResourceType.CLUSTER, PAYMENT, 2)
    endpoints = ResourceType.ENDPOINTS, "outbound|8080||payment.shop.svc.cluster.local"
    near = replace(sidecar(), region="", zone="")
    certified = replace(gateway(), identity="/identity")
    assert translation.sharing(*endpoints, certified) == translation.sharing(*endpoints, near)
    assert shared(*endpoints, 1) == shared(*endpoints, 2) != translation.sharing(*endpoints, near)


def test_a_route_for_escaped_names_is_no_catch_all() -> None:
    http = "{match: [{queryParams: {a: {exact: '1'}}}], route: [{destination: {host: payment}}]}"
    spec = f"{TWO.partition('http:')[0]}http: [{http}]"
    last = routes(ALL, annotated("key-parameter", "key", spec))[-1]
    assert last["name"] == "no_route" and "key_in_url" in last["typed_per_filter_config"]


def test_the_routes_of_one_host_are_built_in_steps() -> None:
    matches = ", ".join(f"{{uri: {{prefix: /{at}}}}}" for at in range(50))
    translation = Translation(Policies([ALL, web(f"{{match: [{matches}], {TO}}}")]), SHOP)
    assert sum(1 for _ in translation.steps(ResourceType.ROUTES, "edge|8080", gateway())) > 50
