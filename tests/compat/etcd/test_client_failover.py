"""Tests that clients configured with all three members fail over when their member is killed."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import dns.exception
import dns.resolver
import pytest

from kvstore.client import Client
from tests.support.mesh.web_backends import EchoBackend
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import leader_of, started
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(240),
]

NAME = "payment.default.svc.kv.local"


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[int]]]:
    """Yields a running cluster and the DNS port of each member."""
    cluster = make_cluster(tmp_path_factory.mktemp("members"), size=3)
    ports = free_ports(3)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra = (f"--listen-dns=127.0.0.1:{port}",)
    with cluster:
        yield cluster, ports


def test_etcdctl(members: tuple[Cluster, list[int]], tmp_path: Path) -> None:
    """A watch and a lock survive the loss of each member, and new commands find a live one."""
    cluster, _ = members
    etcdctl = [require("etcdctl"), f"--endpoints={cluster.endpoints}"]
    watching, locking = tmp_path / "watching", tmp_path / "locking"

    def puts(value: str) -> bool:
        command = [*etcdctl, "--command-timeout=10s", "put", "losing", value]
        return subprocess.run(command, capture_output=True).stdout == b"OK\n"

    with (
        started([*etcdctl, "watch", "losing"], watching, ETCDCTL_API="3"),
        started([*etcdctl, "lock", "losing-lock"], locking, ETCDCTL_API="3") as lock,
    ):
        until(lambda: puts("0") and "\n0\n" in watching.read_text(), "the watch is established")
        until(locking.read_text, "etcdctl holds the lock")
        for number, server in enumerate(cluster.servers, 1):
            server.kill()
            until(lambda value=f"{number}": puts(value), "another member accepts the write")
            server.start()
            until(lambda line=f"\n{number}\n": line in watching.read_text(), "the watch resumes")
        assert lock.poll() is None, locking.read_text()
        with Client(cluster.endpoints) as client:
            assert client.get(locking.read_text().split()[0]) is not None


def test_a_stub_resolver(members: tuple[Cluster, list[int]]) -> None:
    cluster, ports = members
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers = [dns.nameserver.Do53Nameserver("127.0.0.1", port) for port in ports]
    resolver.timeout = 1

    def resolves() -> bool:
        try:
            return [each.address for each in resolver.resolve(NAME)] == ["10.0.1.6"]
        except dns.exception.DNSException:
            return False

    with (
        Client(cluster.endpoints) as client,
        client.registry.register("payment", id="one", address="10.0.1.6", port=8080),
    ):
        until(resolves, "the name resolves")
        cluster.servers[0].kill()  # the resolver's first name server
        until(resolves, "the resolver fails over")
        cluster.servers[0].start()


HAPROXY = """\
defaults
    mode http
    timeout connect 1s
    timeout client 10s
    timeout server 10s

resolvers members
{nameservers}
    accepted_payload_size 4096
    timeout resolve 200ms
    timeout retry 200ms
    hold valid 200ms

listen payment
    bind 127.0.0.1:{port}
    default-server resolvers members resolve-opts allow-dup-ip init-addr none
    server-template payment 40 _http._tcp.{name}
"""


def test_haproxy_by_dns(members: tuple[Cluster, list[int]], tmp_path: Path) -> None:
    """HAProxy queries all members in parallel and uses the first response.

    The instances share one IP address.
    """
    cluster, ports = members
    (port,) = free_ports(1)
    settings = tmp_path / "haproxy.cfg"
    lines = [f"    nameserver m{each} 127.0.0.1:{each}" for each in ports]
    settings.write_text(HAPROXY.format(nameservers="\n".join(lines), port=port, name=NAME))

    def responding_instances() -> set[str]:
        found = set()
        for _ in range(8):
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=5) as response:
                    found.add(json.load(response)["program"])
            except OSError:
                return set()
        return found

    with ExitStack() as stack:
        client = stack.enter_context(Client(cluster.endpoints))

        def register(name: str) -> None:
            program = EchoBackend(name)
            stack.callback(program.stop)
            where = {"address": "127.0.0.1", "ports": {"http": program.server_port}}
            stack.enter_context(client.registry.register("payment", id=name, **where))

        register("first")
        stack.enter_context(started([require("haproxy"), "-f", str(settings)], tmp_path / "log"))
        until(lambda: responding_instances() == {"first"}, "haproxy discovers the instance")
        leader = leader_of(cluster)
        follower = next(each for each in cluster.servers if each is not leader)
        follower.kill()
        register("second")
        register("third")
        until(
            lambda: responding_instances() == {"first", "second", "third"},
            "haproxy discovers the new instances",
        )
        follower.start()
