"""Determines the ports on which a gateway listens: those of `--listen` and those that Gateway
resources add.

A Gateway server on a `--listen` port is served there. Ports 80 and 443 are privileged, so their
servers are also served on the other `--listen` addresses: HTTP on the plaintext ones and HTTPS on
the TLS ones. Any other port is bound on the first `--listen` host.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.names import EDGE
from kvstore.extensions.mesh.envoy.node_metadata import (
    Address,
    GatewaySettings,
    ListenAddress,
    XdsClient,
)
from kvstore.extensions.mesh.policy.gateway_selection import is_service_port
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import selected
from kvstore.extensions.mesh.resources.common_types import Protocol, is_visible
from kvstore.extensions.mesh.resources.gateway import Gateway, Server, ServerTlsMode
from kvstore.extensions.mesh.resources.model import MeshResource, group_by_key

_WELL_KNOWN_PORTS: Final = {80: False, 443: True}
"""The well-known ports, and whether each uses TLS."""
_SOCKET_FILE: Final = "unix://"


class BoundServer(NamedTuple):
    """A server together with its Gateway resource."""

    gateway: MeshResource[Gateway]
    server: Server

    @property
    def decrypts(self) -> bool:
        """Whether the gateway terminates TLS."""
        tls = self.server.tls
        passes = tls is None or tls.mode is ServerTlsMode.PASSTHROUGH
        return self.server.protocol.is_encrypted and not passes

    @property
    def is_http(self) -> bool:
        """Whether the gateway can parse HTTP requests."""
        protocol = self.server.protocol
        return protocol.is_http or (protocol is Protocol.HTTPS and self.decrypts)


@dataclass(slots=True)
class GatewayPort:
    """A gateway port and the servers on it."""

    name: str
    """The listener name."""
    at: tuple[Address, ...]
    own: ListenAddress | None = None
    """The `--listen` entry, if this is one. Built-in service host names are served there."""
    well_known: int = 0
    """80 or 443 if this port also serves that well-known port, otherwise 0."""
    socket_file: str = ""
    """The path of a Unix socket, used instead of the addresses."""
    servers: list[BoundServer] = field(default_factory=list)
    """Sorted by Gateway, oldest first."""

    @property
    def port(self) -> int:
        """The port that the gateway binds."""
        return self.at[0].port

    @property
    def called(self) -> int:
        """The port that resources refer to."""
        return self.servers[0].server.port if self.servers else self.port

    @property
    def is_udp(self) -> bool:
        """Whether this is a UDP port."""
        return bool(self.servers) and self.servers[0].server.protocol is Protocol.UDP

    @property
    def tables(self) -> dict[str, list[BoundServer]]:
        """The HTTP servers by route configuration name. Each server that terminates TLS has its
        own, because a client certificate verified for one host is not valid for another."""
        return {self.name: []} | group_by_key(
            (self.table_of(it), it) for it in self.servers if it.is_http
        )

    def table_of(self, bound: BoundServer) -> str:
        """Returns the name of a server's route configuration."""
        if not bound.decrypts:
            return self.name
        return f"{self.name}|{bound.gateway.name}|{bound.server.port_name}"


def gateway_ports_of(policies: Policies, client: XdsClient) -> dict[str, GatewayPort]:
    """Returns all ports of a gateway by listener name."""
    settings = client.gateway
    if settings is None:
        return {}
    found: dict[str, GatewayPort] = {}
    for each in settings.listen:
        name = f"{EDGE}|{each.at.port}"
        gateway_port = found.setdefault(name, GatewayPort(name, (), each))
        gateway_port.at += (each.at,)
    for number, is_secure in _WELL_KNOWN_PORTS.items():
        for gateway_port in found.values() if f"{EDGE}|{number}" not in found else ():
            if gateway_port.own and gateway_port.own.is_secure is is_secure:
                gateway_port.well_known = number
    # The port of another namespace's service yields to every other use of its number. Outside
    # `--tcp-ports`, the number may belong to another process on the gateway's host.
    gateways = sorted(selected(policies, client.caller), key=lambda it: _is_guest(it, client))
    for gateway in gateways:
        for server in gateway.spec.servers:
            if _is_guest(gateway, client) and not _is_free(server.port, settings, found.values()):
                continue
            for gateway_port in _ports_for(server, settings, found):
                gateway_port.servers.append(BoundServer(gateway, server))
    return found


def _is_guest(gateway: MeshResource[Gateway], client: XdsClient) -> bool:
    return is_service_port(gateway) and not is_visible(gateway.spec.namespaces, client.namespace)


def _is_free(number: int, settings: GatewaySettings, ports: Iterable[GatewayPort]) -> bool:
    if settings.tcp_ports is not None and number not in settings.tcp_ports:
        return False
    return not any(number in (each.port, each.well_known) and not each.is_udp for each in ports)


def _ports_for(
    server: Server, settings: GatewaySettings, found: dict[str, GatewayPort]
) -> list[GatewayPort]:
    """Returns the ports on which a server is served, adding one if necessary."""
    name = f"{EDGE}|{server.port}"
    if server.protocol is Protocol.UDP:  # a TCP port may have the same number
        name = f"{EDGE}|udp|{server.port}"
        at = Address(settings.listen[0].at.ip, server.port)
        return [found.setdefault(name, GatewayPort(name, (at,)))]
    if server.bind:
        name += f"|{server.bind}"
    elif name not in found and server.protocol.is_encrypted is _WELL_KNOWN_PORTS.get(server.port):
        equivalent = [each for each in found.values() if each.well_known == server.port]
        if equivalent:
            return equivalent
    if name not in found:
        is_file = server.bind.startswith(_SOCKET_FILE)
        ip = settings.listen[0].at.ip if is_file or not server.bind else server.bind
        file = server.bind.removeprefix(_SOCKET_FILE) if is_file else ""
        at = Address(ip, server.port)
        for each in () if is_file else found.values():
            if at in each.at and not each.socket_file and not each.is_udp:
                return [each]  # Envoy rejects a second listener on this address
        found[name] = GatewayPort(name, (at,), socket_file=file)
    return [found[name]]
