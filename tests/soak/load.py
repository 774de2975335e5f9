"""A steady mixed load. Names keep changing, so that any leaked state accumulates."""

from __future__ import annotations

import itertools
import json
import random
import select
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import dns.exception
import dns.message
import dns.query
import grpc
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from benchmarks.company.xds_clients import PORT, Proxy, ProxylessClient
from benchmarks.generator.connection import ConnectionLostError
from kvstore.client import Client, KvError
from kvstore.client.registry import Instance
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.xds.messages import REQUEST_CACHE_SIZE
from kvstore.frontends.dns.limits import CACHE_NAMES_MAX
from kvstore.registry.limits import RECENT_DELTAS

SERVICES = [f"app-{number}" for number in range(20)]
_TIMEOUT_S = 10
_DOMAIN = "default.svc.kv.local"
_OUTAGE_ERRORS = (KvError, OSError, ConnectionLostError, dns.exception.Timeout)


class Ports(NamedTuple):
    """The listeners of one member."""

    grpc: int
    dns: int
    consul: int


def fill_xds_request_cache(port: int) -> None:
    """Sends distinct ACKs with stale nonces. They name fewer resources than those of `Load.xds`, so
    that their eviction cannot offset a leak."""
    names = [f"outbound|{PORT}|{service}.default.svc.cluster.local" for service in SERVICES[:2]]
    acks = [
        DiscoveryRequest(
            type_url=ResourceType.ENDPOINTS, resource_names=names, response_nonce=f"0{n}"
        )
        for n in range(REQUEST_CACHE_SIZE)
    ]
    first = DiscoveryRequest(
        type_url=ResourceType.ENDPOINTS, node=ProxylessClient(0, "fill", ()).node
    )
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_stream(ProxylessClient.path, DiscoveryRequest.SerializeToString)
        list(call(iter([first, *acks]), timeout=60))


