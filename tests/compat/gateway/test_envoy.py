"""Tests that a real Envoy gateway applies mesh resources and gateway host names to ingress
traffic."""

from __future__ import annotations

import json
import queue
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.base.network.tls_contexts import web_context
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import in_real_time
from tests.support.mesh.gateways import ZONE, Gateway
from tests.support.mesh.streams import EchoCalls, Streams
from tests.support.mesh.web_backends import BackendResponse, EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = pytest.mark.compat

DOCUMENTS = (Path(__file__).parent / "edge_documents.yaml").read_text()


def test_gateway_hostname_routes_to_service(tmp_path: Path) -> None:
    backend = EchoBackend("payment")
    gateway = Gateway(tmp_path, {"payment": backend.server_port})
    try:
        assert gateway.discovery.nacks == []
        rejected = gateway.request("payment")
        assert (rejected.status, json.loads(rejected.text)) == (401, {"error": "no-key"})
        found = gateway.request("payment", "/a?b=1", x_api_key="good", x_api_client="mallory")
        assert (found.status, found.program, found.payload["path"]) == (200, "payment", "/a?b=1")
        assert found.payload["headers"]["x-api-client"] == "alice"
        assert "x-api-key" not in found.payload["headers"]
        forged = {"host": f"payment.lb.{ZONE}", "x-api-key": "good", "x_api_client": "mallory"}
        found = http_request(("127.0.0.1", gateway.port), headers=forged)
        assert "x_api_client" not in found.payload["headers"]
        unknown = gateway.request("unknown")
        assert unknown.status == 404
        assert (
            json.loads(unknown.text)["message"]
            == f"this gateway has no route for host unknown.lb.{ZONE}"
        )
    finally:
        gateway.stop()
        backend.stop()


@pytest.mark.nightly
def test_open_gateway_requires_key_for_annotated_service(tmp_path: Path) -> None:
    backend = EchoBackend("payment")
    text = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: order, annotations: {kvstore/open: "false"}}
spec: {hosts: [order], http: [{route: [{destination: {host: order}}]}]}
"""
    ports = {"payment": backend.server_port, "order": backend.server_port}
    gateway = Gateway(tmp_path, ports, text, open=True)
    try:
        assert gateway.request("payment").status == 200
        assert gateway.request("order").status == 401
        assert gateway.request("order", x_api_key="good").status == 200
        gateway.keys.is_down = True
        assert gateway.request("order", x_api_key="good").status == 503
    finally:
        gateway.stop()
        backend.stop()


@pytest.mark.nightly
def test_open_route_does_not_expose_other_paths(tmp_path: Path) -> None:
    backend = EchoBackend("order")
    text = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: order, annotations: {kvstore/open: prices}}
spec:
  hosts: [order]
  http:
  - name: prices
    match: [{uri: {prefix: /prices}}]
    route: [{destination: {host: order}}]
  - route: [{destination: {host: order}}]
"""
    gateway = Gateway(tmp_path, {"order": backend.server_port}, text)
    try:
        assert gateway.request("order", "/prices/1").status == 200
        # The API key is stripped on open routes too, so it does not leak to the backend.
        assert (
            "x-api-key"
            not in gateway.request("order", "/prices/1", x_api_key="good").payload["headers"]
        )
        for path in ("/admin", "/prices/../admin", "/prices/..%2Fadmin", "/prices%2F..%2Fadmin"):
            assert gateway.request("order", path).status == 401, path
    finally:
        gateway.stop()
        backend.stop()


# ---- nightly ------------------------------------------------------------------------------------


