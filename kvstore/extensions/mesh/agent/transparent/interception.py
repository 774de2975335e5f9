"""Routes all of an application's inbound and outbound connections through its sidecar.

The application runs in its own network namespace (`dedicated`), where service names resolve to
virtual addresses (`hosts`, `resolver`) and Envoy receives all connections
(`kvstore.extensions.mesh.envoy.transparent_listener`).
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvstore.agent.config import MeshConfig, OpenPort, ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.backoff import exponential_s
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.envoy.addresses import format_address, listening_ip
from kvstore.extensions.mesh.agent.envoy.admin import AdminError
from kvstore.extensions.mesh.agent.envoy.proxy import Proxy
from kvstore.extensions.mesh.agent.sidecar.bootstrap import Inbound, Outbound, SidecarContext
from kvstore.extensions.mesh.agent.sidecar.environment import UpstreamAddress
from kvstore.extensions.mesh.agent.sidecar.upstreams import parse_upstreams
from kvstore.extensions.mesh.agent.transparent import limits
from kvstore.extensions.mesh.agent.transparent.dedicated import DedicatedNetwork
from kvstore.extensions.mesh.agent.transparent.hosts import Hosts
from kvstore.extensions.mesh.agent.transparent.resolver import Resolver
from kvstore.extensions.mesh.agent.transparent.resolver_files import name_servers
from kvstore.extensions.mesh.agent.transparent.rules import (
    NamespaceConfig,
)
from kvstore.extensions.mesh.agent.transparent.shared_namespace import SharedNetwork
from kvstore.extensions.mesh.envoy.names import CALL
from kvstore.extensions.mesh.resources.common_types import Protocol, protocol_of
from kvstore.model.checks.probes import Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import ProbeResult

_LOG = logging.getLogger(__name__)

LISTENER_TIMEOUT_S: Final = 3.0
"""Time allowed for Envoy to start listening for a new upstream."""
LISTENER_POLL_S: Final = 0.005
"""Initial delay of the exponential backoff for polling that."""
_PROBE_ADDRESSES: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Documentation addresses, used only for route lookups. No packets are sent."""


class Interception:
    """Traffic interception for one application. Must be closed, even if `open` fails."""

    def __init__(
        self, config: ServiceConfig, client: AsyncClient, proxy: Proxy, *, has_process: bool
    ) -> None:
        """Without `has_process`, the application is in another container that shares the agent's
        network namespace."""
        self._config = config
        self._proxy = proxy
        self._namespace = NamespaceConfig(_addresses(config.address), tuple(config.ports.values()))
        self._network: DedicatedNetwork | SharedNetwork = (
            DedicatedNetwork(config, self._namespace, proxy.directory)
            if has_process
            else SharedNetwork(proxy.directory, _name_servers())
        )
        self._hosts = Hosts(config.namespace, client, self._announce)
        self._resolver: Resolver | None = None

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """Command prefix that runs a command in the application's namespace."""
        return self._network.command_prefix

    @property
    def _calls(self) -> Path:
        return self._proxy.directory / "calls.sock"

    def extend_context(self, context: SidecarContext) -> SidecarContext:
        """Returns `context` with the current interception settings added."""
        redirected = {
            "listen": [format_address(ip, limits.LISTEN_PORT) for ip in _wildcard_addresses()],
            "virtual": [str(limits.VIRTUAL)],
            "own": ["127.0.0.0/8", "::1", *self._namespace.addresses],
            **self._network.node_metadata,
        }
        outbound = self._hosts.outbound
        return replace(context, outbound=outbound, redirected=redirected, calls=str(self._calls))

    async def open(
        self, inbound: Iterable[Inbound], agent_ports: Iterable[OpenPort] = ()
    ) -> list[UpstreamAddress]:
        """Sets up the network and its DNS resolver, and returns the upstreams that get environment
        variables.

        `agent_ports` are the agent's own listeners. Raises StartError.
        """
        if limits.LISTEN_PORT in self._namespace.ports:
            raise StartError(
                AgentExit.USAGE,
                f"--transparent: port {limits.LISTEN_PORT} is reserved for the sidecar",
            )
        inbound = tuple(inbound)
        if isinstance(self._network, SharedNetwork):
            redirects = {each.port: each.listen for each in inbound}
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
            await self._network.open()
        self._resolver = Resolver(self._hosts.find, _name_servers())
        await self._resolver.open(
            await self._network.name_server(socket.SOCK_DGRAM),
            await self._network.name_server(socket.SOCK_STREAM),
        )
        mesh = self._config.mesh or MeshConfig()
        return [await self._hosts.add_upstream(each) for each in parse_upstreams(mesh.calls)]

    def _bypassing(self, inbound: Sequence[Inbound]) -> list[OpenPort]:
        """Returns the excluded ports, and those named as UDP, which no sidecar proxies."""
        udp = (each.port for each in inbound if protocol_of(each.name) is Protocol.UDP)
        excluded = (self._config.mesh or MeshConfig()).exclude_inbound_ports
        return list(dict.fromkeys((*excluded, *(OpenPort(port, "udp") for port in udp))))

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a health check. Never raises."""
        return await self._network.probe(check, target)

    async def _announce(self, outbound: Iterable[Outbound]) -> None:
        """Notifies Envoy of new upstreams and waits, with a timeout, until it listens for them."""
        if not self._proxy.envoy.is_running:
            return  # they will be in its bootstrap configuration
        self._proxy.rewrite()
        outbound = tuple(outbound)
        clock = asyncio.get_running_loop().time
        polls, end = 0, clock() + LISTENER_TIMEOUT_S
        hosts_by_address = {each.listen[0]: each.host for each in outbound}
        try:
            while clock() < end:
                missing = hosts_by_address.keys() - await self._proxy.admin.listening()
                if not missing:
                    return
                if not polls:
                    await asyncio.gather(
                        *(self._request_cluster(at, hosts_by_address[at]) for at in missing)
                    )
                polls += 1
                await asyncio.sleep(exponential_s(polls, LISTENER_POLL_S, LISTENER_TIMEOUT_S))
            problem = f"not listening on {', '.join(sorted(missing))}"
        except (AdminError, OSError) as error:
            problem = str(error)
        _LOG.warning(
            "envoy is not ready for requests to %s: %s",
            next(iter(hosts_by_address.values())),
            problem,
        )

    async def _request_cluster(self, at: str, host: str) -> None:
        """Makes Envoy request an on-demand cluster whose name identifies the upstream."""
        reader, writer = await asyncio.open_unix_connection(self._calls)
        with closing(writer):
            writer.write(
                f"GET / HTTP/1.1\r\nhost: calls\r\nconnection: close\r\n"
                f"x-call: {CALL}{at}|{host}\r\n\r\n".encode()
            )
            await reader.read()

    async def close(self) -> None:
        """Stops the resolver and releases the namespace, which persists while processes use it."""
        if self._resolver is not None:
            await self._resolver.close()
        await self._network.close()


def _wildcard_addresses() -> tuple[str, ...]:
    """Returns the wildcard addresses of the supported IP versions."""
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
    """Returns the host's non-loopback addresses to assign inside the namespace."""
    candidates = dict.fromkeys((listening_ip(registered),))
    for family, remote in _PROBE_ADDRESSES.items():
        # Connecting fails if there is no route for this IP version.
        with socket.socket(family, socket.SOCK_DGRAM) as probe, suppress(OSError):
            probe.connect((remote, 9))
            candidates[probe.getsockname()[0]] = None
    addresses = map(ip_address, candidates)
    return tuple(str(each) for each in addresses if not (each.is_loopback or each.is_unspecified))
