"""Every way in which a client finds a service's routable instances: lookups and watchers.

Every listener and route set needs a subclass of `Observer` in `OBSERVERS`.
"""

from __future__ import annotations

import base64
import json
import re
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from queue import SimpleQueue
from typing import Any, ClassVar

import dns.message
import dns.query
from envoy.config.core.v3.health_check_pb2 import HealthStatus
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3 import discovery_pb2

from kvstore.client import Client
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.pb import kv_pb2, registry_pb2, rpc_pb2
from tests.contract import drivers
from tests.contract.drivers import Driver
from tests.contract.members import TIMEOUT_S, Member
from tests.contract.registrants import PORT, REGISTRY
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper

_XDS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"


class Observer(ABC):
    """A client's view of one service."""

    driver: ClassVar[type[Driver]] = drivers.Instances

    def __init__(self, member: Member, service: str, stack: ExitStack) -> None:
        """`stack` gets whatever must be closed."""
        self.member = member
        self.service = service
        self.port = member.ports[self.driver.listener]
        self.prefix = f"/kvstore/services/default/{service}/".encode()
        self.prefix_end = self.prefix[:-1] + b"0"

    @abstractmethod
    def addresses(self) -> set[str]:
        """Returns the addresses to which the client would send requests."""

    def request(self, path: str, body: Any = None, timeout_s: float | None = TIMEOUT_S) -> Any:
        """Returns an HTTP connection on which a request has been sent."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout_s)
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, data, {"Accept": "application/json"})
        return connection

    def get(self, path: str) -> Any:
        """Returns a JSON response, or None if nothing was found."""
        with closing(self.request(path)) as connection:
            response = connection.getresponse()
            text = response.read()
        assert response.status in (200, 404), (path, response.status, text)
        return json.loads(text) if response.status == 200 else None


class Watcher(Observer):
    """Reads nothing unless the member notifies it, and never reconnects."""

    def __init__(self, member: Member, service: str, stack: ExitStack) -> None:
        super().__init__(member, service, stack)
        self._addresses: set[str] = set()
        self._error: Exception | None = None
        self._interrupts = ExitStack()
        thread = threading.Thread(target=self._run, daemon=True)
        thread.start()
        stack.callback(thread.join, TIMEOUT_S)
        stack.callback(self._interrupts.close)

    @abstractmethod
    def updates(self) -> Iterator[set[str]]:
        """Yields the addresses after each notification."""

    def _run(self) -> None:
        try:
            for self._addresses in self.updates():  # noqa: B020
                pass
            raise EOFError("the stream has ended")
        except Exception as error:
            self._error = error

    def addresses(self) -> set[str]:
        if self._error is not None:
            raise self._error
        return self._addresses

    def interrupt_at_exit(self, connected: socket.socket) -> None:
        def interrupt() -> None:
            with suppress(OSError):
                connected.shutdown(socket.SHUT_RDWR)
            connected.close()

        self._interrupts.callback(interrupt)

    def http_stream(self, path: str, body: Any = None) -> HTTPResponse:
        connection = self.request(path, body, timeout_s=None)
        self.interrupt_at_exit(connection.sock)
        response = connection.getresponse()
        assert response.status == 200, (path, response.status)
        return response

    def grpc_stream(self, path: str, response: Any, first: Any) -> tuple[Any, SimpleQueue[Any]]:
        """Returns the responses, and a queue for further requests."""
        requests: SimpleQueue[Any] = SimpleQueue()
        requests.put(first)
        call = self.member.channel().stream_stream(
            path, type(first).SerializeToString, response.FromString
        )(iter(requests.get, None))
        self._interrupts.callback(requests.put, None)
        self._interrupts.callback(call.cancel)
        return call, requests


# ---- the core ------------------------------------------------------------------------------------


class RegistryLookup(Observer):
    def addresses(self) -> set[str]:
        found = self.member.rpc(f"{REGISTRY}GetInstances", service={"service": self.service})
        return {each.address for each in found.instances}


class RegistryWatch(Watcher):
    def updates(self) -> Iterator[set[str]]:
        request = registry_pb2.WatchRequest(service={"service": self.service})
        responses, requests = self.grpc_stream(
            f"{REGISTRY}Watch", registry_pb2.WatchResponse, request
        )
        requests.put(None)
        found: dict[str, str] = {}
        for response in responses:
            if response.is_snapshot:
                found = {each.name.id: each.address for each in response.snapshot}
            for event in response.events:
                found[event.instance.name.id] = "" if event.left else event.instance.address
            yield set(found.values()) - {""}


class PythonResolver(Observer):
    def __init__(self, member: Member, service: str, stack: ExitStack) -> None:
        super().__init__(member, service, stack)
        client = stack.enter_context(Client(member.server.endpoint, connect_timeout=TIMEOUT_S))
        self._resolver = stack.enter_context(client.registry.resolver(service))

    def addresses(self) -> set[str]:
        return {each.address for each in self._resolver.view.candidates}


def _stored_addresses(values: Any) -> set[str]:
    """An etcd client sees the stored statuses. Only the registry's APIs know about standby."""
    instances = [json.loads(value) for value in values if value]
    return {each["address"] for each in instances if each.get("status") != "DOWN"}


