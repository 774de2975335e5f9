"""Tests protocol detection in a real Envoy that is both the client's and the server's sidecar."""

from __future__ import annotations

import contextlib
import json
import socket
import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.reauthorization import ActiveRules, OpenStream
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Instance
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.samples import IN_MESH, services
from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.integration, pytest.mark.compat]

PORTS = {"main": 6379, "postgres": 7001, "mail": 25, "other": 7000}
POSTGRES = bytes.fromhex("0000000804d2162f")
REDIS = b"*1\r\n$4\r\nPING\r\n"
GREETING = b"220 ready\r\n"
SELF = "from: [{source: {principals: [cluster.local/ns/shop/sa/store]}}]"
OTHER = "from: [{source: {principals: [cluster.local/ns/shop/sa/other]}}]"
ADMIN = "to: [{operation: {paths: [/admin]}}]"
PUBLIC = "to: [{operation: {paths: [/public]}}]"
KEYS = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": "c2VjcmV0"}]})
AUTHORIZER = """meshConfig:
  extensionProviders: [{name: check, envoyExtAuthzGrpc: {service: check, port: 9, failOpen: true}}]
"""


def request(path: str = "/admin", headers: str = "") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: store\r\nConnection: close\r\n{headers}\r\n".encode()


def disguised(headers: str = "") -> list[bytes]:
    """Returns requests for /admin that lenient servers accept and the inspector does not."""
    plain = request(headers=headers)
    return [b"\r\n" + plain, b" " + plain, plain.replace(b"/admin", b"/admin?\xc3\xa4")]


class Application(socketserver.BaseRequestHandler):
    """Reports whether Envoy has handled the bytes as an HTTP request, or echoes them."""

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            received = self.request.recv(65_536)
            if b"x-request-id" in received:
                head = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
                self.request.sendall(head % len(received) + received)
            elif received:
                self.request.sendall(b"tcp:" + received)


class MailServer(socketserver.BaseRequestHandler):
    """A server that sends its greeting first."""

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            self.request.sendall(GREETING)


