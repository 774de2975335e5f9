"""Tests every user of host names with names that hang, fail and change.

`test_names.py` runs these cases in a private network, those named `test_nightly_…` at night.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import uvloop

from kvstore.agent.importer.http_client import SourceClient, SourceCredentials
from kvstore.agent.kubernetes.api import Api, ApiAccess
from kvstore.client import AsyncClient, Client, KvError, NoLeaderError, mesh
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.insecure_tls import Tunnels
from kvstore.client.transport.tls import Tls
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.local_agent.dns import DnsForwarder
from kvstore.extensions.consul.local_agent.members import Members
from kvstore.extensions.mesh.agent.jwks.discovery import fetch_key_set
from kvstore.extensions.zookeeper.importer.client import (
    Ensemble,
    ZooKeeperClient,
    ZooKeeperCredentials,
)
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, TcpProbe
from kvstore.security.certificate_names import address_mismatch
from kvstore.security.server_tls import TlsDialer
from kvstore.store.peers.address import Address
from tests.support.builds import environment
from tests.support.preloading import preloaded
from tests.support.preloading.fork_server import fork_server
from tests.support.servers import make_cluster
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until, until_async, within_s

assert os.environ.get("KVSTORE_PRIVATE_NETWORK"), "run these cases through test_names.py"

OLD, NEW, PORT = "127.0.0.2", "127.0.0.3", 7000
SOON_S = 2.5
"""Even on a busy host, this is less than the 30 s between gRPC's lookups."""


class NameServer:
    """Serves `addresses`. Reverse lookups and names that start with `hang` get no response."""

    def __init__(self):
        self.addresses, self.delay_s, self.queried = {}, 0.0, set()
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        while True:
            query, client = self._socket.recvfrom(512)
            labels, end = [], 12
            while size := query[end]:
                labels.append(query[end + 1 : end + 1 + size].decode().lower())
                end += 1 + size
            name = ".".join(labels)
            self.queried.add(name)
            if name.startswith("hang") or name.endswith(".arpa"):
                continue
            addresses = self.addresses.get(name, "").split()
            flags = 0x8180 if addresses else 0x8183
            addresses = addresses if query[end + 2] == 1 else []  # type A, with a TTL of 0
            record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4"
            answer = b"".join(record + socket.inet_aton(each) for each in addresses)
            header = query[:2] + struct.pack("!5H", flags, 1, len(addresses), 0, 0)
            send = partial(self._socket.sendto, header + query[12 : end + 5] + answer, client)
            timer = threading.Timer(self.delay_s, send)
            timer.daemon = True
            timer.start()


@pytest.fixture(scope="module")
def name_server():
    return NameServer()


@pytest.fixture
def names(name_server):
    name_server.addresses, name_server.delay_s = {"store.test": OLD}, 0.0
    name_server.queried.clear()
    return name_server


