"""Clients that write as fast as they can through every API, but keep little live data."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, NamedTuple

from kvstore.client import Client
from kvstore.client.registry import Instance, Status
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper

_TIMEOUT_S = 30
_METADATA = {f"label{number}": "x" * 500 for number in range(16)}
_METADATA_BYTES = 8_000
_SIZE_STEPS = 200
_EUREKA_CLASS = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"


class Ports(NamedTuple):
    grpc: int
    json: int
    consul: int
    eureka: int
    zookeeper: int


def _call(connection: http.client.HTTPConnection, method: str, path: str, body: Any = None) -> Any:
    data = body if body is None or isinstance(body, bytes) else json.dumps(body)
    connection.request(method, path, data, {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read()
    assert response.status < 300, (method, path, response.status, text)
    return json.loads(text) if text.startswith((b"{", b"true", b"false")) else None


def _connect(port: int) -> closing[http.client.HTTPConnection]:
    return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=_TIMEOUT_S))


def _client(ports: Ports) -> Client:
    return Client(f"127.0.0.1:{ports.grpc}", timeout=_TIMEOUT_S)


class Writers:
    """Runs the writers inside each `with` block. Each yields the bytes that it has written."""

    def __init__(self, members: list[Ports], max_value_bytes: int) -> None:
        self._members = members
        self._max_value_bytes = max_value_bytes
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._numbers = itertools.count()
        self.written: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        self.failures: list[str] = []

    def __enter__(self) -> Writers:
        self._stop.clear()
        writers = (
            *(self.etcd, self.etcd_json, self.locks, self.registry),
            *(self.consul, self.consul_health, self.eureka, self.zookeeper),
        )
        pairs = zip(writers, itertools.cycle(self._members))
        self._threads = [threading.Thread(target=self._run, args=pair) for pair in pairs]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _run(self, writer: Callable[[Ports], Iterator[int]], ports: Ports) -> None:
        try:
            with closing(writer(ports)) as steps:
                for size in steps:
                    self.written[writer.__name__] += size
                    self.requests[writer.__name__] += 1
                    if self._stop.is_set():
                        return
        except Exception as error:
            self.failures.append(f"{writer.__name__}: {error!r}")

    def _values(self, max_bytes: int) -> Iterator[bytes]:
        """Yields values that grow in small steps, and then shrink again."""
        largest = random.randbytes(min(self._max_value_bytes, max_bytes))
        for step in itertools.cycle([*range(1, _SIZE_STEPS), *range(_SIZE_STEPS, 1, -1)]):
            yield largest[: len(largest) * step // _SIZE_STEPS]

    def etcd(self, ports: Ports) -> Iterator[int]:
        """The small values stay, between the pages that the large ones free."""
        with _client(ports) as client:
            for number, value in enumerate(self._values(1_400_000)):
                client.put("state", value)
                client.put(f"items/{number % 300}", value[:2_500])
                yield len(value) + len(value[:2_500])

    def etcd_json(self, ports: Ports) -> Iterator[int]:
        with _connect(ports.json) as connection:
            for value in self._values(500_000):
                body = {"key": "anNvbg==", "value": base64.b64encode(value).decode()}
                _call(connection, "POST", "/v3/kv/put", body)
                yield len(value)

    def locks(self, ports: Ports) -> Iterator[int]:
        with _client(ports) as client:
            while True:
                with client.lock("locks/job"):
                    pass
                yield 0

    def registry(self, ports: Ports) -> Iterator[int]:
        instance = Instance(
            service="api",
            id="a",
            address="10.0.0.1",
            ports={"main": 80},
            metadata=_METADATA,
            ttl_s=600,
        )
        with _client(ports) as client:
            client.registry.register_instance(instance)
            for status in itertools.cycle((Status.DOWN, Status.UP)):
                client.registry.set_status("api", "a", reported=status)
                yield _METADATA_BYTES

    def consul(self, ports: Ports) -> Iterator[int]:
        with _connect(ports.consul) as connection:
            for value in self._values(500_000):
                _call(connection, "PUT", "/v1/kv/state", value)
                options = {"TTL": "60s", "Behavior": "delete", "LockDelay": "0s"}
                session = _call(connection, "PUT", "/v1/session/create", options)["ID"]
                assert _call(connection, "PUT", f"/v1/kv/locks/{session}?acquire={session}")
                _call(connection, "PUT", f"/v1/session/destroy/{session}")
                yield len(value)

    def consul_health(self, ports: Ports) -> Iterator[int]:
        service = {"Name": "web", "Port": 80, "Meta": _METADATA, "Check": {"TTL": "10m"}}
        with _connect(ports.consul) as connection:
            _call(connection, "PUT", "/v1/agent/service/register", service)
            for status in itertools.cycle(("pass", "fail")):
                _call(connection, "PUT", f"/v1/agent/check/{status}/service:web")
                yield _METADATA_BYTES

    def eureka(self, ports: Ports) -> Iterator[int]:
        """Each instance has a new ID."""
        instance = {"app": "JOB", "hostName": "job", "ipAddr": "10.0.0.2", "metadata": _METADATA}
        instance["dataCenterInfo"] = {"name": "MyOwn", "@class": _EUREKA_CLASS}
        with _connect(ports.eureka) as connection:
            for number in self._numbers:
                body = {"instance": {**instance, "instanceId": f"job-{number}"}}
                _call(connection, "POST", "/eureka/apps/JOB", body)
                _call(connection, "DELETE", f"/eureka/apps/JOB/job-{number}")
                yield _METADATA_BYTES

    def zookeeper(self, ports: Ports) -> Iterator[int]:
        with RawZooKeeper(ports.zookeeper) as session:
            for path in ("/state", "/locks"):
                assert session.call(frames.create(path)).error in (0, frames.NODE_EXISTS)
            for value in self._values(1_000_000):
                paths = [f"/locks/{next(self._numbers):010}" for _ in range(5)]
                for request in (
                    frames.set_data("/state", value),
                    frames.multi(frames.create(path, flags=frames.EPHEMERAL) for path in paths),
                    frames.multi(map(frames.delete, paths)),
                ):
                    assert not (error := session.call(request).error), error
                yield len(value)
