"""Tests that the security filters of a real gateway apply to a request's final route."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.mesh.envoy.messages import finished
from kvstore.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.mesh.envoy.translation import Translation
from tests.support.gateways import Gateway
from tests.support.issuers import Issuer
from tests.support.time_limits import until
from tests.support.web_backends import EchoBackend

pytestmark = pytest.mark.compat

PROVIDERS = ("a", "b", "c", "d", "e")
"""One more than the default number of ext_authz filters in a listener."""
STAFF = {"headers": {"@request.auth.claims[group]": {"exact": "staff"}}}


def resource(kind: str, name: str, spec: Any, **annotations: str) -> str:
    group = "networking" if kind in ("Gateway", "VirtualService") else "security"
    version = "install.istio.io/v1alpha1" if kind == "IstioOperator" else f"{group}.istio.io/v1"
    prefixed = {f"kvstore/{key.replace('_', '-')}": value for key, value in annotations.items()}
    metadata = {"name": name, "annotations": prefixed}
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


def route(name: str, match: Any, **annotations: str) -> str:
    http = [{"match": [match], "route": [{"destination": {"host": "payment"}}]}]
    spec = {"hosts": ["shop.test"], "gateways": ["shop"], "http": http}
    return resource("VirtualService", name, spec, **annotations)


def custom(provider: str, rule: Any = None) -> str:
    spec = {"action": "CUSTOM", "provider": {"name": provider}, "rules": [rule or {}]}
    return resource("AuthorizationPolicy", provider, spec)


class Site:
    """An open gateway, one backend, a token issuer and a server for each provider."""

    def __init__(self, directory: Any, stack: ExitStack) -> None:
        self.programs = {name: EchoBackend(name) for name in ("payment", *PROVIDERS)}
        self.issuer = Issuer()
        ports = {name: each.server_port for name, each in self.programs.items()}
        for each in (self.issuer, *self.programs.values()):
            stack.callback(each.stop)
        self.gateway = Gateway(directory, ports, open=True)
        stack.callback(self.gateway.stop)
        rule = {"issuer": self.issuer.name, "jwksUri": f"{self.issuer.origin}/keys"}
        self.tokens = resource("RequestAuthentication", "login", {"jwtRules": [rule]})
        self.staff = self.issuer.bearer(group="staff")

    def translation(self, *resources: str, **options: Any) -> Any:
        """Translates the resources. `options` apply to all providers."""
        providers = [
            {
                "name": name,
                "envoyExtAuthzHttp": {
                    "service": f"{name}.shop.svc.cluster.local",
                    "port": 80,
                    "headersToUpstreamOnAllow": ["x-role"],
                    **options,
                },
            }
            for name in PROVIDERS
        ]
        mesh = resource("IstioOperator", "mesh", {"meshConfig": {"extensionProviders": providers}})
        server = {"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": ["*"]}
        gateway = resource("Gateway", "shop", {"servers": [server]})
        return self.gateway.translation("\n---\n".join((mesh, gateway, *resources)))

    def publish(self, translation: Any) -> None:
        """Returns when the worker thread uses the new listener and route table."""
        self.gateway.discovery.publish(translation)
        assert self.gateway.discovery.nacks == []
        stats = "stats?filter=total_listeners_warming"
        until(
            lambda: self.gateway.envoy.admin_get(stats).endswith(": 0\n"), "the listener is active"
        )
        self.gateway.request("payment", "/settled")

    def apply(self, *resources: str, **options: Any) -> None:
        self.publish(self.translation(*resources, **options))
        for each in self.programs.values():
            each.requests.clear()

    def connect(self) -> HTTPConnection:
        """Opens a connection that stays on the current listener."""
        connection = HTTPConnection("127.0.0.1", self.gateway.port, timeout=20)
        status(connection)
        connection.auto_open = 0
        return connection

    def status(self, headers: Any = None, path: str = "/", body: Any = None) -> int:
        with closing(HTTPConnection("127.0.0.1", self.gateway.port, timeout=20)) as connection:
            return status(connection, headers, path, body)

    def called(self) -> list[str]:
        """Returns the servers that have received a request since the last call."""
        found = [name for name, each in self.programs.items() if each.requests]
        for each in self.programs.values():
            each.requests.clear()
        return found


def status(
    connection: HTTPConnection, headers: Any = None, path: str = "/", body: Any = None
) -> int:
    method = "POST" if body else "GET"
    connection.request(method, path, body, {"host": "shop.test", **(headers or {})})
    response = connection.getresponse()
    response.read()
    return response.status


class Edited:
    """A translation whose listeners or route tables are changed by a function."""

    def __init__(self, translation: Translation, kind: ResourceType, edit: Any) -> None:
        self._translation, self._kind, self._edit = translation, kind, edit
        self.own = translation.own

    def build(self, kind: ResourceType, name: str, client: Any) -> BuildResult:
        found: BuildResult = self._translation.build(kind, name, client)
        if kind is not self._kind or found.resource is None:
            return found
        parser = Listener if kind is ResourceType.LISTENER else RouteConfiguration
        message = parser.FromString(found.resource.body)
        self._edit(message)
        return found._replace(resource=finished(kind, name, message))


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("gateway"), stack)


@pytest.fixture
def site(shared: Site) -> Site:
    for each in shared.programs.values():
        each.reset()
    return shared


def test_a_claim_route_calls_the_authorizer(site: Site) -> None:
    site.apply(site.tokens, route("staff", STAFF), custom("a"))
    assert (site.status(site.staff), site.called()) == (200, ["payment", "a"])
    assert site.status() == 404
    site.programs["a"].status = 403
    site.called()
    assert (site.status(site.staff), site.called()) == (403, ["a"])


@pytest.mark.parametrize("kind", ["request", "body", "websocket"])
def test_each_provider_can_deny(site: Site, kind: str) -> None:
    options = {"includeRequestBodyInCheck": {"maxRequestBytes": 99}} if kind == "body" else {}
    headers = {"connection": "upgrade", "upgrade": "websocket"} if kind == "websocket" else {}
    body = b"text" if kind == "body" else None
    site.apply(route("all", {"uri": {"prefix": "/"}}), *map(custom, PROVIDERS), **options)
    for at, name in enumerate(PROVIDERS):
        site.programs[name].status = 418
        assert (site.status(headers, body=body), site.called()) == (418, [*PROVIDERS[: at + 1]])
        site.programs[name].status = 200
    site.status(headers, body=body)
    assert site.called() == ["payment", *PROVIDERS]


def test_a_header_from_one_provider_does_not_skip_the_next(site: Site) -> None:
    """Between the provider's response and the token check, the request matches neither route."""
    guests = route("guests", {"withoutHeaders": {"x-role": {}}})
    policies = (custom("a"), custom("b"))
    site.apply(site.tokens, guests, route("staff", STAFF), *policies, clearRouteCache=True)
    site.programs["a"].headers = {"x-role": "admin"}
    site.programs["b"].status = 418
    assert (site.status(site.staff), site.called()) == (418, ["a", "b"])


