"""Tests for name resolution and network rules of transparent interception."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode
import pytest

from kvstore.agent.accounts import find_account
from kvstore.agent.config import AgentConfig, ConfigError, MeshConfig, ServiceConfig, check_commands
from kvstore.agent.exits import StartError
from kvstore.client.errors import PermissionDeniedError, UnavailableError
from kvstore.client.registry.values import Instance
from kvstore.extensions.mesh.agent.sidecar.bootstrap import Outbound
from kvstore.extensions.mesh.agent.sidecar.upstreams import Upstream
from kvstore.extensions.mesh.agent.transparent import network_commands, shared_namespace
from kvstore.extensions.mesh.agent.transparent.hosts import Hosts, UnknownServiceError
from kvstore.extensions.mesh.agent.transparent.resolver import Resolver
from kvstore.extensions.mesh.agent.transparent.resolver_files import (
    name_servers,
    resolv_conf,
    switch_conf,
)
from kvstore.extensions.mesh.agent.transparent.rules import (
    NamespaceConfig,
    commands,
    rules,
    shared_rules,
)
from kvstore.pb import mesh_pb2
from tests.support.event_loops import on_loop, run_simulated

PAYMENT = Instance(service="payment", address="10.0.0.5", ports={"http": 8080, "tcp-admin": 9})
ENTRY = b"""{"apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
"metadata": {"name": "api", "namespace": "default"},
"spec": {"hosts": ["*.example.com"], "resolution": "DYNAMIC_DNS",
"ports": [{"number": 443, "name": "tls", "protocol": "TLS"}]}}"""


class FakeCluster:
    """A fake cluster client."""

    def __init__(self) -> None:
        self.registry = self
        self.instances = {"payment": [PAYMENT]}
        self.requested: list[str] = []
        self.is_unavailable = False

    async def get_instances(self, service: str, **_: Any) -> list[Instance]:
        self.requested.append(service)
        if self.is_unavailable:
            raise UnavailableError("unreachable")
        if service == "secret":
            raise PermissionDeniedError("permission denied")
        return self.instances.get(service, [])

    async def call(self, operation: Any) -> Any:
        if self.is_unavailable:
            raise UnavailableError("unreachable")
        name = mesh_pb2.DocumentName(kind="serviceentry", namespace="default", name="api")
        is_about_entries = operation.request.kind == "serviceentry"
        documents = [mesh_pb2.Document(name=name, value=ENTRY)] if is_about_entries else []
        return mesh_pb2.GetResponse(documents=documents)


def with_hosts(work: Callable[[Hosts, FakeCluster, list[Outbound]], Awaitable[None]]) -> None:
    async def run() -> None:
        announced: list[Outbound] = []

        async def announce(outbound: Iterable[Outbound]) -> None:
            announced.extend(outbound)

        cluster = FakeCluster()
        await work(Hosts("default", cluster, announce), cluster, announced)

    run_simulated(run())


def test_a_service_has_one_address() -> None:
    async def check(hosts: Hosts, cluster: FakeCluster, announced: list[Outbound]) -> None:
        names = ("payment", "payment.default", "payment.default.svc", "PAYMENT.default")
        found = await asyncio.gather(*map(hosts.find, names))
        assert set(found) == {"240.240.0.1"}
        assert cluster.requested == ["payment"]
        # HTTP services also get the default port.
        ports = [(each.port, each.listen) for each in announced]
        assert ports == [(port, (f"240.240.0.1:{port}",)) for port in (9, 80, 8080)]
        assert hosts.outbound == tuple(announced)

    with_hosts(check)


def test_non_mesh_names_are_not_resolved() -> None:
    async def check(hosts: Hosts, _: FakeCluster, announced: list[Outbound]) -> None:
        assert await hosts.find("example.org") == ""
        assert await hosts.find("www.example.org") == ""
        assert await hosts.find("_ldap._tcp.example.org") == ""
        assert await hosts.find("missing") == ""
        for name in ("missing", "secret"):
            with pytest.raises(UnknownServiceError):
                await hosts.find(f"{name}.default.svc.cluster.local")
        assert not announced

    with_hosts(check)


def test_service_entry_hosts_have_addresses() -> None:
    async def check(hosts: Hosts, _: FakeCluster, announced: list[Outbound]) -> None:
        assert await hosts.find("api.example.com") == "240.240.0.1"
        assert await hosts.find("www.example.com") == "240.240.0.2"
        assert [(each.host, each.port) for each in announced] == [
            ("api.example.com", 443),
            ("www.example.com", 443),
        ]

    with_hosts(check)


def test_cached_names_resolve_during_an_outage() -> None:
    async def check(hosts: Hosts, cluster: FakeCluster, _: list[Outbound]) -> None:
        assert await hosts.find("payment")
        cluster.is_unavailable = True
        assert await hosts.find("payment")
        assert await hosts.find("www.example.org") == ""
        with pytest.raises(OSError, match="is unavailable"):
            await hosts.find("order.default.svc")

    with_hosts(check)


def test_configured_upstreams_get_addresses_in_advance() -> None:
    async def check(hosts: Hosts, _: FakeCluster, announced: list[Outbound]) -> None:
        found = await hosts.add_upstream(Upstream("payment"))
        assert found == ("PAYMENT", "240.240.0.1", {"http": 8080, "tcp-admin": 9})
        assert (await hosts.add_upstream(Upstream("mail", 25))).ports == {"25": 25}
        assert (await hosts.add_upstream(Upstream("later"))).ports == {"main": 80}
        assert await hosts.find("mail") == "240.240.0.2"

    with_hosts(check)


# ---- DNS ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("payment", "A", ["payment. 30 IN A 240.240.0.1"]),
        ("payment", "AAAA", []),
        ("missing.default.svc", "A", dns.rcode.NXDOMAIN),
        ("away.default.svc", "A", dns.rcode.SERVFAIL),
    ],
)
def test_dns_responses(name: str, kind: str, expected: Any) -> None:
    async def find(requested: str) -> str:
        if requested == "payment":
            return "240.240.0.1"
        raise UnknownServiceError(requested) if requested.startswith("missing") else ConnectionError

    async def run() -> None:
        answers: asyncio.Queue[bytes] = asyncio.Queue()
        resolver = Resolver(find, ())
        query = dns.message.make_query(name, kind)
        resolver.handle(query.to_wire(), answers.put_nowait, by_tcp=False)
        resolver.handle(b"no question", answers.put_nowait, by_tcp=False)
        answer = dns.message.from_wire(await answers.get())
        await resolver.close()
        assert answer.id == query.id
        assert answers.empty()
        if isinstance(expected, list):
            assert [each.to_text() for each in answer.answer] == expected
        else:
            assert answer.rcode() == expected

    run_simulated(run())


@on_loop
async def test_dns_over_tcp_answers_pipelined_and_split_queries() -> None:
    async def find(requested: str) -> str:
        return "240.240.0.1"

    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind(("127.0.0.1", 0))
    streams = socket.create_server(("127.0.0.1", 0))
    streams.setblocking(False)
    resolver = Resolver(find, ())
    await resolver.open(datagrams, streams)
    reader, writer = await asyncio.open_connection(*streams.getsockname())
    query = dns.message.make_query("payment", "A").to_wire(prepend_length=True)
    for chunk in (query + query[:1], query[1:]):
        writer.write(chunk)
        length = int.from_bytes(await reader.readexactly(2), "big")
        response = dns.message.from_wire(await reader.readexactly(length))
        assert [each.to_text() for each in response.answer] == ["payment. 30 IN A 240.240.0.1"]
    await resolver.close()
    assert await reader.read() == b""
    writer.close()


# ---- files --------------------------------------------------------------------------------------


def test_resolv_conf() -> None:
    host_config = """
