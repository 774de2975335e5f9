"""A steady mixed load. Names keep changing, so that any leaked state accumulates."""

from __future__ import annotations

import itertools
import json
import random
import select
import ssl
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import dns.exception
import dns.message
import dns.query

from benchmarks.company.xds_clients import PORT, Proxy, ProxylessClient
from benchmarks.generator.connection import ConnectionLostError
from benchmarks.generator.transport import ConnectionSettings
from kvstore.client import Client, KvError
from kvstore.client.registry import Instance
from tests.support.certificates import IssuedCertificate
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper

SERVICES = [f"app-{number}" for number in range(20)]
_TIMEOUT_S = 10
_DOMAIN = "default.svc.kv.local"
_OUTAGE_ERRORS = (KvError, OSError, ConnectionLostError, dns.exception.Timeout)


class Ports(NamedTuple):
    """The listeners of one member."""

    grpc: int
    dns: int
    consul: int
    zookeeper: int


class Credentials(NamedTuple):
    """The CA's certificate, and the certificate and the password of the user `root`."""

    ca: Path
    certificate: IssuedCertificate
    password: str

    def client(self, endpoints: str, **login: str) -> Client:
        cert, key = self.certificate.cert, self.certificate.key
        return Client(endpoints, ca=self.ca, cert=cert, key=key, **login)


class Load:
    """Runs each kind of request at a fixed rate, on a thread of its own."""

    def __init__(self, client: Client, members: Sequence[Ports], credentials: Credentials) -> None:
        self.completed: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        """Requests that failed as they may while a member restarts."""
        self.wrong: list[str] = []
        """Wrong results and unexpected exceptions."""
        self.latencies_ms: dict[str, list[float]] = {"put": [], "get": []}
        self.acknowledged: dict[str, int] = {}
        """The revision of each key's last acknowledged put."""
        self._client, self._members = client, members
        self._credentials, self._acl_token = credentials, ""
        identity = str(credentials.certificate.cert), str(credentials.certificate.key)
        self._xds_settings = ConnectionSettings(str(credentials.ca), identity=identity)
        self._tls = ssl.create_default_context(cafile=credentials.ca)
        self._tls.load_cert_chain(*identity)
        self._stop = threading.Event()
        rates = {
            self.put: 50,
            self.get: 20,
            self.lease: 4,
            self.watch: 2,
            self.register: 2,
            self.dns: 30,
            self.consul: 4,
            self.consul_lock: 1,
            self.zookeeper: 2,
            self.xds: 0.5,
        }
        self._threads = [threading.Thread(target=self._repeat, args=each) for each in rates.items()]

    def __enter__(self) -> Load:
        for service, number in itertools.product(SERVICES, range(5)):
            self._client.registry.register(service, address=f"10.0.0.{number + 1}", port=PORT)
        token = {"Policies": [{"Name": "global-management"}]}
        self._acl_token = self._call_consul("PUT", "acl/token", token)["SecretID"]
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
        """Watches a new key on a new connection, with a new login."""
        key = f"watched/{number}"
        endpoint = f"127.0.0.1:{random.choice(self._members).grpc}"
        login = {"user": "root", "password": self._credentials.password}
        with (
            self._credentials.client(endpoint, **login) as client,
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
        found = self._call_consul("GET", f"health/service/{path}")
        assert bool(found) == (path in SERVICES), path

    def consul_lock(self, number: int) -> None:
        """Locks a new key with a new session. Half of the sessions expire."""
        session = {"TTL": "10s", "Behavior": "delete"}
        id_ = self._call_consul("PUT", "session/create", session)["ID"]
        assert self._call_consul("PUT", f"kv/lock/{number}?acquire={id_}")
        assert self._call_consul("GET", f"kv/lock/{number}")[0]["Session"] == id_
        self._call_consul("PUT", f"session/{'renew' if number % 2 else 'destroy'}/{id_}")

    def _call_consul(self, method: str, path: str, body: object = None) -> Any:
        url = f"https://127.0.0.1:{random.choice(self._members).consul}/v1/{path}"
        data, headers = body and json.dumps(body).encode(), {"X-Consul-Token": self._acl_token}
        request = urllib.request.Request(url, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=_TIMEOUT_S, context=self._tls) as response:
            return json.load(response)

    def zookeeper(self, number: int) -> None:
        """Creates and watches an ephemeral node in a new session. Half of the sessions expire."""
        with RawZooKeeper(random.choice(self._members).zookeeper, self._tls) as session:
            assert not session.log_in(f"root:{self._credentials.password}")
            assert not session.call(frames.create(f"/{number}", flags=frames.EPHEMERAL)).error
            missing = session.call(frames.exists(f"/missing-{number}", watch=True))
            assert missing.error == frames.NO_NODE
            assert not session.call(frames.get_data(f"/{number}", watch=True)).error
            if number % 2:
                session.call(frames.CLOSE)

    def xds(self, number: int) -> None:
        """Connects as a new proxy, follows the updates for two seconds, and disconnects."""
        kind = Proxy if number % 2 else ProxylessClient
        proxy = kind(number, random.choice(SERVICES), random.sample(SERVICES, 3))
        port = random.choice(self._members).grpc
        with closing(proxy.connect(port, self._xds_settings)) as connection:
            while (elapsed_s := time.perf_counter() - proxy.connected_at) < 2 or proxy.missing:
                if elapsed_s > _TIMEOUT_S:
                    raise TimeoutError(proxy.missing)
                if select.select([connection], [], [], 0.2)[0]:
                    connection.receive()
                    proxy.process_responses()
