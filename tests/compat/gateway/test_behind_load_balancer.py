"""Tests of a real Envoy gateway behind a load balancer that forwards client address and scheme."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.mesh.gateways import Gateway
from tests.support.mesh.web_backends import EchoBackend

pytestmark = [pytest.mark.integration, pytest.mark.compat]

DOCUMENTS = """
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    hosts: [shop.example.com]
    tls: {httpsRedirect: true}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: shop}
spec:
  hosts: [shop.example.com]
  gateways: [shop]
  http: [{route: [{destination: {host: storefront}}]}]
"""
CLIENT = "203.0.113.7"
FORWARDED_HEADERS = {"x_forwarded_for": f"198.51.100.1, {CLIENT}", "x_forwarded_proto": "https"}


@pytest.fixture(scope="module")
def backend() -> Iterator[EchoBackend]:
    found = EchoBackend("payment")
    yield found
    found.stop()


@pytest.fixture(scope="module", params=[False, True], ids=["default", "configured"])
def is_configured(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture(scope="module")
def gateway(
    tmp_path_factory: pytest.TempPathFactory, backend: EchoBackend, is_configured: bool
) -> Iterator[Gateway]:
    """If configured, the gateway trusts one proxy and accepts large headers."""
    hops, kib = (1, 200) if is_configured else (0, 0)
    directory = tmp_path_factory.mktemp("gateway")
    ports = dict.fromkeys(("payment", "storefront"), backend.server_port)
    found = Gateway(directory, ports, DOCUMENTS, open=True, trusted_hops=hops, headers_kib=kib)
    yield found
    found.stop()


def test_forwarded_headers_are_accepted_only_from_trusted_proxies(
    gateway: Gateway, is_configured: bool
) -> None:
    headers = gateway.request("payment", **FORWARDED_HEADERS).payload["headers"]
    assert headers["x-forwarded-proto"] == ("https" if is_configured else "http")
    assert headers["x-envoy-external-address"] == (CLIENT if is_configured else "127.0.0.1")
    # A request that already used HTTPS is not redirected.
    status = gateway.request("shop.example.com", **FORWARDED_HEADERS).status
    assert status == (200 if is_configured else 301)
    assert gateway.request("shop.example.com").status == 301


def test_proxy_protocol_sets_client_address(tmp_path: Path, backend: EchoBackend) -> None:
    gateway = Gateway(tmp_path, {"payment": backend.server_port}, open=True, proxy_protocol=True)
    request = b"GET / HTTP/1.0\r\nhost: payment.lb.kvstore.local\r\n\r\n"

    def exchange(before: bytes) -> bytes:
        with socket.create_connection(("127.0.0.1", gateway.port), timeout=10) as connection:
            connection.sendall(before + request)
            found = b""
            while part := connection.recv(10_000):
                found += part
            return found

    try:
        line = f"PROXY TCP4 {CLIENT} 127.0.0.1 40000 80\r\n".encode()
        assert f'"x-forwarded-for": "{CLIENT}"'.encode() in exchange(line)
        with suppress(ConnectionResetError):
            assert exchange(b"") == b""
    finally:
        gateway.stop()


def test_header_size_limit_is_configurable(gateway: Gateway, is_configured: bool) -> None:
    large = {f"x_{number}": 30_000 * "a" for number in range(4)}
    assert gateway.request("payment", **large).status == (200 if is_configured else 431)
