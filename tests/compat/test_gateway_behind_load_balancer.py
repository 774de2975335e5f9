"""Tests of a real Envoy gateway behind a load balancer that forwards client address and scheme."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.gateways import Gateway
from tests.support.web_backends import EchoBackend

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
  http: [{route: [{destination: {host: payment}}]}]
"""
CLIENT = "203.0.113.7"
FORWARDED_HEADERS = {"x_forwarded_for": f"198.51.100.1, {CLIENT}", "x_forwarded_proto": "https"}


@pytest.fixture
def backend() -> Iterator[EchoBackend]:
    found = EchoBackend("payment")
    yield found
    found.stop()


def test_forwarded_headers_are_accepted_only_from_trusted_proxies(
    tmp_path: Path, backend: EchoBackend
) -> None:
    ports = {"payment": backend.server_port}
    for hops in (0, 1):
        (tmp_path / str(hops)).mkdir()
        gateway = Gateway(tmp_path / str(hops), ports, DOCUMENTS, open=True, trusted_hops=hops)
        try:
            headers = gateway.request("payment", **FORWARDED_HEADERS).payload["headers"]
            assert headers["x-forwarded-proto"] == ("https" if hops else "http")
            assert headers["x-envoy-external-address"] == (CLIENT if hops else "127.0.0.1")
            # A request that already used HTTPS is not redirected.
            assert gateway.request("shop.example.com", **FORWARDED_HEADERS).status == (
                200 if hops else 301
            )
            assert gateway.request("shop.example.com").status == 301
        finally:
            gateway.stop()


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


def test_header_size_limit_is_configurable(tmp_path: Path, backend: EchoBackend) -> None:
    large = {f"x_{number}": 30_000 * "a" for number in range(4)}
    ports = {"payment": backend.server_port}
    for kib, status in ((0, 431), (200, 200)):
        (tmp_path / str(kib)).mkdir()
        gateway = Gateway(tmp_path / str(kib), ports, open=True, headers_kib=kib)
        try:
            assert gateway.request("payment", **large).status == status
        finally:
            gateway.stop()