class GatewaySetup:
    """A gateway configured by many resources, and its backends."""

    def __init__(self, directory: Path) -> None:
        self.authority = CertificateAuthority(directory)
        self.client = self.authority.issue(hosts=["spiffe://cluster.local/ns/x/sa/ann"])
        shop = self.authority.issue(hosts=["shop.example.com", "pay.example.com"])
        for name, file in (
            ("shop.pem", shop.cert),
            ("shop.key", shop.key),
            ("ca.pem", self.authority.file),
        ):
            (directory / name).write_bytes(file.read_bytes())
        self.payment, self.canary = EchoBackend("payment"), EchoBackend("canary")
        self.streams, self.calls = Streams(), EchoCalls()
        self._key = ec.generate_private_key(ec.SECP256R1())
        key = {**ECAlgorithm.to_jwk(self._key.public_key(), as_dict=True), "kid": "one"}
        self.tcp_port, self.secure_port = free_ports(2)
        self.documents = DOCUMENTS
        for word, value in (
            ("FOLDER", directory),
            ("TCP_PORT", self.tcp_port),
            ("KEYS", json.dumps({"keys": [key]})),
        ):
            self.documents = self.documents.replace(word, str(value))
        own = self.authority.issue(hosts=[f"*.lb.{ZONE}"])
        self.gateway = Gateway(
            directory,
            {
                "payment": self.payment.server_port,
                "canary": self.canary.server_port,
                "streams": self.streams.port,
                "echo": self.calls.port,
                "unrouted": self.payment.server_port,
                "unrouted-echo": self.calls.port,
            },
            self.documents,
            listen=[
                {
                    "at": f"127.0.0.1:{self.secure_port}",
                    "certificate": str(own.cert),
                    "key": str(own.key),
                }
            ],
        )

    def request(
        self, host: str, path: str = "/", method: str = "GET", **headers: str
    ) -> BackendResponse:
        return self.gateway.request(host, path, method, **headers)

    def token(self, **claims: Any) -> str:
        payload = {"iss": "https://login.example.com", "sub": "ann", **claims}
        key = jwt.Key.load(self._key, "ES256")
        return f"Bearer {jwt.encode(payload, key, 'ES256', {'kid': 'one'})}"

    def secure(
        self, host: str, *, sni: str = "", with_client_certificate: bool = False
    ) -> tuple[int, str]:
        """Sends an HTTPS request and returns the status and body. `sni` overrides the SNI."""
        context = web_context(str(self.authority.file))
        context.check_hostname = False
        if with_client_certificate:
            context.load_cert_chain(self.client.cert, self.client.key)
        with (
            socket.create_connection(("127.0.0.1", self.secure_port), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=sni or host) as wrapped,
        ):
            request = f"GET / HTTP/1.1\r\nhost: {host}\r\nx-api-key: good\r\n"
            wrapped.sendall(f"{request}connection: close\r\n\r\n".encode())
            response = b"".join(iter(lambda: wrapped.recv(65_536), b"")).decode()
        return int(response.split()[1]), response.partition("\r\n\r\n")[2]

    def stop(self) -> None:
        self.gateway.stop()
        for each in (self.payment, self.canary, self.streams, self.calls):
            each.stop()


@pytest.fixture(scope="module")
def shared_env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewaySetup]:
    found = GatewaySetup(tmp_path_factory.mktemp("edge"))
    yield found
    found.stop()


@pytest.fixture
def env(shared_env: GatewaySetup) -> GatewaySetup:
    shared_env.payment.reset()
    return shared_env


@pytest.mark.nightly
def test_envoy_accepts_all_resources(env: GatewaySetup) -> None:
    assert env.gateway.discovery.nacks == []
    assert "deprecated" not in env.gateway.envoy.log


@pytest.mark.nightly
def test_canary_routing_by_header_or_cookie(env: GatewaySetup) -> None:
    assert env.request("shop.example.com").program == "payment"
    assert env.request("shop.example.com", x_canary="yes").program == "canary"
    assert env.request("shop.example.com", cookie="a=b; canary=1").program == "canary"
    assert env.request("shop.example.com", cookie="canary=10").program == "payment"


