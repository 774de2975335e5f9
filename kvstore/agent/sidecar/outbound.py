"""Allocates a local address for each upstream, with the upstream's standard ports.

Each service has one cluster-wide loopback network, 127.A.B.0/24. Its first address is stored in the
cluster, returned by DNS and shared by all sidecars on a host. The other addresses are allocated per
host to individual sidecars, which pass them to their applications.

Most applications bind the wildcard address, which fails if the port is in use on any address. A
sidecar therefore avoids the ports of local applications by adding `PORT_STEP`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig
from kvstore.agent.envoy.addresses import ReservedAddresses, spelled
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.registration import FINAL
from kvstore.agent.sidecar.bootstrap import Outbound
from kvstore.agent.sidecar.calls import Call, parse_calls
from kvstore.agent.sidecar.environment import Reached
from kvstore.agent.sidecar.limits import PORT_STEP
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.client.registry.values import Health, Instance, Selection
from kvstore.client.txn import Get, ModRevision, Put
from kvstore.client.values import KeyValue, RangeResult
from kvstore.mesh.shapes import usual_ports
from kvstore.model.names import ADDRESSES_PREFIX, ServiceName, address_key

__all__ = ("Way", "agreed", "beside", "find_ways", "free_address", "own_addresses")

_LOG = logging.getLogger(__name__)
_ALL: Final = Selection(health=Health.ALL)
_UNKNOWN: Final = 80
"""Default port for an upstream whose ports are unknown."""
_PORT_MAX: Final = 65_535


class Way(NamedTuple):
    """An upstream's local addresses, as seen by Envoy and by the application."""

    outbound: tuple[Outbound, ...]
    reached: Reached


class _Ports(NamedTuple):
    """The ports of one upstream."""

    by_name: Mapping[str, int]
    """Ports by name. The first is the primary port."""
    used_here: Collection[int] = ()
    """Ports used by applications on this host."""


def beside(port: int) -> int:
    """Returns the sidecar's alternative to a port that an application may use."""
    return port + PORT_STEP if port + PORT_STEP <= _PORT_MAX else port - PORT_STEP


async def find_ways(
    config: ServiceConfig,
    client: AsyncClient,
    reserved: ReservedAddresses,
    neighbours: Iterable[ServiceConfig] = (),
) -> list[Way]:
    """Allocates local addresses for all upstreams. Raises StartError.

    `neighbours` are the services started by the same agent, which may not be registered yet.
    """
    assert config.mesh is not None
    hosts: dict[str | ServiceName, list[Call]] = {}
    for call in parse_calls(config.mesh.calls):
        hosts.setdefault(call.service(config.namespace) or call.host, []).append(call)
    known = await agreed(client, (each for each in hosts if isinstance(each, ServiceName)))
    ways = []
    for host, calls in hosts.items():
        service = host if isinstance(host, ServiceName) else None
        near = [each for each in neighbours if (each.namespace, each.service) == service]
        ports = await _ports(client, service, calls, config, near)
        address = (known.get(service) if service else None) or free_address(str(host))
        ways.append(_way(calls[0], ports, address, reserved))
    return ways


async def _ports(
    client: AsyncClient,
    service: ServiceName | None,
    calls: Iterable[Call],
    config: ServiceConfig,
    neighbours: Iterable[ServiceConfig],
) -> _Ports:
    """Returns the requested ports, or all of the service's ports if none is specified."""
    instances: tuple[Instance, ...] = ()
    if service:
        try:
            found = await client.registry.get_instances(
                service.service, namespace=service.namespace, selection=_ALL
            )
            instances = found.instances
        except KvError as error:
            _LOG.warning("cannot look up the ports of %s: %s", service, error.message)
    known: dict[str, int] = {}
    used_here = set(config.ports.values())
    for each in instances:
        ports = usual_ports(each.ports, each.metadata)
        for name, port in ports.items():
            known.setdefault(name, port)
        if each.address == config.address:
            used_here.update(ports.values())
    for near in neighbours:
        for name, port in near.ports.items():
            known.setdefault(name, port)
        used_here.update(near.ports.values())
    named = {port: name for name, port in known.items()}
    wanted = {named.get(each.port, str(each.port)): each.port for each in calls if each.port}
    if any(not each.port for each in calls):
        wanted = known | wanted
    if wanted:
        return _Ports(wanted, used_here)
    return _Ports({"main": _UNKNOWN}, {*used_here, _UNKNOWN})