@pytest.mark.parametrize("cause", ["claim", "authorizer"])
def test_final_route_determines_keys_and_limits(site: Site, cause: str) -> None:
    match = STAFF if cause == "claim" else {"headers": {"x-role": {"exact": "admin"}}}
    reroutes = site.tokens if cause == "claim" else custom("a")
    site.programs["a"].headers = {"x-role": "admin"}
    others = route("others", {"uri": {"prefix": "/"}})

    def apply(**annotations: str) -> None:
        site.apply(reroutes, route("final", match, **annotations), others, clearRouteCache=True)

    apply(open="false")
    assert site.status(site.staff) == 401
    assert site.status({**site.staff, "x-api-key": "good"}) == 200
    site.programs["a"].headers = {}
    assert site.status() == 200
    site.programs["a"].headers = {"x-role": "admin"}
    apply(max_body="10")
    assert [site.status(site.staff, body=iter([b"x" * size])) for size in (11, 10)] == [413, 200]
    apply(limit="2/hour")
    assert [site.status(site.staff) for _ in range(3)] == [200, 200, 429]


def test_token_rules_apply_to_open_connections(site: Site) -> None:
    everything = route("all", {"uri": {"prefix": "/"}})
    staff = [{"when": [{"key": "request.auth.claims[group]", "values": ["staff"]}]}]
    site.apply(everything)
    with closing(site.connect()) as connection:
        deny = resource("AuthorizationPolicy", "staff", {"action": "DENY", "rules": staff})
        site.apply(everything, site.tokens, deny)
        assert status(connection, site.staff) == 403
    allow = resource("AuthorizationPolicy", "staff", {"rules": staff})
    site.apply(everything, site.tokens, allow)
    assert site.status(site.staff) == 200
    with closing(site.connect()) as connection:
        site.apply(everything, allow)
        assert status(connection, site.staff) == 403


def test_tokens_are_verified_with_the_table_of_an_older_member(site: Site) -> None:
    def without_tokens(table: Any) -> None:
        del table.typed_per_filter_config["tokens"]

    translation = site.translation(site.tokens, route("staff", STAFF))
    site.publish(Edited(translation, ResourceType.ROUTES, without_tokens))
    assert site.status(site.staff) == 200
    assert site.status({"authorization": site.staff["authorization"][:-4] + "AAAA"}) == 401


def test_a_listener_without_a_filter_for_a_provider_denies(site: Site) -> None:
    """The listeners of commit 96ce8cac have one such filter, and open connections keep them."""

    def with_one_slot(listener: Any) -> None:
        config = listener.default_filter_chain.filters[0].typed_config
        manager = http.HttpConnectionManager.FromString(config.value)
        remaining = [
            each for each in manager.http_filters if not each.name.startswith("authorizers.")
        ]
        del manager.http_filters[:]
        manager.http_filters.extend(remaining)
        config.value = manager.SerializeToString(deterministic=True)

    second = custom("b", {"to": [{"operation": {"paths": ["/both"]}}]})
    translation = site.translation(route("all", {"uri": {"prefix": "/"}}), custom("a"), second)
    site.publish(Edited(translation, ResourceType.LISTENER, with_one_slot))
    assert (site.status(path="/one"), site.status(path="/both")) == (200, 403)
