"""Encloses a program: all its connections, out and in, pass its sidecar, and it need not know.

The program runs in a network of its own (`network`), where names of services have addresses
(`hosts`, `resolver`) and Envoy takes all connections (`kvstore.mesh.envoy.redirected`).
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvstore.agent.config import MeshConfig, OpenPort, ServiceConfig
from kvstore.agent.envoy.addresses import listening_ip, spelled
from kvstore.agent.envoy.admin import AdminError
from kvstore.agent.envoy.proxy import Proxy
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.sidecar.bootstrap import Inbound, Outbound, Surroundings
from kvstore.agent.sidecar.calls import parse_calls
from kvstore.agent.sidecar.environment import Reached
from kvstore.agent.transparent import limits
from kvstore.agent.transparent.files import name_servers
from kvstore.agent.transparent.hosts import Hosts
from kvstore.agent.transparent.own import OwnNetwork
from kvstore.agent.transparent.resolver import Resolver
from kvstore.agent.transparent.rules import Own
from kvstore.agent.transparent.shared import SharedNetwork
from kvstore.client.aio import AsyncClient
from kvstore.mesh.envoy.names import CALL
from kvstore.mesh.shapes import Protocol, protocol_of
from kvstore.model.checks.probes import Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.tally import Finding

__all__ = ("Enclosure",)

_LOG = logging.getLogger(__name__)
_ELSEWHERE: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses for examples. Nothing is sent there: the system only says which way it would take."""


class Enclosure:
    """The enclosure of one program. Open it, and close it in any case."""

    def __init__(
        self, config: ServiceConfig, client: AsyncClient, proxy: Proxy, *, has_program: bool
    ) -> None:
        """Without a program of the agent, the program is in another container, and both share one
        network."""
        self._config = config
        self._proxy = proxy
        self._own = Own(_addresses(config.address), tuple(config.ports.values()))
        self._network: OwnNetwork | SharedNetwork = (
            OwnNetwork(config, self._own, proxy.directory)
            if has_program
            else SharedNetwork(proxy.directory, _name_servers())
        )
        self._hosts = Hosts(config.namespace, client, self._announce)
        self._resolver: Resolver | None = None

    @property
    def entrance(self) -> tuple[str, ...]:
        """The beginning of a command that runs inside."""
        return self._network.entrance

    @property
    def _calls(self) -> Path:
        return self._proxy.directory / "calls.sock"

    def surround(self, around: Surroundings) -> Surroundings:
        """Adds what Envoy has to know about the enclosure at this moment."""
        redirected = {
            "listen": [spelled(ip, limits.LISTEN_PORT) for ip in _everywhere()],
            "virtual": [str(limits.VIRTUAL)],
            "own": ["127.0.0.0/8", "::1", *self._own.addresses],
            **self._network.told,
        }
        outbound = self._hosts.outbound
        return replace(around, outbound=outbound, redirected=redirected, calls=str(self._calls))

    async def open(
        self, inbound: Iterable[Inbound], agent_ports: Iterable[OpenPort] = ()
    ) -> list[Reached]:
        """Sets up the network, and answers for names in it. Returns the hosts for which the program
        gets variables. `agent_ports` are the agent's own listeners. Raises StartError."""
        if limits.LISTEN_PORT in self._own.ports:
            raise StartError(
                AgentExit.USAGE, f"--transparent: port {limits.LISTEN_PORT} belongs to the sidecar"
            )
        inbound = tuple(inbound)
        redirects = {each.port: each.listen for each in inbound}
        if isinstance(self._network, SharedNetwork):
            bypassing = self._bypassing(inbound)
            sidecar = (OpenPort(each.listen, "tcp", each.ip) for each in inbound)
            await self._network.open(redirects, (*sidecar, *agent_ports, *bypassing))
            _LOG.info(
                "inbound ports are closed, except through the sidecar: %s; bypassing it "
                "(--exclude-inbound-ports): %s",
                ", ".join(map(str, redirects)),
                ", ".join(f"{each.port}/{each.protocol}" for each in bypassing) or "none",
            )
        else:
            await self._network.open(redirects)
        self._resolver = Resolver(self._hosts.find, _name_servers())
        await self._resolver.open(
            await self._network.name_server(socket.SOCK_DGRAM),
            await self._network.name_server(socket.SOCK_STREAM),
        )
        mesh = self._config.mesh or MeshConfig()
        return [await self._hosts.reach(each) for each in parse_calls(mesh.calls)]

    def _bypassing(self, inbound: Sequence[Inbound]) -> list[OpenPort]:
        """Returns the excluded ports, and those named as UDP, which no sidecar proxies."""
        udp = (each.port for each in inbound if protocol_of(each.name) is Protocol.UDP)
        excluded = (self._config.mesh or MeshConfig()).exclude_inbound_ports
        return list(dict.fromkeys((*excluded, *(OpenPort(port, "udp") for port in udp))))

    async def probe(self, check: Check, target: Target) -> Finding:
        """Runs a check of the program. Never raises."""
        return await self._network.probe(check, target)

    async def _announce(self, outbound: Iterable[Outbound]) -> None:
        """Returns when Envoy takes calls to these hosts, or when it takes too long."""
        if not self._proxy.envoy.is_running:
            return  # it reads them when it starts
        self._proxy.rewrite()
        outbound = tuple(outbound)
        clock = asyncio.get_running_loop().time
        pause_s, end = limits.CALL_LOOK_S, clock() + limits.CALL_S
        wanted = {each.listen[0]: each.host for each in outbound}
        try:
            while clock() < end:
                missing = wanted.keys() - await self._proxy.admin.listening()
                if not missing:
                    return
                if pause_s == limits.CALL_LOOK_S:
                    await asyncio.gather(*(self._say(at, wanted[at]) for at in missing))
                await asyncio.sleep(pause_s)
                pause_s *= 2
            problem = f"it does not listen at {', '.join(sorted(missing))}"
        except (AdminError, OSError) as error:
            problem = str(error)
        _LOG.warning("envoy takes no calls to %s yet: %s", next(iter(wanted.values())), problem)

    async def _say(self, at: str, host: str) -> None:
        """Has Envoy ask members for a cluster whose name says what the program calls."""
        reader, writer = await asyncio.open_unix_connection(self._calls)
        try:
            writer.write(
                f"GET / HTTP/1.1\r\nhost: calls\r\nconnection: close\r\n"
                f"x-call: {CALL}{at}|{host}\r\n\r\n".encode()
            )
            await reader.read()
        finally:
            writer.close()

    async def close(self) -> None:
        """Leaves the network to the processes that still use it."""
        if self._resolver is not None:
            await self._resolver.close()
        await self._network.close()


def _everywhere() -> tuple[str, ...]:
    """Returns what stands for all addresses, so far as the system has them."""
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        return ("0.0.0.0",)
    return ("0.0.0.0", "::")


def _name_servers() -> list[str]:
    try:
        return name_servers(Path("/etc/resolv.conf").read_text())
    except OSError:
        return []


def _addresses(registered: str) -> tuple[str, ...]:
    """Returns the machine's addresses that the program sees as its own, without loopback."""
    found = dict.fromkeys((listening_ip(registered),))
    for family, there in _ELSEWHERE.items():
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((there, 9))
                found[probe.getsockname()[0]] = None
            except OSError:
                continue  # there is no way out by this version of IP
    addresses = map(ip_address, found)
    return tuple(str(each) for each in addresses if not (each.is_loopback or each.is_unspecified))