class Load:
    """Runs each kind of request at a fixed rate, on a thread of its own."""

    def __init__(self, client: Client, members: Sequence[Ports]) -> None:
        self.completed: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        """Requests that failed as they may while a member restarts."""
        self.wrong: list[str] = []
        """Wrong results and unexpected exceptions."""
        self.latencies_ms: dict[str, list[float]] = {"put": [], "get": []}
        self.acknowledged: dict[str, int] = {}
        """The revision of each key's last acknowledged put."""
        self._client, self._members = client, members
        self._stop = threading.Event()
        rates = {
            self.put: 50,
            self.get: 20,
            self.lease: 4,
            self.watch: 2,
            self.register: 2,
            self.dns: 30,
            self.consul: 4,
            self.xds: 0.5,
        }
        self._threads = [threading.Thread(target=self._repeat, args=each) for each in rates.items()]
        self._threads.append(threading.Thread(target=self._fill_caches))

    def __enter__(self) -> Load:
        for service, number in itertools.product(SERVICES, range(5)):
            self._client.registry.register(service, address=f"10.0.0.{number + 1}", port=PORT)
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _repeat(self, request: Callable[[int], None], per_second: float) -> None:
        name = request.__name__
        for number in itertools.count():
            started = time.monotonic()
            try:
                request(number)
            except _OUTAGE_ERRORS:
                self.failed[name] += 1
            except Exception as error:
                self.wrong.append(f"{name}: {error!r}")
            else:
                self.completed[name] += 1
            elapsed_s = time.monotonic() - started
            if name in self.latencies_ms:
                self.latencies_ms[name].append(1000 * elapsed_s)
            if self._stop.wait(1 / per_second - elapsed_s):
                return

    def _fill_caches(self) -> None:
        """Fills the first member's largest caches within six minutes. At the steady rates, that
        would take most of the run and look like a leak."""
        fill_xds_request_cache(self._members[0].grpc)
        for number in range(RECENT_DELTAS // 2):
            with suppress(*_OUTAGE_ERRORS):
                address, ports = f"10.2.{number >> 8}.{number & 255}", {"main": PORT}
                instance = Instance(service=f"fill-{number}", id="i", address=address, ports=ports)
                self._client.registry.register_instance(instance)
                self._client.registry.deregister(instance.service, instance.id)
                for each in range(2 * CACHE_NAMES_MAX // RECENT_DELTAS):
                    query = dns.message.make_query(f"fill-{number}-{each}.{_DOMAIN}", "A")
                    dns.query.udp(query, "127.0.0.1", timeout=1, port=self._members[0].dns)
            if self._stop.wait(0.03):
                return

    def put(self, number: int) -> None:
        key = f"data/{number % 1000}"
        self.acknowledged[key] = self._client.put(key, random.randbytes(4096)).header.revision

    def get(self, number: int) -> None:
        key = f"data/{number % 1000}"
        if revision := self.acknowledged.get(key):
            found = self._client.get(key)
            assert found is not None and found.mod_revision >= revision, f"{key} is stale"

    def lease(self, number: int) -> None:
        """Attaches a new key to a lease. Half of the leases expire, and half are revoked."""
        lease = self._client.lease_grant(5).id
        self._client.put(f"leased/{number}", "", lease=lease)
        if number % 2:
            self._client.lease_revoke(lease)

    def watch(self, number: int) -> None:
        """Watches a new key on a new connection."""
        key = f"watched/{number}"
        with (
            Client(f"127.0.0.1:{random.choice(self._members).grpc}") as client,
            client.watch(key) as watch,
        ):
            revision = self._client.put(key, "").header.revision
            self._client.delete(key)
            assert watch.get(timeout=_TIMEOUT_S).events[0].kv.mod_revision == revision

    def register(self, number: int) -> None:
        """Registers an instance under a watch. Some are of new services, and some expire."""
        service = SERVICES[number % len(SERVICES)] if number % 4 else f"job-{number}"
        registry = self._client.registry
        instance = Instance(
            service=service,
            id=f"i-{number}",
            address=f"10.1.{number >> 8 & 255}.{number & 255}",
            ports={"main": PORT},
            ttl_s=3,
            grace_s=1,
        )
        with registry.watch(service, subscriber=f"subscriber-{number}"):
            registry.register_instance(instance)
            if number % 3:
                registry.deregister(service, instance.id)

    def dns(self, number: int) -> None:
        """Resolves a service, or a name that has never been requested."""
        service = random.choice(SERVICES) if number % 5 else f"missing-{number}"
        query = dns.message.make_query(f"{service}.{_DOMAIN}", "A")
        send = dns.query.udp if number % 7 else dns.query.tcp
        response = send(query, "127.0.0.1", timeout=1, port=random.choice(self._members).dns)
        assert bool(response.answer) == (service in SERVICES), f"{service}: {response.rcode()}"

    def consul(self, number: int) -> None:
        """Reads a service, or lets a blocking query for a new name time out."""
        path = f"missing-{number}?index={2**40}&wait=50ms" if number % 2 else SERVICES[number % 20]
        url = f"http://127.0.0.1:{random.choice(self._members).consul}/v1/health/service/{path}"
        with urllib.request.urlopen(url, timeout=_TIMEOUT_S) as response:
            assert bool(json.load(response)) == (path in SERVICES), path

    def xds(self, number: int) -> None:
        """Connects as a new proxy, follows the updates for two seconds, and disconnects."""
        kind = Proxy if number % 2 else ProxylessClient
        proxy = kind(number, random.choice(SERVICES), random.sample(SERVICES, 3))
        with closing(proxy.connect(random.choice(self._members).grpc)) as connection:
            while (elapsed_s := time.perf_counter() - proxy.connected_at) < 2 or proxy.missing:
                if elapsed_s > _TIMEOUT_S:
                    raise TimeoutError(proxy.missing)
                if select.select([connection], [], [], 0.2)[0]:
                    connection.receive()
                    proxy.process_responses()
