"""Tests of external authorization (AuthorizationPolicy action CUSTOM) with a real Envoy."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException, HTTPMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

import grpc

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import APP_PORTS_KEY
from kvstore.model.instances import Instance
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import IN_MESH, services
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.compat]

SETTINGS = """
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    extensionProviders:
    - name: by-http
      envoyExtAuthzHttp:
        service: judge.shop.svc.cluster.local
        port: "8000"
        pathPrefix: /check
        timeout: 20s
        includeRequestHeadersInCheck: [x-user]
        includeAdditionalHeadersInCheck: {x-from: mesh}
        headersToUpstreamOnAllow: [x-role]
        headersToDownstreamOnDeny: [x-why]
    - name: by-grpc
      envoyExtAuthzGrpc: {service: judge.shop.svc.cluster.local, port: 9000, timeout: 20s}
    - name: absent
      envoyExtAuthzHttp: {service: absent.shop.svc.cluster.local, port: 80, statusOnError: "503"}
    - name: absent-and-open
      envoyExtAuthzGrpc: {service: absent.shop.svc.cluster.local, port: 80, failOpen: true}
"""
POLICY = """
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: {name}, namespace: shop}}
spec:
  selector: {{matchLabels: {{app: payment}}}}
  action: {action}
  {provider}
  rules: [{{to: [{{operation: {{paths: [{path}]}}}}]}}]
