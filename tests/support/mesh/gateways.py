"""A real Envoy as a gateway, with its node metadata, an API key authorizer and backends."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from grpc import StatusCode

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Instance
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.samples import services
from tests.support.mesh.web_backends import BackendResponse, http_request
from tests.support.ports import free_ports

__all__ = ("ZONE", "Gateway", "FakeAuthorizer", "gateway_metadata")

ZONE = "kvstore.local"


def gateway_metadata(*listen: str | Mapping[str, str], **more: Any) -> dict[str, Any]:
    """Returns the `kvstore` node metadata of a gateway with these listen addresses."""
    addresses = [{"at": each} if isinstance(each, str) else dict(each) for each in listen]
    return {"gateway": {"listen": addresses, "zone": ZONE, **more}}


class FakeAuthorizer:
    """Fake authorizer that accepts the API key `good` for every service except `secrets`."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.is_down = False
        self.wait_s = 0.0

    def register(self, server: Any) -> None:
        from envoy.service.auth.v3 import external_auth_pb2_grpc

        external_auth_pb2_grpc.add_AuthorizationServicer_to_server(self, server)

    def Check(self, request: Any, context: Any) -> Any:
        from envoy.service.auth.v3.external_auth_pb2 import CheckResponse

        if self.is_down:
            context.abort(StatusCode.UNAVAILABLE, "not today")
        time.sleep(self.wait_s)
        self.requests.append(request.attributes)
        api_key = request.attributes.request.http.headers.get("x-api-key", "")
        service = request.attributes.context_extensions.get("service", "")
        response = CheckResponse()
        if api_key == "good" and service != "shop/secrets":
            response.ok_response.headers.add(header={"key": "x-api-client", "value": "alice"})
            response.ok_response.headers_to_remove.append("x-api-key")
            return response
        response.status.code = 16
        response.denied_response.status.code = 403 if api_key == "good" else 401
        response.denied_response.body = '{"error": "no-key"}'
        return response


class Gateway:
    """An Envoy in front of applications, each of which is a service in namespace `shop`."""

    def __init__(
        self,
        directory: Path,
        ports: Mapping[str, int | Iterable[Instance]],
        documents: str = "",
        collector: int = 0,
        reads_reports: bool = False,
        **more: Any,
    ) -> None:
        """Starts the gateway.

        `ports` maps each service to a local port or to its instances. `collector` is the port of a
        trace collector. With `reads_reports`, as under a current agent, a policy does not change
        the listeners. `more` holds extra fields of the node's `gateway` object.
        """
        self.keys = FakeAuthorizer()
        self.services = services(
            *(
                each
                for name, port in ports.items()
                for each in (
                    (Instance("shop", name, "1", "127.0.0.1", {"main": port}),)
                    if isinstance(port, int)
                    else port
                )
            )
        )
        self.discovery = XdsServer(self.translation(documents), self.keys.register)
        (self.port,) = free_ports(1)
        listen = (f"127.0.0.1:{self.port}", *more.pop("listen", ()))
        node = gateway_metadata(*listen, **more)
        if reads_reports:
            node["reads_reports"] = True
        if collector:
            node["tracing"] = {"format": "zipkin", "cluster": "tracing"}
        self.envoy = Envoy(directory, self.discovery, node, "shop/gateway/1", collector)

    def translation(self, documents: str) -> Translation:
        found: tuple[AnyResource, ...] = ()
        if documents:
            reading = read(documents, "documents.yaml", Scope("shop"))
            assert not reading.errors, "\n".join(map(str, reading.errors))
            found = reading.resources
        return Translation(Policies(found), self.services)

    def request(
        self, host: str, path: str = "/", method: str = "GET", port: int = 0, **headers: str
    ) -> BackendResponse:
        """Sends a request. A host without dots means `HOST.lb.ZONE`; `x_user` sets `x-user`."""
        host = host if "." in host else f"{host}.lb.{ZONE}"
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        at = ("127.0.0.1", port or self.port)
        return http_request(at, path, {"host": host, **named}, method)

    def stop(self) -> None:
        self.envoy.stop()
        self.discovery.stop()
