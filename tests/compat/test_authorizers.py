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

from kvstore.mesh.envoy.translation import Translation
from kvstore.mesh.names import Scope
from kvstore.mesh.policies import Policies
from kvstore.mesh.reading import read
from kvstore.mesh.shapes import USUAL_PORTS
from kvstore.model.instances import Instance
from tests.support.certificates import Authority
from tests.support.envoys import Discovery, Envoy, identity
from tests.support.gateways import told
from tests.support.sample_mesh import IN_MESH, services
from tests.support.servers import free_ports

pytestmark = pytest.mark.compat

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
        timeout: 2s
        includeRequestHeadersInCheck: [x-user]
        includeAdditionalHeadersInCheck: {x-from: mesh}
        headersToUpstreamOnAllow: [x-role]
        headersToDownstreamOnDeny: [x-why]
    - name: by-grpc
      envoyExtAuthzGrpc: {service: judge.shop.svc.cluster.local, port: 9000, timeout: 2s}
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


def asks(provider: str, path: str = "/secret*") -> str:
    found = f"provider: {{name: {provider}}}"
    return POLICY.format(action="CUSTOM", name=provider, provider=found, path=path)


def denies(path: str) -> str:
    return POLICY.format(action="DENY", name="some", provider="", path=path)


class Judge:
    """An HTTP and gRPC authorization server that allows `alice` and records each check request."""

    def __init__(self) -> None:
        from envoy.service.auth.v3 import external_auth_pb2_grpc

        self.paths: list[str] = []
        self.headers: list[dict[str, str]] = []
        self.takes_connections = True
        judge = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                user = judge.hear(self.path, {k.lower(): v for k, v in self.headers.items()})
                self.send_response(200 if user == "alice" else 418)
                self.send_header("x-role", "customer")
                self.send_header("x-why", f"unknown user {user}")
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                """Suppresses request logging."""

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._http.serve_forever).start()
        self.port = self._http.server_port
        self._grpc = grpc.server(ThreadPoolExecutor(4))
        external_auth_pb2_grpc.add_AuthorizationServicer_to_server(self, self._grpc)
        self.grpc_port = self._grpc.add_insecure_port("127.0.0.1:0")
        self._grpc.start()

    def hear(self, path: str, headers: dict[str, str]) -> str:
        self.paths.append(path)
        self.headers.append(headers)
        return headers.get("x-user", "")

    def Check(self, request: Any, _context: Any) -> Any:
        from envoy.service.auth.v3.external_auth_pb2 import CheckResponse

        asked = request.attributes.request.http
        user = self.hear(asked.path, dict(asked.headers))
        answer = CheckResponse()
        if user == "alice" or (not asked.method and self.takes_connections):
            answer.ok_response.headers.add(header={"key": "x-role", "value": "customer"})
        else:
            answer.status.code = 7
            answer.denied_response.status.code = 402
        return answer

    def stop(self) -> None:
        self._http.shutdown()
        self._http.server_close()
        self._grpc.stop(None).wait()


