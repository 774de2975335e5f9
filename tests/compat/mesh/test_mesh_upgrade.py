"""Tests policies on an undeclared port of a shared Envoy, with a member or an agent of 1.1.0."""

from __future__ import annotations

import json
import re
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.client import Client, mesh
from tests.compat.mesh.test_protocol_detection import KEYS, disguised, request
from tests.compat.mesh.test_sidecars import cluster_with_ca
from tests.support import commits
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.mesh.web_backends import http_request
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(180)]

HERE = "127.0.0.1"
POLICY = """
apiVersion: security.istio.io/v1
kind: {}
metadata: {{name: payment}}
spec: {{selector: {{matchLabels: {{app: payment}}}}, {}}}
"""
ADMIN = "rules: [{to: [{operation: {paths: [/admin]}}]}]"


def status(address: tuple[str, int], data: bytes) -> int:
    """Returns 0 if the connection is closed without a response."""
    with socket.create_connection(address, 30) as client, suppress(ConnectionError, IndexError):
        client.sendall(data)
        return int(client.recv(1000).split()[1])
    return 0


@pytest.mark.parametrize("old", ["member", "agent", "neither"])
def test_policies_are_enforced_on_an_undeclared_port(old: str, tmp_path: Path) -> None:
    sources = str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))
    cluster = cluster_with_ca(tmp_path)
    if old == "member":
        cluster.servers[0].variables = {"PYTHONPATH": sources}

    class ChosenAgent(Agent):
        before = ("env", f"PYTHONPATH={sources}") if old == "agent" else ()

    ports = dict(zip(("payment", "order"), free_ports(2), strict=True))
    services = [
        {
            "service": name,
            "port": port,
            "mesh": {"calls": ["payment"] if name == "order" else []},
            "command": [sys.executable, "-c", CALLING_SERVICE, name],
        }
        for name, port in ports.items()
    ]
    config = tmp_path / "services.yaml"
    config.write_text(json.dumps({"one_envoy": True, "services": services}))
    with cluster, Client(cluster.endpoints) as client, ExitStack() as stack:
        agent = ChosenAgent(tmp_path / "agent", cluster.endpoints, f"--config={config}")
        stack.callback(agent.stop)
        until(lambda: all(map(client.registry.get_instances, ports)), "both are UP", timeout_s=60)
        (payment,) = client.registry.get_instances("payment")
        inbound = (payment.address, payment.port)
        url = urlsplit(http_request((HERE, ports["order"]), "/variable/PAYMENT_URL").text)
        assert url.hostname and url.port
        outbound = (url.hostname, url.port)
        until(lambda: http_request(outbound, "/caller").text.endswith("/sa/order"), "mutual TLS")
        for name in ("discovery", "issuers", "tracing"):
            for address in (inbound, outbound):
                response = http_request(address, "/", {"host": name, "x-kvstore-called": name})
                assert response.text == "payment"

        def check(kind: str, spec: str, headers: str, rejection: int) -> None:
            client.call(mesh.apply({"policy.yaml": POLICY.format(kind, spec)}))
            for at in (inbound, outbound):
                for data in (request(headers=headers), *disguised(headers)):
                    until(lambda at=at, data=data: status(at, data) in (400, rejection), kind)
                assert status(at, request("/public")) == 200
            client.call(mesh.delete([mesh.Name(kind.lower(), "payment")]))
            until(lambda: status(outbound, request(headers=headers)) == 200, "the deletion")

        check("AuthorizationPolicy", f"action: DENY, {ADMIN}", "", 403)
        check("AuthorizationPolicy", f"action: CUSTOM, provider: {{name: a}}, {ADMIN}", "", 403)
        rules = f"jwtRules: [{{issuer: shop, jwks: '{KEYS}'}}]"
        check("RequestAuthentication", rules, "Authorization: Bearer forged\r\n", 401)
        assert not re.search("rejected(?! a connection)", agent.log())  # no resource is rejected