class Host:
    """Listens at one address. Forwards connections to the port `target`, or else closes them."""

    def __init__(self, address, target=0, port=PORT):
        self.contacts, self._target = 0, target
        self._sockets = [socket.create_server((address, port))]
        self._sockets.append(socket.socket(type=socket.SOCK_DGRAM))
        self._sockets[1].bind((address, port))
        self._threads = [threading.Thread(target=each) for each in (self._accept, self._echo)]
        for thread in self._threads:
            thread.start()

    def close(self):
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()

    def _echo(self):
        while (received := self._sockets[1].recvfrom(512))[0]:
            self.contacts += 1
            self._sockets[1].sendto(*received)

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._sockets[0].accept()
                self.contacts += 1
                with socket.socket() as server, suppress(ConnectionError):
                    if self._target:
                        server.connect(("127.0.0.1", self._target))
                        self._sockets += (pair := [client.dup(), server.dup()])
                        for ends in (pair, pair[::-1]):
                            threading.Thread(target=self._copy, args=ends, daemon=True).start()
                client.close()

    def _copy(self, source, sink):
        with suppress(OSError):
            while data := source.recv(65_536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


# ---- dials: each context yields a function that contacts a name once ----------------------------

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@asynccontextmanager
async def peer(name):
    yield lambda: Address(name, PORT, False).connect(asyncio.Protocol(), None)


@asynccontextmanager
async def peer_with_tls(name):
    async def current():
        return SimpleNamespace(client_context=TLS)

    dialer = TlsDialer(SimpleNamespace(pool=None), SimpleNamespace(current=current))
    yield lambda: Address(name, PORT, True).connect(asyncio.Protocol(), dialer)


@asynccontextmanager
async def check(probe, name):
    async with _closing(Prober()) as prober:
        yield lambda: prober.probe(Check(probe), Target(name, PORT))


@asynccontextmanager
async def _closing(client):
    try:
        yield client
    finally:
        if (closed := client.close()) is not None:
            await closed


@asynccontextmanager
async def datacenter(name):
    remote = RemoteDatacenter("dc2", [f"http://{name}:{PORT}"], None, new_supervisor())
    async with _closing(remote):
        yield remote.measure


@asynccontextmanager
async def consul_agent(name):
    async with _closing(
        Members([f"http://{name}:{PORT}"], lambda: TLS, 1, has_certificate=False)
    ) as members:
        yield lambda: members.call("GET", "status/leader", "")


@asynccontextmanager
async def dns_forwarder(over_tcp, name):
    yield partial(DnsForwarder([(name, PORT)])._resolve, bytes(12), over_tcp=over_tcp)


@asynccontextmanager
async def key_set(name):
    yield lambda: fetch_key_set(f"http://{name}:{PORT}/keys", 60)


@asynccontextmanager
async def importer(name):
    async with _closing(SourceClient(f"http://{name}:{PORT}", SourceCredentials())) as client:
        yield lambda: client.get("/")


@asynccontextmanager
async def kubernetes(name):
    async with _closing(Api(ApiAccess(f"http://{name}:{PORT}", TLS, str))) as api:
        yield lambda: api.list("/api/v1/services")


@asynccontextmanager
async def zookeeper(name):
    ensemble = Ensemble(f"hang.test:{PORT},{name}:{PORT}", "")
    async with _closing(ZooKeeperClient(ensemble, ZooKeeperCredentials())) as client:
        yield client.connect


@asynccontextmanager
async def unverified_tls(name):
    async def contact():
        reader, writer = await asyncio.open_unix_connection(path)
        with closing(writer):
            await reader.read()

    with closing(Tunnels(Tls(None, None, None, verify=False))) as tunnels:
        path = tunnels.target(Endpoint.parse(f"https://{name}:{PORT}")).removeprefix("unix:")
        yield contact


DIALS = {
    **{each.__name__: each for each in (peer, peer_with_tls, datacenter, consul_agent, key_set)},
    **{each.__name__: each for each in (importer, kubernetes, zookeeper, unverified_tls)},
    "tcp_check": partial(check, TcpProbe()),
    "http_check": partial(check, HttpProbe("/")),
    "grpc_check": partial(check, GrpcProbe()),
    "dns_over_udp": partial(dns_forwarder, False),
    "dns_over_tcp": partial(dns_forwarder, True),
}
ON_UVLOOP = ("peer", "peer_with_tls", "datacenter", "tcp_check")
POOL_SIZE = min(32, os.cpu_count() + 4)
"""The size of asyncio's default executor. uvloop's pool is smaller."""


async def attempt(contact, is_done):
    """Runs `contact` until `is_done`. Only the attempt matters, and not its outcome."""
    task = asyncio.ensure_future(contact())
    try:
        await until_async(lambda: is_done(task), timeout_s=SOON_S)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("kind", DIALS)
def test_dials_are_independent_and_find_a_new_address(names, kind):
    async def give_up(name):
        async with DIALS[kind](name) as contact:
            await attempt(contact, lambda _: name in names.queried)

    async def main():
        await asyncio.gather(*(give_up(f"hang-{kind}-{n}.test") for n in range(POOL_SIZE)))
        await asyncio.wait_for(asyncio.to_thread(int), within_s(SOON_S))
        async with DIALS[kind]("store.test") as contact:
            await attempt(contact, lambda _: old.contacts)
            names.addresses.clear()
            names.queried.clear()
            await attempt(contact, lambda _: "store.test" in names.queried)
            names.addresses["store.test"] = NEW
            # The first attempt may still share the failed lookup.
            await attempt(contact, lambda task: new.contacts or task.done())
            await attempt(contact, lambda _: new.contacts)

    with closing(Host(OLD)) as old, closing(Host(NEW)) as new:
        factory = uvloop.new_event_loop if kind in ON_UVLOOP else None
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(main())
            stopping = time.monotonic()
        assert time.monotonic() - stopping < within_s(SOON_S)


def test_dials_from_a_peer_match_its_certificate_despite_slow_names(names):
    def mismatch(address, *hosts):
        certificate = {"subjectAltName": [("DNS", each) for each in hosts]}
        checking = address_mismatch(certificate, address, **options)
        return asyncio.run(asyncio.wait_for(checking, within_s(SOON_S)))

    options = {}
    assert not mismatch(OLD, "hang.test", "unknown.test", "store.test")
    names.addresses["store.test"] = NEW
    assert not mismatch(NEW, "hang.test", "unknown.test", "store.test")
    options = {"names_of": lambda _: ()}
    assert "none of which matches" in mismatch(OLD, "unknown.test", "store.test")


# ---- clients ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    """Also starts a fork server for further members. The shared one is in another network."""
    preloaded.install()
    with (
        fork_server("kvstore.cli.main", "kvstore.cli.main", "kvstore.server.daemon", "aiohttp.web"),
        make_cluster(tmp_path_factory.mktemp("member")) as cluster,
    ):
        yield cluster.servers[0]


@pytest.fixture
def store(names, member):
    with closing(Host(OLD, member.client_port)) as host:
        yield host


STORE = f"store.test:{PORT}"
BAD_FIRST = f"hang.test:{PORT},unknown.test:{PORT},{STORE}"


def responds(client):
    with suppress(KvError):
        return client.put("key", "value", timeout=0.5)


@preloaded.fresh()
def kvstore(*arguments):
    command = [sys.executable, "-m", "kvstore.cli.main", *arguments]
    return subprocess.run(command, env=environment(), capture_output=True, timeout=within_s(10))


def test_clients_fail_over_a_write_from_bad_names(store):
    with Client(BAD_FIRST, shuffle=False, timeout=within_s(5)) as client:
        client.put("key", "blocking")
        assert client.get("key").value == b"blocking"


def test_clients_register_without_blocking_the_loop(store, names):
    async def main():
        async with AsyncClient(BAD_FIRST, shuffle=False, timeout=within_s(5)) as client:
            registration = client.registry.register("billing", port=80, timeout=within_s(5))
            assert "store.test" not in names.queried
            async with registration:
                return registration.instance.address

    assert asyncio.run(main()) == "127.0.0.1"


def test_clients_of_the_cli_fail_over_from_bad_names(store):
    result = kvstore("put", "key", "cli", "--endpoints", BAD_FIRST, "--command-timeout=20s")
    assert result.returncode == 0, result.stderr


def test_clients_wait_for_a_name_that_is_merely_slow(store, names):
    names.addresses["other.test"], names.delay_s = OLD, 0.4
    with Client([STORE, f"other.test:{PORT}"], connect_timeout=0.2) as client:
        client.put("key", "value", timeout=within_s(3))


@pytest.mark.parametrize("is_unknown_meanwhile", [False, True])
def test_clients_find_a_new_address(store, names, member, is_unknown_meanwhile):
    with Client(STORE) as client:
        until(lambda: responds(client))
        store.close()
        if is_unknown_meanwhile:
            names.addresses.clear()
        assert not responds(client)
        names.addresses["store.test"] = NEW
        with closing(Host(NEW, member.client_port)):
            until(lambda: responds(client), timeout_s=SOON_S)


def test_clients_leave_a_leaderless_member_behind_one_name(names, member, tmp_path):
    """The first address is that of a member without a quorum."""

    def rejects(client):
        try:
            with client.watch("moved", require_leader=True):
                return False
        except NoLeaderError:
            return True

    others = [f"127.0.0.{number}" for number in range(3, 9)]
    names.addresses["store.test"] = " ".join((OLD, *others))
    with make_cluster(tmp_path, size=2) as cluster, ExitStack() as stack:
        alone, other = cluster.servers
        other.kill()
        direct = stack.enter_context(Client(alone.endpoint))
        until(lambda: rejects(direct))
        first = stack.enter_context(closing(Host(OLD, alone.client_port)))
        client = stack.enter_context(Client(STORE))
        assert all(rejects(client) for _ in range(20))
        assert first.contacts == 8
        client = stack.enter_context(Client(f"{OLD}:{PORT}"))  # such as a load balancer's address
        assert all(rejects(client) for _ in range(20))
        assert first.contacts == 16
        for address in others:
            stack.enter_context(closing(Host(address, member.client_port)))
        client = stack.enter_context(Client(STORE))
        changes = stack.enter_context(client.watch("moved"))
        with Client(member.endpoint) as healthy:
            until(lambda: healthy.put("moved", "x") and changes.get(0.1))
        assert first.contacts > 16


# ---- nightly ------------------------------------------------------------------------------------


def test_nightly_clients_find_a_name_after_a_long_absence(store, names, member):
    def watch():
        with suppress(KvError):
            events.append(changes.get())

    with ExitStack() as stack:
        busy, idle, new, watcher = (stack.enter_context(Client(STORE)) for _ in range(4))
        until(lambda: responds(busy) and responds(idle))
        changes, events = stack.enter_context(watcher.watch("key")), []
        threading.Thread(target=watch, daemon=True).start()
        store.close()
        names.addresses.clear()
        assert not responds(idle)
        # By then, gRPC waits about half a minute between its lookups.
        back_at = time.monotonic() + 50
        while time.monotonic() < back_at:
            assert not responds(busy)
            assert not responds(new)
        names.addresses["store.test"] = NEW
        stack.enter_context(closing(Host(NEW, member.client_port)))
        until(lambda: all([*map(responds, (busy, idle, new)), events]), timeout_s=SOON_S)


@preloaded.fresh()
def test_nightly_members_regain_their_quorum_alongside_hanging_names(names, tmp_path):
    cluster = make_cluster(tmp_path, size=3)
    first, second, third = cluster.servers
    hosts = {"n1": "n1.test", "n2": "store.test", "n3": "hang-n3.test"}
    ports = {"n1": first.peer_port, "n2": PORT, "n3": third.peer_port}
    urls = {name: f"http://{host}:{ports[name]}" for name, host in hosts.items()}
    names.addresses["n1.test"] = "127.0.0.1"
    for each in cluster.servers:
        each.cluster = ",".join(f"{name}={url}" for name, url in urls.items())
        each.extra = (f"--initial-advertise-peer-urls={urls[each.name]}",)
    cluster.servers.remove(third)
    with closing(Host(OLD, second.peer_port)) as old, cluster:
        until(lambda: first.log().count("timed out"), "a dial of the hanging name")
        old.close()
        assert second.stop(timeout_s=5) == 0
        names.addresses["store.test"] = NEW
        with closing(Host(NEW, second.peer_port)), Client(first.endpoint) as client:
            second.start()
            until(lambda: responds(client), timeout_s=5)


@preloaded.fresh()
def test_nightly_backups_and_spans_find_a_new_address(names, tmp_path):
    def reaches(hosts):
        responds(client)
        return all(each.contacts for each in hosts)

    def hosts_at(address):
        return [stack.enter_context(closing(Host(address, port=PORT + n))) for n in range(2)]

    cluster = make_cluster(tmp_path)
    (member,) = cluster.servers
    member.extra = (
        *("--backup-destination=s3://bucket/", f"--backup-s3-endpoint=http://{STORE}"),
        *("--backup-interval=1s", "--enable-distributed-tracing"),
        f"--distributed-tracing-address=store.test:{PORT + 1}",
        "--distributed-tracing-sampling-rate=1000000",
    )
    member.variables = {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_REGION": "us-east-1",
    }
    names.addresses.clear()
    with ExitStack() as stack, cluster, Client(member.endpoint) as client:
        until(lambda: responds(client) and "cannot export spans" in member.log())
        for address in (OLD, NEW):
            names.addresses["store.test"] = address
            until(partial(reaches, hosts_at(address)), address)
        names.delay_s = 60
        names.queried.clear()
        until(lambda: responds(client) and names.queried)
        assert member.stop(timeout_s=SOON_S) == 0


def test_nightly_envoy_reaches_a_member_alongside_hanging_names(names, tmp_path):
    from kvstore.extensions.mesh.agent.envoy.members import Members
    from kvstore.extensions.mesh.agent.envoy.tracing import collector_cluster
    from tests.support.mesh.envoys import envoy

    members = Members(Client(BAD_FIRST)._connection, tmp_path).cluster("instance")
    collector = collector_cluster(("zipkin", "hang-collector.test", PORT, False), "")
    # The hosts close every connection, and Envoy's default backoff would grow to 30 s.
    backoff = {"base_interval": "0.2s", "max_interval": "1s"}
    service = {"cluster_name": "discovery", "retry_policy": {"retry_back_off": backoff}}
    ads = {"api_type": "GRPC", "grpc_services": [{"envoy_grpc": service}]}
    bootstrap = {
        "node": {"id": "node", "cluster": "service"},
        "static_resources": {"clusters": [members, collector]},
        "dynamic_resources": {"ads_config": ads, "cds_config": {"ads": {}}},
    }
    command = [envoy(), "--disable-hot-restart", "--concurrency", "1", "-l", "error"]
    with ExitStack() as stack:
        old, new = (stack.enter_context(closing(Host(each))) for each in (OLD, NEW))
        process = subprocess.Popen([*command, "--config-yaml", json.dumps(bootstrap)])
        stack.enter_context(process)
        stack.callback(process.kill)
        until(lambda: old.contacts, timeout_s=SOON_S)
        names.addresses["store.test"] = NEW
        until(lambda: new.contacts, timeout_s=10)


@preloaded.fresh()
def test_nightly_sidecar_reaches_upstreams_alongside_a_hanging_name(
    names, member, tmp_path, request
):
    from tests.support.agents import Agent
    from tests.support.mesh.web_backends import EchoBackend

    backend = EchoBackend("slow")
    request.addfinalizer(backend.stop)

    def entry(name):
        ports = [{"number": 80, "name": "http", "targetPort": backend.server_port}]
        spec = {"hosts": [f"{name}.test"], "resolution": "DNS", "ports": ports}
        kind = {"apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry"}
        return json.dumps({**kind, "metadata": {"name": name}, "spec": spec})

    def responds_to(name):
        request = urllib.request.Request(f"http://{name}.test/")
        request.set_proxy(proxy.removeprefix("http://"), "http")
        with suppress(OSError), urllib.request.urlopen(request, timeout=within_s(5)):
            return True

    names.addresses["slow.test"], names.delay_s = "127.0.0.1", 1.2
    with Client(member.endpoint, timeout=within_s(10)) as client:
        assert client.call(mesh.apply({f"{n}.json": entry(n) for n in ("hang", "slow")})).accepted
    flags = ("--service=order", "--port=7001", "--sidecar-port=7002", "--mesh", "--envoy-threads=1")
    flags += ("--allow-plaintext",)
    command = ("sh", "-c", 'echo "$http_proxy"; exec sleep 600')
    with closing(Agent(tmp_path, member.endpoint, *flags, "--", *command)) as agent:
        proxy = until(lambda: agent.output().strip(), timeout_s=30)
        assert not responds_to("hang")
        assert responds_to("slow")