"""


def custom_policy(provider: str, path: str = "/secret*") -> str:
    found = f"provider: {{name: {provider}}}"
    return POLICY.format(action="CUSTOM", name=provider, provider=found, path=path)


def deny_policy(path: str) -> str:
    return POLICY.format(action="DENY", name="some", provider="", path=path)


class AuthorizationServer:
    """An HTTP and gRPC authorization server that allows `alice` and records each check request."""

    def __init__(self) -> None:
        from envoy.service.auth.v3 import external_auth_pb2_grpc

        self.paths: list[str] = []
        self.headers: list[dict[str, str]] = []
        self.allows_connections = True
        authorizer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                user = authorizer.record(self.path, {k.lower(): v for k, v in self.headers.items()})
                self.send_response(200 if user == "alice" else 418)
                self.send_header("x-role", "customer")
                self.send_header("x-why", f"unknown user {user}")
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                """Suppresses request logging."""

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._http.serve_forever, args=(0.05,)).start()
        self.port = self._http.server_port
        self._grpc = grpc.server(ThreadPoolExecutor(4))
        external_auth_pb2_grpc.add_AuthorizationServicer_to_server(self, self._grpc)
        self.grpc_port = self._grpc.add_insecure_port("127.0.0.1:0")
        self._grpc.start()

    def record(self, path: str, headers: dict[str, str]) -> str:
        self.paths.append(path)
        self.headers.append(headers)
        return headers.get("x-user", "")

    def Check(self, request: Any, _context: Any) -> Any:
        from envoy.service.auth.v3.external_auth_pb2 import CheckResponse

        http_request = request.attributes.request.http
        user = self.record(http_request.path, dict(http_request.headers))
        response = CheckResponse()
        if user == "alice" or (not http_request.method and self.allows_connections):
            response.ok_response.headers.add(header={"key": "x-role", "value": "customer"})
        else:
            response.status.code = 7
            response.denied_response.status.code = 402
        return response

    def stop(self) -> None:
        self._http.shutdown()
        self._http.server_close()
        self._grpc.stop(None).wait()


class Backend:
    """An HTTP backend that returns the request's `x-role` header as the response body."""

    def __init__(self) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = self.headers.get("x-role", "anonymous").encode()
                self.send_response(200)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: Any) -> None:
                """Suppresses request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, args=(0.05,)).start()
        self.port = self._server.server_port

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class ProxyUnderTest:
    """An Envoy in front of a backend, with one persistent client connection."""

    def __init__(
        self, folder: Path, authorizer: AuthorizationServer, backend: Backend, *, is_gateway: bool
    ) -> None:
        ports = {"http": authorizer.port, "grpc": authorizer.grpc_port}
        port_metadata = {APP_PORTS_KEY: "http=8000 grpc=9000"}
        self._services = services(
            Instance("shop", "judge", "1", "127.0.0.1", ports, metadata=port_metadata),
            Instance("shop", "payment", "1", "127.0.0.1", {"http": backend.port}),
        )
        self._discovery = XdsServer(self._translation(""))
        (port,) = free_ports(1)
        listen = f"127.0.0.1:{port}"
        inbound = {"listen": listen, "to": f"127.0.0.1:{backend.port}", "name": "http"}
        name, node = "payment", {"inbound": {"8080": inbound}}
        if is_gateway:
            name, node = (
                "gateway",
                gateway_metadata(listen, open=True) | {"metadata": {"app": "payment"}},
            )
        self._envoy = Envoy(folder, self._discovery, node, f"shop/{name}/1")
        self._host = "payment.lb.kvstore.local"
        self._connection = HTTPConnection("127.0.0.1", port, timeout=20)
        self.request("/")
        self._socket = self._connection.sock

    def _translation(self, documents: str) -> Translation:
        reading = read(SETTINGS + documents, "documents.yaml", Scope("shop"))
        assert not reading.errors, "\n".join(map(str, reading.errors))
        return Translation(Policies(reading.resources), self._services)

    def apply(self, *documents: str) -> None:
        self._discovery.publish(self._translation("".join(documents)))
        assert self._discovery.nacks == []

    def request(self, path: str, user: str = "") -> tuple[int, str, HTTPMessage]:
        headers = {"host": self._host} | ({"x-user": user} if user else {})
        self._connection.request("GET", path, headers=headers)
        response = self._connection.getresponse()
        return response.status, response.read().decode(), response.headers

    def status(self, path: str, user: str = "") -> int:
        found = self.request(path, user)[0]
        assert self._connection.sock is self._socket, "the connection was closed"
        return found

    def stop(self) -> None:
        self._connection.close()
        self._envoy.stop()
        self._discovery.stop()


@pytest.fixture(scope="module")
def authorizer() -> Iterator[AuthorizationServer]:
    found = AuthorizationServer()
    yield found
    found.stop()


@pytest.fixture(scope="module")
def backend() -> Iterator[Backend]:
    found = Backend()
    yield found
    found.stop()


@pytest.fixture(scope="module", params=["sidecar", "gateway"])
def proxy(
    request: Any,
    authorizer: AuthorizationServer,
    backend: Backend,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[ProxyUnderTest]:
    folder = tmp_path_factory.mktemp(request.param)
    found = ProxyUnderTest(folder, authorizer, backend, is_gateway=request.param == "gateway")
    yield found
    found.stop()


def test_http_authorizer(proxy: ProxyUnderTest, authorizer: AuthorizationServer) -> None:
    proxy.apply(custom_policy("by-http"))
    authorizer.paths.clear()
    assert proxy.status("/") == 200
    assert authorizer.paths == []
    status, _, headers = proxy.request("/secret", "bob")
    assert (status, headers["x-why"], headers["x-role"]) == (418, "unknown user bob", None)
    assert proxy.request("/secret", "alice")[:2] == (200, "customer")
    assert authorizer.paths == ["/check/secret"] * 2
    assert authorizer.headers[-1]["x-from"] == "mesh"


def test_grpc_authorizer(proxy: ProxyUnderTest) -> None:
    proxy.apply(custom_policy("by-grpc"))
    assert proxy.status("/secret") == 402
    assert proxy.request("/secret", "alice")[:2] == (200, "customer")


def test_policy_change_applies_to_next_request(proxy: ProxyUnderTest) -> None:
    proxy.apply()
    assert proxy.status("/secret") == 200
    proxy.apply(custom_policy("by-http"))
    assert proxy.status("/secret") == 418
    proxy.apply(custom_policy("by-http", "/other"))
    assert proxy.status("/secret") == 200
    assert proxy.status("/other") == 418


def test_authorizer_runs_first_and_cannot_override_deny_policy(
    proxy: ProxyUnderTest, authorizer: AuthorizationServer
) -> None:
    proxy.apply(custom_policy("by-http"), deny_policy("/secret/file"))
    authorizer.paths.clear()
    assert proxy.status("/secret/file", "alice") == 403
    assert authorizer.paths == ["/check/secret/file"]
    assert proxy.status("/secret/file", "bob") == 418


def test_all_matching_authorizers_must_allow(proxy: ProxyUnderTest) -> None:
    proxy.apply(custom_policy("by-http", "/*"), custom_policy("by-grpc", "/secret*"))
    assert proxy.status("/", "bob") == 418
    assert proxy.status("/secret", "alice") == 200
    proxy.apply(custom_policy("by-http", "/open"), custom_policy("by-grpc", "/*"))
    assert proxy.status("/secret", "bob") == 402


def test_the_second_authorizer_is_called_after_the_first_allows(
    proxy: ProxyUnderTest, authorizer: AuthorizationServer
) -> None:
    proxy.apply(custom_policy("by-http"), custom_policy("by-grpc"))
    authorizer.paths.clear()
    assert proxy.status("/secret", "alice") == 200
    assert authorizer.paths == ["/secret", "/check/secret"]
    proxy.apply(custom_policy("absent-and-open"), custom_policy("by-http"))
    assert proxy.status("/secret", "bob") == 418


def test_unreachable_or_undefined_authorizer(proxy: ProxyUnderTest) -> None:
    proxy.apply(custom_policy("absent"))
    assert proxy.request("/secret", "alice")[:2] == (503, "")
    assert proxy.status("/") == 200
    proxy.apply(custom_policy("absent-and-open"))
    assert proxy.status("/secret") == 200
    proxy.apply(custom_policy("unknown"))
    assert proxy.status("/secret", "alice") == 403
    assert proxy.status("/") == 200


MESH_WIDE_POLICIES = """
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: judge, namespace: shop}
spec: {selector: {matchLabels: {app: judge}}, mtls: {mode: STRICT}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: judge, namespace: shop}
spec:
  selector: {matchLabels: {app: judge}}
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/payment]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: ask-always, namespace: istio-system}
spec: {action: CUSTOM, provider: {name: PROVIDER}, rules: [{}]}
"""


def test_authorizer_with_sidecar_is_called_over_mutual_tls(
    authorizer: AuthorizationServer, backend: Backend, tmp_path: Path
) -> None:
    """The policy is mesh-wide, so it must not be applied to the check requests themselves."""
    authority = CertificateAuthority(tmp_path / "identities")
    http, tcp, authorizer_sidecar_port = free_ports(3)
    at = {
        "listen": f"127.0.0.1:{authorizer_sidecar_port}",
        "to": f"127.0.0.1:{authorizer.grpc_port}",
    }
    to = f"127.0.0.1:{backend.port}"
    inbound = {
        "judge": {"9000": {**at, "name": "grpc"}},
        "payment": {
            "8080": {"listen": f"127.0.0.1:{http}", "to": to, "name": "http"},
            "5432": {"listen": f"127.0.0.1:{tcp}", "to": to, "name": "tcp"},
        },
    }
    metadata = {APP_PORTS_KEY: "grpc=9000", **IN_MESH}
    found = services(
        Instance(
            "shop", "judge", "1", "127.0.0.1", {"grpc": authorizer_sidecar_port}, metadata=metadata
        )
    )

    def translation(provider: str, more: str = "") -> Translation:
        text = SETTINGS + MESH_WIDE_POLICIES.replace("PROVIDER", provider) + more
        reading = read(text, "f.yaml", Scope("shop"))
        return Translation(Policies(reading.resources), found)

    discovery = XdsServer(translation("by-grpc"))
    envoys: list[Envoy] = []

    def status(port: int, **headers: str) -> int:
        connection = HTTPConnection("127.0.0.1", port, timeout=20)
        try:
            connection.request("GET", "/", headers=headers)
            return connection.getresponse().status
        except ConnectionError, HTTPException:
            return 0
        finally:
            connection.close()

    try:
        for name, ports in inbound.items():
            folder = tmp_path / name
            shutil.copytree(identity(tmp_path, name, authority), folder)
            node_metadata = {"inbound": ports, "identity": str(folder)}
            envoys.append(Envoy(folder, discovery, node_metadata, f"shop/{name}/1"))
        assert [status(http, **{"x-user": user}) for user in ("alice", "bob")] == [200, 402]
        assert status(tcp) == 200
        authorizer.allows_connections = False
        assert status(tcp) == 0
        # The next provider is still checked after one allows the connection.
        discovery.publish(translation("by-grpc", custom_policy("absent-and-open")))
        assert status(tcp) == 0
        authorizer.allows_connections = True
        assert status(tcp) == 200
        # An HTTP provider cannot authorize TCP connections.
        discovery.publish(translation("by-http"))
        assert status(tcp) == 0
        assert discovery.nacks == []
    finally:
        for each in envoys:
            each.stop()
        discovery.stop()
