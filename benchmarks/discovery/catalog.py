"""The services that every contender stores, and the requests that write them."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.comparison.processes import InvalidRunError

__all__ = ("INSTANCES", "PORT", "Catalog", "EtcdCatalog", "call", "name_of")

INSTANCES = 10
"""The number of instances of each service."""
PORT = 8080
_TXN_OPERATIONS = 60
"""Consul allows 64 operations in a transaction."""


def name_of(service: int) -> str:
    return f"service-{service}"


def call(
    port: int, method: str, path: str, body: object = None, token: str = ""
) -> tuple[Any, int]:
    """Returns the JSON response and its X-Consul-Index. Raises InvalidRunError."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        content = None if body is None else json.dumps(body).encode()
        connection.request(method, path, content, {"X-Consul-Token": token} if token else {})
        response = connection.getresponse()
        data = response.read()
        if response.status != 200:
            raise InvalidRunError(f"{method} {path} returned {response.status}: {data[:200]!r}")
        return json.loads(data or b"null"), int(response.getheader("X-Consul-Index", "0"))
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise InvalidRunError(f"{method} {path} failed: {error!r}") from None
    finally:
        connection.close()


class Catalog:
    """Services in a Consul API, by default on as many nodes. Instances have tags and a check."""

    def __init__(self, services: int, nodes: int = 0, token: str = "") -> None:
        self.services = services
        self.nodes = nodes or services
        self.token = token
        self.changes = 0
        """How many changes the churn has started, over all runs."""
        self._moves = [0] * services

    def addresses(self, service: int) -> set[str]:
        """Returns the addresses that a lookup of the service must return."""
        return {self._address(service, instance) for instance in range(INSTANCES)}

    def _address(self, service: int, instance: int) -> str:
        last = instance + 1 if instance else 100 + self._moves[service] % 100
        return f"10.{service // 250}.{service % 250}.{last}"

    def move(self, port: int, service: int) -> None:
        """Gives the service's first instance a new address."""
        self._moves[service] += 1
        self.register(port, service, 0)

    def register(self, port: int, service: int, instance: int) -> None:
        call(port, "PUT", "/v1/catalog/register", self.registration(service, instance), self.token)

    def registration(self, service: int, instance: int) -> dict[str, Any]:
        """Returns the body of `PUT /v1/catalog/register` for one instance."""
        node = (service * INSTANCES + instance) % self.nodes
        service_id = f"{name_of(service)}-{instance}"
        return {
            "Node": f"node-{node}",
            "Address": f"172.16.{node // 250}.{node % 250 + 1}",
            "Service": {
                "ID": service_id,
                "Service": name_of(service),
                "Address": self._address(service, instance),
                "Port": PORT,
                "Tags": ["v1", "blue"],
                "Meta": {"zone": "a"},
                "Weights": {"Passing": 1, "Warning": 1},
            },
            "Check": {
                "Node": f"node-{node}",
                "CheckID": f"service:{service_id}",
                "Name": "alive",
                "Status": "passing",
                "ServiceID": service_id,
            },
        }

    def _instances(self) -> Iterator[tuple[int, int]]:
        return ((one, each) for one in range(self.services) for each in range(INSTANCES))

    def load(self, port: int) -> None:
        """Stores all instances, in transactions because that is faster."""
        nodes: dict[str, object] = {}
        operations: list[object] = []
        for service, instance in self._instances():
            body = self.registration(service, instance)
            node = {"Node": body["Node"], "Address": body["Address"]}
            nodes[body["Node"]] = {"Node": {"Verb": "set", "Node": node}}
            operations += [
                {"Service": {"Verb": "set", "Node": body["Node"], "Service": body["Service"]}},
                {"Check": {"Verb": "set", "Check": body["Check"]}},
            ]
        for some in (list(nodes.values()), operations):
            for batch in _batches(some):
                call(port, "PUT", "/v1/txn", batch, self.token)


class EtcdCatalog(Catalog):
    """The same addresses and ports in etcd, in the format of CoreDNS's etcd plugin."""

    def _put(self, service: int, instance: int) -> dict[str, str]:
        key = f"/skydns/consul/service/{name_of(service)}/i{instance}"
        value = json.dumps({"host": self._address(service, instance), "port": PORT, "ttl": 3600})
        return {
            "key": base64.b64encode(key.encode()).decode(),
            "value": base64.b64encode(value.encode()).decode(),
        }

    def register(self, port: int, service: int, instance: int) -> None:
        call(port, "POST", "/v3/kv/put", self._put(service, instance))

    def load(self, port: int) -> None:
        puts: list[object] = [{"request_put": self._put(*each)} for each in self._instances()]
        with ThreadPoolExecutor(4) as pool:
            bodies = [{"success": batch} for batch in _batches(puts)]
            list(pool.map(lambda body: call(port, "POST", "/v3/kv/txn", body), bodies))


def _batches(operations: list[object]) -> list[list[object]]:
    starts = range(0, len(operations), _TXN_OPERATIONS)
    return [operations[start : start + _TXN_OPERATIONS] for start in starts]