def _way(call: Call, ports: _Ports, address: str, reserved: ReservedAddresses) -> Way:
    """Reserves a dedicated address in the service's network, and also binds the shared first
    address."""
    numbers = list(ports.by_name.values())
    usual = [beside(each) if each in ports.used_here else each for each in numbers]
    for listened in (usual, list(map(beside, numbers))):
        ip = next((each for each in own_addresses(address) if reserved.take(each, listened)), "")
        if ip:
            break
    else:
        raise StartError(
            AgentExit.FAILED,
            f"--upstreams: no free address in the network of {address} for {call.host}",
        )
    outbound = []
    for number, at in zip(numbers, listened, strict=True):
        # DNS returns this address. Another user's sidecars may already hold it.
        also = (spelled(address, at),) if reserved.share(address, at) else ()
        outbound.append(Outbound(call.host, number, (spelled(ip, at), *also)))
    named = dict(zip(ports.by_name, listened, strict=True))
    return Way(tuple(outbound), Reached(call.word, ip, named))


_NETWORKS: Final = 254 * 256
"""127.1.0.0/24 to 127.254.255.0/24. The remaining loopback networks are left for manual use."""


def free_address(name: str, taken: Container[str] = ()) -> str:
    """Returns the first address of a free network, preferring one derived from a hash of `name`."""
    wanted = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest(), "big")
    for number in range(wanted, wanted + _NETWORKS):
        high, low = divmod(number % _NETWORKS, 256)
        address = f"127.{high + 1}.{low}.1"
        if address not in taken:
            return address
    raise ValueError(f"no free address for {name}: all {_NETWORKS} networks are allocated")


def own_addresses(address: str) -> Iterable[str]:
    """Returns the addresses in a service's network that are available to individual sidecars."""
    network = address.rpartition(".")[0]
    return (f"{network}.{number}" for number in range(2, 255))


async def agreed(client: AsyncClient, services: Iterable[ServiceName]) -> dict[ServiceName, str]:
    """Returns each service's cluster-wide address, allocating missing ones. Retries while the
    cluster is unavailable."""
    wanted = list(dict.fromkeys(services))
    pause_s = limits.PAUSE_MIN_S
    while wanted:
        try:
            found = await _known(client, wanted)
            missing = [each for each in wanted if each not in found]
            if not missing:
                return found
            await _add(client, missing)
        except KvError as error:
            if error.code in FINAL:
                _LOG.warning(
                    "cannot allocate DNS addresses for upstreams: %s; grant read and write access "
                    "to %s",
                    error.message,
                    ADDRESSES_PREFIX.decode(),
                )
                break
            if pause_s == limits.PAUSE_MIN_S:
                _LOG.warning("the cluster is unavailable: %s; retrying", error.message)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)
    return {}


async def _known(client: AsyncClient, services: list[ServiceName]) -> dict[ServiceName, str]:
    answer = await client.txn().then(*(Get(address_key(each)) for each in services)).commit()
    found = {}
    for service, each in zip(services, answer.responses, strict=True):
        kvs = each.kvs if isinstance(each, RangeResult) else ()
        if kvs and (address := _text(kvs[0])).startswith("127."):
            found[service] = address
    return found


async def _add(client: AsyncClient, services: list[ServiceName]) -> None:
    """Allocates addresses. Does nothing if another agent allocates concurrently."""
    answer = await client.get_prefix(ADDRESSES_PREFIX)
    taken = set(map(_text, answer.kvs))
    there = {kv.key for kv in answer.kvs if _text(kv).startswith("127.")}
    puts = []
    for service in services:
        if address_key(service) in there:  # allocated by another agent
            continue
        address = free_address(str(service), taken)
        taken.add(address)
        puts.append(Put(address_key(service), address))
    if not puts:
        return
    nothing_new = ModRevision(ADDRESSES_PREFIX, prefix=True) < answer.header.revision + 1
    await client.txn().when(nothing_new).then(*puts).commit()


def _text(kv: KeyValue) -> str:
    return kv.value.decode("ascii", "replace")
