"""Allocates a dedicated gateway port to each non-HTTP service, whose traffic has no host name to
route by.

Two mesh resources named `lb-SERVICE` describe the port: a Gateway that opens it and a
VirtualService that routes it. The first gateway to see the service creates them. From then on, the
port belongs to the service and is published in DNS.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
from collections.abc import Container, Iterable
from typing import Any, Final

from kvstore.agent import limits
from kvstore.agent.registration import PERMANENT_ERRORS
from kvstore.base.backoff import Backoff
from kvstore.client import KeyValue, KvError, ModRevision, Put, WatchCompacted
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.gateway_hostnames import (
    GATEWAYS_PREFIX,
    TCP_LABEL,
    fixed_port_key,
    ports_in,
    resource_name,
)
from kvstore.extensions.mesh.names import ResourceName, resource_key
from kvstore.extensions.mesh.resources.common_types import Protocol, application_ports, protocol_of
from kvstore.model.fields import ServiceName
from kvstore.model.names import SERVICES_PREFIX, ValidationError, service_prefix, split_key

SERVICES_CACHED: Final = 100_000
"""Size of the cache of services that have a dedicated port."""

_LOG = logging.getLogger(__name__)
_SERVICES_END: Final = SERVICES_PREFIX[:-1] + b"0"
_NO_HTTP: Final = (Protocol.TCP, Protocol.TLS, Protocol.HTTPS)
_API: Final = "networking.istio.io/v1"


async def allocate_ports(client: AsyncClient, ports: range, own: ServiceName) -> None:
    """Allocates ports until the cluster returns a permanent error. `own` is the gateway service,
    which is skipped."""
    backoff = Backoff(limits.BACKOFF_MIN_S, limits.BACKOFF_MAX_S)
    while True:
        try:
            await _watch_services(client, ports, {own})
        except WatchCompacted:
            continue
        except KvError as error:
            if error.code in PERMANENT_ERRORS:
                _LOG.warning(
                    "cannot allocate ports for non-HTTP services: %s; grant read access to "
                    "/kvstore/services/ and write access to /kvstore/mesh/",
                    error.message,
                )
                return
            _LOG.debug("cannot watch services: %s", error)
        await asyncio.sleep(backoff.next_s())


async def _watch_services(client: AsyncClient, ports: range, allocated: set[ServiceName]) -> None:
    """Examines one instance of each existing service, then watches for new instances."""
    start = SERVICES_PREFIX
    revision = 0
    while True:
        result = await client.range(start, range_end=_SERVICES_END, limit=1, serializable=True)
        revision = revision or result.header.revision
        if not result.kvs:
            break
        start = await _handle_instance(client, ports, allocated, result.kvs[0])
    changes = client.watch(SERVICES_PREFIX, prefix=True, start_revision=revision + 1)
    async with changes as watch:
        async for response in watch:
            for event in response.events:
                if not event.is_delete:
                    await _handle_instance(client, ports, allocated, event.kv)


async def _handle_instance(
    client: AsyncClient, ports: range, allocated: set[ServiceName], instance: KeyValue
) -> bytes:
    """Allocates a port for the instance's service if needed. Returns the start key of the next
    service."""
    try:
        service = split_key(instance.key).of
    except ValidationError:
        return instance.key + b"\0"
    # HTTP services are not cached, because they may register again with a different port name.
    if service not in allocated and (port := main_port(instance.value)):
        if len(allocated) >= SERVICES_CACHED:
            allocated.clear()
        allocated.add(service)
        await _create_resources(client, ports, service, port)
    return service_prefix(service)[:-1] + b"0"


def main_port(value: bytes) -> int:
    """Returns an instance's primary port as clients see it, or 0 if it uses HTTP or has no port."""
    try:
        data = json.loads(value)
        ports = application_ports(dict(data["ports"]), dict(data.get("metadata") or {}))
        name, number = next(iter(ports.items()))
        return int(number) if protocol_of(name) in _NO_HTTP else 0
    except ValueError, LookupError, TypeError, StopIteration, AttributeError:
        return 0


async def _create_resources(
    client: AsyncClient, ports: range, service: ServiceName, target: int
) -> None:
    """Creates the resources for a service's port unless they exist."""
    own = fixed_port_key(service)
    while True:
        result = await client.get_prefix(GATEWAYS_PREFIX)
        if any(each.key == own for each in result.kvs):
            return
        taken = {port for each in result.kvs for port in ports_in(each.value)}
        port = free_port(ports, str(service), taken)
        if not port:
            _LOG.warning(
                "cannot allocate a gateway port for %s: all ports in %d-%d are in use",
                service,
                ports[0],
                ports[-1],
            )
            return
        puts = [Put(key, text) for key, text in resources(service, target, port)]
        nothing_new = ModRevision(GATEWAYS_PREFIX, prefix=True) < result.header.revision + 1
        if (await client.txn().when(nothing_new).then(*puts).commit()).succeeded:
            _LOG.info("exposing %s on gateway port %d", service, port)
            return


def free_port(ports: range, name: str, taken: Container[int] = ()) -> int:
    """Returns a free port, preferring one derived from a hash of `name`, or 0 if there is none."""
    first = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest(), "big")
    return next(
        (
            port
            for at in range(len(ports))
            if (port := ports[(first + at) % len(ports)]) not in taken
        ),
        0,
    )


def resources(service: ServiceName, target: int, port: int) -> Iterable[tuple[bytes, bytes]]:
    """Yields the keys and values of the resources that route `port` to a service."""
    name = ResourceName(service.namespace, resource_name(service.service))
    server = {"port": {"number": port, "name": "tcp", "protocol": "TCP"}, "hosts": ["*"]}
    destination = {"destination": {"host": service.service, "port": {"number": target}}}
    yield _resource("Gateway", name, {"selector": _SELECTED, "servers": [server]})
    routes = {"match": [{"port": port}], "route": [destination]}
    spec = {"hosts": ["*"], "gateways": [name.name], "tcp": [routes]}
    yield _resource("VirtualService", name, spec)


_SELECTED: Final = dict((TCP_LABEL,))


def _resource(kind: str, name: ResourceName, spec: dict[str, Any]) -> tuple[bytes, bytes]:
    metadata = {"name": name.name, "namespace": name.namespace}
    data = {"apiVersion": _API, "kind": kind, "metadata": metadata, "spec": spec}
    return resource_key(kind, name), json.dumps(data, separators=(",", ":")).encode()