class EtcdRange(Observer):
    driver = drivers.Keys

    def addresses(self) -> set[str]:
        found = self.member.rpc(
            "/etcdserverpb.KV/Range", key=self.prefix, range_end=self.prefix_end
        )
        return _stored_addresses(each.value for each in found.kvs)


class EtcdWatch(Watcher):
    driver = drivers.Keys

    def updates(self) -> Iterator[set[str]]:
        create = {"key": self.prefix, "range_end": self.prefix_end, "start_revision": 1}
        request = rpc_pb2.WatchRequest(create_request=create)
        responses, _ = self.grpc_stream("/etcdserverpb.Watch/Watch", rpc_pb2.WatchResponse, request)
        values: dict[bytes, bytes] = {}
        for response in responses:
            for event in response.events:
                values[event.kv.key] = b"" if event.type == kv_pb2.Event.DELETE else event.kv.value
            yield _stored_addresses(values.values())


class EtcdJsonWatch(Watcher):
    driver = drivers.JsonKeys

    def updates(self) -> Iterator[set[str]]:
        key, end = (base64.b64encode(each).decode() for each in (self.prefix, self.prefix_end))
        create = {"key": key, "range_end": end, "start_revision": 1}
        values: dict[str, bytes] = {}
        for line in self.http_stream("/v3/watch", {"create_request": create}):
            for event in json.loads(line)["result"].get("events", ()):
                values[event["kv"]["key"]] = base64.b64decode(event["kv"].get("value", ""))
            yield _stored_addresses(values.values())


class DnsLookup(Observer):
    driver = drivers.Dns
    name: ClassVar[str] = "{}.default.svc.kv.local"
    record_type: ClassVar[str] = "A"

    def addresses(self) -> set[str]:
        query = dns.message.make_query(self.name.format(self.service), self.record_type)
        response = dns.query.tcp(query, "127.0.0.1", TIMEOUT_S, self.port)
        return set(re.findall(r" IN A (\S+)", response.to_text()))


class DnsSrvLookup(DnsLookup):
    record_type = "SRV"


# ---- extensions ----------------------------------------------------------------------------------


class HttpFind(Observer):
    driver = drivers.HttpApi

    def addresses(self) -> set[str]:
        return _find(self)


def _find(observer: Observer) -> set[str]:
    found = observer.get(f"/api/v1/find/{observer.service}") or {"instances": []}
    return {each["address"] for each in found["instances"]}


class HttpEvents(Watcher):
    """The stream only has summaries, so its client reads the service when it is mentioned."""

    driver = drivers.HttpApi

    def updates(self) -> Iterator[set[str]]:
        stream = self.http_stream(f"/api/v1/events?services={self.service}")
        yield _find(self)
        for line in stream:
            if self.service.encode() in line:
                yield _find(self)


def _consul_addresses(rows: Any) -> set[str]:
    return {each["Service"]["Address"] or each["Node"]["Address"] for each in rows}


class ConsulHealth(Observer):
    driver = drivers.ConsulServices

    def addresses(self) -> set[str]:
        return _consul_addresses(self.get(f"/v1/health/service/{self.service}?passing"))


class ConsulBlockingQuery(Watcher):
    driver = drivers.ConsulServices

    def updates(self) -> Iterator[set[str]]:
        index = "0"
        connection = HTTPConnection("127.0.0.1", self.port)
        connection.connect()
        connection.auto_open = 0
        self.interrupt_at_exit(connection.sock)
        while True:
            connection.request("GET", f"/v1/health/service/{self.service}?passing&index={index}")
            response = connection.getresponse()
            index = response.headers["X-Consul-Index"]
            yield _consul_addresses(json.load(response))


class ConsulDns(DnsLookup):
    name = "{}.service.consul"