@pytest.mark.nightly
def test_redirects_and_rewrites(env: GatewaySetup) -> None:
    moved = env.request("shop.example.com", "/old?a=1")
    assert (moved.status, moved.headers["location"]) == (308, "http://shop.example.com/new?a=1")
    changed = env.request("shop.example.com", "/api/x")
    assert (changed.payload["path"], changed.payload["headers"]["x-from"]) == ("/v2/x", "edge")
    assert changed.headers["x-by"] == "edge"
    nowhere = env.request("narrow.example.com", "/b")
    assert (nowhere.status, json.loads(nowhere.text)["error"]) == (404, "no_route")
    to_https = env.request("old.example.org", "/a")
    assert (to_https.status, to_https.headers["location"]) == (301, "https://old.example.org/a")


@pytest.mark.nightly
def test_jwt_authentication_and_authorization(env: GatewaySetup) -> None:
    assert "x-user" not in env.request("shop.example.com", x_user="root").payload["headers"]
    good = env.request("shop.example.com", authorization=env.token())
    assert good.payload["headers"]["x-user"] == "ann"
    assert env.request("shop.example.com", authorization="Bearer x").status == 401
    staff = env.request("shop.example.com", authorization=env.token(role="staff"))
    assert (staff.status, staff.text) == (218, "welcome")
    assert env.request("shop.example.com", "//admin/1").status == 403
    assert env.request("shop.example.com", "/admin/1", authorization=env.token()).status == 200


@pytest.mark.nightly
def test_cors_allows_only_configured_origin(env: GatewaySetup) -> None:
    for origin, allowed in (("https://www.example.com", True), ("https://evil.example", False)):
        headers = {"origin": origin, "access_control_request_method": "GET"}
        response = env.request("shop.example.com", method="OPTIONS", **headers)
        assert response.status == 200
        assert ("access-control-allow-origin" in response.headers) is allowed


@pytest.mark.nightly
def test_maintenance_timeout_and_overload_responses(env: GatewaySetup) -> None:
    closed = env.request("closed.example.com")
    assert (closed.status, closed.headers["retry-after"]) == (503, "60")
    assert json.loads(closed.text)["message"] == "back at 8"
    env.payment.wait_s = 1
    assert env.request("hurried.example.com").status == 504
    with ThreadPoolExecutor(4) as callers:
        responses = [*callers.map(env.request, ["busy.example.com"] * 4)]
    rejected = [json.loads(each.text)["error"] for each in responses if each.status == 503]
    assert {*rejected} == {"too_busy"}


@pytest.mark.nightly
def test_tls_settings_are_selected_by_sni(env: GatewaySetup) -> None:
    status, text = env.secure("shop.example.com")
    assert (status, json.loads(text)["program"]) == (200, "payment")
    assert env.secure(f"unrouted.lb.{ZONE}")[0] == 200
    assert env.secure(f"payment.lb.{ZONE}")[0] == 404, "a routed service has no built-in name"
    assert env.secure("pay.example.com", with_client_certificate=True)[0] == 200
    with pytest.raises((ssl.SSLError, OSError, IndexError)):
        env.secure("pay.example.com")
    # A client cannot bypass a host's client certificate check by sending another host's SNI.
    assert env.secure("pay.example.com", sni="shop.example.com")[0] == 421


