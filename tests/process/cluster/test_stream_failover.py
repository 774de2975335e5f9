"""Every long-lived stream leaves a member that is partitioned, paused or black-holed.

All cases share one cluster and each fault, but have their own clients, so that none benefits from
another's failover. A case starts its consumer, and returns a function that is called before each
fault. That function returns the condition that the consumer has seen the latest version.
"""

import json
import threading
import time
import urllib.request
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from itertools import count, cycle

import dns.exception
import dns.message
import dns.query
import grpc
import pytest
from google.protobuf import descriptor_pool

from kvstore.client import AsyncClient, Client, KvError
from kvstore.client.registry.deadlines import timeout_s
from kvstore.client.transport.endpoints import parse_endpoints
from kvstore.extensions.mesh.agent.envoy.members import _by_preference
from kvstore.frontends.grpc.authorization import RULES
from kvstore.frontends.grpc.service import message_types
from kvstore.pb import pool
from tests.contract import declarations  # noqa: F401 - imports all of our services
from tests.support.agents import Agent, GatewayAgent
from tests.support.faults.stream_site import Fault, Site
from tests.support.mesh.envoys import envoy
from tests.support.ports import free_ports
from tests.support.sizes import nightly
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

WATCH, KEEP_ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
REGISTRY = "/kvstore.registry.v1.Registry/"
LOCK, ELECTION = "/v3lockpb.Lock/Lock", "/v3electionpb.Election/"
XDS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
EXEMPT = {
    "/etcdserverpb.KV/RangeStream": "one response in chunks",
    "/etcdserverpb.Maintenance/Snapshot": "one response in chunks",
    "/grpc.health.v1.Health/Watch": "describes the member itself",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": "describes the member itself",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": "describes the member itself",
    XDS + "StreamAggregatedResources": "gRPC's own xDS client does not move",
}
OPTIONS = [
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 1000),
]
FLAGS = ("--keepalive-time=1s", "--keepalive-timeout=2s")
LEASE_TTL = 9

CASES, COVERED = {}, set()


def case(*paths, clients=()):
    def register(start):
        COVERED.update(paths)
        for kind in clients:
            CASES[f"{kind.__name__} {start.__name__}"] = lambda site, kind=kind: start(
                site, User(site, kind)
            )
        if not clients:
            CASES[start.__name__] = start
        return start

    return register


client_case = partial(case, clients=(Client, AsyncClient))


class User:
    """Runs the methods of either client synchronously."""

    def __init__(self, site, kind):
        self.is_async = kind is AsyncClient
        self.run = site.on_loop if self.is_async else lambda call, *a, **k: call(*a, **k)
        self.client = kind(
            site.endpoints, shuffle=False, channel_options=OPTIONS, timeout=within_s(10)
        )
        self.name = kind.__name__
        site.callback(self.run, self.client.close)

    def items(self, stream):
        with suppress(StopIteration, StopAsyncIteration):
            while True:
                yield self.run(anext if self.is_async else next, stream)


def in_background(work):
    """Returns a list that receives the result. An error leaves it empty."""
    results = []

    def run():
        with suppress(KvError, grpc.RpcError, CancelledError):
            results.append(work())

    threading.Thread(target=run, daemon=True).start()
    return results


def showing(site, version):
    """The case of a consumer that has a state, whose version the function returns."""

    def is_current():
        return str(version()) == str(site.version)

    is_current.has_state = True
    return lambda: is_current


def latest(site, versions):
    seen = [None]
    in_background(lambda: [seen.append(each) for each in versions])
    return showing(site, lambda: seen[-1])


def is_queued(site, name):
    until(lambda: site.writer.range(f"{name}/", prefix=True).count == 2, f"{name} has a waiter")


# ---- the Python clients -------------------------------------------------------------------------


@client_case(WATCH)
def watch(site, user):
    responses = user.items(user.run(user.client.watch, "state", start_revision=1))
    return latest(site, (int(each.events[-1].kv.value) for each in responses))


@client_case(WATCH)
def tree_cache(site, user):
    cache = user.run(user.client.tree_cache, "state")
    user.run(cache.start)
    return showing(site, lambda: int(cache.get("state").value))


