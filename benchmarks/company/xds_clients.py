"""Lightweight xDS clients that send the same requests as Envoy and proxyless gRPC.

Each client connects, sends its initial requests, acknowledges responses, and subscribes to the
resources that they reference. One process can run thousands of them. On reconnecting, they report
their resource versions as real clients do.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from functools import lru_cache
from time import perf_counter
from typing import Any, ClassVar, Final
from zlib import crc32

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.core.v3.base_pb2 import Node
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.service.discovery.v3.discovery_pb2 import (
    DeltaDiscoveryRequest,
    DeltaDiscoveryResponse,
    DiscoveryRequest,
    DiscoveryResponse,
)

from benchmarks.generator.connection import Connection
from benchmarks.generator.messages import Messages
from benchmarks.generator.requests import framed, request
from benchmarks.generator.transport import PLAINTEXT, ConnectionSettings
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.frontends.grpc.http2 import frames

__all__ = ("SimulatedClient", "ProxylessClient", "Proxy")

_SERVICE: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
_ACKNOWLEDGEMENTS: Final = 65_536
"""The size of the cache of serialized requests, most of which are identical across clients."""
_ZONES: Final = "abc"
PORT: Final = 8080


class SimulatedClient(ABC):
    """A simulated xDS client."""

    path: ClassVar[str]
    dialect: ClassVar[str]
    delay_s: ClassVar[float]
    """The upper limit of the first reconnect backoff."""

    def __init__(self, number: int, service: str, calls: Sequence[str]) -> None:
        self.number = number
        self.zone = _ZONES[number % len(_ZONES)]
        self.calls = calls
        self.node = Node(id=f"default/{service}/{number}", locality={"zone": self.zone})
        self.connection: Connection | None = None
        self.port = 0
        self.pushes = 0
        """The number of responses received."""
        self.notified_at = 0.0
        """When the response that `ClientPool.expect` specified was received."""
        self.complete_at = 0.0
        """When all required resources had been received on this connection."""
        self.connected_at = 0.0
        self.current_at = 0.0
        """When the endpoints known from an earlier connection were up to date again."""
        self.versions: dict[str, dict[str, str]] = {kind: {} for kind in ResourceType}
        """The versions of the received resources, by type and name."""
        self.missing: set[str] = set()
        """The resource types and names that have not been received yet."""
        self._messages = Messages()
        self._bodies: list[bytes] = []
        self._old: set[str] = set()
        self._stream = 0

    def connect(self, port: int, settings: ConnectionSettings = PLAINTEXT) -> Connection:
        """Opens a new stream to a member. Raises OSError if it is unreachable."""
        self._messages, self._bodies = Messages(), []
        self.port, self.complete_at, self.current_at = port, 0.0, 0.0
        self.connected_at = perf_counter()
        self._old = set(self.versions[ResourceType.ENDPOINTS])
        connection = self.connection = Connection(port, self._on_data, settings)
        first, *others = self._initial_requests()
        self._stream = connection.open_stream(request(self.path, first, last=False))
        for each in others:
            self._send(each)
        connection.flush()
        return connection

    def _on_data(self, stream: int, payload: bytes) -> None:
        self._bodies += self._messages.feed(stream, payload)

    def pending_responses(self) -> list[bytes]:
        """Returns the responses that have not been processed yet."""
        return self._bodies

    def process_responses(self) -> None:
        """Processes the pending responses as a real client would."""
        bodies, self._bodies = self._bodies, []
        if not bodies:
            return
        self.pushes += len(bodies)
        for body in bodies:
            self._handle_response(body)
        assert self.connection is not None
        self.connection.flush()
        if not self.current_at and not self._old & self.missing:
            self.current_at = perf_counter()
        if not self.complete_at and not self.missing:
            self.complete_at = perf_counter()

    def _send(self, body: bytes) -> None:
        assert self.connection is not None
        self.connection.queue_frames(frames.data_head(len(body), self._stream) + body, len(body))

    @abstractmethod
    def _initial_requests(self) -> Iterable[bytes]:
        """Yields the initial requests of a new stream."""

    @abstractmethod
    def _handle_response(self, body: bytes) -> None:
        """Processes and acknowledges one response."""


# ---- Envoys --------------------------------------------------------------------------------------


@lru_cache(_ACKNOWLEDGEMENTS)
def _delta(kind: str, nonce: str = "", names: tuple[str, ...] = ()) -> bytes:
    message = DeltaDiscoveryRequest(
        type_url=kind, response_nonce=nonce, resource_names_subscribe=names
    )
    return framed(message.SerializeToString())


class Proxy(SimulatedClient):
    """Simulates an Envoy sidecar that uses delta xDS."""

    path = f"{_SERVICE}DeltaAggregatedResources"
    dialect = "envoy"
    delay_s = 0.2

    def __init__(self, number: int, service: str, calls: Sequence[str]) -> None:
        super().__init__(number, service, calls)
        self.node.user_agent_name = "envoy"
        own = f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        inbound = {"listen": f"{own}:18080", "to": f"{own}:{PORT}", "name": "http"}
        metadata = {
            "calls": {name: f"127.1.0.{at}:{PORT}" for at, name in enumerate(sorted(calls), 1)},
            "inbound": {str(PORT): inbound},
            "identity": f"/run/kvstore/{service}-{number}/identity",
        }
        self.node.metadata.update({"kvstore": metadata})

    def _initial_requests(self) -> Iterable[bytes]:
        self.missing = {ResourceType.CLUSTER}
        for kind in ResourceType:
            known = self.versions[kind]
            if known or kind is ResourceType.CLUSTER:
                first = DeltaDiscoveryRequest(type_url=kind, initial_resource_versions=known)
                if kind is ResourceType.CLUSTER:
                    first.node.CopyFrom(self.node)
                elif kind is ResourceType.LISTENER:
                    self.missing.add(kind)
                else:
                    first.resource_names_subscribe.extend(known)
                if kind is ResourceType.ENDPOINTS:
                    self.missing.update(known)
                yield framed(first.SerializeToString())

    def _handle_response(self, body: bytes) -> None:
        message = DeltaDiscoveryResponse.FromString(body)
        kind = message.type_url
        self._send(_delta(kind, message.nonce))
        known, missing = self.versions[kind], self.missing
        for each in message.resources:
            known[each.name] = each.version
            missing.discard(each.name)
        for name in message.removed_resources:
            known.pop(name, None)
            missing.discard(name)
        if kind == ResourceType.CLUSTER:
            clusters = [Cluster.FromString(each.resource.value) for each in message.resources]
            requested = (each.eds_cluster_config.service_name for each in clusters)
            self._subscribe(ResourceType.ENDPOINTS, requested)
        elif kind == ResourceType.LISTENER:
            self._subscribe(ResourceType.ROUTES, [each.name for each in message.resources])
        elif not missing and not self.versions[ResourceType.LISTENER]:
            missing.add(ResourceType.LISTENER)
            self._send(_delta(ResourceType.LISTENER))
        missing.discard(kind)

    def _subscribe(self, kind: str, names: Iterable[str]) -> None:
        new = tuple(each for each in names if each and each not in self.versions[kind])
        if new:
            self.missing.update(new)
            self._send(_delta(kind, names=new))


# ---- proxyless gRPC clients ----------------------------------------------------------------------


class ProxylessClient(SimulatedClient):
    """Simulates a gRPC client with a target such as `xds:///payment:8080`."""

    path = f"{_SERVICE}StreamAggregatedResources"
    dialect = "grpc"
    delay_s = 0.01

    def __init__(self, number: int, service: str, calls: Sequence[str]) -> None:
        super().__init__(number, service, calls)
        self.node.user_agent_name = "gRPC C-core"
        self._subscriptions: dict[str, tuple[str, ...]] = {
            ResourceType.LISTENER: tuple(f"{name}:{PORT}" for name in calls)
        }
        self._last: dict[str, tuple[str, str]] = {}
        """The nonce and version of the last response, by resource type."""

    def _initial_requests(self) -> Iterable[bytes]:
        self.missing.clear()
        self._last.clear()
        for kind, names in self._subscriptions.items():
            self.missing.update(names)
            first = DiscoveryRequest(type_url=kind, resource_names=names)
            if kind == ResourceType.LISTENER:
                first.node.CopyFrom(self.node)
            yield framed(first.SerializeToString())

    def _handle_response(self, body: bytes) -> None:
        message = DiscoveryResponse.FromString(body)
        kind, known = message.type_url, self.versions[message.type_url]
        self._last[kind] = message.nonce, message.version_info
        self._send_subscription(kind)
        for each in message.resource_errors:
            self.missing.discard(each.resource_name.name)
        for each in message.resources:
            name = _name_of(each.value)
            known[name] = f"{crc32(each.value):x}"
            self.missing.discard(name)
        if kind == ResourceType.LISTENER:
            listeners = map(Listener.FromString, (each.value for each in message.resources))
            self._subscribe(
                ResourceType.CLUSTER, (name for each in listeners for name in _route_clusters(each))
            )
        elif kind == ResourceType.CLUSTER:
            clusters = map(Cluster.FromString, (each.value for each in message.resources))
            self._subscribe(
                ResourceType.ENDPOINTS, (each.eds_cluster_config.service_name for each in clusters)
            )

    def _subscribe(self, kind: str, names: Iterable[str]) -> None:
        requested = tuple(sorted({each for each in names if each}))
        if requested != self._subscriptions.get(kind):
            self._subscriptions[kind] = requested
            self.missing.update(each for each in requested if each not in self.versions[kind])
            self._send_subscription(kind)

    def _send_subscription(self, kind: str) -> None:
        """Sends the current subscription, which also acknowledges the last response."""
        nonce, version = self._last.get(kind, ("", ""))
        message = DiscoveryRequest(
            type_url=kind,
            resource_names=self._subscriptions[kind],
            response_nonce=nonce,
            version_info=version,
        )
        self._send(framed(message.SerializeToString()))


def _name_of(body: bytes) -> str:
    """Returns the name of a serialized resource, which is the first field of every type."""
    assert body[0] == 0x0A
    size, start = (body[1], 2) if body[1] < 0x80 else (body[1] & 0x7F | body[2] << 7, 3)
    return body[start : start + size].decode()


def _route_clusters(listener: Any) -> Iterable[str]:
    manager = http.HttpConnectionManager()
    listener.api_listener.api_listener.Unpack(manager)
    for host in manager.route_config.virtual_hosts:
        for route in host.routes:
            yield route.route.cluster
            yield from (each.name for each in route.route.weighted_clusters.clusters)
