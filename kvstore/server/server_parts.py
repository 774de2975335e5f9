"""The parts of a running server, and the context through which extensions reach them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.api.access import AccessApi
from kvstore.api.additions import Additions
from kvstore.api.context import ExtensionContext
from kvstore.api.member import MemberApi
from kvstore.api.registry import RegistryApi
from kvstore.api.serve import ServeApi
from kvstore.api.store import StoreApi
from kvstore.api.tcp_listener import BoundSocket
from kvstore.base.metrics import Metrics
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.registry.registry import Registry
from kvstore.security.settings import TlsWrapper
from kvstore.server.binding import Ports, tls_wrapper
from kvstore.server.config import ServerConfig
from kvstore.store.member.member import Member


@dataclass(frozen=True, slots=True)
class ServerParts:
    """What the front ends are built on."""

    config: ServerConfig
    member: Member
    registry: Registry
    api: GrpcApi
    metrics: Metrics
    ports: Ports
    tls_acceptor: Callable[[str], TlsWrapper | None]
    """Returns the TLS acceptor for a kind of client port, or None without client TLS."""
    additions: Additions = field(default_factory=Additions)

    def extension_context(self) -> ExtensionContext:
        """Creates the context that all extensions receive."""
        config, member, api = self.config, self.member, self.api
        sides = filter(None, (config.client_tls, config.peer_tls))
        trusted_cas = tuple(dict.fromkeys(side.authorities for side in sides if side.authorities))
        return ExtensionContext(
            StoreApi(member),
            RegistryApi(self.registry.service),
            AccessApi(member, api, trusted_cas, config.http_writes),
            ServeApi(member, api, self.additions, self._sockets_of, config.origin_policy),
            MemberApi(member, self.metrics.registry, api.parts, config.datacenter, config.host),
        )

    def _sockets_of(self, name: str, kind: str) -> list[BoundSocket]:
        tls = self.tls_acceptor(kind)
        listeners = self.ports.extensions[f"listen-{name}"]
        return [(bound, tls_wrapper(url, tls)) for bound, url in listeners]