@client_case(WATCH)
def election_observer(site, user):
    leaders = user.items(user.client.election("boss").observe())
    return latest(site, (int(each.value) for each in leaders))


@client_case(WATCH)
def lock_waiter(site, user):
    def wait():
        name = f"{user.name} lock {site.version}"
        site.on_publish.append(site.writer.lock(name).acquire().release)
        acquired = in_background(lambda: user.run(user.client.lock(name).acquire))
        is_queued(site, name)
        return lambda: acquired

    return wait


@client_case(WATCH)
def queue_consumer(site, user):
    def wait():
        name = f"{user.name} queue {site.version}"
        site.on_publish.append(lambda: site.writer.queue(name).put("job"))
        taken = in_background(lambda: user.run(user.client.queue(name).get))
        return lambda: taken == [b"job"]

    return wait


@client_case(REGISTRY + "Watch")
def registry_watch(site, user):
    updates = user.items(user.run(user.client.registry.watch, "payment"))
    changes = ((*each.snapshot, *(it.instance for it in each.events)) for each in updates)
    return latest(site, (each[-1].version for each in changes if each))


@client_case(REGISTRY + "Watch")
def resolver(site, user):
    found = user.run(user.client.registry.resolver, "payment")
    user.run(found.wait_ready)
    return showing(site, lambda: found.pick().version)


@client_case("/kvstore.mesh.v1.Mesh/Follow")
def mesh_policy(site, user):
    found = user.run(user.client.registry.resolver, "named", caller="order")

    def version(_):
        return round((timeout_s() or 0) / 1000)

    async def version_async(instance):
        return version(instance)

    return showing(site, lambda: user.run(found.call, version_async if user.is_async else version))


def outliving(lease_id, site):
    """Returns the condition that a lease has been renewed well after this moment."""
    started = time.monotonic()

    def is_renewed():
        elapsed_s = time.monotonic() - started
        return elapsed_s + site.writer.lease_time_to_live(lease_id).ttl_s > LEASE_TTL + 4

    return is_renewed


@client_case(KEEP_ALIVE)
def lease(site, user):
    return lambda: outliving(user.run(user.client.lease, LEASE_TTL).id, site)


@client_case()
def registration(site, user):
    def register():
        name = f"{user.name.lower()}-{site.version}"
        options = {"port": 80, "address": "127.0.0.1", "ttl": LEASE_TTL, "drain": 0}
        user.run(user.client.registry.register, name, **options)
        started = time.monotonic()
        find = site.writer.registry.get_instances
        return lambda: time.monotonic() > started + LEASE_TTL + 2 and find(name)

    return register


@client_case(REGISTRY + "HeartbeatStream")
def heartbeat_stream(site, user):
    """It has no failover of its own, but must fail so that the caller's next stream moves."""

    def start():
        lease_id = site.writer.lease(600).id
        version = site.version

        def send():
            while site.version == version:
                time.sleep(0.1)
            for _ in range(5):
                with suppress(KvError):
                    return list(user.items(user.client.registry.heartbeat_stream([[lease_id]])))
            return None

        results = in_background(send)
        return lambda: results and results[0]

    return start


# ---- waits on the server ------------------------------------------------------------------------


def attempts(site, path, kind, **fields):
    """Yields a call for one member after another, as a client that retries UNAVAILABLE does."""
    request, response = message_types(path)
    is_closed = threading.Event()
    channels = [grpc.insecure_channel(each, OPTIONS) for each in site.endpoints.split(",")]
    for channel in channels:
        site.callback(channel.close)
    site.callback(is_closed.set)

    def calls():
        for channel in cycle(channels):
            method = getattr(channel, kind)(path, request.SerializeToString, response.FromString)
            yield partial(method, request(**fields))
            if is_closed.wait(0.2):
                return

    return calls()


def server_side_wait(site, path):
    def wait():
        name = f"{path} {site.version}"
        site.on_publish.append(site.writer.lock(name).acquire().release)
        lease_id = site.writer.lease(600).id
        calls = attempts(site, path, "unary_unary", name=name.encode(), lease=lease_id)

        def retry():
            for call in calls:
                with suppress(grpc.RpcError):
                    return call()
            return None

        won = in_background(retry)
        is_queued(site, name)
        return lambda: won

    return wait


