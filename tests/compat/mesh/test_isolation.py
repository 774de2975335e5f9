"""Tests that a transparent workload cannot use other workloads' ports, keys or admin sockets.

The host is a network namespace that the tests create, so they can give it any address.
"""

from __future__ import annotations

import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.agent.accounts import find_account
from kvstore.agent.confinement import run_as_prefix
from tests.compat.mesh.test_sidecars import cluster_with_ca
from tests.compat.mesh.test_transparent import AgentAt, network_of, require_networks, with_socket
from tests.support.agents import Agent, is_alive
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

GUEST = "64001:64001"
APPLICATION, SIDECAR, DATABASE, CACHE = 8081, 18081, 5432, 6379
"""`payment` owns the first two ports. The others belong to no mesh workload."""
NETWORK = """
ip link set lo up
ip link add eth0 type veth peer name bridge0
ip link set eth0 up
ip link set bridge0 up
ip address add 10.78.0.1/24 dev eth0
ip address add 10.78.0.2/24 dev eth0
ip address add 172.30.0.1/16 dev bridge0
ip address add fd78::1/64 dev eth0 nodad
ip route add local 10.79.0.0/24 dev lo
ip route add default dev eth0
ip -6 route add default dev eth0
"""
ADDRESSES = (
    *("127.0.0.1", "127.0.0.2", "127.255.0.9", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1"),
    *("10.78.0.1", "10.78.0.2", "172.30.0.1", "10.79.0.7", "fd78::1", "::ffff:10.78.0.2"),
)
SERVE = """
import http.server, socket, sys, threading
class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6
    def server_bind(self):
        self.socket.bind(self.server_address)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()
    def log_message(self, *_):
        pass
for port in sys.argv[1:]:
    threading.Thread(target=Server(("::", int(port)), Handler).serve_forever, args=[None]).start()
print(flush=True)
"""
REQUEST = """
import json, socket, sys
def outcome(host, port):
    try:
        with socket.create_connection((host, port), timeout=30) as connection:
            connection.sendall(b"GET / HTTP/1.1\\r\\nhost: payment\\r\\n\\r\\n")
            return connection.recv(12)[9:].decode() or "closed"
    except OSError as error:
        return type(error).__name__
print(json.dumps([outcome(*each) for each in json.loads(sys.argv[1])]))
"""
REFUSED = "ConnectionRefusedError"


@dataclass
class Host:
    """A host on which `guest` was started before `payment`."""

    pid: int
    directory: Path
    endpoint: str
    cleanup: contextlib.ExitStack

    def spawn(self) -> None:
        listed = f"--host-ports={APPLICATION},{SIDECAR},{DATABASE}"
        self.guest = self.start("guest", "--port=80", "--transparent", f"--run-as={GUEST}", listed)
        self.payment = self.start(
            "payment", f"--port={APPLICATION}", f"--upstreams=payment:{APPLICATION}"
        )

    def start(self, service: str, *flags: str) -> Agent:
        """Starts an agent whose application only sleeps."""
        flags += (f"--service={service}", "--address=127.0.0.1", "--mesh", "--check=cmd:true")
        agent = AgentAt(
            *(inside(self.pid), self.directory / service, self.endpoint, *flags, "sleep", "600"),
            RUNTIME_DIRECTORY=str(self.directory),
        )
        self.cleanup.callback(agent.close)

        def is_up() -> bool:
            assert agent.process.poll() is None, agent.log()
            return "is UP" in agent.log() and status_of(application(agent))["Name"] == "sleep"

        until(is_up, f"{service} is UP", timeout_s=30.0)
        return agent


def inside(pid: int) -> tuple[str, ...]:
    return ("nsenter", f"--target={pid}", "--net")


def application(agent: Agent) -> int:
    return int(re.findall(r"started sleep  pid=(\d+)", agent.log())[-1])


def status_of(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, _, value in (each.partition(":") for each in lines)}


def outcomes(pid: int, *targets: tuple[str, int]) -> dict[tuple[str, int], str]:
    """Sends requests from the network of a process. Returns each HTTP status or error."""
    command = [*inside(pid), sys.executable, "-S", "-c", REQUEST, json.dumps(targets)]
    return dict(zip(targets, json.loads(subprocess.check_output(command)), strict=True))


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    require_networks()
    directory = tmp_path_factory.mktemp("isolation")
    cluster = cluster_with_ca(directory)
    endpoint = with_socket(cluster, directory)
    with cluster, contextlib.ExitStack() as cleanup:
        serve = (sys.executable, "-S", "-c", SERVE, *map(str, (APPLICATION, DATABASE, CACHE)))
        command = ("unshare", "--net", "sh", "-ec", f'{NETWORK}exec "$@"', "sh", *serve)
        server = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        cleanup.callback(server.kill)
        assert server.stdout and server.stdout.readline()
        assert network_of(server.pid) != network_of("self")
        found = Host(server.pid, directory, endpoint, cleanup)
        found.spawn()
        yield found


def test_other_workloads_application_port_is_blocked_on_every_address(host: Host) -> None:
    private = [(each, APPLICATION) for each in ADDRESSES]
    assert outcomes(host.pid, *private) == dict.fromkeys(private, "204")
    assert outcomes(application(host.guest), *private) == dict.fromkeys(private, REFUSED)
    assert "did not confirm" not in host.payment.log()


def test_claims_outlive_the_agent_in_envoy_and_the_application(host: Host) -> None:
    table = Path(f"/proc/{host.pid}/net/unix").read_text()
    (inode,) = re.findall(rf"(\d+) @kvstore-private/{APPLICATION}/", table)
    envoy = re.findall(r"started envoy  pid=(\d+)", host.payment.log())[-1]
    for pid in (envoy, application(host.payment)):
        held = subprocess.run(["ls", "-l", f"/proc/{pid}/fd"], capture_output=True, text=True)
        assert f"socket:[{inode}]" in held.stdout


def test_other_workloads_identity_cannot_be_used(host: Host) -> None:
    variables = Path(f"/proc/{application(host.payment)}/environ").read_text()
    ((ip, port),) = re.findall(r"PAYMENT_ADDRESS=([0-9.]+):(\d+)", variables)
    (proxy,) = re.findall(r"http_proxy=http://127.0.0.1:(\d+)", variables)
    by_dns = ip.rpartition(".")[0] + ".1"
    private = [(ip, int(port)), (by_dns, int(port)), ("127.0.0.1", int(proxy))]
    expected = dict.fromkeys(private, "204")
    until(lambda: outcomes(host.pid, *private) == expected, "payment calls itself")
    assert outcomes(application(host.guest), *private) == dict.fromkeys(private, REFUSED)


def test_listed_ports_of_the_host_are_reachable(host: Host) -> None:
    public = [("127.0.0.1", SIDECAR), *((each, DATABASE) for each in ADDRESSES)]
    assert outcomes(application(host.guest), *public) == dict.fromkeys(public, "204")


def test_an_address_that_the_host_gets_later_is_blocked(host: Host) -> None:
    subprocess.check_call([*inside(host.pid), "ip", "address", "add", "10.80.0.1", "dev", "eth0"])
    expected = {("10.80.0.1", APPLICATION): REFUSED, ("10.80.0.1", DATABASE): "204"}
    until(
        lambda: outcomes(application(host.guest), *expected) == expected, "the address is blocked"
    )


def test_unlisted_ports_of_the_host_are_blocked(host: Host) -> None:
    unlisted = [(each, CACHE) for each in ADDRESSES]
    assert outcomes(host.pid, *unlisted) == dict.fromkeys(unlisted, "204")
    assert outcomes(application(host.guest), *unlisted) == dict.fromkeys(unlisted, REFUSED)


def test_no_port_of_the_host_is_reachable_by_default(host: Host) -> None:
    late = host.start("late", "--port=8082", "--transparent", f"--run-as={GUEST}")
    targets = [(ip, port) for ip in ADDRESSES for port in (DATABASE, CACHE, APPLICATION)]
    assert outcomes(application(late), *targets) == dict.fromkeys(targets, REFUSED)


def test_the_application_has_no_privileges(host: Host) -> None:
    status = status_of(application(host.guest))
    assert status["Uid"].split() == status["Gid"].split() == ["64001"] * 4
    assert (status["Groups"], status["NoNewPrivs"]) == ("", "1")
    assert [int(status[each], 16) for each in ("CapPrm", "CapEff", "CapAmb")] == [0, 0, 0]
    assert not int(status["SigIgn"], 16) >> (signal.SIGPIPE - 1) & 1
    setting = "/proc/sys/net/ipv4/ip_unprivileged_port_start"
    lowest = subprocess.check_output([*inside(application(host.guest)), "cat", setting])
    assert int(lowest) == 0, "the application must be able to bind port 80"


def test_the_application_cannot_open_keys_or_admin_sockets(host: Host) -> None:
    require("curl")
    guest = run_as_prefix(find_account(GUEST))
    folders = [*host.directory.glob("kvstore-guest-*"), *host.directory.glob("kvstore-payment-*")]
    assert len(folders) == 2
    for folder in folders:
        # Relative paths bypass pytest's directories, which are also private.
        admin = (
            "curl",
            "-s",
            "--noproxy",
            "*",
            "--unix-socket",
            "admin.sock",
            "http://envoy/ready",
        )
        for command in (("cat", "identity/default.json"), admin):
            assert subprocess.run(command, cwd=folder, capture_output=True).stdout
            denied = subprocess.run((*guest, *command), cwd=folder, capture_output=True)
            assert (denied.returncode in (1, 7), denied.stdout) == (True, b""), denied


def test_no_resource_can_name_the_key_of_a_workload(host: Host) -> None:
    """A DestinationRule's `privateKey` may be any PEM file that a sidecar's Envoy can read."""
    files = [each for each in host.directory.glob("kvstore-*/**/*") if each.is_file()]
    keys = [each for each in files if b"PRIVATE KEY-----" in each.read_bytes()]
    assert {each.name for each in keys} == {"default.json"}
    assert not any(b"PRIVATE KEY-----\n" in each.read_bytes() for each in keys)


def test_killed_agents_leave_no_key_and_no_application(host: Host) -> None:
    """Must run last, because it kills the agents."""
    guest = application(host.guest)
    host.payment.close()
    until(lambda: not any(host.directory.glob("kvstore-payment-*")), "its key is removed")
    target = ("127.0.0.1", APPLICATION)
    until(lambda: outcomes(guest, target)[target] == "204", "the claim has expired")
    host.guest.close()
    until(lambda: not is_alive(guest), "an application of another user stops with its agent")
    until(lambda: not any(host.directory.glob("kvstore-guest-*")), "its key is removed")
