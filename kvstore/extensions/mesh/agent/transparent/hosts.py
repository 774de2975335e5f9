"""Assigns a virtual IP address to each upstream host and notifies Envoy of it.

An assignment is stable while the application runs. Unique addresses let Envoy distinguish services
that share a port, including non-HTTP services.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from kvstore.agent.registration import PERMANENT_ERRORS
from kvstore.base.async_import import load
from kvstore.base.tasks import shielded
from kvstore.client import KvError, mesh
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.client.registry import Health, Selection
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.agent.sidecar.bootstrap import Outbound
from kvstore.extensions.mesh.agent.sidecar.environment import UpstreamAddress
from kvstore.extensions.mesh.agent.sidecar.upstreams import Upstream
from kvstore.extensions.mesh.agent.transparent.limits import VIRTUAL
from kvstore.extensions.mesh.envoy.names import DEFAULT_PORT
from kvstore.extensions.mesh.names import (
    DOMAIN,
    Host,
    ResourceName,
    Scope,
    covers,
    parse_host,
    resource_key,
)
from kvstore.extensions.mesh.resources.common_types import (
    application_ports,
    protocol_of,
)
from kvstore.model.names import ValidationError
from kvstore.pb import mesh_pb2 as pb

_LOG = logging.getLogger(__name__)

REFRESH_S: Final = 5.0
"""Refresh interval for cached names."""
LOOKUP_TIMEOUT_S: Final = 1.0
"""Timeout for looking up a name in the cluster, and the retry delay after a failure."""
NAMES_MAX: Final = 4_096
"""Size of the name cache."""
PORTS_MAX: Final = 1_024
"""Maximum total number of upstream ports, matching the members' limit (`CALLS_MAX` in
`kvstore.extensions.mesh.envoy`)."""
_ALL: Final = Selection(health=Health.ALL)
_FULL: Final = (".svc", f".svc.{DOMAIN}")
"""Names with these suffixes are never forwarded to other name servers."""

Announce = Callable[[Iterable[Outbound]], Awaitable[None]]
"""Waits until Envoy accepts connections for these upstreams."""


class UnknownServiceError(Exception):
    """The name is in the cluster's domain, but no such service exists."""


class _HostState:
    """The cached state of a host name."""

    def __init__(self) -> None:
        self.address = ""
        """Empty if the name is not a mesh host."""
        self.ports: Mapping[str, int] = {}
        """Ports by name. The first is the primary port."""
        self.is_open = False
        """Whether Envoy accepts connections at the address."""
        self.is_resolved = False
        """Whether the cluster has given a definite response."""
        self.refresh_at = float("-inf")
        """Time of the next refresh."""
        self.refresh_task: asyncio.Task[None] | None = None


class Hosts:
    """The upstream hosts of one application."""

    def __init__(self, namespace: str, client: AsyncClient, announce: Announce) -> None:
        """Short names are resolved in `namespace`."""
        self._scope = Scope(namespace)
        self._client = client
        self._service_entries = ServiceEntryHosts(namespace, client)
        self._announce = announce
        self._states: dict[Host, _HostState] = {}
        self._free = VIRTUAL.hosts()
        self._clock = asyncio.get_running_loop().time

    @property
    def outbound(self) -> tuple[Outbound, ...]:
        """The hosts that have an address, for Envoy's configuration."""
        return tuple(
            each for host, state in self._states.items() for each in _outbound(host, state)
        )

    async def find(self, name: str) -> str:
        """Returns a host's virtual address, or an empty string if the name is not in the mesh.

        Raises UnknownServiceError, or OSError if the cluster is unavailable.
        """
        try:
            host = parse_host(name, self._scope)
        except ValidationError:
            return ""
        state = self._states.get(host)
        if state is None:
            if host.service is None and not await self._service_entries.ports(host):
                return ""
            state = self._states.get(host) or self._add_state(host)
        if self._clock() > state.refresh_at:
            state.refresh_task = state.refresh_task or asyncio.create_task(
                self._refresh(host, state)
            )
            if not state.is_open:  # otherwise the address is final, so refresh in the background
                await shielded(state.refresh_task)
        if not state.address and name.lower().endswith(_FULL):
            if not state.is_resolved:
                raise ConnectionError("the cluster is unavailable")
            raise UnknownServiceError(name)
        return state.address

    async def add_upstream(self, upstream: Upstream) -> UpstreamAddress:
        """Assigns an address to a configured upstream before the application resolves it."""
        host = parse_host(upstream.host, self._scope)
        state = self._states.get(host) or self._add_state(host)
        await self._refresh(host, state)
        if upstream.port:
            named = {port: name for name, port in state.ports.items()}
            requested = {named.get(upstream.port, str(upstream.port)): upstream.port}
            await self._assign(host, state, requested | dict(state.ports))
        elif not state.ports:
            await self._assign(host, state, {"main": DEFAULT_PORT})
        return UpstreamAddress(upstream.variable_prefix, state.address, state.ports)

    def _add_state(self, host: Host) -> _HostState:
        """Adds a cache entry. If the cache is full, first evicts the names without an address."""
        if len(self._states) >= NAMES_MAX:
            self._states = {name: each for name, each in self._states.items() if each.address}
        state = self._states[host] = _HostState()
        return state

    async def _refresh(self, host: Host, state: _HostState) -> None:
        """Looks up whether the host exists and which ports it has."""
        try:
            ports = dict(state.ports)
            if host.service:
                namespace, service = host.service
                instances = await self._client.registry.get_instances(
                    service, namespace=namespace, selection=_ALL, timeout=LOOKUP_TIMEOUT_S
                )
                for each in instances:
                    for name, port in application_ports(each.ports, each.metadata).items():
                        ports.setdefault(name, port)
            ports = {**await self._service_entries.ports(host), **ports}
            if ports:
                await self._assign(host, state, ports)
            state.is_resolved = True
            state.refresh_at = self._clock() + REFRESH_S
        except KvError as error:
            if error.code in PERMANENT_ERRORS and not state.is_resolved:
                # A name with one dot may be external, such as `example.com`, so warn only within
                # the namespace.
                is_same_namespace = host.service and host.service.namespace == self._scope.namespace
                level = logging.WARNING if is_same_namespace else logging.DEBUG
                _LOG.log(level, "cannot look up upstream %s: %s", host, error.explanation)
                state.is_resolved = True
            state.refresh_at = self._clock() + LOOKUP_TIMEOUT_S
        finally:
            state.refresh_task = None

    async def _assign(self, host: Host, state: _HostState, ports: Mapping[str, int]) -> None:
        """Assigns an address and waits until Envoy listens on all of the host's ports."""
        address = state.address or str(next(self._free, ""))
        more = len(_numbers(ports)) - len(_numbers(state.ports))
        if not address or len(self.outbound) + more > PORTS_MAX:
            _LOG.warning(
                "cannot assign an address to %s: the application has too many upstreams", host
            )
            return
        state.ports, state.address = ports, address
        await self._announce(_outbound(host, state))
        state.is_open = True


