"""Tests calls through a real Envoy sidecar to workloads that WorkloadEntries add to the
registry."""

from __future__ import annotations

import socketserver
import sys
import threading
from http.client import RemoteDisconnected
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from kvstore.client import Client, mesh
from tests.compat.mesh.test_sidecars import cluster_with_ca, stop_all
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

HOST = """
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: {name}}}
spec:
  hosts: [{name}.example.com]
  location: MESH_INTERNAL
  ports: [{{number: 80, name: http, protocol: HTTP}}]
  resolution: STATIC
  workloadSelector: {{labels: {{app: {name}}}}}
"""
ENTRY = """
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: {name}}}
spec: {{address: "{address}", labels: {{app: {app}}}{more}}}
"""
DENY = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: legacy}
spec:
  selector: {matchLabels: {app: legacy}}
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/default/sa/order]}}]}]
"""
ORDER = "URI=spiffe://cluster.local/ns/default/sa/order"


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("content-length", "4")
        self.end_headers()
        self.wfile.write(b"file")

    def address_string(self) -> str:
        return "Unix socket"

    def log_message(self, *_: object) -> None:
        """Suppresses request logging."""


def test_workload_entries_are_called_like_instances(tmp_path: Path) -> None:
    port, own, sidecar = free_ports(3)
    details = EchoBackend("details")
    file = tmp_path / "s"
    unix_server = socketserver.ThreadingUnixStreamServer(str(file), _Handler)
    threading.Thread(target=unix_server.serve_forever, args=(0.05,), daemon=True).start()
    agents: list[Agent] = []
    with cluster_with_ca(tmp_path) as cluster, Client(cluster.endpoints) as client:

        def start(service: str, *flags: str) -> None:
            args = (f"--service={service}", *flags, "--mesh", "--")
            command = (sys.executable, "-S", "-c", CALLING_SERVICE, service)
            agents.append(Agent(tmp_path / service, cluster.endpoints, *args, *command))

        def apply(*documents: str) -> None:
            client.call(mesh.apply({"f.yaml": "\n---\n".join(documents)}))

        def fetch(url: str) -> str:
            try:
                return http_request(("127.0.0.1", port), f"/call/{url}").text
            # the application closes the connection if its own request fails
            except RemoteDisconnected:
                return ""

        try:
            start("legacy", f"--port={own}", f"--sidecar-port={sidecar}")
            start("order", f"--port={port}")
            for each in agents:
                until(lambda it=each: "is UP" in it.log(), "the instance is UP", timeout_s=60.0)
            vm_fields = f", serviceAccount: legacy, ports: {{http: {sidecar}}}"
            apply(
                HOST.format(name="shop"),
                ENTRY.format(name="vm", address="127.0.0.1", app="shop", more=vm_fields),
                HOST.format(name="files"),
                ENTRY.format(name="file", address=f"unix://{file}", app="files", more=""),
            )
            caller = "http://shop.example.com/caller"
            until(
                lambda: ORDER in fetch(caller), "the VM sees the client's identity", timeout_s=30.0
            )
            until(lambda: fetch("http://files.example.com/") == "file", "the Unix socket responds")
            # The service migrates into the registry under the same name.
            client.registry.register("shop", port=details.server_port, address="127.0.0.1")
            until(lambda: ORDER not in fetch(caller), "the instance also receives requests")
            until(lambda: ORDER in fetch(caller), "the VM still receives requests")
            apply(DENY)
            until(lambda: not fetch(caller), "the VM's sidecar denies requests")
            assert not any(ORDER in fetch(caller) for _ in range(10))
            # The label alone adds an entry to the service of that name.
            plain = f", ports: {{http: {details.server_port}}}"
            apply(ENTRY.format(name="details", address="127.0.0.1", app="details", more=plain))
            until(lambda: fetch(f"http://details:{details.server_port}/"), "details responds")
        finally:
            stop_all(agents)
            details.stop()
            unix_server.shutdown()
            unix_server.server_close()
