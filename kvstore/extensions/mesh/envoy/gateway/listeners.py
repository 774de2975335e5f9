"""Builds a gateway's listeners and their filter chains.

A port has a default filter chain for clients that send no SNI, and one chain per server that
terminates or passes through TLS, matched on that server's hosts. If two Gateways claim the same
host, the older one wins.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Final

from envoy.config.core.v3.address_pb2 import Address as WireAddress
from envoy.config.core.v3.address_pb2 import SocketAddress
from envoy.config.core.v3.base_pb2 import TrafficDirection, TransportSocket
from envoy.config.listener.v3.listener_components_pb2 import (
    Filter,
    FilterChain,
    FilterChainMatch,
    ListenerFilter,
)
from envoy.config.listener.v3.listener_pb2 import AdditionalAddress, Listener
from envoy.config.listener.v3.udp_listener_config_pb2 import UdpListenerConfig
from envoy.extensions.filters.listener.proxy_protocol.v3.proxy_protocol_pb2 import ProxyProtocol
from envoy.extensions.filters.udp.udp_proxy.v3.route_pb2 import Route
from envoy.extensions.filters.udp.udp_proxy.v3.udp_proxy_pb2 import UdpProxyConfig
from envoy.extensions.matching.common_inputs.network.v3.network_inputs_pb2 import (
    SourceIPInput,
    SourcePortInput,
)
from envoy.extensions.matching.input_matchers.consistent_hashing.v3.consistent_hashing_pb2 import (
    ConsistentHashing,
)
from xds.core.v3.extension_pb2 import TypedExtensionConfig
from xds.type.matcher.v3.matcher_pb2 import Matcher

from kvstore.extensions.mesh.envoy.access import connection_rules
from kvstore.extensions.mesh.envoy.authorizers import network_authz_filters
from kvstore.extensions.mesh.envoy.backends import port_of
from kvstore.extensions.mesh.envoy.filters import PATH_OPTIONS, outbound_filters
from kvstore.extensions.mesh.envoy.gateway.client_certificates import ClientCertificates
from kvstore.extensions.mesh.envoy.gateway.filters import gateway_manager
from kvstore.extensions.mesh.envoy.gateway.host_routes import services_of
from kvstore.extensions.mesh.envoy.gateway.key_in_url import key_from_url
from kvstore.extensions.mesh.envoy.gateway.paths import path_filter
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer, GatewayPort
from kvstore.extensions.mesh.envoy.gateway.security import (
    policies_of,
    request_rules_of,
    security_filters,
)
from kvstore.extensions.mesh.envoy.gateway.tls import downstream_tls
from kvstore.extensions.mesh.envoy.handshake_authorization import allowed_identities
from kvstore.extensions.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    TcpChainBuilder,
    admitting_chains,
    after_providers,
)
from kvstore.extensions.mesh.envoy.messages import packed, socket_address
from kvstore.extensions.mesh.envoy.names import ClusterName, by_udp
from kvstore.extensions.mesh.envoy.node_metadata import ListenAddress
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.request_rules import mark
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.tls import downstream_mutual_tls
from kvstore.extensions.mesh.names import covers
from kvstore.extensions.mesh.policy.precedence import hosts_of
from kvstore.extensions.mesh.resources.gateway import ServerTls, ServerTlsMode
from kvstore.extensions.mesh.resources.routing import Target, weighted_targets

_HTTP: Final = ("h2", "http/1.1")
"""The ALPN protocols offered to clients."""
_OWN: Final = ServerTls(mode=ServerTlsMode.SIMPLE)


def gateway_listener(
    context: TranslationContext, gateway_port: GatewayPort
) -> tuple[Listener | None, list[Reference]]:
    """Builds a port's listener and returns its dependencies. The listener is None if it would serve
    nothing."""
    if gateway_port.is_udp:
        return datagram_listener(context, gateway_port)
    chains = _Chains(context, gateway_port)
    named = list(chains.by_name())
    default_chain = chains.default()
    if default_chain is None and not named:
        return None, []
    inspects_tls = bool(named)
    if default_chain is not None:
        default_chain, *by_address = chains.admitting(default_chain)
        named += by_address
    first, *others = map(socket_address, gateway_port.at)
    if gateway_port.socket_file:
        first = WireAddress(pipe={"path": gateway_port.socket_file})
    listener = Listener(
        name=gateway_port.name,
        address=first,
        additional_addresses=[AdditionalAddress(address=each) for each in others],
        traffic_direction=TrafficDirection.INBOUND,
        filter_chains=named,
        default_filter_chain=default_chain,
    )
    settings = context.client.gateway
    if settings and settings.takes_proxy_protocol and not gateway_port.socket_file:
        listener.listener_filters.append(
            ListenerFilter(
                name="envoy.filters.listener.proxy_protocol", typed_config=packed(ProxyProtocol())
            )
        )
    if inspects_tls:
        listener.listener_filters.append(TLS_INSPECTOR)
    if not context.client.reads_reports:
        mark(listener, request_rules_of(context, gateway_port, gateway_port.name))
    return listener, chains.dependencies()


class _Chains:
    """The filter chains of one listener."""

    def __init__(self, context: TranslationContext, gateway_port: GatewayPort) -> None:
        self._context = context
        self._port = gateway_port
        self._policies = policies_of(context, gateway_port)
        _, self._key_servers = self._policies.tokens()
        self._tcp_chains = TcpChainBuilder(context, gateway_port.name, gateway_port.called)
        self._certificates = ClientCertificates(context)
        self._tables: dict[str, None] = {}
        self._taken: set[str] = set()

    def dependencies(self) -> list[Reference]:
        """Returns the clusters and route configurations that the chains refer to."""
        clusters = [*self._key_servers] if self._tables else []
        clusters += (*self._tcp_chains.clusters, *self._certificates.clusters)
        return [
            *(Reference(ResourceType.CLUSTER, name) for name in clusters),
            *(Reference(ResourceType.ROUTES, name) for name in self._tables),
        ]

    def by_name(self) -> Iterator[FilterChain]:
        """Builds the chains that match on SNI."""
        for each in self._port.servers:
            if each.decrypts:
                if socket := self._decrypting(each):
                    for names, filters in self._filters_by_host(each):
                        for chain in self._chain(names, filters, socket):
                            yield from self.admitting(chain, each.server.tls)
            elif each.server.protocol.is_encrypted:
                for chain in self._passthrough(each):
                    yield from self.admitting(chain)
        own, settings = self._port.own, self._context.client.gateway
        if own and own.is_secure and settings:
            fixed = f"*.{settings.suffix}"
            if any(covers(taken, fixed) for taken in self._taken):
                # Otherwise a wildcard server would also capture the built-in host names.
                yield from self._chain([fixed], *self._own(own))

    def default(self) -> FilterChain | None:
        """Builds the default chain."""
        servers = self._port.servers
        if self._port.own:
            filters, socket = self._own(self._port.own)
            return FilterChain(filters=filters, transport_socket=socket)
        # The oldest Gateway determines whether the port is HTTP or TCP.
        for each in servers:
            if not each.server.protocol.is_encrypted:
                for _, filters in self._filters_by_host(each):
                    return FilterChain(filters=filters)
        return None

    def admitting(self, chain: FilterChain, tls: ServerTls | None = None) -> list[FilterChain]:
        """Returns `admitting_chains` for a TCP chain. An HTTP chain is unchanged."""
        if not chain.filters[-1].name.endswith("tcp_proxy"):
            return [chain]
        settings = self._context.client.gateway
        chains = admitting_chains(
            self._context,
            chain,
            self._policies.rules(sees_requests=False),
            is_mesh_tls=tls is not None and tls.mode is ServerTlsMode.ISTIO_MUTUAL,
            has_certificate=tls is not None and tls.mode is not ServerTlsMode.SIMPLE,
            is_direct=not (settings and settings.takes_proxy_protocol),
        )
        return list(chains)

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

    def _own(self, own: ListenAddress) -> tuple[list[Filter], TransportSocket | None]:
        """Returns the filters and transport socket for a `--listen` address."""
        socket = downstream_tls(_OWN, own, _HTTP) if own.is_secure else None
        return [self._manager(self._port.name)], socket

    def _decrypting(self, bound: BoundServer) -> TransportSocket | None:
        tls, client = bound.server.tls, self._context.client
        assert tls is not None
        if tls.mode is ServerTlsMode.ISTIO_MUTUAL:
            any_identity = allowed_identities((), *self._context.push.policies.domains)
            return downstream_mutual_tls(client.identity, any_identity) if client.identity else None
        assert client.gateway is not None
        addresses = (self._port.own, *client.gateway.listen)
        own = next((each for each in addresses if each and each.is_secure), None)
        protocols = _HTTP if bound.is_http else ()
        namespace = bound.gateway.name.namespace
        return downstream_tls(
            tls, own, protocols, client.credentials, client.gateway.files, namespace
        )

    # ---- filters -------------------------------------------------------------------------------

    def _hosts(self, bound: BoundServer) -> list[str]:
        return [host.name for host in bound.server.hosts]

    def _filters_by_host(self, bound: BoundServer) -> Iterator[tuple[list[str], list[Filter]]]:
        """Yields a server's hosts with their network filters. A TCP server without a route yields
        nothing."""
        if bound.is_http:
            yield self._hosts(bound), [self._manager(self._port.table_of(bound))]
            return
        for resource, routes in services_of(self._context, bound):
            if routes.tcp:
                filters = self._connections(routes.tcp[0].route)
                self._certificates.add_to_proxy(resource, filters[-1])
                yield hosts_of(bound.server, resource), filters

    def _passthrough(self, bound: BoundServer) -> Iterator[FilterChain]:
        """Builds the chains for TLS passthrough."""
        hosts = self._hosts(bound)
        for resource, routes in services_of(self._context, bound):
            for route in routes.tls:
                names = [name for match in route.match for name in match.sni_hosts]
                overlapping = [
                    name if covers(host, name) else host
                    for name in names
                    for host in hosts
                    if covers(host, name) or covers(name, host)
                ]
                filters = self._connections(route.route)
                self._certificates.add_to_proxy(resource, filters[-1], is_passthrough=True)
                yield from self._chain(overlapping, filters, None)

    def _connections(self, targets: tuple[Target, ...]) -> list[Filter]:
        """Builds the filters that authorize TCP connections and forward them to these targets."""
        checks = self._policies.external_checks(sees_requests=False)
        self._tcp_chains.clusters.update(dict.fromkeys(each.cluster for each in checks))
        *before, proxy = self._tcp_chains.filters(targets)
        return [
            *network_authz_filters(checks),
            *map(connection_rules, self._policies.rules(sees_requests=False)),
            *before,
            after_providers(proxy, checks),
        ]

    def _manager(self, table: str) -> Filter:
        """Builds the HTTP connection manager."""
        client = self._context.client
        assert client.gateway is not None
        self._tables[table] = None
        web, stats, fault, cors = outbound_filters()
        checks = security_filters(self._policies, client.gateway)
        filters = [path_filter(), key_from_url(), web, stats, cors, *checks, fault]
        path_options = PATH_OPTIONS[self._context.push.policies.settings.path_normalization]
        settings = replace(client.gateway, trusted_hops=self._context.trusted_hops)
        return gateway_manager(replace(client, gateway=settings), table, filters, path_options)


# ---- udp ----------------------------------------------------------------------------------------
# Builds the UDP listeners of a gateway.
#
# All datagrams from one sender go to the same instance until the session is idle for a minute.
# Envoy cannot enforce authorization policies on UDP, so a port to which one applies gets no
# listener.
#
# Envoy's UDP proxy has no weighted clusters. Weights are therefore ranges of a hash: a matcher
# hashes the sender's port, and selects the cluster whose range contains the result. Each backend
# keeps its own cluster, so the share of one without endpoints is dropped, as the Gateway API
# requires. Clients of some protocols all send from the same port (NTP, syslog), so a hash of the
# sender's address rotates the ranges.


_FILTER: Final = "envoy.filters.udp_listener.udp_proxy"
_ADDRESS: Final = TypedExtensionConfig(name="address", typed_config=packed(SourceIPInput()))
_PORT: Final = TypedExtensionConfig(name="port", typed_config=packed(SourcePortInput()))
_ROTATIONS: Final = 20
"""Senders that share a source port are split in steps of 5%."""


def datagram_listener(
    context: TranslationContext, gateway_port: GatewayPort
) -> tuple[Listener | None, list[Reference]]:
    """Builds a port's UDP listener and returns its dependencies. The listener is None if no traffic
    is allowed or routed."""
    policies = policies_of(context, gateway_port)
    if policies.rules(sees_requests=False) or policies.external_checks(sees_requests=False):
        return None, []
    routes = (routes.tcp for it in gateway_port.servers for _, routes in services_of(context, it))
    targets = next((found[0].route for found in routes if found), ())
    weights: dict[str, int] = {}
    for target, weight in weighted_targets(targets):
        host, subset, port = target.destination
        port = port or port_of(context, host, gateway_port.called).number
        cluster = by_udp(str(ClusterName(host.name, port, subset)))
        weights[cluster] = weights.get(cluster, 0) + weight
    if not weights:
        return None, []
    address = socket_address(gateway_port.at[0])
    address.socket_address.protocol = SocketAddress.UDP
    proxy = packed(UdpProxyConfig(stat_prefix="udp", matcher=_split(weights)))
    listener = Listener(
        name=gateway_port.name,
        address=address,
        udp_listener_config=UdpListenerConfig(),
        listener_filters=[ListenerFilter(name=_FILTER, typed_config=proxy)],
    )
    return listener, [Reference(ResourceType.CLUSTER, cluster) for cluster in weights]


def _split(weights: Mapping[str, int]) -> Matcher:
    """Builds a matcher that splits senders among clusters by weight."""
    routes = [
        Matcher.OnMatch(
            action=TypedExtensionConfig(name="route", typed_config=packed(Route(cluster=cluster)))
        )
        for cluster in weights
    ]
    if len(routes) == 1:
        return Matcher(on_no_match=routes[0])
    total = sum(weights.values())
    modulo = total * _ROTATIONS
    starts = [each * _ROTATIONS for each in accumulate(weights.values(), initial=0)][:-1]
    rotations = []
    for rotation in range(_ROTATIONS):
        rotated = ((start + rotation * total) % modulo for start in starts)
        by_port = _by_hash(_PORT, modulo, list(zip(rotated, routes, strict=True)))
        rotations.append((rotation, Matcher.OnMatch(matcher=by_port)))
    return _by_hash(_ADDRESS, _ROTATIONS, rotations)


def _by_hash(
    key: TypedExtensionConfig, modulo: int, ranges: Sequence[tuple[int, Matcher.OnMatch]]
) -> Matcher:
    """Builds a matcher that selects the range that contains `hash(key) % modulo`. Each range is
    given by its start, and extends to the next one. The last range wraps around."""
    descending = sorted(ranges, key=lambda each: -each[0])
    matcher = Matcher(on_no_match=descending[0][1])
    for start, on_match in descending:
        at_least = packed(ConsistentHashing(threshold=start, modulo=modulo))
        predicate = matcher.matcher_list.matchers.add(on_match=on_match).predicate.single_predicate
        predicate.input.CopyFrom(key)
        predicate.custom_match.CopyFrom(TypedExtensionConfig(name="hash", typed_config=at_least))
    return matcher
