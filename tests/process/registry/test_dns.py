"""The DNS front end of real servers: flags, port conflicts, latency and loss of quorum."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import dns.rcode
import pytest

from kvstore.client import Client
from kvstore.client.registry import Instance
from kvstore.pb import auth_pb2, rpc_pb2
from tests.support.agents import Agent
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, make_cluster
from tests.support.sizes import sized
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

NAME = "payment.default.svc.kv.local"
KEY = "/kvstore/services/default/payment/"


def dns_cluster(directory: Path, size: int = 1) -> tuple[Cluster, list[int]]:
    """Returns a cluster whose members serve DNS, and their DNS ports."""
    cluster = make_cluster(directory, size=size)
    ports = free_ports(size)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra = (f"--listen-dns=127.0.0.1:{port}", "--dns-ttl=7s")
    return cluster, ports


def value(address: str, status: str = "UP") -> str:
    return json.dumps({"address": address, "port": 8080, "status": status})


def query(port: int, name: str = NAME, kind: str = "A") -> dns.message.Message:
    message = dns.message.make_query(name, kind)
    return dns.query.udp(message, "127.0.0.1", timeout=within_s(5), port=port)


def addresses(port: int) -> set[str]:
    return {each.address for found in query(port).answer for each in found}


def seconds_until_served(port: int, expected: set[str], timeout_s: float = 10.0) -> float:
    began = time.monotonic()
    until(lambda: addresses(port) == expected, f"DNS returns {expected}", timeout_s)
    return time.monotonic() - began


def test_instances_written_through_the_etcd_api_are_served_and_counted(tmp_path: Path) -> None:
    cluster, (port,) = dns_cluster(tmp_path)
    with cluster, Rpc(cluster.servers[0].endpoint) as rpc:
        assert query(port).rcode() == dns.rcode.NXDOMAIN
        rpc.put(KEY + "one", value("10.0.0.1"))
        assert addresses(port) == {"10.0.0.1"}, "visible immediately"
        assert query(port).answer[0].ttl == 7
        rpc.put(KEY + "one", value("10.0.0.1", "DRAINING"))
        assert addresses(port) == set()
        with urllib.request.urlopen(f"{cluster.servers[0].http}/metrics") as answer:
            text = answer.read().decode()
        assert 'kvstore_dns_queries_total{type="A"} 4' in text
        assert 'kvstore_dns_answers_total{rcode="NXDOMAIN"} 2' in text
        assert "kvstore_dns_latency_seconds_count 4" in text
        assert cluster.servers[0].stop() == 0
        with pytest.raises((OSError, dns.exception.DNSException)):
            dns.query.udp(dns.message.make_query(NAME, "A"), "127.0.0.1", timeout=0.2, port=port)


def test_deregistration_reports_dns_clients_only_for_queried_services(tmp_path: Path) -> None:
    cluster, (port,) = dns_cluster(tmp_path)
    with cluster, Client(cluster.endpoints) as client:
        for service in ("payment", "cart"):
            instance = Instance(service=service, id="one", address="10.0.0.1", ports={"main": 80})
            client.registry.register_instance(instance)
        assert addresses(port) == {"10.0.0.1"}
        summaries = [
            client.registry.deregister(service, "one", wait=2).acknowledged
            for service in ("payment", "cart")
        ]
    assert [each and dict(each.cannot_acknowledge) for each in summaries] == [{"dns": 1}, {}]


def test_dns_user_permissions_apply_when_authentication_is_enabled(tmp_path: Path) -> None:
    cluster, (port,) = dns_cluster(tmp_path)
    server = cluster.servers[0]
    server.extra = (*server.extra, "--dns-user=dns")

    def codes() -> list[str]:
        names = (NAME, "vault.default.svc.kv.local")
        return [dns.rcode.to_text(query(port, name).rcode()) for name in names]

    with cluster:
        with Rpc(server.endpoint) as rpc:
            rpc.put(KEY + "one", value("10.0.0.1"))
            rpc.put(KEY.replace("payment", "vault") + "one", value("10.0.0.2"))

            def auth(method: str, **fields: Any) -> None:
                name = method if method.startswith("Auth") else f"Auth{method}"
                request = getattr(rpc_pb2, f"{name}Request")(**fields)
                stub = rpc.channel.unary_unary(f"/etcdserverpb.Auth/{method}")
                stub(request.SerializeToString(), timeout=5)

            options = auth_pb2.UserAddOptions(no_password=True)
            for user in ("root", "dns"):
                auth("UserAdd", name=user, options=options)
                auth("RoleAdd", name=user)
                auth("UserGrantRole", user=user, role=user)
            key = KEY.encode()
            perm = auth_pb2.Permission(permType="READ", key=key, range_end=key[:-1] + b"0")
            auth("RoleGrantPermission", name="dns", perm=perm)
            assert codes() == ["NOERROR", "NOERROR"]
            auth("AuthEnable")
            assert codes() == ["NOERROR", "NXDOMAIN"], "takes effect immediately"
        assert server.stop() == 0
        server.start()
        assert codes() == ["NOERROR", "NXDOMAIN"]


def test_changes_reach_all_members_and_are_served_without_quorum(tmp_path: Path) -> None:
    cluster, ports = dns_cluster(tmp_path, size=3)
    with cluster, Rpc(cluster.servers[0].endpoint) as rpc:
        slowest = 0.0
        for number in range(5):
            rpc.put(KEY + "one", value(f"10.0.0.{number}"))
            slowest = max(
                slowest, *(seconds_until_served(port, {f"10.0.0.{number}"}) for port in ports)
            )
        assert slowest < within_s(2.0)
        for server in cluster.servers[1:]:
            server.kill()
        until(lambda: not rpc.status().leader, "the member has no leader")
        assert addresses(ports[0]) == {"10.0.0.4"}
        assert query(ports[0], "x.default.svc.kv.local").rcode() == dns.rcode.NXDOMAIN


ROUNDS = int(os.environ.get("KVSTORE_DNS_ROUNDS", "1"))


@sized("size", 2, 3)
def test_latency_from_sigterm_to_dns(tmp_path: Path, size: int) -> None:
    """Measures the time from an agent's SIGTERM until no member returns its instance.

    Run `KVSTORE_DNS_ROUNDS=100 pytest -s -m nightly` for a meaningful measurement.
    """
    cluster, ports = dns_cluster(tmp_path, size)
    took_s = []
    with cluster:
        for number in range(ROUNDS):
            flags = ("--service=payment", "--port=8080", "--address=10.0.0.1", "--drain=0s")
            agent = Agent(tmp_path / str(number), cluster.endpoints, *flags, "--", "sleep", "60")
            try:
                for port in ports:
                    seconds_until_served(port, {"10.0.0.1"}, timeout_s=30)
                agent.send(signal.SIGTERM)
                began = time.monotonic()
                for port in ports:
                    seconds_until_served(port, set())
                took_s.append(time.monotonic() - began)
                agent.wait()
            finally:
                agent.close()
    took_s.sort()
    print(f"{ROUNDS} rounds: median {1e3 * took_s[ROUNDS // 2]:.1f} ms, ", end="")
    print(f"p99 {1000.0 * took_s[int(0.99 * ROUNDS)]:.1f} ms, max {1000.0 * took_s[-1]:.1f} ms")
    assert took_s[ROUNDS // 2] < within_s(1.0), took_s


def test_registration_is_visible_in_dns_immediately(tmp_path: Path) -> None:
    cluster, (port,) = dns_cluster(tmp_path)
    with cluster, Client(cluster.endpoints) as client:
        with client.registry.register("payment", port=8080, address="10.0.0.1", ttl=9):
            assert addresses(port) == {"10.0.0.1"}
            assert query(port).answer[0].ttl == 3
            (found,) = query(port, "1.0.0.10.in-addr.arpa", "PTR").answer
            assert str(found[0]).endswith(f".{NAME}.")
        assert addresses(port) == set()


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_port_in_use_is_reported(tmp_path: Path, kind: socket.SocketKind) -> None:
    with socket.socket(socket.AF_INET, kind) as other:
        other.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            other.listen()
        port = other.getsockname()[1]
        server = make_cluster(tmp_path, extra=[f"--listen-dns=127.0.0.1:{port}"]).servers[0]
        server.start(wait=False)
        assert server.wait(20) == 1
        assert f"cannot listen on 127.0.0.1:{port}: the port is in use" in server.log()
        assert "another port in --listen-dns" in server.log()
        assert not server.data_dir.exists(), "detected before the data directory is created"


def test_restarted_member_serves_dns_from_its_store(tmp_path: Path) -> None:
    cluster, (port,) = dns_cluster(tmp_path)
    with cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            rpc.put(KEY + "one", value("10.0.0.1"))
        server.kill()
        server.start()
        assert addresses(port) == {"10.0.0.1"}
        assert query(port, "1.0.0.10.in-addr.arpa", "PTR").answer
        other = replace(server, extra=("--dns-zone=corp.example", *server.extra))
        server.stop()
        with Cluster([other]):
            assert query(port).rcode() == dns.rcode.REFUSED
            assert query(port, "payment.default.svc.corp.example").answer
