"""Tests that a workload does not run where its sidecar could not protect it."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, mesh
from tests.compat.mesh.test_sidecars import cluster_with_ca
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import http_request
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

SERVE = (sys.executable, "-S", "-c", CALLING_SERVICE, "served")
DENY = {"action": "DENY", "rules": [{}]}
TOKENS = {"jwtRules": [{"issuer": "shop", "jwksUri": "http://127.0.0.1:1/keys"}]}
EXPOSED = "an access policy applies to it, but the application listens on 0.0.0.0"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_with_ca(tmp_path_factory.mktemp("requirements")) as found:
        yield found


def apply(cluster: Cluster, service: str, kind: str, spec: dict[str, Any], **metadata: Any) -> None:
    resource = {
        "apiVersion": "security.istio.io/v1",
        "kind": kind,
        "metadata": {"name": service, **metadata},
        "spec": {"selector": {"matchLabels": {"app": service}}, **spec},
    }
    with Client(cluster.endpoints) as client:
        assert client.call(mesh.apply({"policy.json": json.dumps(resource)})).accepted


def start(cluster: Cluster, directory: Path, service: str, *flags: str) -> closing[Agent]:
    flags = (f"--service={service}", "--mesh", "--drain=1s", *flags)
    return closing(Agent(directory, cluster.endpoints, *flags))


def await_log(agent: Agent, text: str) -> None:
    until(lambda: text in agent.log() or agent.process.poll() is not None, text, timeout_s=30.0)
    assert text in agent.log()


def test_plaintext_must_be_allowed(tmp_path: Path) -> None:
    envoy()
    port = f"--port={free_ports(1)[0]}"
    with make_cluster(tmp_path) as without_ca:
        with start(without_ca, tmp_path / "refused", "a", port, *SERVE) as agent:
            assert agent.wait() == 125
            assert "--secrets-key-file" in agent.log()
            assert "--allow-plaintext" in agent.log()
            assert "started" not in agent.log()
        with start(without_ca, tmp_path / "plain", "a", port, "--allow-plaintext", *SERVE) as agent:
            await_log(agent, "is UP")


@pytest.mark.parametrize(
    ("protocol", "kind", "spec"),
    [
        ("http", "AuthorizationPolicy", {}),
        ("tcp", "AuthorizationPolicy", DENY),
        ("main", "RequestAuthentication", TOKENS),
    ],
)
def test_an_exposed_application_is_refused(
    cluster: Cluster, tmp_path: Path, protocol: str, kind: str, spec: dict[str, Any]
) -> None:
    apply(cluster, protocol, kind, spec)
    port = f"--port={protocol}={free_ports(1)[0]}"
    with start(cluster, tmp_path, protocol, port, *SERVE, "0.0.0.0") as agent:
        assert agent.wait(30.0) == 125
        assert EXPOSED in agent.log()
        assert "is UP" not in agent.log()


def test_a_later_policy_closes_the_port_unless_it_is_a_dry_run(
    cluster: Cluster, tmp_path: Path
) -> None:
    apply(cluster, "early", "AuthorizationPolicy", DENY, annotations={"istio.io/dry-run": "true"})
    (port,) = free_ports(1)
    with start(cluster, tmp_path, "early", f"--port={port}", *SERVE, "0.0.0.0") as agent:
        await_log(agent, "will be stopped if a policy selects it")
        assert http_request(("127.0.0.1", port)).text == "served"
        apply(cluster, "early", "AuthorizationPolicy", DENY)
        assert agent.wait(30.0) == 125
        assert EXPOSED in agent.log()
        with pytest.raises(ConnectionRefusedError):
            http_request(("127.0.0.1", port))


def test_a_later_listener_is_closed(cluster: Cluster, tmp_path: Path) -> None:
    apply(cluster, "late", "AuthorizationPolicy", DENY)
    flags = (f"--port={free_ports(1)[0]}", "--check=cmd:true")
    wait = ("sh", "-c", 'until [ -e listen ]; do sleep 0.1; done; exec "$@"', "sh")
    with start(cluster, tmp_path, "late", *flags, *wait, *SERVE, "0.0.0.0") as agent:
        await_log(agent, "is UP")
        (tmp_path / "listen").touch()
        assert agent.wait(30.0) == 125
        assert EXPOSED in agent.log()


def test_only_the_applications_own_listeners_count(cluster: Cluster, tmp_path: Path) -> None:
    listed = subprocess.run(("hostname", "-I"), capture_output=True, text=True, check=False)
    own = next((each for each in listed.stdout.split() if "." in each), "")
    if not own:
        pytest.skip("hostname -I lists no IPv4 address other than loopback")
    apply(cluster, "near", "AuthorizationPolicy", DENY)
    (port,) = free_ports(1)
    with (
        socket.create_server((own, port)),
        start(cluster, tmp_path / "unrelated", "near", f"--port={port}", *SERVE) as agent,
    ):
        await_log(agent, "is UP")
    twice = ("sh", "-c", f'"$@" {own} & sleep 1; exec "$@"', "sh", *SERVE)
    with start(cluster, tmp_path / "own", "near", f"--port={port}", *twice) as agent:
        assert agent.wait(30.0) == 125
        assert f"the application listens on {own}:{port}" in agent.log()


def test_a_rejected_protocol_is_logged_with_the_remedy(cluster: Cluster, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with start(cluster, tmp_path, "unnamed", f"--port={port}", *SERVE) as agent:
        await_log(agent, "is UP")
        with Client(cluster.endpoints) as client:
            (instance,) = client.registry.get_instances("unnamed")
        with socket.create_connection((instance.address, instance.port), timeout=30) as caller:
            caller.sendall(b"*1\r\n$4\r\nPING\r\n")
            assert caller.recv(100).startswith(b"HTTP/1.1 400")
        await_log(agent, f"name the port: --port tcp={port}")


def test_apply_warns_that_a_provider_holds_back_a_greeting(cluster: Cluster) -> None:
    provider = {"name": "check", "envoyExtAuthzGrpc": {"service": "check", "port": 9}}
    settings = {
        "apiVersion": "install.istio.io/v1alpha1",
        "kind": "IstioOperator",
        "metadata": {"name": "mesh", "namespace": "istio-system"},
        "spec": {"meshConfig": {"extensionProviders": [provider]}},
    }
    policy = {
        "apiVersion": "security.istio.io/v1",
        "kind": "AuthorizationPolicy",
        "metadata": {"name": "db"},
        "spec": {"action": "CUSTOM", "provider": {"name": "check"}, "rules": [{}]},
    }
    files = {"settings.json": json.dumps(settings), "policy.json": json.dumps(policy)}
    with Client(cluster.endpoints) as client:
        client.registry.register("db", address="127.0.0.1", ports={"mysql": 3306})
        result = client.call(mesh.apply(files, dry_run=True))
    assert "the server speaks first on port 3306" in str(result)
