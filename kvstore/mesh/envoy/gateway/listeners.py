"""Builds a gateway's listeners and their filter chains.

A port has a default filter chain for clients that send no SNI, and one chain per server that
terminates or passes through TLS, matched on that server's hosts. If two Gateways claim the same
host, the older one wins.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from envoy.config.core.v3.address_pb2 import Address as WireAddress
from envoy.config.core.v3.base_pb2 import TrafficDirection, TransportSocket
from envoy.config.listener.v3.listener_components_pb2 import (
    Filter,
    FilterChain,
    FilterChainMatch,
    ListenerFilter,
)
from envoy.config.listener.v3.listener_pb2 import AdditionalAddress, Listener
from envoy.extensions.filters.listener.proxy_protocol.v3.proxy_protocol_pb2 import ProxyProtocol
from envoy.extensions.filters.listener.tls_inspector.v3.tls_inspector_pb2 import TlsInspector

from kvstore.mesh.envoy.access import ONE_WAY, connection_rules
from kvstore.mesh.envoy.askers import Listening
from kvstore.mesh.envoy.authorizers import about_connections
from kvstore.mesh.envoy.filters import outbound_filters
from kvstore.mesh.envoy.gateway.access import guards_of, is_split, request_rules_of
from kvstore.mesh.envoy.gateway.client_certificates import ClientCertificates
from kvstore.mesh.envoy.gateway.datagrams import datagram_listener
from kvstore.mesh.envoy.gateway.entrances import Entrance, Served
from kvstore.mesh.envoy.gateway.filters import gateway_manager
from kvstore.mesh.envoy.gateway.key_in_url import key_from_url
from kvstore.mesh.envoy.gateway.routes import services_of
from kvstore.mesh.envoy.gateway.security import security_filters
from kvstore.mesh.envoy.gateway.tls import decrypting
from kvstore.mesh.envoy.handshakes import lets_in
from kvstore.mesh.envoy.listeners import StreamMaker, after_providers
from kvstore.mesh.envoy.messages import packed, socket_address
from kvstore.mesh.envoy.request_rules import mark
from kvstore.mesh.envoy.resources import Reference, ResourceType
from kvstore.mesh.envoy.tls import accepting
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.gateway import ServerTls, ServerTlsMode
from kvstore.mesh.names import covers
from kvstore.mesh.precedence import hosts_of
from kvstore.mesh.protocols import sends_greeting
from kvstore.mesh.routing import Target

__all__ = ("gateway_listener",)

_HTTP: Final = ("h2", "http/1.1")
"""The ALPN protocols offered to clients."""
_OWN: Final = ServerTls(mode=ServerTlsMode.SIMPLE)


def gateway_listener(
    inquiry: Inquiry, entrance: Entrance
) -> tuple[Listener | None, list[Reference]]:
    """Builds a port's listener and returns its dependencies. The listener is None if it would serve
    nothing."""
    if entrance.takes_datagrams:
        return datagram_listener(inquiry, entrance)
    chains = _Chains(inquiry, entrance)
    named = list(chains.by_name())
    usual = chains.usual()
    if usual is None and not named:
        return None, []
    first, *others = map(socket_address, entrance.at)
    if entrance.socket_file:
        first = WireAddress(pipe={"path": entrance.socket_file})
    made = Listener(
        name=entrance.name,
        address=first,
        additional_addresses=[AdditionalAddress(address=each) for each in others],
        traffic_direction=TrafficDirection.INBOUND,
        filter_chains=named,
        default_filter_chain=usual,
    )
    settings = inquiry.asker.gateway
    if settings and settings.takes_proxy_protocol and not entrance.socket_file:
        made.listener_filters.append(
            ListenerFilter(
                name="envoy.filters.listener.proxy_protocol", typed_config=packed(ProxyProtocol())
            )
        )
    if named:
        made.listener_filters.append(
            ListenerFilter(
                name="envoy.filters.listener.tls_inspector", typed_config=packed(TlsInspector())
            )
        )
    if not inquiry.asker.reads_reports:
        mark(made, request_rules_of(inquiry, entrance, entrance.name))
    return made, chains.needed()


class _Chains:
    """The filter chains of one listener."""

    def __init__(self, inquiry: Inquiry, entrance: Entrance) -> None:
        self._inquiry = inquiry
        self._place = entrance
        self._guards = guards_of(inquiry, entrance)
        _, self._key_servers = self._guards.tokens()
        self._streams = StreamMaker(inquiry, entrance.name, entrance.called)
        self._certificates = ClientCertificates(inquiry.world.policies)
        self._tables: dict[str, None] = {}
        self._taken: set[str] = set()

    def needed(self) -> list[Reference]:
        """Returns the clusters and route configurations that the chains refer to."""
        clusters = [*self._key_servers] if self._tables else []
        clusters += (*self._streams.clusters, *self._certificates.clusters)
        return [
            *(Reference(ResourceType.CLUSTER, name) for name in clusters),
            *(Reference(ResourceType.ROUTES, name) for name in self._tables),
        ]

    def by_name(self) -> Iterator[FilterChain]:
        """Builds the chains that match on SNI."""
        for each in self._place.servers:
            if each.decrypts:
                if socket := self._decrypting(each):
                    for names, filters in self._behind(each):
                        yield from self._chain(names, filters, socket)
            elif each.server.protocol.is_encrypted:
                yield from self._passing(each)
        own, settings = self._place.own, self._inquiry.asker.gateway
        if own and own.is_secure and settings:
            fixed = f"*.{settings.suffix}"
            if any(covers(taken, fixed) for taken in self._taken):
                # Otherwise a wildcard server would also capture the built-in host names.
                yield from self._chain([fixed], *self._own(own))

    def usual(self) -> FilterChain | None:
        """Builds the default chain."""
        servers = self._place.servers
        if self._place.own:
            filters, socket = self._own(self._place.own)
            return FilterChain(filters=filters, transport_socket=socket)
        # The oldest Gateway determines whether the port is HTTP or TCP.
        for each in servers:
            if not each.server.protocol.is_encrypted:
                for _, filters in self._behind(each):
                    return FilterChain(filters=filters)
        return None

    def _chain(
        self, names: Iterable[str], filters: Iterable[Filter], socket: TransportSocket | None
    ) -> Iterator[FilterChain]:
        """Builds a chain for the names that are not yet taken, because Envoy rejects a listener
        with a duplicate name."""
        free = [name for name in dict.fromkeys(names) if name not in self._taken]
        if free:
            self._taken.update(free)
            match = FilterChainMatch(
                transport_protocol="tls", server_names=() if "*" in free else free
            )
            yield FilterChain(filter_chain_match=match, filters=filters, transport_socket=socket)

    # ---- TLS -----------------------------------------------------------------------------------

    def _own(self, own: Listening) -> tuple[list[Filter], TransportSocket | None]:
        """Returns the filters and transport socket for a `--listen` address."""
        socket = decrypting(_OWN, own, _HTTP) if own.is_secure else None
        return [self._manager(self._place.name)], socket

    def _decrypting(self, served: Served) -> TransportSocket | None:
        tls, asker = served.server.tls, self._inquiry.asker
        assert tls is not None
        if tls.mode is ServerTlsMode.ISTIO_MUTUAL:
            anybody = lets_in((), *self._inquiry.world.policies.domains)
            return accepting(asker.identity, anybody) if asker.identity else None
        assert asker.gateway is not None
        entrances = (self._place.own, *asker.gateway.listen)
        own = next((each for each in entrances if each and each.is_secure), None)
        protocols = _HTTP if served.is_http else ()
        namespace = served.gateway.name.namespace if asker.secrets else ""
        return decrypting(tls, own, protocols, asker.credentials, asker.gateway.files, namespace)

    # ---- filters -------------------------------------------------------------------------------

    def _hosts(self, served: Served) -> list[str]:
        return [host.name for host in served.server.hosts]

    def _behind(self, served: Served) -> Iterator[tuple[list[str], list[Filter]]]:
        """Yields a server's hosts with their network filters. A TCP server without a route yields
        nothing."""
        if served.is_http:
            yield self._hosts(served), [self._manager(self._place.table_of(served))]
            return
        for document, routes in services_of(self._inquiry, served):
            if routes.tcp:
                greets = sends_greeting(served.server.port_name, served.server.port)
                filters = self._connections(routes.tcp[0].route, is_server_first=greets)
                self._certificates.add_to_proxy(document, filters[-1])
                yield hosts_of(served.server, document), filters

    def _passing(self, served: Served) -> Iterator[FilterChain]:
        """Builds the chains for TLS passthrough."""
        hosts = self._hosts(served)
        for _, routes in services_of(self._inquiry, served):
            for route in routes.tls:
                names = [name for match in route.match for name in match.sni_hosts]
                met = [
                    name if covers(host, name) else host
                    for name in names
                    for host in hosts
                    if covers(host, name) or covers(name, host)
                ]
                filters = self._connections(route.route, is_server_first=False)
                yield from self._chain(met, filters, None)

    def _connections(self, targets: tuple[Target, ...], *, is_server_first: bool) -> list[Filter]:
        """Builds the filters that authorize TCP connections and forward them to these targets."""
        questions = self._guards.questions(sees_requests=False)
        self._streams.clusters.update(dict.fromkeys(each.cluster for each in questions))
        *before, proxy = self._streams.filters(targets)
        return [
            *about_connections(questions),
            *map(connection_rules, self._guards.rules(sees_requests=False)),
            *before,
            proxy if is_server_first else after_providers(proxy, questions),
        ]

    def _manager(self, table: str) -> Filter:
        """Builds the HTTP connection manager."""
        asker = self._inquiry.asker
        assert asker.gateway is not None
        self._tables[table] = None
        web, figures, fault, cors = outbound_filters()
        checks = security_filters(self._guards, asker.gateway)
        filters = [key_from_url(), web, figures, cors, *checks, fault]
        one_way = ONE_WAY if is_split(self._inquiry.world.policies) else self._guards.paths
        settings = replace(asker.gateway, trusted_hops=self._inquiry.trusted_hops)
        return gateway_manager(replace(asker, gateway=settings), table, filters, one_way)