class Program:
    """An HTTP backend that returns the request's `x-role` header as the response body."""

    def __init__(self) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = self.headers.get("x-role", "nobody").encode()
                self.send_response(200)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: Any) -> None:
                """Suppresses request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever).start()
        self.port = self._server.server_port

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class Place:
    """An Envoy in front of a backend, with one persistent client connection."""

    def __init__(self, folder: Path, judge: Judge, program: Program, *, is_gateway: bool) -> None:
        ports = {"http": judge.port, "grpc": judge.grpc_port}
        usual = {USUAL_PORTS: "http=8000 grpc=9000"}
        self._services = services(
            Instance("shop", "judge", "1", "127.0.0.1", ports, metadata=usual),
            Instance("shop", "payment", "1", "127.0.0.1", {"http": program.port}),
        )
        self._discovery = Discovery(self._translation(""))
        (port,) = free_ports(1)
        listen = f"127.0.0.1:{port}"
        inbound = {"listen": listen, "to": f"127.0.0.1:{program.port}", "name": "http"}
        name, node = "payment", {"inbound": {"8080": inbound}}
        if is_gateway:
            name, node = "gateway", told(listen, open=True) | {"metadata": {"app": "payment"}}
        self._envoy = Envoy(folder, self._discovery, node, f"shop/{name}/1")
        self._host = "payment.lb.kvstore.local"
        self._connection = HTTPConnection("127.0.0.1", port, timeout=20)
        self.ask("/")
        self._socket = self._connection.sock

    def _translation(self, documents: str) -> Translation:
        reading = read(SETTINGS + documents, "documents.yaml", Scope("shop"))
        assert not reading.mistakes, "\n".join(map(str, reading.mistakes))
        return Translation(Policies(reading.documents), self._services)

    def apply(self, *documents: str) -> None:
        self._discovery.publish(self._translation("".join(documents)))
        assert self._discovery.refused == []

    def ask(self, path: str, user: str = "") -> tuple[int, str, HTTPMessage]:
        headers = {"host": self._host} | ({"x-user": user} if user else {})
        self._connection.request("GET", path, headers=headers)
        answer = self._connection.getresponse()
        return answer.status, answer.read().decode(), answer.headers

    def status(self, path: str, user: str = "") -> int:
        found = self.ask(path, user)[0]
        assert self._connection.sock is self._socket, "the connection was closed"
        return found

    def stop(self) -> None:
        self._connection.close()
        self._envoy.stop()
        self._discovery.stop()


@pytest.fixture(scope="module")
def judge() -> Iterator[Judge]:
    found = Judge()
    yield found
    found.stop()


@pytest.fixture(scope="module")
def program() -> Iterator[Program]:
    found = Program()
    yield found
    found.stop()


@pytest.fixture(scope="module", params=["sidecar", "gateway"])
def place(
    request: Any, judge: Judge, program: Program, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Place]:
    folder = tmp_path_factory.mktemp(request.param)
    found = Place(folder, judge, program, is_gateway=request.param == "gateway")
    yield found
    found.stop()


def test_http_authorizer(place: Place, judge: Judge) -> None:
    place.apply(asks("by-http"))
    judge.paths.clear()
    assert place.status("/") == 200
    assert judge.paths == []
    status, _, headers = place.ask("/secret", "bob")
    assert (status, headers["x-why"], headers["x-role"]) == (418, "unknown user bob", None)
    assert place.ask("/secret", "alice")[:2] == (200, "customer")
    assert judge.paths == ["/check/secret"] * 2
    assert judge.headers[-1]["x-from"] == "mesh"


def test_grpc_authorizer(place: Place) -> None:
    place.apply(asks("by-grpc"))
    assert place.status("/secret") == 402
    assert place.ask("/secret", "alice")[:2] == (200, "customer")


def test_policy_change_applies_to_next_request(place: Place) -> None:
    place.apply()
    assert place.status("/secret") == 200
    place.apply(asks("by-http"))
    assert place.status("/secret") == 418
    place.apply(asks("by-http", "/other"))
    assert place.status("/secret") == 200
    assert place.status("/other") == 418


def test_authorizer_runs_first_and_cannot_override_deny_policy(place: Place, judge: Judge) -> None:
    place.apply(asks("by-http"), denies("/secret/door"))
    judge.paths.clear()
    assert place.status("/secret/door", "alice") == 403
    assert judge.paths == ["/check/secret/door"]
    assert place.status("/secret/door", "bob") == 418


def test_all_matching_authorizers_must_allow(place: Place) -> None:
    place.apply(asks("by-http", "/*"), asks("by-grpc", "/secret*"))
    assert place.status("/", "bob") == 418
    assert place.status("/secret", "alice") == 200
    place.apply(asks("by-http", "/open"), asks("by-grpc", "/*"))
    assert place.status("/secret", "bob") == 402


def test_the_second_authorizer_is_called_after_the_first_allows(place: Place, judge: Judge) -> None:
    place.apply(asks("by-http"), asks("by-grpc"))
    judge.paths.clear()
    assert place.status("/secret", "alice") == 200
    assert judge.paths == ["/secret", "/check/secret"]
    place.apply(asks("absent-and-open"), asks("by-http"))
    assert place.status("/secret", "bob") == 418


def test_unreachable_or_undefined_authorizer(place: Place) -> None:
    place.apply(asks("absent"))
    assert place.ask("/secret", "alice")[:2] == (503, "")
    assert place.status("/") == 200
    place.apply(asks("absent-and-open"))
    assert place.status("/secret") == 200
    place.apply(asks("unknown"))
    assert place.status("/secret", "alice") == 403
    assert place.status("/") == 200


GUARDED = """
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
    judge: Judge, program: Program, tmp_path: Path
) -> None:
    """The policy is mesh-wide, so it must not be applied to the check requests themselves."""
    authority = Authority(tmp_path / "identities")
    http, tcp, before_judge = free_ports(3)
    at = {"listen": f"127.0.0.1:{before_judge}", "to": f"127.0.0.1:{judge.grpc_port}"}
    to = f"127.0.0.1:{program.port}"
    inbound = {
        "judge": {"9000": {**at, "name": "grpc"}},
        "payment": {
            "8080": {"listen": f"127.0.0.1:{http}", "to": to, "name": "http"},
            "5432": {"listen": f"127.0.0.1:{tcp}", "to": to, "name": "tcp"},
        },
    }
    metadata = {USUAL_PORTS: "grpc=9000", **IN_MESH}
    found = services(
        Instance("shop", "judge", "1", "127.0.0.1", {"grpc": before_judge}, metadata=metadata)
    )

    def translation(provider: str, more: str = "") -> Translation:
        text = SETTINGS + GUARDED.replace("PROVIDER", provider) + more
        reading = read(text, "f.yaml", Scope("shop"))
        return Translation(Policies(reading.documents), found)

    discovery = Discovery(translation("by-grpc"))
    envoys: list[Envoy] = []

    def status(port: int, **headers: str) -> int:
        connection = HTTPConnection("127.0.0.1", port, timeout=20)
        try:
            connection.request("GET", "/", headers=headers)
            return connection.getresponse().status
        except (ConnectionError, HTTPException):
            return 0
        finally:
            connection.close()

    try:
        for name, ports in inbound.items():
            folder = tmp_path / name
            shutil.copytree(identity(tmp_path, name, authority), folder)
            told_of_it = {"inbound": ports, "identity": str(folder)}
            envoys.append(Envoy(folder, discovery, told_of_it, f"shop/{name}/1"))
        assert [status(http, **{"x-user": user}) for user in ("alice", "bob")] == [200, 402]
        assert status(tcp) == 200
        judge.takes_connections = False
        assert status(tcp) == 0
        # The next provider is still checked after one allows the connection.
        discovery.publish(translation("by-grpc", asks("absent-and-open")))
        assert status(tcp) == 0
        judge.takes_connections = True
        assert status(tcp) == 200
        # An HTTP provider cannot authorize TCP connections.
        discovery.publish(translation("by-http"))
        assert status(tcp) == 0
        assert discovery.refused == []
    finally:
        for each in envoys:
            each.stop()
        discovery.stop()