# made by hand
nameserver 10.0.0.2
nameserver fe80::1%eth0
search corp.example example.org
options ndots:2 edns0
"""
    assert name_servers(host_config) == ["10.0.0.2", "fe80::1%eth0"]
    assert resolv_conf(host_config, "shop").splitlines() == [
        "nameserver 127.0.0.53",
        "search shop.svc.cluster.local corp.example example.org",
        "options ndots:2 edns0",
    ]
    assert resolv_conf("", "shop").splitlines()[1:] == ["search shop.svc.cluster.local"]


def test_nsswitch_does_not_bypass_the_resolver() -> None:
    host_config = (
        "passwd: files\nhosts:  mymachines resolve [!UNAVAIL=return] files myhostname dns\n"
    )
    assert switch_conf(host_config) == "passwd: files\nhosts:  files myhostname dns\n"


def test_rules() -> None:
    both = NamespaceConfig(("10.0.0.5", "fd00::5"), (8080, 9090))
    assert "ip daddr { 127.0.0.0/8, 10.0.0.5 } tcp dport { 8080, 9090 } accept" in rules(both)
    assert "ip6 daddr { ::1, fd00::5 } socket wildcard 1 accept" in rules(both)
    lines = [" ".join(each) for each in commands(both)]
    assert "ip route add local 0.0.0.0/0 dev lo src 10.0.0.5" in lines
    alone = [" ".join(each) for each in commands(NamespaceConfig((), (8080,)))]
    assert alone == ["ip link set lo up", "ip route add local 0.0.0.0/0 dev lo"]


def test_shared_network_redirects_dns_only_for_resolv_conf_servers() -> None:
    made = shared_rules({80: 10080}, ["127.0.0.11", "fd00::2"])
    assert "ip daddr { 127.0.0.11 } meta l4proto { tcp, udp } th dport 53 redirect" in made
    assert "ip daddr { 127.0.0.1 } meta l4proto" in shared_rules({80: 10080}, [])


# ---- errors -------------------------------------------------------------------------------------


def test_transparent_requires_stop_with_agent() -> None:
    mesh = MeshConfig(transparent=True)
    service = ServiceConfig(service="order", ports={"main": 8080}, mesh=mesh)
    with pytest.raises(ConfigError, match="--no-stop-with-agent"):
        check_commands(AgentConfig(services=(service,), command=("a",), stop_with_agent=False))
    check_commands(AgentConfig(services=(service,), command=("a",), run_as=find_account("root")))


def test_host_network_is_never_modified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_namespace, "_HOST_ONLY_SYSCTL", tmp_path)

    async def run() -> None:
        network = shared_namespace.SharedNetwork(tmp_path, ())
        with pytest.raises(StartError, match="pass a COMMAND"):
            await network.open({8080: 18080})
        await network.close()

    run_simulated(run())
    assert not list(tmp_path.iterdir())


def test_a_missing_tool_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_commands, "_TOOLS", {"no-such-tool": "its-package"})
    with pytest.raises(StartError, match="cannot find no-such-tool; install its-package"):
        run_simulated(network_commands.run_tools([]))
