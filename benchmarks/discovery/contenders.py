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
from benchmarks.sides import Kind, Leader, Side, StoreError
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.traffic import metric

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
    leader: Callable[[], Leader]
    dns_port: int
    """A follower's DNS port."""
    http_port: int = 0
    """A follower's Consul API port, or 0 if it has no such API."""
    ports: Mapping[int, int] = field(default_factory=dict)
    """Every server's DNS port by its Consul API port. Empty if only one server can be queried."""
    parameters: str = "passing&stale"
    fresh: bool = True
    """Whether answers follow changes at once, rather than when a cache entry expires."""
    leader_port: int = 0
    """The leader's HTTP port, as of the last call to `find_leader`."""

    def find_leader(self) -> Leader:
        """Moves the writes to the leader, and the lookups away from it."""
        leader = self.leader()
        self.leader_port = leader.port
        if self.http_port == leader.port and self.ports:
            self.http_port = next(port for port in self.ports if port != leader.port)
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
        self.catalog.load(self.find_leader().port)

    def wait_until_loaded(self) -> None:
        """Waits until DNS returns all instances of the last service. Raises StoreError."""
        last = self.catalog.services - 1
        eventually(
            lambda: set(self.over_dns(last)) == self.catalog.addresses(last),
            f"{self.name} to serve the loaded services",
        )


def _leader(http_by_raft_port: Mapping[int, int], term_of: Callable[[int], int]) -> Leader:
    """Waits until all servers report one leader. `term_of` takes a Raft port."""

    def agreed() -> Leader | None:
        leaders = {call(port, "GET", "/v1/status/leader")[0] for port in http_by_raft_port.values()}
        if len(leaders) > 1 or "" in leaders:
            return None
        raft_port = int(leaders.pop().rpartition(":")[2])
        return Leader(http_by_raft_port[raft_port], term_of(raft_port))

    return eventually(agreed, "the servers to agree on a leader")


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
    except (InvalidRunError, StoreError) as error:
        if process.poll() is None:
            raise
        log_end = log_path.read_text(errors="replace")[-2000:]
        raise StoreError(f"{error}\n{command[0]} has exited:\n{log_end}") from None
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
        members = {server.peer_port: server for server in cluster.servers}
        leader = partial(
            _leader,
            {port: ports[server.name][0] for port, server in members.items()},
            lambda port: int(metric(members[port].http, "kvstore_raft_term")),
        )
        http, dns_port = ports[side.followers()[0].name]
        eventually(lambda: call(leader().port, "GET", "/v1/catalog/nodes"), "kvstore's Consul API")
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
        http = {own["server"]: own["http"] for own in ports}

        def term_of(port: int) -> int:
            agent, _ = call(http[port], "GET", "/v1/agent/self", token=token)
            return int(agent["Stats"]["raft"]["term"])

        leader = partial(_leader, http, term_of)
        elected = leader().port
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
        leader = side.find_leader().port
        (home / "Corefile").write_text(_COREFILE.format(port=port, etcd=leader))
        with _process([COREDNS.path(), "-conf", "Corefile"], home) as pid:
            pids = [pid, *pids_of(cluster)]
            catalog = EtcdCatalog(services)
            yield [Contender("coredns", catalog, pids, side.find_leader, port, fresh=False)]
