"""Tests transparent interception of the inbound and outbound traffic of unmodified applications.

Each application runs in its own network namespace, so the host's network is not changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final

import pytest

from kvstore.agent.config import ServiceConfig
from kvstore.client import Client, mesh
from kvstore.client.registry import Health, Selection, Status
from kvstore.extensions.mesh.agent.transparent.dedicated import DedicatedNetwork
from kvstore.extensions.mesh.agent.transparent.limits import GROUP, LISTEN_PORT
from kvstore.extensions.mesh.agent.transparent.rules import NamespaceConfig
from kvstore.model.checks.probes import Target
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.checks.thresholds import ProbeVerdict
from tests.compat.mesh.test_sidecars import STRICT, cluster_with_ca, stop_all
from tests.support.agents import CALLING_SERVICE, Agent, is_alive
from tests.support.event_loops import in_real_time
from tests.support.mesh.plain_http_clients import programs
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import Cluster
from tests.support.time_limits import until, until_async, within_s
from tests.support.tools import require

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

ALL = Selection(health=Health.ALL)
ORDER = "URI=spiffe://cluster.local/ns/default/sa/order"
EXTERNAL_IP = "203.0.113.9"
"""An address reserved for documentation. The tests assign it inside their own namespace."""
CURL = ("curl", "--silent", "--show-error", "--fail")
GREETING = """
import os, socketserver
class Greeting(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"welcome\\n")
        self.wfile.write(self.rfile.readline().upper())
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("", int(os.environ["PORT"])), Greeting).serve_forever()
"""
"""A server that sends its greeting first, as databases do."""
TALK = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=10) as made:
    lines = made.makefile("rwb", 0)
    print(lines.readline().decode().strip())
    lines.write(b"hello\\n")
    print(lines.readline().decode().strip())
"""
CONNECT = """
import socket, sys
socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=10)
"""
DNS_QUERY = """
import dns.message, dns.query, sys
print(dns.query.udp(dns.message.make_query("payment", "A"), sys.argv[1], timeout=10))
"""
SEND = """
import socket, sys
with socket.socket(type=socket.SOCK_DGRAM) as made:
    made.connect((sys.argv[1], 9))
    made.send(b"hello")
    made.settimeout(5)
    made.recv(1)
"""
UNNAMED = """
import select, socket
held = []
for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
    for port in (9090, 9091):
        held.append(socket.socket(socket.AF_INET6, kind))
        held[-1].bind(("::", port))
        if kind == socket.SOCK_STREAM:
            held[-1].listen()
print(flush=True)
while True:
    for each in select.select(held[2:], [], [])[0]:
        each.sendto(*each.recvfrom(1))
"""
"""A server on TCP and UDP ports that no --port declares, on both IPv4 and IPv6."""
OPEN_PORTS = """
import socket, sys
for name, kind in (("tcp", socket.SOCK_STREAM), ("udp", socket.SOCK_DGRAM)):
    for port in (9090, 9091, 9100):
        with socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, kind) as made:
            made.settimeout(30)
            try:
                made.connect((sys.argv[1], port))
                if name == "udp":
                    made.send(b"x")
                    made.recv(1)
                print(f"{port}/{name}")
            except ConnectionRefusedError:
                pass
"""


RELAY = """
import asyncio, sys
async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()
async def relay(reader, writer):
    responses, requests = await asyncio.open_unix_connection(sys.argv[1])
    await asyncio.gather(copy(reader, requests), copy(responses, writer))
async def main():
    await (await asyncio.start_server(relay, "0.0.0.0", 2379)).serve_forever()
asyncio.run(main())
"""
CLOSED = """
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: default}
spec:
  outboundTrafficPolicy: {mode: REGISTRY_ONLY}
"""
NAMED = """
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: api}}
spec:
  hosts: [api.example.com]
  addresses: [203.0.113.77]
  ports: [{{number: {port}, name: http, protocol: HTTP}}]
  resolution: STATIC
  endpoints: [{{address: {}}}]
"""
RANGE = """
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: range}}
spec:
  hosts: [unused.example.com]
  addresses: [203.0.113.0/24]
  ports: [{{number: {port}, name: tcp, protocol: TCP}}]
"""


