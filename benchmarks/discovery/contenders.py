"""Starts kvstore, Consul and CoreDNS on loopback."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rdatatype

from benchmarks.comparison.processes import InvalidRunError, Program, eventually
from benchmarks.comparison.session import pids_of
from benchmarks.discovery.catalog import Catalog, EtcdCatalog, call, name_of
from benchmarks.sides import Kind, Side
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster

__all__ = ("CONSUL", "COREDNS", "Contender", "consul", "coredns", "kvstore")

CONSUL = Program("consul", "KVSTORE_CONSUL", "install it from developer.hashicorp.com", "version")
COREDNS = Program("coredns", "KVSTORE_COREDNS", "install it from coredns.io", "-version")

_COREFILE = """\
consul:{port} {{
    bind 127.0.0.1
    cache 3600 {{
        success 65536
    }}
    etcd {{
        endpoint http://127.0.0.1:{etcd}
    }}
}}
"""


@dataclass(slots=True)
class Contender:
    """A running cluster and the way in which it is queried."""

    name: str
    catalog: Catalog
    pids: Sequence[int]
    leader_port: Callable[[], int]
    """Returns the current leader's HTTP port, because load can cause an election."""
    dns_port: int
    """A follower's DNS port."""
    http_port: int = 0
    """A follower's Consul API port, or 0 if it has no such API."""
    ports: Mapping[int, int] = field(default_factory=dict)
    """Every server's DNS port by its Consul API port. Empty if only one server can be queried."""
    parameters: str = "passing&stale"
    fresh: bool = True
    """Whether answers follow changes at once, rather than when a cache entry expires."""

    def find_leader(self) -> int:
        """Moves the lookups to a follower if their server has been elected."""
        leader = self.leader_port()
        if self.http_port == leader and self.ports:
            self.http_port = next(port for port in self.ports if port != leader)
            self.dns_port = self.ports[self.http_port]
        return leader

    def health_path(self, service: int) -> str:
        return f"/v1/health/service/{name_of(service)}?{self.parameters}"

    def over_http(self, service: int) -> list[str]:
        """Returns the addresses from a health lookup. Raises InvalidRunError."""
        entries, _ = call(self.http_port, "GET", self.health_path(service))
        return [entry["Service"]["Address"] for entry in entries]

    def over_dns(self, service: int, record_type: str = "A") -> list[str]:
        """Returns the addresses from an A or SRV lookup over UDP. Raises InvalidRunError."""
        name = f"{name_of(service)}.service.consul"
        query = dns.message.make_query(name, record_type, use_edns=0, payload=4096)
        try:
            response = dns.query.udp(query, "127.0.0.1", 5, self.dns_port, raise_on_truncation=True)
        except (OSError, dns.exception.DNSException) as error:
            raise InvalidRunError(f"{record_type} {name} failed: {error!r}") from None
        records = [record for rrset in response.answer for record in rrset]
        if record_type == "A":
            return [record.address for record in records]
        targets = {
            rrset.name: rrset[0].address
            for rrset in response.additional
            if rrset.rdtype == dns.rdatatype.A
        }
        return [targets.get(record.target, "no address") for record in records]

    def load(self) -> None:
        """Stores the catalog. Raises InvalidRunError."""
        self.catalog.load(self.leader_port())

    def wait_until_loaded(self) -> None:
        """Waits until DNS returns all instances of the last service. Raises InvalidRunError."""
        last = self.catalog.services - 1
        eventually(
            lambda: set(self.over_dns(last)) == self.catalog.addresses(last),
            f"{self.name} to serve the loaded services",
        )


def _leader_port(http_by_raft_port: Mapping[int, int]) -> int:
    """Waits until all servers report one leader, and returns its HTTP port."""

    def agreed() -> str | None:
        leaders = {call(port, "GET", "/v1/status/leader")[0] for port in http_by_raft_port.values()}
        return leaders.pop() if len(leaders) == 1 else None

    address = eventually(agreed, "the servers to agree on a leader")
    return http_by_raft_port[int(address.rpartition(":")[2])]