@case(LOCK)
def lock_rpc(site):
    return server_side_wait(site, LOCK)


@case(ELECTION + "Campaign")
def campaign_rpc(site):
    return server_side_wait(site, ELECTION + "Campaign")


@case(ELECTION + "Observe")
def observe_rpc(site):
    calls = attempts(site, ELECTION + "Observe", "unary_stream", name=b"boss")

    def versions():
        for call in calls:
            with suppress(grpc.RpcError):
                yield from (int(each.kv.value) for each in call())

    return latest(site, versions())


LIBRARY = tuple(CASES)

# ---- commands and agents ------------------------------------------------------------------------


def run(site, name, *words, kind=Agent, subcommand=None):
    if subcommand:
        kind = type("Command", (Agent,), {"subcommand": subcommand})
    process = kind(site.directory / name, site.endpoints, *FLAGS, *words)
    site.callback(process.close)
    return process


def last_line(process):
    return (process.output().splitlines() or [""])[-1]


def fetch(url, proxy="", **headers):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(url, headers=headers)
    if proxy:
        request.set_proxy(proxy.removeprefix("http://"), "http")
    with suppress(OSError), opener.open(request, timeout=within_s(1)) as response:
        return response.read().decode()


@case(WATCH)
def watch_command(site):
    process = run(site, "watch", "--rev=1", "state", subcommand=("watch",))
    return showing(site, lambda: last_line(process))


@case(WATCH)
def elect_command(site):
    process = run(site, "elect", "--listen", "boss", subcommand=("elect",))
    return showing(site, lambda: last_line(process))


@case(REGISTRY + "Watch")
def on_change_agent(site):
    command = ("named", "--debounce=10ms", "--", "sh", "-c", "grep -o '10[.]0[.]0[.][0-9]*'")
    process = run(site, "on-change", *command, subcommand=("service", "on-change"))
    return showing(site, lambda: last_line(process).rpartition(".")[2])


@case()
def consul_agent(site):
    http, port = free_ports(2)
    flags = (f"--listen-consul={http}", f"--consul-endpoints={site.consul_endpoints}")
    flags += (f"--listen-dns={port}", f"--dns-endpoints={site.dns_endpoints}", "--node=host")
    run(site, "consul", *flags, f"--data-dir={site.directory / 'consul-state'}")
    url = f"http://127.0.0.1:{http}/v1/health/service/named"
    is_closed = threading.Event()
    site.callback(is_closed.set)
    seen = {"index": 0, "address": None}

    def poll():
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while not is_closed.wait(0.1):
            with suppress(OSError), opener.open(f"{url}?index={seen['index']}&wait=10m") as reply:
                seen["index"] = reply.headers["X-Consul-Index"]
                seen["address"] = json.load(reply)[0]["Service"]["Address"]

    def version():
        query = dns.message.make_query("named.service.consul", "A")
        with suppress(OSError, dns.exception.Timeout):
            for records in dns.query.udp(query, "127.0.0.1", 2, port).answer:
                if records[0].address == seen["address"]:
                    return seen["address"].rpartition(".")[2]
        return None

    in_background(poll)
    return showing(site, version)


def proxy_url(site, name):
    """Returns the command of an application, and a function that returns its `http_proxy`."""
    file = site.directory / f"{name}.proxy"
    command = ["sh", "-c", f'echo "$http_proxy" > {file}; exec sleep 3600']
    return command, lambda: until(lambda: file.exists() and file.read_text().strip(), name, 30)


@case(XDS + "DeltaAggregatedResources")
def sidecar(site):
    envoy()
    command, proxy = proxy_url(site, "order")
    port, inbound = free_ports(2)
    flags = ("--service=order", f"--port={port}", f"--sidecar-port={inbound}", "--mesh")
    run(site, "sidecar", *flags, "--allow-plaintext", "--envoy-threads=1", "--", *command)
    site.sidecar_proxy = proxy
    return showing(site, lambda: fetch("http://payment/", proxy()))


