"""Tests that a team cannot reach the other ports of a shared gateway's host."""

from __future__ import annotations

import base64
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from kvstore.client import Client, users
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from tests.support.agents import CALLING_SERVICE, Agent, GatewayAgent
from tests.support.builds import environment
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

# The ways in which the team `blog` leads to a port that is not its own.
INSTANCES = {
    "loopback": {"address": "127.0.0.1"},
    "named": {"address": "localhost"},
    "posing": {"address": "127.0.0.1", "metadata": dict([TLS_MODE])},
    "posing-named": {"address": "localhost", "metadata": dict([TLS_MODE])},
}
ROUTED = ("external.example.com", "routed.blog.lb.kv.local")
HOSTS = (*(f"{name}.blog.lb.kv.local" for name in INSTANCES), *ROUTED)
GATEWAY = """
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: web, namespace: edge}
spec:
  servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: [blog/external.example.com]}]
"""
TEAM_RESOURCES = """
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: posing, namespace: blog}
spec: {host: posing, trafficPolicy: {tls: {mode: DISABLE}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: posing-named, namespace: blog}
spec: {host: posing-named, trafficPolicy: {tls: {mode: DISABLE}}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: external, namespace: blog}
spec:
  hosts: [external.example.com, routed]
  gateways: [edge/web, mesh]
  http: [{route: [{destination: {host: 127.0.0.1, port: {number: %d}}}]}]
"""


@dataclass
class SharedHost:
    endpoints: str
    private: EchoBackend
    """Stands for another team's application behind its sidecar."""
    default_port: int
    trusting_port: int
    """The port of the gateway with `--trust-namespace blog`."""


def kvstore(endpoints, user, *arguments, text=""):
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={endpoints}"]
    command += [f"--user={user}:{user}", *arguments]
    done = subprocess.run(command, env=environment(), input=text, capture_output=True, text=True)
    return done.stdout + done.stderr


def status(port, host):
    return http_request(("127.0.0.1", port), headers={"host": host}).status


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    envoy()
    directory = tmp_path_factory.mktemp("shared")
    keys = directory / "keys"
    keys.write_bytes(base64.b64encode(bytes(32)))
    keys.chmod(0o600)
    flags = ["--bcrypt-cost=4", f"--secrets-key-file={keys}"]
    with ExitStack() as stack:
        endpoints = stack.enter_context(make_cluster(directory, extra=flags)).endpoints
        private = EchoBackend("private")
        stack.callback(private.stop)
        with Client(endpoints) as client:
            for namespace in ("edge", "blog"):
                client.registry.create_namespace(namespace)
            client.call(users.role_grant_namespace("blog", "blog", write=True))
            for name in ("root", "blog"):
                client.call(users.user_add(name, name))
                client.call(users.user_grant_role(name, name))
            client.call(users.auth_enable())
        blog = stack.enter_context(Client(endpoints, user="blog", password="blog"))
        for name, fields in INSTANCES.items():
            blog.registry.register(name, port=private.server_port, namespace="blog", **fields)
        blog.registry.register(
            "routed", address="127.0.0.1", port=free_ports(1)[0], namespace="blog"
        )
        kvstore(endpoints, "root", "mesh", "apply", "-f", "-", text=GATEWAY)
        resources = TEAM_RESOURCES % private.server_port
        kvstore(endpoints, "blog", "mesh", "apply", "-f", "-", text=resources)

        default, trusting, application = free_ports(3)
        common = ("--user=root:root", "--namespace=edge", "--open", "--tcp-ports=", "--drain=0s")
        for port, more in ((default, ()), (trusting, ("--trust-namespace=blog",))):
            flags = [*common, f"--listen=127.0.0.1:{port}", f"--id=at-{port}", *more]
            gateway = GatewayAgent(directory / str(port), endpoints, *flags)
            stack.callback(gateway.stop)
            until(lambda it=gateway: " is UP" in it.log(), "the gateway is UP", timeout_s=30)
        sidecar = Agent(
            directory / "sidecar",
            endpoints,
            *("--user=blog:blog", "--namespace=blog", "--service=own", f"--port={application}"),
            *("--address=127.0.0.1", "--mesh", "--drain=0s"),
            *("--", sys.executable, "-c", CALLING_SERVICE, "own"),
        )
        stack.callback(sidecar.stop)
        until(lambda: " is UP" in sidecar.log(), "the sidecar is UP", timeout_s=30)
        yield SharedHost(endpoints, private, default, trusting)


@pytest.mark.parametrize("host", HOSTS)
def test_only_a_trusted_namespace_reaches_a_local_port(shared, host):
    until(lambda: status(shared.trusting_port, host) == 200, "the trusting gateway routes")
    shared.private.reset()
    assert status(shared.default_port, host) == (500 if host in ROUTED else 503)
    assert shared.private.requests == []


def test_a_teams_sidecar_on_the_same_host_is_reachable(shared):
    until(lambda: status(shared.default_port, "own.blog.lb.kv.local") == 200, "a response")


def test_explain_and_lint_name_the_remedy(shared):
    explained = kvstore(shared.endpoints, "blog", "mesh", "explain", "-n", "blog", "loopback")
    assert "--trust-namespace" in explained
    assert f"at-{shared.default_port}" not in explained
    explained = kvstore(shared.endpoints, "root", "mesh", "explain", "loopback.blog")
    assert f"at-{shared.default_port} cannot call" in explained
    assert "--trust-namespace blog" in explained
    assert f"at-{shared.trusting_port}" not in explained
    assert "cannot call" not in kvstore(shared.endpoints, "root", "mesh", "explain", "own.blog")
    warnings = kvstore(shared.endpoints, "blog", "mesh", "lint", "-n", "blog")
    assert "no traffic to 127.0.0.1 without a ServiceEntry" in warnings