def _numbers(ports: Mapping[str, int]) -> Collection[int]:
    """Returns the ports that clients may use, including the default port for HTTP services."""
    is_http = bool(ports) and protocol_of(next(iter(ports))).is_http
    return {*ports.values(), *((DEFAULT_PORT,) if is_http else ())}


def _outbound(host: Host, state: _HostState) -> Iterable[Outbound]:
    if state.address:
        for port in sorted(_numbers(state.ports)):
            yield Outbound(str(host), port, (format_address(state.address, port),))


# ---- service entries ----------------------------------------------------------------------------
# Tracks the hosts that ServiceEntry and Service resources add to the registry's.


_KINDS: Final = ("serviceentry", "service", "referencegrant")


class ServiceEntryHosts:
    """The hosts visible from one namespace. They are refreshed as the application resolves
    names."""

    def __init__(self, namespace: str, client: AsyncClient) -> None:
        self._namespace = namespace
        self._client = client
        self._ports: Mapping[str, Mapping[str, int]] = {}
        """Named ports by host. A host may start with `*`."""
        self._refresh_at = float("-inf")
        self._refresh_task: asyncio.Task[None] | None = None
        self._is_loaded = False
        self._clock = asyncio.get_running_loop().time

    async def ports(self, host: Host) -> Mapping[str, int]:
        """Returns a host's ports, or an empty mapping if no resource defines it."""
        if self._clock() > self._refresh_at and self._refresh_task is None:
            self._refresh_task = asyncio.create_task(self._refresh())
        if self._refresh_task and not self._is_loaded:
            await shielded(self._refresh_task)
        if exact := self._ports.get(host.name):
            return exact
        matching = [name for name in self._ports if covers(name, host.name)]
        return self._ports[max(matching, key=len)] if matching else {}

    async def _refresh(self) -> None:
        try:
            hosts = await self._hosts_from_member()
            self._ports = await self._hosts_from_resources() if hosts is None else hosts
        except KvError as error:
            _LOG.debug("cannot list ServiceEntry and Service resources: %s", error.explanation)
        finally:
            self._is_loaded = True
            self._refresh_at = self._clock() + REFRESH_S
            self._refresh_task = None

    async def _list_resources(self, kind: str) -> list[Any]:
        """Returns the resources of a kind, or none if permission is denied. Raises KvError on
        transient errors."""
        try:
            response = await self._client.call(mesh.documents(kind, timeout=LOOKUP_TIMEOUT_S))
        except KvError as error:
            if error.code not in PERMANENT_ERRORS:
                raise
            if not self._is_loaded:
                _LOG.info("cannot resolve the hosts of %s resources: %s", kind, error.explanation)
            return []
        return list(response.documents)

    async def _hosts_from_member(self) -> dict[str, dict[str, int]] | None:
        """Returns the hosts, including those of resources that the user may not read, or None if
        the member does not provide them."""
        request = pb.GetRequest(kind="serviceentry", hosts_for=self._namespace)
        response = await self._client.call(Unary.of(request, Effect.READ, as_is, LOOKUP_TIMEOUT_S))
        if not response.HasField("declared"):
            return None
        return {
            host.name: {port.name: port.number for port in host.ports}
            for host in response.declared.hosts
        }

    async def _hosts_from_resources(self) -> dict[str, dict[str, int]]:
        """Returns the hosts of the resources that the user may read."""
        messages = [each for kind in _KINDS for each in await self._list_resources(kind)]
        await load("kvstore.extensions.mesh.manifests.parser")
        await load("kvstore.extensions.mesh.policy.declared_hosts")
        from kvstore.extensions.mesh.manifests.parser import decode
        from kvstore.extensions.mesh.policy.declared_hosts import declared_hosts
        from kvstore.extensions.mesh.policy.ownership import Ownership

        resources = []
        for each in messages:
            key = resource_key(each.name.kind, ResourceName(each.name.namespace, each.name.name))
            with suppress(ValidationError):  # members report invalid resources
                resources.append(decode(key, each.value))
        hosts = declared_hosts(resources, Ownership(resources), self._namespace)
        return {host.name: ports for host, ports in hosts.items()}
