"""Allocates a local address for each upstream, with the upstream's standard ports.

Each service has one cluster-wide loopback network, 127.A.B.0/24. Its first address is stored in the
cluster and returned by DNS. On a host, each port of that address belongs to one calling service, so
that a request leaves with its sender's identity. The other addresses are allocated per host to
individual sidecars, which pass them to their applications.

Most applications bind the wildcard address, which fails if the port is in use on any address. A
sidecar therefore avoids the ports of local applications by adding `PORT_STEP`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from itertools import starmap
from typing import Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.registration import PERMANENT_ERRORS
from kvstore.base.backoff import Backoff
from kvstore.client import KvError, ModRevision, Put
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.client.registry import Health, Instance, Selection
from kvstore.errors import Code
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses, format_address
from kvstore.extensions.mesh.agent.envoy.port_claims import PORT_MAX
from kvstore.extensions.mesh.agent.sidecar.bootstrap import Outbound
from kvstore.extensions.mesh.agent.sidecar.environment import UpstreamAddress
from kvstore.extensions.mesh.agent.sidecar.upstreams import Upstream, parse_upstreams
from kvstore.extensions.mesh.resources.common_types import application_ports
from kvstore.extensions.mesh.sidecar_addresses import free_address, new_addresses, stored_address
from kvstore.model.fields import ServiceName
from kvstore.model.names import ADDRESSES_PREFIX, address_key
from kvstore.pb import mesh_pb2 as pb

PORT_STEP: Final = 10_000
"""Offset of a sidecar's port from a port that the application may use."""

_LOG = logging.getLogger(__name__)
_ALL: Final = Selection(health=Health.ALL)
_UNKNOWN: Final = 80
"""Default port for an upstream whose ports are unknown."""


class UpstreamRoute(NamedTuple):
    """An upstream's local addresses, as seen by Envoy and by the application."""

    outbound: tuple[Outbound, ...]
    upstream: UpstreamAddress


class _Ports(NamedTuple):
    """The ports of one upstream."""

    by_name: Mapping[str, int]
    """Ports by name. The first is the primary port."""
    used_here: Collection[int] = ()
    """Ports used by applications on this host."""


def offset_port(port: int) -> int:
    """Returns the sidecar's alternative to a port that an application may use."""
    return port + PORT_STEP if port + PORT_STEP <= PORT_MAX else port - PORT_STEP


async def allocate_upstreams(
    config: ServiceConfig,
    client: AsyncClient,
    reserved: ReservedAddresses,
    local_services: Iterable[ServiceConfig] = (),
) -> list[UpstreamRoute]:
    """Allocates local addresses for all upstreams. Raises StartError.

    `local_services` are the services started by the same agent, which may not be registered yet.
    """
    assert config.mesh is not None
    hosts: dict[str | ServiceName, list[Upstream]] = {}
    for upstream in parse_upstreams(config.mesh.calls):
        hosts.setdefault(upstream.service(config.namespace) or upstream.host, []).append(upstream)
    known = await cluster_addresses(
        client, (each for each in hosts if isinstance(each, ServiceName))
    )
    caller = ServiceName(config.namespace, config.service)
    routes = []
    for host, calls in hosts.items():
        service = host if isinstance(host, ServiceName) else None
        near = [each for each in local_services if (each.namespace, each.service) == service]
        ports = await _ports(client, service, calls, config, near)
        address = (known.get(service) if service else None) or free_address(str(host))
        routes.append(_allocate(calls[0], ports, address, reserved, caller))
    return routes


