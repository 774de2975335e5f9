"""Tests that one team's resources do not change another's traffic at a real Envoy."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.model.instances import Instance
from tests.support.mesh.gateways import ZONE, Gateway
from tests.support.mesh.web_backends import EchoBackend

pytestmark = pytest.mark.compat

HOSTS = (f"api.pay.lb.{ZONE}", "pay.example.com")
IMPATIENT = "[{route: [{destination: {host: api.pay.svc.cluster.local}}], timeout: 10ms}]"
# The gateway runs in `shop`, and `blog` is the other team.
RESOURCES = f"""
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: impatient, namespace: blog}}
spec: {{hosts: [api.pay.svc.cluster.local], http: {IMPATIENT}}}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {{name: own, namespace: blog}}
spec:
  servers: [{{port: {{number: 80, name: http, protocol: HTTP}}, hosts: ["*/*"]}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: bound, namespace: blog}}
spec: {{hosts: [{", ".join(HOSTS)}], gateways: [own, shop/web], http: {IMPATIENT}}}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {{name: web}}
spec:
  servers:
  - port: {{number: 80, name: http, protocol: HTTP}}
    hosts: ["*", blog/blog.example.com]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: public}}
spec:
  hosts: [pay.example.com]
  gateways: [web]
  http: [{{route: [{{destination: {{host: web.pay}}}}]}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: exposing, namespace: blog}}
spec:
  hosts: [blog.example.com]
  gateways: [shop/web]
  http: [{{route: [{{destination: {{host: api.pay}}}}]}}]
"""
GRANT = """---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: blog, namespace: pay}
spec:
  from: [{group: networking.istio.io, kind: VirtualService, namespace: blog}]
  to: [{group: "", kind: Service, name: api}]
"""


@pytest.mark.parametrize("is_granted", [False, True])
def test_other_teams_timeout_needs_the_owners_grant(tmp_path: Path, is_granted: bool) -> None:
    backend = EchoBackend("api")
    backend.wait_s = 0.2
    ports = {
        name: [Instance("pay", name, "1", "127.0.0.1", {"main": backend.server_port})]
        for name in ("api", "web")
    }
    # With the grant, the last route would work, and the service would have no built-in name.
    resources = RESOURCES.rpartition("---")[0] + GRANT if is_granted else RESOURCES
    gateway = Gateway(tmp_path, ports, resources, open=True)
    try:
        assert gateway.discovery.nacks == []
        statuses = [gateway.request(each).status for each in HOSTS]
        assert statuses == [504 if is_granted else 200, 200]
        assert gateway.request("blog.example.com").status == (404 if is_granted else 500)
    finally:
        gateway.stop()
        backend.stop()