@pytest.mark.nightly
def test_oversized_request_is_rejected_early(env: GatewaySetup) -> None:
    connection = HTTPConnection("127.0.0.1", env.gateway.port, timeout=20)
    connection.putrequest("POST", "/", skip_host=True)
    connection.putheader("host", "small.example.com")
    connection.putheader("content-length", str(2**30))
    connection.endheaders()
    response = connection.getresponse()  # no body has been sent
    error = json.loads(response.read())
    assert (response.status, error["error"]) == (413, "too_large")
    assert error["message"] == "the request has 1073741824 bytes; 10000 are allowed"
    connection.close()

    def chunked(size: int) -> int:
        connection = HTTPConnection("127.0.0.1", env.gateway.port, timeout=20)
        body = (b"x" * 1_000 for _ in range(size // 1_000))
        headers = {"host": "small.example.com", "transfer-encoding": "chunked"}
        connection.request("POST", "/", body, headers, encode_chunked=True)
        status = connection.getresponse().status
        connection.close()
        return status

    assert chunked(20_000) == 413
    assert env.request("small.example.com").status == 200
    assert env.request("shop.example.com", x_long="a" * 8_192).status == 200
    assert env.request("shop.example.com", x_long="a" * 70_000).status == 431


@pytest.mark.nightly
def test_http_1_0_client_and_slow_client(env: GatewaySetup) -> None:
    def exchange(*parts: str) -> str:
        with socket.create_connection(("127.0.0.1", env.gateway.port), timeout=20) as plain:
            for part in parts:
                plain.sendall(part.encode())
                time.sleep(0.05 if len(parts) > 1 else 0)
            return b"".join(iter(lambda: plain.recv(65_536), b"")).decode()

    old = exchange("GET / HTTP/1.0\r\nHost: shop.example.com\r\n\r\n")
    assert old.startswith("HTTP/1.0 200")
    assert '"program": "payment"' in old
    text = "GET / HTTP/1.1\r\nhost: shop.example.com\r\nconnection: close\r\n\r\n"
    assert '"program": "payment"' in exchange(*text)


@pytest.mark.nightly
def test_tcp_passthrough(env: GatewaySetup) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{env.tcp_port}") as channel:
        call = channel.stream_stream("/tests.Echo/Talk")
        assert list(call(iter([b"a", b"b"]), timeout=10)) == [b"a", b"b"]


@pytest.mark.nightly
def test_bidirectional_grpc_stream(env: GatewaySetup) -> None:
    """Uses the gateway host name and waits for each echo before sending the next message."""
    authority = ("grpc.default_authority", f"unrouted-echo.lb.{ZONE}")
    address = f"127.0.0.1:{env.gateway.port}"
    with grpc.insecure_channel(address, options=[authority]) as channel:
        talk = channel.stream_stream("/tests.Echo/Talk")
        sent: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        replies = talk(iter(sent.get, None), timeout=20, metadata=[("x-api-key", "good")])
        for number in range(5):
            sent.put(str(number).encode())
            assert next(replies) == str(number).encode()
        sent.put(None)
        assert list(replies) == []
        with pytest.raises(grpc.RpcError) as rejected:
            list(talk(iter([b"a"]), timeout=20))
        assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED  # type: ignore[attr-defined]


@pytest.mark.nightly
@in_real_time("starts processes")
async def test_long_lived_requests_are_streamed(shared_env: GatewaySetup) -> None:
    """Covers a 100 MB upload, server-sent events and a WebSocket."""
    headers = {"host": f"streams.lb.{ZONE}", "x-api-key": "good"}
    url = f"http://127.0.0.1:{shared_env.gateway.port}"

    async def body() -> AsyncIterator[bytes]:
        for _ in range(100):
            yield b"x" * 1_000_000

    async with aiohttp.ClientSession(headers=headers) as session:
        async with session.post(f"{url}/upload", data=body()) as response:
            assert (response.status, await response.text()) == (200, "100000000")
        async with session.get(f"{url}/events") as response:
            start = time.perf_counter()
            assert await response.content.readline() == b"data: 0\n"
            assert time.perf_counter() - start < 0.2  # the response is not buffered
            assert (await response.text()).count("data:") == 2
        async with session.ws_connect(f"{url}/socket") as talk:
            await talk.send_str("hello")
            assert await talk.receive_str(timeout=10) == "HELLO"


@pytest.mark.nightly
def test_resource_changes_apply_without_restart(env: GatewaySetup) -> None:
    host = "new.example.com"
    assert env.request(host).status == 404
    more = """
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: new}
spec: {hosts: [new.example.com], gateways: [edge], http: [{directResponse: {status: 218}}]}
"""
    env.gateway.discovery.publish(env.gateway.translation(env.documents + more))
    until(lambda: env.request(host, x_api_key="good").status == 218, "the new host")
    assert env.request(host).status == 401
    env.gateway.discovery.publish(env.gateway.translation(env.documents))