async def _ports(
    client: AsyncClient,
    service: ServiceName | None,
    calls: Iterable[Upstream],
    config: ServiceConfig,
    local_services: Iterable[ServiceConfig],
) -> _Ports:
    """Returns the requested ports, or all of the service's ports if none is specified."""
    instances: tuple[Instance, ...] = ()
    if service:
        try:
            result = await client.registry.get_instances(
                service.service, namespace=service.namespace, selection=_ALL
            )
            instances = result.instances
        except KvError as error:
            _LOG.warning("cannot look up the ports of %s: %s", service, error.explanation)
    known: dict[str, int] = {}
    used_here = set(config.ports.values())
    for each in instances:
        ports = application_ports(each.ports, each.metadata)
        for name, port in ports.items():
            known.setdefault(name, port)
        if each.address == config.address:
            used_here.update(ports.values())
    for near in local_services:
        for name, port in near.ports.items():
            known.setdefault(name, port)
        used_here.update(near.ports.values())
    named = {port: name for name, port in known.items()}
    requested = {named.get(each.port, str(each.port)): each.port for each in calls if each.port}
    if any(not each.port for each in calls):
        requested = known | requested
    if requested:
        return _Ports(requested, used_here)
    return _Ports({"main": _UNKNOWN}, {*used_here, _UNKNOWN})


def _allocate(
    upstream: Upstream,
    ports: _Ports,
    address: str,
    reserved: ReservedAddresses,
    caller: ServiceName,
) -> UpstreamRoute:
    """Reserves a dedicated address in the service's network, and also binds the shared first
    address."""
    numbers = list(ports.by_name.values())
    preferred = [offset_port(each) if each in ports.used_here else each for each in numbers]
    for listened in (preferred, list(map(offset_port, numbers))):
        ip = next((each for each in own_addresses(address) if reserved.reserve(each, listened)), "")
        if ip:
            break
    else:
        raise StartError(
            AgentExit.FAILED,
            f"--upstreams: no free address in the network of {address} for {upstream.host}",
        )
    outbound, named = [], {}
    for (name, number), usual in zip(ports.by_name.items(), listened, strict=True):
        # The port in the variables must lead to this service's sidecar at the DNS address too.
        port = usual
        while not reserved.share(address, port, caller):
            port = reserved.reserve_port(ip, 0)
        named[name] = port
        listen = dict.fromkeys(((ip, usual), (ip, port), (address, port)))
        outbound.append(Outbound(upstream.host, number, tuple(starmap(format_address, listen))))
    return UpstreamRoute(tuple(outbound), UpstreamAddress(upstream.variable_prefix, ip, named))


def own_addresses(address: str) -> Iterable[str]:
    """Returns the addresses in a service's network that are available to individual sidecars."""
    network = address.rpartition(".")[0]
    return (f"{network}.{number}" for number in range(2, 255))


async def cluster_addresses(
    client: AsyncClient, services: Iterable[ServiceName]
) -> dict[ServiceName, str]:
    """Returns each service's cluster-wide address, allocating missing ones. Retries while the
    cluster is unavailable."""
    pending = list(dict.fromkeys(services))
    backoff = Backoff(limits.BACKOFF_MIN_S, limits.BACKOFF_MAX_S)
    while pending:
        try:
            return await _request_addresses(client, pending)
        except KvError as error:
            if error.code in (*PERMANENT_ERRORS, Code.FAILED_PRECONDITION):
                _LOG.warning("cannot allocate DNS addresses for upstreams: %s", error.explanation)
                break
            if backoff.is_first:
                _LOG.warning("the cluster is unavailable: %s; retrying", error.message)
            await asyncio.sleep(backoff.next_s())
    return {}


async def _request_addresses(
    client: AsyncClient, services: list[ServiceName]
) -> dict[ServiceName, str]:
    request = pb.AddressesRequest(services=map(str, services))
    try:
        found = (await client.call(Unary.of(request, Effect.REPEATABLE, as_is))).addresses
    except KvError as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
        return await _allocate_directly(client, services)
    return {each: found[str(each)] for each in services if str(each) in found}


async def _allocate_directly(
    client: AsyncClient, services: list[ServiceName]
) -> dict[ServiceName, str]:
    """Allocates addresses through a member of version 1.1.0, which lacks the RPC for that."""
    while True:
        response = await client.get_prefix(ADDRESSES_PREFIX)
        stored = {kv.key: kv.value for kv in response.kvs}
        new = new_addresses(stored, services)
        if not new:
            return {each: stored_address(stored[address_key(each)]) for each in services}
        puts = (Put(address_key(service), address) for service, address in new.items())
        nothing_new = ModRevision(ADDRESSES_PREFIX, prefix=True) < response.header.revision + 1
        await client.txn().when(nothing_new).then(*puts).commit()