def require_networks() -> None:
    """Skips the test if network namespaces cannot be created."""
    for tool in ("ip", "nft", "unshare", "nsenter", "curl"):
        require(tool)
    result = subprocess.run(["unshare", "-n", "-m", "true"], capture_output=True, text=True)
    if result.returncode:
        pytest.skip(f"cannot create a network namespace: {result.stderr.strip()}")


def pid_of(agent: Agent) -> int:
    """Returns the PID of an agent's application."""
    return int(re.findall(r"started python\S*  pid=(\d+)", agent.log())[-1])


def network_of(pid: int | str) -> str:
    """Returns the identifier of a process's network namespace."""
    return os.readlink(f"/proc/{pid}/ns/net")


def run_in_namespace(agent: Agent, *command: str) -> subprocess.CompletedProcess[str]:
    """Runs a command in the namespaces of an agent's application."""
    where = ["nsenter", f"--target={pid_of(agent)}", "--net", "--mount", "--wd=."]
    return subprocess.run([*where, *command], capture_output=True, text=True, timeout=60)


class AgentAt(Agent):
    """An agent that runs in another network namespace."""

    def __init__(
        self, where: tuple[str, ...], directory: Path, *words: str, **variables: str
    ) -> None:
        """`where` is the command prefix that enters the namespace."""
        self.before, self.variables = where, variables
        super().__init__(directory, *words)


def with_socket(cluster: Cluster, directory: Path) -> str:
    """Adds a Unix socket listener, which other network namespaces can reach, to a cluster that has
    not started. Returns its URL."""
    (server,) = cluster.servers
    path = f"unix://{directory}/kv.sock"
    server.extra += (f"--listen-client-urls=http://{server.endpoint},{path}",)
    return path


FAR: Final = (
    *("unshare", "--net", "sh", "-c"),
    f'ip link set lo up; ip address add {EXTERNAL_IP}/32 dev lo; echo; exec "$@"',
    "sh",
)
"""Runs a command in a new network namespace, after printing a line."""


class TransparentSetup:
    """A cluster and `order`, which calls `payment` and `greeting`. Those two use the same port."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory = directory
        self.cluster = cluster
        self.client = Client(cluster.endpoints)
        self.agents: list[Agent] = []
        self.neighbor = EchoBackend("neighbor")

    def begin(self) -> None:
        self.port, own, other = free_ports(3)
        self.payment = self.start("payment", f"--port={self.port}")
        args = (f"--port=tcp={self.port}", f"--sidecar-port=tcp={other}")
        self.greeting = self.start("greeting", *args, code=GREETING)
        self.order = self.start(
            "order", f"--port={own}", f"--host-ports={self.neighbor.server_port}"
        )
        for name in ("payment", "greeting", "order"):
            self.await_up(name)

    def start(self, service: str, *flags: str, code: str = CALLING_SERVICE) -> Agent:
        args = (f"--service={service}", *flags, "--mesh", "--transparent", "--run-as=root")
        directory = self.directory / f"{service}-{len(self.agents)}"
        command = (sys.executable, "-S", "-c", code, service)
        agent = Agent(directory, self.cluster.endpoints, *args, "--", *command)
        self.agents.append(agent)
        return agent

    def await_up(self, service: str) -> None:
        def is_up() -> bool:
            for each in self.agents:
                assert each.process.poll() is None, each.log()
            found = self.client.registry.get_instances(service, selection=ALL)
            return [each.status for each in found] == [Status.UP]

        until(is_up, f"{service} is UP", timeout_s=30.0)

    def run_in_order_namespace(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in the namespaces of `order`."""
        return run_in_namespace(self.order, *command)

    def fetch(self, url: str) -> str:
        """Fetches a URL with curl in the namespaces of `order`, and returns the body."""
        done = self.run_in_order_namespace(*CURL, url)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def stop(self) -> None:
        stop_all(self.agents)
        self.neighbor.stop()
        self.client.close()


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TransparentSetup]:
    require_networks()
    directory = tmp_path_factory.mktemp("transparent")
    with cluster_with_ca(directory) as cluster:
        found = TransparentSetup(directory, cluster)
        try:
            found.begin()
            yield found
        finally:
            found.stop()