class Mesh:
    """The service `store`, which calls itself through its sidecar."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.inbound = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        self.outbound = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        application, mail = (self._serve(each, stack) for each in (Application, MailServer))
        default_ports = " ".join(f"{name}={port}" for name, port in PORTS.items())
        metadata = {**IN_MESH, "usual-ports": default_ports}
        self._services = services(
            Instance("shop", "store", "1", "127.0.0.1", self.inbound, metadata=metadata)
        )
        self._discovery = XdsServer(Translation(Policies(()), self._services))
        stack.callback(self._discovery.stop)
        self.authority = CertificateAuthority(directory / "identity")
        node = {
            "identity": str(identity(directory, "store", self.authority)),
            "reads_reports": True,
            "inbound": {
                str(port): {
                    "listen": f"127.0.0.1:{self.inbound[name]}",
                    "to": f"127.0.0.1:{mail if name == 'mail' else application}",
                    "name": name,
                }
                for name, port in PORTS.items()
            },
            "calls": {
                f"store:{port}": {"port": port, "listen": [f"127.0.0.1:{self.outbound[name]}"]}
                for name, port in PORTS.items()
            },
        }
        self.envoy = Envoy(directory, self._discovery, node, node="shop/store/1")
        stack.callback(self.envoy.stop)

    @staticmethod
    def _serve(handler: type[socketserver.BaseRequestHandler], stack: contextlib.ExitStack) -> int:
        server = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)
        return server.server_address[1]

    def apply(self, *resources: AnyResource) -> None:
        self._discovery.publish(Translation(Policies(resources), self._services))
        assert self._discovery.nacks == []
        warming = "stats?filter=total_listeners_warming|warming_clusters"
        until(lambda: self.envoy.admin_get(warming).count(": 0") == 2, "the new configuration")

    def both(self, name: str = "main") -> tuple[int, int]:
        """Returns the ports for a caller with a sidecar and for a plaintext caller."""
        return self.outbound[name], self.inbound[name]

    def would_close_tcp_connections(self) -> bool:
        listeners = json.loads(self.envoy.admin_get("config_dump?resource=dynamic_listeners"))
        caller = "spiffe://cluster.local/ns/shop/sa/store"
        report = OpenStream("inbound|6379", "127.0.0.1:1", "127.0.0.1:2", caller)
        return ActiveRules.of({}, listeners).denies(report)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with contextlib.ExitStack() as stack:
        yield Mesh(tmp_path_factory.mktemp("detection"), stack)


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=30)


def finish(connection: socket.socket, data: bytes) -> bytes:
    with connection, contextlib.suppress(ConnectionError):
        connection.sendall(data)
        return connection.recv(65_536)
    return b""


def exchange(port: int, data: bytes) -> bytes:
    return finish(connect(port), data)


def status(port: int, data: bytes) -> int:
    return int(exchange(port, data).split()[1])


@pytest.mark.parametrize("name", ["main", "postgres"])
def test_one_port_carries_http_and_other_protocols(mesh: Mesh, name: str) -> None:
    mesh.apply()
    for port in mesh.both(name):
        assert status(port, request()) == 200
        for data in (POSTGRES, REDIS, b"get key\r\n"):
            assert exchange(port, data) == b"tcp:" + data
    assert not mesh.would_close_tcp_connections()


def test_only_a_server_first_port_forwards_an_idle_client(mesh: Mesh) -> None:
    mesh.apply()
    idle = [connect(port) for port in mesh.both()]
    for silent in [connect(port) for port in mesh.both("mail")]:
        assert finish(silent, b"") == GREETING
    # These connections have been idle for longer than the timeout of a server-first port.
    for connection in idle:
        assert finish(connection, request()).startswith(b"HTTP/1.1 200")


def test_strict_mode_applies_to_the_fallback(mesh: Mesh) -> None:
    mesh.apply(document("pa", "mtls: {mode: STRICT}"))
    assert [exchange(port, REDIS) for port in mesh.both()] == [b"tcp:" + REDIS, b""]


def test_rules_without_http_fields_apply_to_the_fallback(mesh: Mesh) -> None:
    mesh.apply(document("ap", f"rules: [{{{SELF}}}, {{{PUBLIC}}}]"))
    assert [exchange(port, REDIS) for port in mesh.both()] == [b"tcp:" + REDIS, b""]
    assert status(mesh.inbound["main"], request("/public")) == 200


@pytest.mark.parametrize(
    "policy",
    [
        f"action: DENY\nrules: [{{{ADMIN}}}]",
        f"action: DENY\nrules: [{{{ADMIN}, from: [{{source: {{ipBlocks: [127.0.0.0/8]}}}}]}}]",
        f"rules: [{{{PUBLIC}}}]",
        f"rules: [{{{PUBLIC}}}, {{{OTHER}}}]",
        f"rules: [{{{PUBLIC}}}, {{from: [{{source: {{requestPrincipals: ['*']}}}}]}}]",
        f"action: CUSTOM\nprovider: {{name: unknown}}\nrules: [{{{ADMIN}}}]",
    ],
)
def test_disguised_requests_do_not_bypass_authorization(mesh: Mesh, policy: str) -> None:
    mesh.apply(document("ap", policy))
    for port in (*mesh.both(), *mesh.both("postgres")):
        assert status(port, request("/public")) == 200
        assert status(port, request()) == 403
        for data in disguised():
            assert not exchange(port, data).startswith((b"tcp:", b"HTTP/1.1 200"))


@pytest.mark.parametrize(
    "policy",
    [
        "action: DENY\nrules: [{from: [{source: {remoteIpBlocks: [192.0.2.0/24]}}]}]",
        "action: DENY\nrules: [{when: [{key: remote.ip, notValues: [127.0.0.0/8]}]}]",
        "rules: [{from: [{source: {remoteIpBlocks: [127.0.0.0/8]}}]}]",
        f"rules: [{{from: [{{source: {{notRemoteIpBlocks: [192.0.2.0/24]}}}}]}}, {{{OTHER}}}]",
    ],
)
def test_a_disguised_request_does_not_take_the_address_of_a_proxy(mesh: Mesh, policy: str) -> None:
    mesh.apply(document("ap", policy))
    port, forwarded = mesh.inbound["main"], "X-Forwarded-For: 192.0.2.7\r\n"
    assert status(port, request()) == 200
    assert status(port, request(headers=forwarded)) == 403
    for data in disguised(forwarded):
        assert not exchange(port, data).startswith((b"tcp:", b"HTTP/1.1 200"))


@pytest.mark.parametrize(
    ("action", "field", "blocks", "expected"),
    [
        ("ALLOW", "remoteIpBlocks", "192.0.2.0/24", 403),
        ("ALLOW", "notRemoteIpBlocks", "127.0.0.0/8", 403),
        ("DENY", "remoteIpBlocks", "127.0.0.0/8", 403),
        ("DENY", "notRemoteIpBlocks", "192.0.2.0/24", 403),
        ("ALLOW", "remoteIpBlocks", "192.0.2.0/24, 127.0.0.0/8", 200),
        ("DENY", "notRemoteIpBlocks", "192.0.2.0/24, 127.0.0.0/8", 200),
    ],
)
def test_a_caller_gains_nothing_by_forging_its_address(
    mesh: Mesh, action: str, field: str, blocks: str, expected: int
) -> None:
    rule = f"{{from: [{{source: {{{field}: [{blocks}]}}}}]}}"
    mesh.apply(document("ap", f"action: {action}\nrules: [{rule}]"))
    for port in mesh.both():
        assert status(port, request(headers="X-Forwarded-For: 192.0.2.7\r\n")) == expected


def test_an_idle_client_does_not_bypass_authorization(mesh: Mesh) -> None:
    mesh.apply(document("ap", f"action: DENY\nrules: [{{{ADMIN}}}]"))

    def timeouts() -> int:
        lines = mesh.envoy.admin_get("stats?filter=downstream_pre_cx_timeout").splitlines()
        return sum(int(line.split()[-1]) for line in lines)

    before = timeouts()
    silent = [connect(port) for port in mesh.both("mail")]
    until(lambda: timeouts() >= before + 2, "the inspectors time out")
    for connection in silent:
        assert finish(connection, request()).startswith(b"HTTP/1.1 403")


def test_connection_check_does_not_replace_request_checks(mesh: Mesh) -> None:
    custom = f"action: CUSTOM\nprovider: {{name: check}}\nrules: [{{{SELF}, {ADMIN}}}]"
    mesh.apply(document("iop", AUTHORIZER, namespace="istio-system"), document("ap", custom))
    # The provider fails open, so it would allow the connection.
    assert [exchange(port, REDIS) for port in mesh.both()] == [b"", b""]


def test_a_plaintext_caller_does_not_skip_a_rule_on_identities(mesh: Mesh) -> None:
    deny = document("ap", f"action: DENY\nrules: [{{{OTHER}}}]")
    mesh.apply(deny)
    assert [status(port, request()) for port in mesh.both()] == [200, 403]
    assert [exchange(port, REDIS) for port in mesh.both()] == [b"tcp:" + REDIS, b""]
    mesh.apply(deny, document("pa", "mtls: {mode: PERMISSIVE}"))
    assert [status(port, request()) for port in mesh.both()] == [200, 200]


def test_disguised_requests_do_not_bypass_token_validation(mesh: Mesh) -> None:
    mesh.apply(document("ra", f"jwtRules: [{{issuer: shop, jwks: '{KEYS}'}}]"))
    forged = "Authorization: Bearer forged\r\n"
    for port in mesh.both():
        assert status(port, request()) == 200
        assert status(port, request(headers=forged)) == 401
        assert {status(port, data) for data in disguised(forged)} <= {400, 401}
    assert mesh.would_close_tcp_connections()


def test_disguised_requests_do_not_bypass_http_routes(mesh: Mesh) -> None:
    routes = "hosts: [store]\nhttp: [{directResponse: {status: 418}}]"
    mesh.apply(document("vs", routes))
    port = mesh.outbound["main"]
    assert status(port, request()) == status(mesh.outbound["postgres"], request()) == 418
    assert {status(port, data) for data in disguised()} <= {400, 418}
    assert exchange(mesh.outbound["postgres"], POSTGRES) == b"tcp:" + POSTGRES

    mesh.apply(document("vs", routes + "\ntcp: [{route: [{destination: {host: store}}]}]"))
    assert status(port, request()) == 418
    assert exchange(port, REDIS) == b"tcp:" + REDIS


@pytest.mark.parametrize("declared", [", name: tcp-cache", ", appProtocol: redis"])
def test_a_service_resource_declares_tcp_for_an_unnamed_port(mesh: Mesh, declared: str) -> None:
    ports = f"ports: [{{port: 7000{declared}}}]"
    mesh.apply(document("svc", f"selector: {{app: store}}\n{ports}", name="store"))
    until(lambda: exchange(mesh.outbound["other"], REDIS) == b"tcp:" + REDIS, "a TCP response")


def test_an_unknown_port_forwards_no_unparsed_request(mesh: Mesh) -> None:
    mesh.apply()
    for port in mesh.both("other"):
        assert status(port, request()) == 200
        for data in (*disguised(), REDIS):
            assert not exchange(port, data).startswith(b"tcp:")


def test_a_sidecar_removes_the_headers_that_the_mesh_sets(mesh: Mesh) -> None:
    claims = "outputClaimToHeaders: [{header: x-role, claim: role}]"
    mesh.apply(document("ra", f"jwtRules: [{{issuer: shop, jwks: '{KEYS}', {claims}}}]"))
    names = (
        *("x-forwarded-client-cert", "X_Forwarded_Client_Cert", "x-forwarded.for"),
        *("x-api-client", "x_api_plan", "X-Role", "x_role"),
    )
    for port in mesh.both("other"):
        headers = "".join(f"{name}: forged\r\n" for name in names) + "x_own: kept\r\n"
        received = exchange(port, request(headers=headers))
        assert b"kept" in received
        assert b"forged" not in received