def _eureka_addresses(records: Any) -> set[str]:
    """Eureka shows an instance without a health check as UNKNOWN."""
    return {each["ipAddr"] for each in records if each["status"] in ("UP", "UNKNOWN")}


class EurekaApplication(Observer):
    driver = drivers.Eureka

    def records(self) -> list[Any]:
        found = self.get(f"/eureka/apps/{self.service}")
        return found["application"]["instance"] if found else []

    def addresses(self) -> set[str]:
        return _eureka_addresses(self.records())


class EurekaDelta(EurekaApplication):
    """Reads the application once, and then only applies deltas."""

    def __init__(self, member: Member, service: str, stack: ExitStack) -> None:
        super().__init__(member, service, stack)
        self._records = {each["instanceId"]: each for each in self.records()}

    def addresses(self) -> set[str]:
        for application in self.get("/eureka/apps/delta")["applications"]["application"]:
            if application["name"] == self.service.upper():
                self._records.update((it["instanceId"], it) for it in application["instance"])
        return _eureka_addresses(
            each for each in self._records.values() if each["actionType"] != "DELETED"
        )


class CuratorCache(Watcher):
    """Watches the service's children, and lists them again after each event."""

    driver = drivers.ZooKeeper

    def updates(self) -> Iterator[set[str]]:
        path = f"/services/{self.service}"
        watching = RawZooKeeper(self.port, timeout_ms=600_000)
        self.interrupt_at_exit(watching.socket)
        assert not watching.call(zk.add_persistent_watch(path)).error
        watching.socket.settimeout(None)
        with RawZooKeeper(self.port, timeout_ms=600_000) as reading:
            while True:
                listed = reading.call(zk.get_children(path))
                names = [] if listed.error else listed.texts()
                nodes = [reading.call(zk.get_data(f"{path}/{name}")) for name in names]
                yield {json.loads(each.text())["address"] for each in nodes if not each.error}
                watching.receive()


def _xds_addresses(resources: Any) -> set[str]:
    return {
        each.endpoint.address.socket_address.address
        for resource in resources
        for locality in ClusterLoadAssignment.FromString(resource.value).endpoints
        for each in locality.lb_endpoints
        if each.health_status in (HealthStatus.HEALTHY, HealthStatus.UNKNOWN)
    }


class XdsStream(Watcher):
    """The protocol of proxyless gRPC."""

    driver = drivers.MeshResources

    @property
    def names(self) -> list[str]:
        return [f"outbound|{PORT}||{self.service}.default.svc.cluster.local"]

    def updates(self) -> Iterator[set[str]]:
        fields = {"type_url": ResourceType.ENDPOINTS, "resource_names": self.names}
        node = {"id": f"default/client/{self.service}", "user_agent_name": "gRPC C-core"}
        responses, requests = self.grpc_stream(
            f"{_XDS}StreamAggregatedResources",
            discovery_pb2.DiscoveryResponse,
            discovery_pb2.DiscoveryRequest(node=node, **fields),
        )
        for response in responses:
            ack = {"version_info": response.version_info, "response_nonce": response.nonce}
            requests.put(discovery_pb2.DiscoveryRequest(**ack, **fields))
            if response.resources:  # A client retains endpoints that a response omits.
                yield _xds_addresses(response.resources)


class XdsDelta(XdsStream):
    """The protocol of sidecars and gateways."""

    def updates(self) -> Iterator[set[str]]:
        request, kind = discovery_pb2.DeltaDiscoveryRequest, ResourceType.ENDPOINTS
        node = {"id": f"default/sidecar/{self.service}", "user_agent_name": "envoy"}
        responses, requests = self.grpc_stream(
            f"{_XDS}DeltaAggregatedResources",
            discovery_pb2.DeltaDiscoveryResponse,
            request(node=node, type_url=kind, resource_names_subscribe=self.names),
        )
        for response in responses:
            requests.put(request(type_url=kind, response_nonce=response.nonce))
            if response.resources:  # Envoy retains endpoints whose resource is removed.
                yield _xds_addresses(each.resource for each in response.resources)


OBSERVERS: tuple[type[Observer], ...] = (
    *(RegistryLookup, RegistryWatch, PythonResolver, EtcdRange, EtcdWatch, EtcdJsonWatch),
    *(DnsLookup, DnsSrvLookup, HttpFind, HttpEvents),
    *(ConsulHealth, ConsulBlockingQuery, ConsulDns, EurekaApplication, EurekaDelta),
    *(CuratorCache, XdsStream, XdsDelta),
)