@pytest.mark.nightly
def test_clients_in_any_language_use_short_service_names(
    env: TransparentSetup, tmp_path: Path
) -> None:
    commands = programs(tmp_path)
    assert len(commands) >= 3
    for name, command in commands.items():
        done = env.run_in_order_namespace(*command, f"http://payment:{env.port}/caller")
        assert ORDER in done.stdout, (name, done.stdout, done.stderr)


def test_service_names_resolve(env: TransparentSetup) -> None:
    for host in ("payment.default", "payment.default.svc", "payment.default.svc.cluster.local"):
        assert env.fetch(f"http://{host}:{env.port}/") == "payment"
    assert env.fetch("http://payment/") == "payment"
    for host in ("missing", "missing.default.svc.cluster.local"):
        done = env.run_in_order_namespace("getent", "hosts", host)
        assert (done.returncode, done.stdout) == (2, ""), "an unknown name must not resolve"


def test_dns_queries_to_any_server_are_intercepted(env: TransparentSetup) -> None:
    """The query cannot leave the application's network namespace."""
    done = env.run_in_order_namespace(sys.executable, "-c", DNS_QUERY, "192.0.2.53")
    assert "240.240." in done.stdout, done.stderr


def test_server_first_and_http_services_can_share_a_port(env: TransparentSetup) -> None:
    done = env.run_in_order_namespace(sys.executable, "-S", "-c", TALK, "greeting", str(env.port))
    assert done.stdout.split() == ["welcome", "HELLO"], done.stderr
    assert env.fetch(f"http://payment:{env.port}/") == "payment"


def test_a_listed_port_of_the_host_is_reachable(env: TransparentSetup) -> None:
    body = json.loads(env.fetch(f"http://127.0.0.1:{env.neighbor.server_port}/a"))
    assert body["program"] == "neighbor"


def test_udp_that_cannot_be_redirected_fails_immediately(env: TransparentSetup) -> None:
    outside = env.run_in_order_namespace(sys.executable, "-S", "-c", SEND, "192.0.2.1")
    assert "PermissionError" in outside.stderr
    loopback = env.run_in_order_namespace(sys.executable, "-S", "-c", SEND, "127.0.0.1")
    assert "ConnectionRefusedError" in loopback.stderr


def test_inbound_traffic_must_pass_through_sidecar(env: TransparentSetup) -> None:
    address = ("127.0.0.1", env.port)
    assert http_request(address).text == "payment", "the application's own port must work"
    document = "/kvstore/mesh/peerauthentication/default/payment"
    env.client.put(document, json.dumps(STRICT))

    def is_refused() -> bool:
        try:
            http_request(address)
        except OSError, HTTPException:
            return True
        return False

    try:
        until(is_refused, "plaintext is rejected")
        assert ORDER in env.fetch(f"http://payment:{env.port}/caller")
    finally:
        env.client.delete(document)


def test_outbound_routes_are_restored_after_envoy_restart(env: TransparentSetup) -> None:
    assert env.fetch("http://payment/") == "payment"
    pids = re.findall(r"started envoy  pid=(\d+)", env.order.log())
    os.kill(int(pids[-1]), signal.SIGKILL)
    until(lambda: env.order.log().count("envoy is ready\n") > 2 * len(pids), "Envoy is restarted")
    assert env.fetch("http://payment/") == "payment"


