"""Assigns a virtual IP address to each upstream host and notifies Envoy of it.

An assignment is stable while the application runs. Unique addresses let Envoy distinguish services
that share a port, including non-HTTP services.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final

from kvstore.agent.envoy.addresses import spelled
from kvstore.agent.registration import FINAL
from kvstore.agent.sidecar.bootstrap import Outbound
from kvstore.agent.sidecar.calls import Call
from kvstore.agent.sidecar.environment import Reached
from kvstore.agent.transparent.documented import Documented
from kvstore.agent.transparent.limits import KNOWN_S, LOOK_S, NAMES_MAX, PORTS_MAX, VIRTUAL
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.client.registry.values import Health, Selection
from kvstore.mesh.envoy.names import DEFAULT_PORT
from kvstore.mesh.names import DOMAIN, Host, Scope, spell_host
from kvstore.mesh.shapes import protocol_of, usual_ports
from kvstore.model.names import Invalid

__all__ = ("Hosts", "Unknown")

_LOG = logging.getLogger(__name__)
_ALL: Final = Selection(health=Health.ALL)
_FULL: Final = (".svc", f".svc.{DOMAIN}")
"""Names with these suffixes are never forwarded to other name servers."""

Announce = Callable[[Iterable[Outbound]], Awaitable[None]]
"""Waits until Envoy accepts connections for these upstreams."""


class Unknown(Exception):  # noqa: N818 - it is an answer
    """The name is in the cluster's domain, but no such service exists."""


class _Known:
    """The cached state of a host name."""

    def __init__(self) -> None:
        self.address = ""
        """Empty if the name is not a mesh host."""
        self.ports: Mapping[str, int] = {}
        """Ports by name. The first is the primary port."""
        self.is_open = False
        """Whether Envoy accepts connections at the address."""
        self.is_sure = False
        """Whether the cluster has given a definite response."""
        self.look_at = float("-inf")
        """Time of the next refresh."""
        self.looking: asyncio.Task[None] | None = None


class Hosts:
    """The upstream hosts of one application."""

    def __init__(self, namespace: str, client: AsyncClient, announce: Announce) -> None:
        """Short names are resolved in `namespace`."""
        self._scope = Scope(namespace)
        self._client = client
        self._documented = Documented(namespace, client)
        self._announce = announce
        self._known: dict[Host, _Known] = {}
        self._free = VIRTUAL.hosts()
        self._clock = asyncio.get_running_loop().time

    @property
    def outbound(self) -> tuple[Outbound, ...]:
        """The hosts that have an address, for Envoy's configuration."""
        return tuple(each for host, known in self._known.items() for each in _outbound(host, known))

    async def find(self, name: str) -> str:
        """Returns a host's virtual address, or an empty string if the name is not in the mesh.

        Raises Unknown, or OSError if the cluster is unavailable.
        """
        try:
            host = spell_host(name, self._scope)
        except Invalid:
            return ""
        known = self._known.get(host)
        if known is None:
            if host.service is None and not await self._documented.ports(host):
                return ""
            known = self._known.get(host) or self._remember(host)
        if self._clock() > known.look_at:
            known.looking = known.looking or asyncio.create_task(self._look(host, known))
            if not known.is_open:  # otherwise the address is final, so refresh in the background
                await asyncio.shield(known.looking)
        if not known.address and name.lower().endswith(_FULL):
            if not known.is_sure:
                raise ConnectionError("the cluster is unavailable")
            raise Unknown(name)
        return known.address

    async def reach(self, call: Call) -> Reached:
        """Assigns an address to a configured upstream before the application resolves it."""
        host = spell_host(call.host, self._scope)
        known = self._known.get(host) or self._remember(host)
        await self._look(host, known)
        if call.port:
            named = {port: name for name, port in known.ports.items()}
            wanted = {named.get(call.port, str(call.port)): call.port}
            await self._learn(host, known, wanted | dict(known.ports))
        elif not known.ports:
            await self._learn(host, known, {"main": DEFAULT_PORT})
        return Reached(call.word, known.address, known.ports)

    def _remember(self, host: Host) -> _Known:
        """Adds a cache entry. If the cache is full, first evicts the names without an address."""
        if len(self._known) >= NAMES_MAX:
            self._known = {name: each for name, each in self._known.items() if each.address}
        found = self._known[host] = _Known()
        return found

    async def _look(self, host: Host, known: _Known) -> None:
        """Looks up whether the host exists and which ports it has."""
        try:
            ports = dict(known.ports)
            if host.service:
                namespace, service = host.service
                found = await self._client.registry.get_instances(
                    service, namespace=namespace, selection=_ALL, timeout=LOOK_S
                )
                for each in found:
                    for name, port in usual_ports(each.ports, each.metadata).items():
                        ports.setdefault(name, port)
            ports = {**await self._documented.ports(host), **ports}
            if ports:
                await self._learn(host, known, ports)
            known.is_sure = True
            known.look_at = self._clock() + KNOWN_S
        except KvError as error:
            if error.code in FINAL and not known.is_sure:
                # A name with one dot may be external, such as `example.com`, so warn only within
                # the namespace.
                is_near = host.service and host.service.namespace == self._scope.namespace
                level = logging.WARNING if is_near else logging.DEBUG
                _LOG.log(level, "cannot look up upstream %s: %s", host, error.message)
                known.is_sure = True
            known.look_at = self._clock() + LOOK_S
        finally:
            known.looking = None

    async def _learn(self, host: Host, known: _Known, ports: Mapping[str, int]) -> None:
        """Assigns an address and waits until Envoy listens on all of the host's ports."""
        address = known.address or str(next(self._free, ""))
        more = len(_numbers(ports)) - len(_numbers(known.ports))
        if not address or len(self.outbound) + more > PORTS_MAX:
            _LOG.warning(
                "cannot assign an address to %s: the application has too many upstreams", host
            )
            return
        known.ports, known.address = ports, address
        await self._announce(_outbound(host, known))
        known.is_open = True


def _numbers(ports: Mapping[str, int]) -> Collection[int]:
    """Returns the ports that clients may use, including the default port for HTTP services."""
    is_http = bool(ports) and protocol_of(next(iter(ports))).is_http
    return {*ports.values(), *((DEFAULT_PORT,) if is_http else ())}


def _outbound(host: Host, known: _Known) -> Iterable[Outbound]:
    if known.address:
        for port in sorted(_numbers(known.ports)):
            yield Outbound(str(host), port, (spelled(known.address, port),))
