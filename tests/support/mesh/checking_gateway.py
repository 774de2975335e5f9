"""A real gateway with a token issuer and external authorizers, and builders for its resources."""

from __future__ import annotations

import json
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration

from kvstore.extensions.mesh.envoy.messages import finished
from kvstore.extensions.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.gateways import Gateway
from tests.support.mesh.issuers import Issuer
from tests.support.mesh.web_backends import EchoBackend
from tests.support.time_limits import until

PROVIDERS = ("a", "b", "c", "d", "e")
"""One more than the default number of ext_authz filters in a listener."""
STAFF = {"headers": {"@request.auth.claims[group]": {"exact": "staff"}}}


def resource(kind: str, name: str, spec: Any, **annotations: str) -> str:
    group = "networking" if kind in ("Gateway", "VirtualService") else "security"
    version = "install.istio.io/v1alpha1" if kind == "IstioOperator" else f"{group}.istio.io/v1"
    prefixed = {f"kvstore/{key.replace('_', '-')}": value for key, value in annotations.items()}
    metadata = {"name": name, "annotations": prefixed}
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


def route(
    name: str, match: Any, host: str = "shop.test", to: str = "payment", **annotations: str
) -> str:
    http = [{"match": [match], "route": [{"destination": {"host": to}}]}]
    spec = {"hosts": [host], "gateways": ["shop"], "http": http}
    return resource("VirtualService", name, spec, **annotations)


def custom(provider: str, rule: Any = None) -> str:
    spec = {"action": "CUSTOM", "provider": {"name": provider}, "rules": [rule or {}]}
    return resource("AuthorizationPolicy", provider, spec)


def activate(discovery: XdsServer, envoy: Envoy, translation: Any) -> None:
    """Publishes a translation, and waits until Envoy's main thread has queued it for the worker.

    The worker has emptied that queue by the time it has served a new connection.
    """
    discovery.publish(translation)
    assert discovery.nacks == [], discovery.nacks
    stats = "stats?type=Gauges&filter=total_listeners_warming"
    until(lambda: envoy.admin_get(stats).endswith(": 0\n"), "the listener is active")


class Site:
    """An open gateway, one backend, a token issuer and a server for each provider."""

    def __init__(self, directory: Any, stack: ExitStack, **services: int) -> None:
        """`services` are the ports of further backends."""
        self.programs = {name: EchoBackend(name) for name in ("payment", *PROVIDERS)}
        self.issuer = Issuer()
        ports = {name: each.server_port for name, each in self.programs.items()}
        for each in (self.issuer, *self.programs.values()):
            stack.callback(each.stop)
        self.gateway = Gateway(directory, ports | services, reads_reports=True, open=True)
        stack.callback(self.gateway.stop)
        rule = {"issuer": self.issuer.name, "jwksUri": f"{self.issuer.origin}/keys"}
        self.tokens = resource("RequestAuthentication", "login", {"jwtRules": [rule]})
        self.staff = self.issuer.bearer(group="staff")

    def translation(self, *resources: str, paths: str = "DEFAULT", **options: Any) -> Any:
        """Translates the resources. `paths` is the type of normalization, and `options` apply to
        all providers."""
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
        config = {"extensionProviders": providers, "pathNormalization": {"normalization": paths}}
        mesh = resource("IstioOperator", "mesh", {"meshConfig": config})
        server = {"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": ["*"]}
        gateway = resource("Gateway", "shop", {"servers": [server]})
        return self.gateway.translation("\n---\n".join((mesh, gateway, *resources)))

    def publish(self, translation: Any) -> None:
        """Returns when the worker thread uses the new listener and route table."""
        activate(self.gateway.discovery, self.gateway.envoy, translation)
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