@case(XDS + "DeltaAggregatedResources")
def shared_sidecar(site):
    envoy()
    command, proxy = proxy_url(site, "cart")
    service = {"service": "cart", "port": free_ports(1)[0], "command": command}
    service["mesh"] = {"allow_plaintext": True}
    file = site.directory / "services.yaml"
    file.write_text(json.dumps({"one_envoy": True, "services": [service]}))
    run(site, "shared", f"--config={file}")
    return showing(site, lambda: fetch("http://payment/", proxy()))


@case(XDS + "DeltaAggregatedResources")
def gateway(site):
    envoy()
    endpoints = parse_endpoints(site.endpoints)
    first = _by_preference(endpoints[:1], "")[0]
    name = next(f"g{n}" for n in count() if _by_preference(endpoints, f"g{n}")[0] == first)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    run(site, "gateway", f"--listen={address}", "--open", f"--id={name}", kind=GatewayAgent)
    return showing(site, lambda: fetch(f"http://{address}/", host="payment.lb.kv.local"))


# ---- tests --------------------------------------------------------------------------------------


def test_every_streaming_rpc_has_a_case():
    pytest.importorskip("envoy.service.discovery.v3.ads_pb2", reason="xds-protos is not installed")
    pytest.importorskip("envoy.service.auth.v3.external_auth_pb2")

    def is_stream(path):
        known = descriptor_pool if path.startswith("/envoy.") else pool
        method = known.Default().FindMethodByName(path[1:].replace("/", "."))
        return method.server_streaming or method.client_streaming

    streams = {path for path in RULES if path in EXEMPT or is_stream(path)}
    assert streams | {LOCK, ELECTION + "Campaign"} == COVERED | EXEMPT.keys()


def wait_for_all(conditions, what):
    pending = dict(conditions)

    def are_met():
        for name, holds in list(pending.items()):
            if holds():
                del pending[name]
        time.sleep(0.2 if pending else 0)
        return not pending

    try:
        until(are_met, timeout_s=20)
    except AssertionError:
        pytest.fail(f"{what}: {', '.join(pending)}")


def with_state(conditions):
    return {name: each for name, each in conditions.items() if hasattr(each, "has_state")}


def check_without_quorum(site, conditions):
    """The victim has an older version than the consumers, which visit it again and again."""
    site.lose_quorum()
    deadline = time.monotonic() + 8  # twice as long as a member keeps a stream
    while time.monotonic() < deadline:
        assert [name for name, holds in conditions.items() if not holds()] == []
        time.sleep(0.5)
    # New consumers still get the state of some member.
    with Client(site.endpoints, timeout=within_s(10)) as client:
        assert client.registry.resolver("payment").wait_ready(within_s(10)).stale
        assert client.watch("state", start_revision=1).get(within_s(10)).events
    if "sidecar" in conditions:
        until(lambda: fetch("http://unused/", site.sidecar_proxy()), "a new upstream is served")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("names", "faults"),
    [
        ((*LIBRARY, "sidecar", "gateway"), (Fault.PARTITIONED,)),
        nightly(tuple(CASES), tuple(Fault)),
    ],
    ids=["most", "all"],
)
def test_streams_move_to_a_member_with_a_leader(tmp_path, names, faults):
    with Site(tmp_path) as site:
        site.publish()
        cases, states = {}, {}
        for fault in faults:
            with site.only_victim():
                cases = cases or {name: CASES[name](site) for name in names}
                if states:  # they have returned to the victim once they show a newer version
                    site.publish()
                    wait_for_all(states, "not back on the first member")
                conditions = {name: prepare() for name, prepare in cases.items()}
                states = with_state(conditions)
                wait_for_all(states, "not started")
            with site.failing(fault):
                site.publish()
                wait_for_all(conditions, f"still on a member that is {fault}")
                if fault is Fault.PARTITIONED:
                    check_without_quorum(site, states)
        site.publish()
        wait_for_all(states, "not updated after the cluster has recovered")
        for server in site.cluster.servers:
            assert "Traceback" not in server.log(), server.log()[-4000:]
