"""Tests of `kvstore agent containers`, the Compose cluster and sidecars on a Docker engine."""

from __future__ import annotations

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.registry import Health, Instance, Selection, Status
from tests.support.agents import ContainersAgent
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(300)]

IMAGE = "python:3.14-slim"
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
ROOT = Path(__file__).resolve().parents[3]
CLUSTER = ("compose", "--project-name=kvstore-test", f"--file={ROOT / 'docker-compose.yml'}")
NETWORK, MEMBERS = "kvstore-test_cluster", ("n1", "n2", "n3")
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


@pytest.fixture
def compose_cluster(monkeypatch) -> Iterator[ExitStack]:
    """Runs the cluster of docker-compose.yml. Yields a stack that is closed before its removal."""
    monkeypatch.delenv("KVSTORE_COMPILE", raising=False)
    docker(*CLUSTER, "build", "n1", timeout_s=1500)
    with ExitStack() as stack:
        stack.callback(docker, *CLUSTER, "down", "--volumes", "--timeout=0")
        docker(*CLUSTER, "up", "--wait")
        yield stack


@pytest.mark.timeout(1800)
def test_the_compose_cluster_keeps_its_data(compose_cluster: ExitStack) -> None:
    endpoints = [f"127.0.0.1:{port}" for port in (2379, 22379, 32379)]
    assert "Build: source" in docker(*CLUSTER, "exec", "-T", "n1", "kvstore", "--version")
    with Client(endpoints[0]) as client:
        client.put("greeting", "hello")
    docker(*CLUSTER, "kill")
    docker(*CLUSTER, "down")
    docker(*CLUSTER, "up", "--wait")
    for each in endpoints:
        with Client(each) as client:
            assert client.get("greeting").value == b"hello"


def container_of(member: str) -> str:
    return docker(*CLUSTER, "ps", "--all", "--quiet", member)


def address_of(member: str) -> str:
    field = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return docker("inspect", f"--format={field}", container_of(member))


@contextmanager
def stopped(member: str, _stack: ExitStack) -> Iterator[None]:
    docker(*CLUSTER, "stop", member)
    yield
    docker(*CLUSTER, "start", member)


@contextmanager
def recreated(member: str, stack: ExitStack) -> Iterator[None]:
    """Another container takes the member's address, so that it returns with a new one."""
    before = address_of(member)
    docker(*CLUSTER, "rm", "--stop", "--force", member)
    other = docker("run", "--detach", f"--network={NETWORK}", IMAGE, "sleep", "1h")
    stack.callback(docker, "rm", "--force", other)
    docker(*CLUSTER, "up", "--detach", "--no-deps", member)
    assert address_of(member) != before
    yield


@contextmanager
def disconnected(member: str, _stack: ExitStack) -> Iterator[None]:
    """The member's connections on the cluster's network get no response, not even a reset."""
    docker("network", "disconnect", NETWORK, container_of(member))
    yield
    docker("network", "connect", f"--alias={member}", NETWORK, container_of(member))


def network_of_its_own(member: str, stack: ExitStack) -> str:
    """Connects a member to a network that its peers are not on."""
    network, container = f"kvstore-test_{member}", container_of(member)
    docker("network", "create", "--internal", network)
    stack.callback(docker, "network", "rm", network)
    docker("network", "connect", f"--alias={member}", network, container)
    stack.callback(docker, "network", "disconnect", "--force", network, container)
    return network


@contextmanager
def application(networks: list[str]) -> Iterator[Callable[[list[str]], object]]:
    """Runs compose_application.py. Yields a function that returns its report on some members."""
    script = Path(__file__).with_name("compose_application.py").read_text()
    options = ("--interactive", "--no-healthcheck", "--entrypoint=python3")
    command = ("kvstore:compile-0", "-c", script, "shop", str(within_s(5)))
    container = docker("create", *options, f"--network={networks[0]}", *command)
    with ExitStack() as stack:
        stack.callback(docker_succeeds, "rm", "--force", "--volumes", container)
        for network in networks[1:]:
            docker("network", "connect", network, container)
        start, pipe = ["docker", "start", "--interactive", container], subprocess.PIPE
        process = stack.enter_context(subprocess.Popen(start, stdin=pipe, stdout=pipe, text=True))
        stack.callback(process.kill)

        def report(members: list[str]) -> object:
            print(",".join(f"{each}:2379" for each in members), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline() or '"the application has exited"')

        assert process.stdout.readline() == "ready\n"
        yield report


@pytest.mark.timeout(2400)
@pytest.mark.parametrize(
    ("fault", "stays_reachable"),
    [(stopped, False), (recreated, False), (disconnected, False), (disconnected, True)],
    ids=["stopped", "recreated", "disconnected", "disconnected_from_peers"],
)
def test_an_application_loses_nothing_while_the_compose_cluster_has_a_quorum(
    compose_cluster: ExitStack, fault: Callable, stays_reachable: bool
) -> None:
    """Every member fails in turn, which includes the leader and those that the application uses."""
    intact = {
        "holds the lock": True,
        "missed events": 0,
        "events are in order": True,
        "service history": ["registered"],
        "healthy instances": 1,
    }
    networks = [network_of_its_own(each, compose_cluster) for each in MEMBERS if stays_reachable]
    with application(networks or [NETWORK]) as report:
        for member in MEMBERS:
            with fault(member, compose_cluster):
                others = [each for each in MEMBERS if each != member]
                assert report(others) == intact, f"while {member} is {fault.__name__}"
            # This report needs the member to have rejoined, before the next one fails.
            assert report([member]) == intact, f"after {member} was {fault.__name__}"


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