def test_killed_agent_leaves_nothing_behind(env: TransparentSetup) -> None:
    rules = subprocess.run(["nft", "list", "ruleset"], capture_output=True, check=True).stdout
    names = Path("/etc/resolv.conf").read_bytes()
    (port,) = free_ports(1)
    agent = env.start("short", f"--port={port}")
    env.await_up("short")
    pid = pid_of(agent)
    network = network_of(pid)
    assert network != network_of("self")
    agent.process.kill()
    agent.process.wait()

    def users() -> list[str]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            try:
                if network_of(process.name) == network:
                    found.append(process.name)
            except OSError:
                continue
        return found

    until(lambda: not is_alive(pid) and not users(), "no process remains in the namespace")
    assert subprocess.run(["nft", "list", "ruleset"], capture_output=True).stdout == rules
    assert Path("/etc/resolv.conf").read_bytes() == names

    def is_free() -> bool:
        with socket.socket() as free:
            free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # connections may linger
            try:
                free.bind(("127.0.0.1", port))
            except OSError:
                return False
            return True

    until(is_free, "its Envoy in the host namespace has exited")


def test_registry_only_blocks_egress(tmp_path: Path) -> None:
    require_networks()
    cluster = cluster_with_ca(tmp_path)
    path = with_socket(cluster, tmp_path)
    with cluster, Client(cluster.endpoints) as client:
        (port,) = free_ports(1)
        args = ("--service=order", f"--port={port}", "--address=127.0.0.1", "--mesh")
        args += ("--run-as=root", f"--host-ports={port + 1}")
        command = (sys.executable, "-S", "-c", CALLING_SERVICE, "order")
        serve = [*FAR, sys.executable, "-S", "-c", CALLING_SERVICE, "outside", "0.0.0.0"]
        with contextlib.ExitStack() as stack:
            variables = {**os.environ, "PORT": str(port + 1)}
            outside = subprocess.Popen(serve, env=variables, stdout=subprocess.PIPE)
            stack.enter_context(outside)
            stack.callback(outside.kill)
            assert outside.stdout and outside.stdout.readline()
            where = ("nsenter", f"--target={outside.pid}", "--net")
            agent = AgentAt(where, tmp_path / "order", path, *args, "--transparent", "--", *command)
            stack.callback(agent.stop)
            until(lambda: "is UP" in agent.log(), "order is UP", timeout_s=30.0)

            def fetch(host: str) -> str:
                return run_in_namespace(agent, *CURL, f"http://{host}:{port + 1}/").stdout.strip()

            until(lambda: fetch(EXTERNAL_IP) == "outside", "egress is allowed")
            client.call(mesh.apply({"closed.yaml": CLOSED}))
            until(lambda: not fetch(EXTERNAL_IP), "egress is blocked")
            assert fetch("127.0.0.1") == "outside", "the host must stay reachable"
            client.call(mesh.apply({"range.yaml": RANGE.format(port=port + 1)}))
            until(
                lambda: fetch(EXTERNAL_IP) == "outside", "a ServiceEntry allows the address range"
            )
            assert fetch("127.0.0.1") == "outside", "the host must stay reachable on that port"
            client.call(mesh.delete([mesh.Name("se", "range")]))
            until(lambda: not fetch(EXTERNAL_IP), "egress is blocked")
            client.call(mesh.apply({"named.yaml": NAMED.format(EXTERNAL_IP, port=port + 1)}))
            until(
                lambda: fetch("api.example.com") == "outside", "a ServiceEntry allows the host name"
            )
            until(
                lambda: fetch("203.0.113.77") == "outside", "the virtual IP routes to the endpoints"
            )