@contextlib.contextmanager
def _process(command: Sequence[str], directory: Path) -> Iterator[int]:
    """Runs a server until the block ends, and returns its process ID."""
    log_path = directory / "server.log"
    with log_path.open("wb") as log:
        process = subprocess.Popen(
            command, stdout=log, stderr=subprocess.STDOUT, cwd=directory,
            env={**os.environ, "CHECKPOINT_DISABLE": "1"},
        )  # fmt: skip
    try:
        yield process.pid
    except InvalidRunError as error:
        if process.poll() is None:
            raise
        log_end = log_path.read_text(errors="replace")[-2000:]
        raise InvalidRunError(f"{error}\n{command[0]} has exited:\n{log_end}") from None
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def kvstore(build: str, cluster: Cluster, services: int) -> Iterator[Sequence[Contender]]:
    """Runs three members with default settings."""
    ports = {server.name: free_ports(2) for server in cluster.servers}
    for server in cluster.servers:
        http, dns_port = ports[server.name]
        server.extra += (f"--listen-consul=127.0.0.1:{http}", f"--listen-dns=127.0.0.1:{dns_port}")
    with cluster:
        side = Side(Kind(build, ()), cluster)
        side.settle()
        side.disconnect()
        leader = partial(_leader_port, {it.peer_port: ports[it.name][0] for it in cluster.servers})
        http, dns_port = ports[side.followers()[0].name]
        eventually(lambda: call(leader(), "GET", "/v1/catalog/nodes"), "kvstore's Consul API")
        every = {each[0]: each[1] for each in ports.values()}
        yield [Contender(build, Catalog(services), side.pids(), leader, dns_port, http, every)]


@contextlib.contextmanager
def consul(directory: Path, services: int, token: str = "") -> Iterator[Sequence[Contender]]:
    """Runs three Consul servers with persistent Raft, and returns them without and with caching.

    The agent cache is a request parameter for HTTP, but a setting for DNS. The last server has it.
    With a management `token`, ACLs are enabled.
    """
    names = ("http", "dns", "server", "serf_lan")
    ports = [dict(zip(names, free_ports(4), strict=True)) for _ in range(3)]
    with contextlib.ExitStack() as stack:
        pids = []
        for number, own in enumerate(ports):
            home = directory / f"consul-{number}"
            home.mkdir()
            settings = {
                "server": True,
                "bootstrap_expect": 3,
                "node_name": home.name,
                "data_dir": str(home / "data"),
                "bind_addr": "127.0.0.1",
                "client_addr": "127.0.0.1",
                "ports": {**own, "serf_wan": -1, "grpc": -1},
                "retry_join": [f"127.0.0.1:{each['serf_lan']}" for each in ports],
                "retry_interval": "1s",
                "disable_update_check": True,
                "log_level": "warn",
                "connect": {"enabled": False},
                "performance": {"raft_multiplier": 1},
                "limits": {"http_max_conns_per_client": 2000},
                "dns_config": {
                    "allow_stale": True,
                    "use_cache": own is ports[-1],
                    "enable_additional_node_meta_txt": False,
                },
            }
            if token:
                tokens = {"master": token, "agent": token}
                settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
                settings["primary_datacenter"] = "dc1"
            (home / "consul.json").write_text(json.dumps(settings))
            command = [CONSUL.path(), "agent", "-config-file=consul.json"]
            pids.append(stack.enter_context(_process(command, home)))
        path = "/v1/health/service/consul?passing"
        eventually(
            lambda: all(len(call(own["http"], "GET", path, token=token)[0]) == 3 for own in ports),
            "three healthy Consul servers",
        )
        leader = partial(_leader_port, {own["server"]: own["http"] for own in ports})
        elected = leader()
        follower = next(own for own in ports if own["http"] != elected)
        catalog, cached = Catalog(services), ports[-1]
        yield (
            Contender(
                "consul", catalog, pids, leader, follower["dns"], follower["http"],
                {own["http"]: own["dns"] for own in ports},
            ),
            Contender(
                "consul-cached", catalog, pids, leader, cached["dns"], cached["http"],
                parameters="passing&stale&cached",
            ),
        )  # fmt: skip


@contextlib.contextmanager
def coredns(directory: Path, services: int, etcd: Kind) -> Iterator[Sequence[Contender]]:
    """Runs CoreDNS on three etcd members, with a cache that outlasts the benchmark."""
    home = directory / "coredns"
    (port,) = free_ports(1)
    with make_cluster(home, size=3, argv=etcd.argv) as cluster:
        side = Side(etcd, cluster)
        side.settle()
        side.disconnect()
        leader = side.leader.client_port
        (home / "Corefile").write_text(_COREFILE.format(port=port, etcd=leader))
        with _process([COREDNS.path(), "-conf", "Corefile"], home) as pid:
            pids = [pid, *pids_of(cluster)]
            # etcd forwards the writes after an election, and no row measures them.
            catalog = EtcdCatalog(services)
            yield [Contender("coredns", catalog, pids, lambda: leader, port, fresh=False)]
