"""Tests of parsing and applying mesh-wide settings."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.extensions.filters.http.rbac.v3.rbac_pb2 import RBACPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import ParseResult, decode, encode, read
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.call_policy import call_policy
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ServiceName
from tests.support.mesh import gateway_api
from tests.support.mesh.samples import proxyless_client, sidecar
from tests.unit.extensions.mesh.builders import document, route
from tests.unit.extensions.mesh.envoy import test_gateways
from tests.unit.extensions.mesh.envoy.test_translation import built_message
from tests.unit.extensions.mesh.test_lint import SERVICES, service

MAP = """\
apiVersion: v1
kind: ConfigMap
metadata: {{name: {name}, namespace: istio-system, labels: {{app: istiod}}}}
data:
  meshNetworks: '{networks}'
  mesh: {mesh}
"""
BLOCK = "|-\n    # of the mesh\n    trustDomainAliases: [old.local]\n    connectTimeout: 5s"
INBOUND = {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080"}}
CUSTOM_POLICY = "action: CUSTOM\nprovider: {name: %s}\nrules: [{to: [{operation: {paths: [/a]}}]}]"
PROVIDERS = """\
meshConfig:
  extensionProviders:
  - {name: http, envoyExtAuthzHttp: {service: order.shop, port: 8080}}
  - {name: grpc, envoyExtAuthzGrpc: {service: shop/missing, port: 8080}}
  - {name: logs, envoyOtelAls: {service: a.b, port: 1}}"""


def config_map(mesh: str, name: str = "istio", networks: str = "networks: {}") -> ParseResult:
    return read(MAP.format(mesh=mesh, name=name, networks=networks), "f.yaml")


def settings(fields: str) -> AnyResource:
    return document("iop", f"meshConfig: {{{fields}}}")


# ---- parsing ------------------------------------------------------------------------------------


def test_istio_config_map_is_accepted() -> None:
    found = config_map(BLOCK.replace("connectTimeout", "accessLogFormat"))
    assert [(each.line, each.is_warning) for each in found.problems] == [(9, True)]
    (taken,) = found.resources
    assert str(taken) == "IstioOperator istio-system/istio"
    assert taken.written == settings("trustDomainAliases: [old.local]").written
    assert decode(taken.key, encode(taken)) == taken
    (other,) = config_map("'{}'", networks="networks: {a: {}}").problems
    assert other.is_warning and "the mesh is one flat network" in other.text


@pytest.mark.parametrize(
    ("mesh", "line", "text"),
    [
        (BLOCK, 9, "use a DestinationRule"),
        ('"a: 1\\nconnectTimeout: 5s"', 6, "unknown field"),
        ('"a: [\\n"', 6, "the string is not valid YAML"),
        ('"a"', 6, "expected a mapping"),
    ],
)
def test_config_map_errors_have_line_numbers(mesh: str, line: int, text: str) -> None:
    found = config_map(mesh).errors[0]
    assert (found.line, text in found.text) == (line, True), found


@pytest.mark.parametrize(
    "text",
    [
        MAP.format(mesh="'{}'", name="other", networks=""),
        MAP.format(mesh="'{}'", name="istio", networks="").replace("  mesh:", "  values:"),
        "apiVersion: install.istio.io/v1alpha1\nkind: IstioOperator\nspec: {profile: minimal}",
    ],
)
def test_resources_without_mesh_settings_are_skipped(text: str) -> None:
    found = read(text, "f.yaml")
    assert not found.resources
    assert [each.is_warning for each in found.problems] == [True]


def test_settings_are_stored_under_one_name() -> None:
    """Istio installation manifests often have no name."""
    head = "apiVersion: install.istio.io/v1alpha1\nkind: IstioOperator\n"
    for name in ("", "metadata: {name: mine, namespace: team-a}\n"):
        (found,) = read(f"{head}{name}spec: {{meshConfig: {{}}}}", "f.yaml").resources
        assert found.key == b"/kvstore/mesh/istiooperator/istio-system/istio"


# ---- retries ------------------------------------------------------------------------------------


def test_route_retries_override_the_mesh_default() -> None:
    mesh = settings("defaultHttpRetryPolicy: {attempts: 5}")

    def attempts(*documents: AnyResource) -> int:
        table = built_message(ResourceType.ROUTES, "outbound|8080|payment", mesh, *documents)
        caller = Caller("shop", {})
        payment = Host("payment.shop.svc.cluster.local", ServiceName("shop", "payment"))
        policy = call_policy(Policies((mesh, *documents)), payment, 8080, caller)
        (host,) = table.virtual_hosts
        found = host.routes[0].route.retry_policy.num_retries.value
        assert policy.attempts == found + 1
        return int(found)

    assert attempts() == 5
    assert attempts(document("vs", route("timeout: 5s"))) == 5
    assert attempts(document("vs", route("retries: {attempts: 2}"))) == 2
    assert attempts(document("vs", route("retries: {attempts: 0}"))) == 0


@pytest.mark.parametrize(("configured", "retries"), [("attempts: 5", 5), ("attempts: 0", None)])
def test_gateways_use_the_mesh_retry_policy(configured: str, retries: int | None) -> None:
    mesh = settings(f"defaultHttpRetryPolicy: {{{configured}}}")
    default = test_gateways.hosts()["payment.lb.kvstore.local"]
    assert "x-envoy-retry-on" not in default["request_headers_to_remove"]
    found = test_gateways.hosts(mesh)["payment.lb.kvstore.local"]
    assert found.get("retry_policy", {}).get("num_retries") == retries
    assert "x-envoy-retry-on" in found["request_headers_to_remove"]


# ---- trusted hops -------------------------------------------------------------------------------


@pytest.mark.parametrize(("own", "hops"), [(None, 2), (0, 0), (1, 1)])
def test_gateway_trusted_hops_override_the_mesh_default(own: int | None, hops: int) -> None:
    mesh = settings("defaultConfig: {gatewayTopology: {numTrustedProxies: 2}}")
    configured = {} if own is None else {"trusted_hops": own}
    found = test_gateways.listener(mesh, client=test_gateways.gateway(**configured))
    (manager,) = found["default_filter_chain"]["filters"]
    assert manager["typed_config"].get("xff_num_trusted_hops", 0) == hops


# ---- domains ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("principal", "fits"),
    [
        ("cluster.local/ns/shop/sa/order", True),
        ("old.local/ns/shop/sa/order", True),
        ("old.local/ns/shop/*", True),
        ('"*.local/ns/shop/sa/order"', True),
        ('"*/sa/order"', True),
        ("other.local/ns/shop/sa/order", False),
    ],
)
@pytest.mark.parametrize("domain", ["cluster.local", "old.local"])
def test_rules_match_trust_domain_aliases(principal: str, fits: bool, domain: str) -> None:
    denied = document(
        "ap", f"action: DENY\nrules: [{{from: [{{source: {{principals: [{principal}]}}}}]}}]"
    )
    mesh = settings("trustDomainAliases: [old.local]")
    client = sidecar("payment", inbound=INBOUND)
    table = built_message(ResourceType.ROUTES, "inbound|8080", denied, mesh, client=client)
    rules = RBACPerRoute.FromString(table.typed_per_filter_config["access.deny"].value).rbac.rules
    (any_principal,) = rules.policies["ns[shop]-policy[a]-rule[0]"].principals
    names = [
        each.authenticated.principal_name for each in any_principal.or_ids.ids or [any_principal]
    ]
    caller = f"spiffe://{domain}/ns/shop/sa/order"
    assert fits is any(
        each.exact == caller
        or (each.prefix and caller.startswith(each.prefix))
        or (each.suffix and caller.endswith(each.suffix))
        for each in names
    )


def test_clients_and_servers_accept_trust_domain_aliases() -> None:
    mesh = settings("trustDomain: prod, trustDomainAliases: [old.local]")
    cluster = built_message(ResourceType.CLUSTER, "payment:8080", mesh)
    for domain in ("cluster.local", "prod", "old.local"):
        name = f"spiffe://{domain}/ns/shop/sa/payment".encode()
        assert name in cluster.SerializeToString()
    configured = sidecar("payment", inbound=INBOUND)
    listener = built_message(ResourceType.LISTENER, "inbound|8080", mesh, client=configured)
    assert b"old\\046local" in listener.SerializeToString()


# ---- authorizers --------------------------------------------------------------------------------


def test_authorizer_filters_are_disabled_without_custom_policies() -> None:
    """Envoy skips a disabled filter that no route configures."""
    client = sidecar("payment", inbound=INBOUND)
    listener = built_message(ResourceType.LISTENER, "inbound|8080", client=client)
    config = listener.filter_chains[0].filters[0].typed_config.value
    filters = http.HttpConnectionManager.FromString(config).http_filters
    slots = ["authorizers", "authorizers.1", "authorizers.2", "authorizers.3"]
    assert [each.name for each in filters if each.disabled] == ["policy_headers", *slots]
    table = built_message(ResourceType.ROUTES, "inbound|8080", client=client)
    assert not table.typed_per_filter_config


@pytest.mark.parametrize("provider", ["grpc", "http", "unknown"])
def test_a_udp_port_that_needs_a_provider_stays_closed(provider: str) -> None:
    udp = (
        gateway_api.gateway(gateway_api.listener(port=5353, protocol="UDP")),
        gateway_api.route("a", gateway_api.rule("payment"), kind="UDPRoute"),
    )
    routes = read("\n---\n".join(map(json.dumps, udp)), "f.yaml").resources
    resources = (*routes, document("iop", PROVIDERS))
    (name,) = set(test_gateways.own(*resources)) - set(test_gateways.own())
    assert test_gateways.build_result(ResourceType.LISTENER, name, *resources).resource
    custom = document("ap", CUSTOM_POLICY % provider)
    assert (
        test_gateways.build_result(ResourceType.LISTENER, name, *resources, custom).resource is None
    )


def test_grpc_servers_deny_requests_that_need_an_authorizer() -> None:
    found = built_message(
        ResourceType.LISTENER,
        "inbound|10.0.0.5:8080",
        document("ap", CUSTOM_POLICY % "http"),
        document("iop", PROVIDERS),
        client=proxyless_client("payment"),
    )
    assert b"ns[shop]-policy[a]-rule[0]" in found.SerializeToString()


@pytest.mark.parametrize(
    ("asked", "spec", "texts"),
    [
        ("http", "payment", []),
        ("grpc", "payment", []),
        ("logs", "payment", ["unknown provider logs", "available providers: http, grpc"]),
        ("other", "payment", ["unknown provider other"]),
        ("http", "db", ["http is an HTTP authorizer and cannot check TCP", "port tcp"]),
        ("grpc", "db", []),
    ],
)
def test_lint_reports_unusable_providers(asked: str, spec: str, texts: list[str]) -> None:
    policy = document("ap", f"selector: {{matchLabels: {{app: {spec}}}}}\n{CUSTOM_POLICY % asked}")
    found = check([policy, document("iop", PROVIDERS)], SERVICES)
    configured = [each.text for each in found if each.field == "spec.provider.name"]
    assert len(configured) == bool(texts)
    assert all(text in configured[0] for text in texts)
    unknown = [each.field for each in found if each.field.endswith(".service")]
    assert unknown == ["spec.meshConfig.extensionProviders[1].envoyExtAuthzGrpc.service"]


@pytest.mark.parametrize(
    ("app", "port", "rule", "is_reported"),
    [
        ("db", "mysql", "{}", True),
        ("db", "tcp-smtp", "{}", True),
        ("db", "mysql", "{to: [{operation: {ports: ['1']}}]}", False),
        ("db", "tcp", "{}", False),
        ("db", "tls-mysql", "{}", False),
        ("gateway", "http", "{}", True),
    ],
)
def test_lint_reports_a_greeting_that_precedes_the_provider(
    app: str, port: str, rule: str, is_reported: bool
) -> None:
    policy = document("ap", f"action: CUSTOM\nprovider: {{name: grpc}}\nrules: [{rule}]")
    mail = document("gw", "servers: [{port: {number: 25, name: in, protocol: TCP}, hosts: ['*']}]")
    found = check([policy, mail, document("iop", PROVIDERS)], [service(app, "v1", port=port)])
    assert any("the server speaks first" in each.text for each in found) is is_reported


def test_lint_reports_a_greeting_before_the_workload_is_registered() -> None:
    rule = "{to: [{operation: {ports: ['3306', '8080']}}]}"
    policy = document("ap", f"action: CUSTOM\nprovider: {{name: grpc}}\nrules: [{rule}]")
    found = check([policy, document("iop", PROVIDERS)], [])
    assert any("the server speaks first on port 3306, but" in each.text for each in found)