def check_unnamed_ports(container: tuple[str, ...], client: tuple[str, ...]) -> None:
    """Checks that other hosts reach only the excluded ports and the agent's metrics."""

    def open_ports(where: tuple[str, ...], ip: str) -> list[str]:
        command = [*where, sys.executable, "-S", "-c", OPEN_PORTS, ip]
        return subprocess.check_output(command, text=True).split()

    serve = [*container, sys.executable, "-S", "-c", UNNAMED]
    with subprocess.Popen(serve, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout and server.stdout.readline()
            assert open_ports(client, "10.77.0.1") == ["9091/tcp", "9100/tcp", "9090/udp"]
            assert open_ports(client, "fd77::1") == ["9091/tcp", "9090/udp"]
            assert open_ports(container, "::1") == ["9090/tcp", "9091/tcp", "9090/udp", "9091/udp"]
        finally:
            server.kill()


def connected_containers(stack: contextlib.ExitStack, *names: str) -> dict[str, tuple[str, ...]]:
    """Simulates two containers, 10.77.0.1 and 10.77.0.2, with network namespaces that a veth pair
    connects. Returns the command prefix that enters each."""
    namespaces: dict[str, tuple[str, ...]] = {}
    for name in names:
        container = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec sleep 600"])
        stack.enter_context(container)
        stack.callback(container.kill)
        until(lambda pid=container.pid: network_of(pid) != network_of("self"))
        namespaces[name] = ("nsenter", f"--target={container.pid}", "--net")
    first, second = namespaces.values()
    cable = f"ip link add eth0 type veth peer name eth0 netns {first[1].rpartition('=')[2]}"
    subprocess.run([*second, *cable.split()], check=True)
    for number, where in enumerate(namespaces.values(), 1):
        address = f"10.77.0.{number}"
        up = f"ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0; "
        up += f"ip route add default dev eth0; ip address add fd77::{number}/64 dev eth0 nodad"
        subprocess.run([*where, "sh", "-c", up], check=True)
    return namespaces


def test_a_sidecar_container_recovers_from_a_crash(tmp_path: Path) -> None:
    """The rules of the crashed agent remain, and must not cut the next one off from the cluster."""
    require_networks()
    cluster = cluster_with_ca(tmp_path)
    path = with_socket(cluster, tmp_path).removeprefix("unix://")
    with cluster, contextlib.ExitStack() as stack:
        payment, registry = connected_containers(stack, "payment", "registry").values()
        for where, program in (
            (registry, (RELAY, path)),
            (payment, (CALLING_SERVICE, "payment", "0.0.0.0")),
        ):
            command = [*where, sys.executable, "-S", "-c", *program]
            started = stack.enter_context(subprocess.Popen(command, env={"PORT": "8080"}))
            stack.callback(started.kill)

        def fetch(where: tuple[str, ...], host: str) -> str:
            command = [*where, *CURL, f"http://{host}:8080/caller"]
            return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout

        for run in ("first", "second"):
            args = ("--service=payment", "--port=8080", "--mesh", "--transparent")
            agent = AgentAt(payment, tmp_path / run, "10.77.0.2:2379", *args)
            stack.callback(agent.close)
            until(lambda each=agent: "is UP" in each.log(), f"the {run} agent is UP", timeout_s=30)
            assert fetch(registry, "10.77.0.1").strip() == "anonymous"
            assert "sa/payment" in fetch(payment, "payment.default.svc")
            agent.close()
            until(lambda: not fetch(registry, "10.77.0.1"), "the application's port is closed")


def test_containers_that_share_their_network_with_a_sidecar(tmp_path: Path) -> None:
    require_networks()
    cluster = cluster_with_ca(tmp_path)
    path = with_socket(cluster, tmp_path)
    with cluster, contextlib.ExitStack() as stack:
        client = stack.enter_context(Client(cluster.endpoints))
        (port,) = free_ports(1)
        namespaces = connected_containers(stack, "payment", "order")
        for number, (name, where) in enumerate(namespaces.items(), 1):
            address = f"10.77.0.{number}"
            args = (f"--service={name}", f"--port={port}", f"--address={address}", "--mesh")
            args += ("--exclude-inbound-ports=9091,9090/udp", f"--metrics-listen={address}:9100")
            agent = AgentAt(where, tmp_path / name, path, *args, "--transparent")
            stack.callback(agent.stop)
            program = [*where, sys.executable, "-S", "-c", CALLING_SERVICE, name, "0.0.0.0"]
            started = subprocess.Popen(program, env={"PORT": str(port)})
            stack.enter_context(started)
            stack.callback(started.kill)
            until(lambda each=agent: "is UP" in each.log(), f"{name} is UP", timeout_s=30.0)

        def fetch(host: str) -> str:
            command = [*namespaces["order"], *CURL, f"http://{host}:{port}/caller"]
            return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout

        # Names resolve through queries to the servers in resolv.conf, which both containers share.
        assert ORDER in fetch("payment.default.svc")
        assert fetch("10.77.0.1").strip() == "anonymous"
        past = ("setpriv", f"--regid={GROUP}", "--clear-groups")
        for host, prefix in (("127.0.0.1", ()), ("10.77.0.1", past)):
            program = (sys.executable, "-S", "-c", CONNECT, host, str(LISTEN_PORT))
            command = [*namespaces["order"], *prefix, *program]
            done = subprocess.run(command, capture_output=True, text=True, timeout=60)
            assert "ConnectionRefusedError" in done.stderr, "Envoy would loop back to itself"
        check_unnamed_ports(namespaces["payment"], (*namespaces["order"], *past))
        client.put("/kvstore/mesh/peerauthentication/default/payment", json.dumps(STRICT))
        until(lambda: not fetch("10.77.0.1"), "the sidecar cannot be bypassed")
        assert ORDER in fetch("payment.default.svc")


def test_missing_capabilities_are_reported(env: TransparentSetup, tmp_path: Path) -> None:
    weak = ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin")
    (port,) = free_ports(1)
    args = ("--service=weak", f"--port={port}", "--address=127.0.0.1", "--mesh", "--transparent")
    agent = AgentAt(weak, tmp_path, env.cluster.endpoints, *args, "--run-as=root", "sleep", "600")
    assert agent.wait() == 125
    assert "root or the capabilities SYS_ADMIN and NET_ADMIN" in agent.log()
    assert "started sleep" not in agent.log()


HEALTH_SERVER = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
import grpc

class Health(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()

def check(request, context):
    return b"\\x08\\x01"  # SERVING

server = grpc.server(ThreadPoolExecutor(1))
handler = grpc.method_handlers_generic_handler(
    "grpc.health.v1.Health", {"Check": grpc.unary_unary_rpc_method_handler(check)}
)
server.add_generic_rpc_handlers((handler,))
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
HTTPServer(("127.0.0.1", int(sys.argv[2])), Health).serve_forever()
"""
"""A server with a gRPC health check on one port and an HTTP health check on another."""


@pytest.mark.parametrize("is_running", [False, True])
@in_real_time("starts processes")
async def test_health_checks_run_in_application_namespace(tmp_path: Path, is_running: bool) -> None:
    require_networks()
    port, admin, other = free_ports(3)
    config = ServiceConfig(service="a", ports={"main": port})
    probes = {
        "tcp": TcpProbe(),
        "grpc": GrpcProbe(),
        "http": HttpProbe(f"http://127.0.0.1:{admin}/"),
        "own command": CommandProbe(("grep", "-q", "127.0.0.53", "/etc/resolv.conf")),
        "neighbor": TcpProbe(f"127.0.0.1:{other}"),
    }

    async def found() -> dict[str, bool]:
        network = DedicatedNetwork(config, NamespaceConfig((), (port,)), tmp_path)
        await network.open()
        command = (
            *network.command_prefix,
            sys.executable,
            "-c",
            HEALTH_SERVER,
            str(port),
            str(admin),
        )
        program = await asyncio.create_subprocess_exec(*command) if is_running else None
        target = Target("127.0.0.1", port)

        async def ask(probe: Any) -> bool:
            finding = await network.probe(Check(probe, timeout_s=within_s(1)), target)
            return finding.verdict is ProbeVerdict.PASSING

        try:
            if is_running:
                await until_async(lambda: ask(probes["http"]), "the application is listening")
            return {name: await ask(each) for name, each in probes.items()}
        finally:
            if program:
                program.kill()
                await program.wait()
            await network.close()

    with socket.create_server(("127.0.0.1", other)):
        results = await found()
    assert results == dict.fromkeys(("tcp", "grpc", "http"), is_running) | {
        "own command": True,
        "neighbor": True,
    }
