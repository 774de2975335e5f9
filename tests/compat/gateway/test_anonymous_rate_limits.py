"""Tests that a real Envoy gateway rate-limits clients that have no API key."""

from __future__ import annotations

import json
from http.client import HTTPConnection
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.mesh.gateways import ZONE, Gateway
from tests.support.mesh.web_backends import EchoBackend

pytestmark = pytest.mark.compat

ORDER = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: order
  annotations:
    kvstore/open: prices, blog
    kvstore/limit-by-address: 3/hour
    kvstore/limit: 5/hour
spec:
  hosts: [order]
  http:
  - name: prices
    match: [{uri: {prefix: /prices}}, {uri: {prefix: /costs}}]
    route: [{destination: {host: order}}]
  - name: blog
    match: [{uri: {prefix: /blog}}]
    route: [{destination: {host: order}}]
  - route: [{destination: {host: order}}]
"""


SHOP = """
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec: {gatewayClassName: kvstore, listeners: [{name: web, port: 80, protocol: HTTP}]}
"""
TEAM = """
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: NAME, annotations: {kvstore/open: "true", kvstore/limit: MOST/hour}}
spec:
  hostnames: [shop.example.com]
  parentRefs: [{name: edge}]
  rules:
  - matches: [{path: {value: /NAME}}]
    backendRefs: [{name: order, port: 80}]
"""


def test_each_httproute_has_its_own_limit(tmp_path: Path) -> None:
    backend = EchoBackend("order")
    teams = (("blog", "2"), ("costs", "3"), ("prices", "3"))
    text = SHOP + "".join(TEAM.replace("NAME", name).replace("MOST", most) for name, most in teams)
    gateway = Gateway(tmp_path, {"order": backend.server_port}, text)
    try:
        assert gateway.discovery.nacks == []
        for name, most in teams:
            statuses = [gateway.request("shop.example.com", f"/{name}").status for _ in range(4)]
            assert statuses == [200] * int(most) + [429] * (4 - int(most))
    finally:
        gateway.stop()
        backend.stop()


def test_anonymous_clients_are_rate_limited(tmp_path: Path) -> None:
    backend = EchoBackend("order")
    ports = {"order": backend.server_port, "payment": backend.server_port}
    gateway = Gateway(tmp_path, ports, ORDER)

    def status(path: str, source: str = "127.0.0.1", **headers: str) -> int:
        connection = HTTPConnection(
            "127.0.0.1", gateway.port, source_address=(source, 0), timeout=30
        )
        try:
            connection.request("GET", path, headers={"host": f"order.lb.{ZONE}", **headers})
            return connection.getresponse().status
        finally:
            connection.close()

    try:
        assert gateway.discovery.nacks == []
        # All open routes of a resource share one limit, whichever match selects them.
        grpc = {"content-type": "application/grpc"}
        assert [status(path) for path in ("/prices", "/costs", "/blog")] == [200] * 3
        assert status("/prices") == 429
        refused = gateway.request("order", "/costs")
        assert json.loads(refused.text)["error"] == "too_often"
        assert status("/blog", **grpc) == 200  # gRPC reports its status in a trailer
        assert [status("/prices", "127.0.0.2") for _ in range(3)] == [200, 200, 429]
        # Clients with an API key are limited by their plan instead.
        for host in ("order", "payment"):
            assert {gateway.request(host, x_api_key="good").status for _ in range(9)} == {200}
    finally:
        gateway.stop()
        backend.stop()
