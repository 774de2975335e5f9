"""Tests of `kvstore agent containers` and sidecar containers with a real Docker engine."""

from __future__ import annotations

import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.registry import Health, Instance, Selection, Status
from tests.support.agents import ContainersAgent
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(300)]

IMAGE = "python:3.11-slim"
SERVER_SCRIPT = """
import http.server, signal, sys, threading, time
server = http.server.ThreadingHTTPServer(("", 8000), http.server.SimpleHTTPRequestHandler)
def end(*_):
    time.sleep(1)  # drain in-flight requests
    sys.exit(3)
signal.signal(signal.SIGUSR1, end)
server.serve_forever()
"""
ALL = Selection(health=Health.ALL)
ROOT = Path(__file__).resolve().parents[2]
CLUSTER = ("compose", "--project-name=kvstore-test", f"--file={ROOT / 'docker-compose.yml'}")
SIDECARS = ("compose", "--file", str(ROOT / "examples" / "sidecars.yml"))


def docker(*args: str, timeout_s: float = 120) -> str:
    done = subprocess.run(["docker", *args], capture_output=True, text=True, timeout=timeout_s)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def docker_succeeds(*args: str) -> bool:
    return not subprocess.run(["docker", *args], capture_output=True).returncode


@pytest.fixture(scope="module", autouse=True)
def engine() -> None:
    """Skips the tests unless a Docker engine is running. The CLI alone is not enough."""
    if not (shutil.which("docker") and docker_succeeds("info")):
        pytest.skip("no Docker engine is running")


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    """Yields a client of a cluster that has a container agent."""
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        agent = ContainersAgent(tmp_path, cluster.endpoints, "--address=127.0.0.1")
        try:
            yield client
        finally:
            agent.close()


@pytest.fixture
def container() -> Iterator[str]:
    """Yields the ID of a running container whose health check passes once its server responds."""
    check = "python3 -c 'import urllib.request as u; u.urlopen(\"http://127.0.0.1:8000\")'"
    options = ["--stop-signal=USR1", "--health-interval=1s", f"--health-cmd={check}", "-p", "8000"]
    labels = ["--label=kvstore.service=web", "--label=kvstore.check.http=/"]
    id_ = docker("run", "-d", *options, *labels, IMAGE, "python3", "-c", SERVER_SCRIPT)
    yield id_
    docker("rm", "-f", id_)


def test_container_lifecycle(client: Client, container: str) -> None:
    def found() -> list[Instance]:
        return list(client.registry.get_instances("web", selection=ALL))

    def removal_reasons() -> list[str]:
        """Returns the reasons for each drain and deregistration, oldest first."""
        events = [each.event for each in client.registry.history("web").events]
        return [each.reason.text for each in events if each.event in ("drained", "deregistered")]

    def is_up() -> bool:
        return [each.status for each in found()] == [Status.UP]

    until(is_up, "the instance is UP")
    (one,) = found()
    with urllib.request.urlopen(one.url(), timeout=5) as response:
        assert response.status == 200
    signalled = "container received its stop signal SIGUSR1"
    docker("restart", container)
    until(lambda: is_up() and len(removal_reasons()) == 2, "the instance is UP again")
    assert removal_reasons()[0] == signalled
    assert found()[0].id == one.id
    docker("stop", container)
    until(lambda: not found(), "the instance is deregistered")
    name = one.metadata["container"]
    assert removal_reasons()[2:] == [signalled, f"container {name} exited with code 3"]


def test_compose_rejects_an_invalid_build_variable(monkeypatch):
    monkeypatch.setenv("KVSTORE_COMPILE", "yes")
    done = subprocess.run(["docker", *CLUSTER, "build", "n1"], capture_output=True, text=True)
    assert done.returncode != 0
    assert "invalid KVSTORE_COMPILE=yes" in done.stdout + done.stderr


@pytest.mark.timeout(1800)
def test_the_compose_cluster_keeps_its_data(monkeypatch) -> None:
    monkeypatch.delenv("KVSTORE_COMPILE", raising=False)
    endpoints = [f"127.0.0.1:{port}" for port in (2379, 22379, 32379)]
    docker(*CLUSTER, "build", "n1", timeout_s=1500)
    try:
        docker(*CLUSTER, "up", "--wait")
        assert "Build: source" in docker(*CLUSTER, "exec", "-T", "n1", "kvstore", "--version")
        with Client(endpoints[0]) as client:
            client.put("greeting", "hello")
        docker(*CLUSTER, "kill")
        docker(*CLUSTER, "down")
        docker(*CLUSTER, "up", "--wait")
        for each in endpoints:
            with Client(each) as client:
                assert client.get("greeting").value == b"hello"
    finally:
        docker(*CLUSTER, "down", "--volumes")


@pytest.fixture
def sidecars() -> Iterator[None]:
    """Starts the containers of examples/sidecars.yml as its header comment describes."""
    if not docker_succeeds("compose", "version"):
        pytest.skip("docker compose is not installed")
    if not (
        docker_succeeds("image", "inspect", "nginx:alpine")
        or docker_succeeds("pull", "nginx:alpine")
    ):
        pytest.skip("the nginx:alpine image is not available")
    docker("compose", "--file", str(ROOT / "docker-compose.yml"), "build", timeout_s=1500)
    try:
        docker(*SIDECARS, "up", "--build", "--wait", timeout_s=600)
        yield
    finally:
        docker(*SIDECARS, "down", "--volumes")


@pytest.mark.timeout(2400)
def test_unmodified_images_call_each_other_by_name(sidecars: None) -> None:
    def call() -> str:
        command = ["docker", *SIDECARS, "exec", "-T", "shop", "wget", "-qO-", "http://payment/"]
        return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout

    assert "nginx" in call(), "the first request must succeed"
    for restarted in ("registry", "payment", "payment-sidecar"):
        docker(*SIDECARS, "restart", restarted)
        until(lambda: "nginx" in call(), f"requests succeed after restarting {restarted}")
    containers = docker(*SIDECARS, "ps", "--all", "--quiet").split()
    kinds = docker("inspect", "--format={{range .Mounts}}{{.Type}} {{end}}", *containers)
    assert "volume" not in kinds, "the containers must not leave volumes behind"
    log = docker(*SIDECARS, "logs", "shop-sidecar")
    assert "default/shop as spiffe://cluster.local/ns/default/sa/shop" in log
