"""Builds a sidecar's outbound and inbound listeners.

`TcpChainBuilder` routes TCP and TLS connections. HTTP requests use the route configurations in
`routes`. A port that declares no protocol has filter chains for both (`detection`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from envoy.config.core.v3.base_pb2 import TrafficDirection
from envoy.config.listener.v3.listener_components_pb2 import (
    Filter,
    FilterChain,
    FilterChainMatch,
    ListenerFilter,
)
from envoy.config.listener.v3.listener_pb2 import AdditionalAddress, Listener
from envoy.config.rbac.v3.rbac_pb2 import RBAC
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.listener.tls_inspector.v3.tls_inspector_pb2 import TlsInspector
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.filters.network.rbac.v3 import rbac_pb2 as stream_rules
from envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2 import (
    TcpProxy,
    UpstreamConnectMode,
)

from kvstore.extensions.mesh.envoy import principals
from kvstore.extensions.mesh.envoy.access import InboundPolicies, RbacRules, connection_rules
from kvstore.extensions.mesh.envoy.authorizers import ExternalCheck, network_authz_filters
from kvstore.extensions.mesh.envoy.backends import backend_of
from kvstore.extensions.mesh.envoy.connection_reports import connection_reports, request_reports
from kvstore.extensions.mesh.envoy.detection import detection_at, detection_of, outbound_obstacle
from kvstore.extensions.mesh.envoy.filters import (
    PATH_OPTIONS,
    grpc_web,
    manager,
    on_demand,
    outbound_filters,
    passthrough_filter,
    request_log,
)
from kvstore.extensions.mesh.envoy.handshake_authorization import (
    admissions,
    allows_unauthenticated,
    identity_matcher,
    may_match,
)
from kvstore.extensions.mesh.envoy.inspector import (
    HTTP_ALPN,
    RELAY_ALPN,
    TCP_ALPN,
    add_inspector,
    announcement,
    fallback_rules,
)
from kvstore.extensions.mesh.envoy.limits import (
    CHAIN_CACHE_SIZE,
    EARLY_BYTES,
    PLAINTEXT_DETECTION_MS,
)
from kvstore.extensions.mesh.envoy.messages import Message, duration, number, packed, socket_address
from kvstore.extensions.mesh.envoy.names import PROXY, ClusterName, flat, inbound_name
from kvstore.extensions.mesh.envoy.node_metadata import Address, Inbound, XdsClient
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.request_rules import (
    add_external_checks,
    add_rules,
    add_tokens,
    authorizer_filters,
    mark,
    rule_filters,
    token_filter,
)
from kvstore.extensions.mesh.envoy.reserved_headers import (
    AT_SIDECARS,
    AT_SIDECARS_IF_RELAYED,
    gateway_headers_filter,
    policy_headers_filter,
    reserve_headers,
)
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.routes import application_table
from kvstore.extensions.mesh.envoy.tls import MESH_PROTOCOL, downstream_mutual_tls
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.path_normalization import PathNormalization
from kvstore.extensions.mesh.policy.precedence import (
    mode_of,
    peer_authentication_of,
)
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import Protocol, protocol_of
from kvstore.extensions.mesh.resources.routing import Target, weighted_targets

# ---- TCP and TLS connections ---------------------------------------------------------------------


class TcpChainBuilder:
    """A builder for a host's TCP filter chains that records the clusters they use."""

    def __init__(self, context: TranslationContext, name: str, port: int) -> None:
        self._context = context
        self._name = name
        self._port = port
        client = context.client
        # A sidecar's outbound connections are not re-authorized, so they need no reports.
        is_gateway = client.gateway is not None
        self._logs = (
            connection_reports(client, name) if is_gateway else {"access_log": request_log(client)}
        )
        self.clusters: dict[str, None] = {}

    def chains(self, host: Host) -> Iterator[FilterChain]:
        """Builds a chain for each TLS route and a default chain. Without a route, connections go to
        the host's instances."""
        found = backend_of(self._context, host, self._port)
        routes = self._context.routes(host, found.port.number)
        taken: set[str] = set()
        for route in routes.tls if found.port.protocol.is_encrypted else ():
            names = [name for match in route.match for name in match.sni_hosts]
            free = [name for name in dict.fromkeys(names) if name not in taken]
            taken.update(free)
            if free:
                match = FilterChainMatch(transport_protocol="tls", server_names=free)
                yield FilterChain(filter_chain_match=match, filters=self.filters(route.route))
        yield FilterChain(filters=self.filters(routes.tcp_targets(host)))

    def filters(self, route: tuple[Target, ...]) -> list[Filter]:
        """Returns the filters that forward connections to these targets as TCP."""
        return [*announcement(self._context, route, self._port), self.proxy(route)]

    def proxy(self, route: tuple[Target, ...]) -> Filter:
        """Builds a TCP proxy that splits connections among these targets."""
        built = TcpProxy(stat_prefix=flat(self._name), **self._logs)
        targets = weighted_targets(route)
        for target, weight in targets:
            host, subset, port = target.destination
            number = port or backend_of(self._context, host, self._port).port.number
            name = str(ClusterName(host.name, number, subset))
            self.clusters[name] = None
            if len(targets) == 1:
                built.cluster = name
            else:
                built.weighted_clusters.clusters.add(name=name, weight=weight)
            pool = self._context.policy(host, subset, number).connection_pool
            if pool and pool.tcp.idle_timeout_ms is not None:
                built.idle_timeout.CopyFrom(duration(pool.tcp.idle_timeout_ms))
            if pool and pool.tcp.max_connection_duration_ms:
                longest = duration(pool.tcp.max_connection_duration_ms)
                built.max_downstream_connection_duration.CopyFrom(longest)
        return _filter(built)


def forward(name: str, cluster: str, **options: Message) -> Filter:
    """Builds a TCP proxy that connects upstream only after the downstream TLS handshake
    succeeds."""
    return _filter(
        TcpProxy(
            stat_prefix=name,
            cluster=cluster,
            upstream_connect_mode=UpstreamConnectMode.ON_DOWNSTREAM_TLS_HANDSHAKE,
            max_early_data_bytes=number(EARLY_BYTES),
            **options,
        )
    )


def after_providers(proxy: Filter, checks: Iterable[ExternalCheck]) -> Filter:
    """Returns a TCP proxy that does not connect until the CUSTOM providers have allowed it.

    Envoy calls a provider only when the client first sends data, so a client that waits for a
    greeting is not served.
    """
    return _after_data(proxy) if any(may_match(each.about) for each in checks) else proxy


def admitting_chains(
    context: TranslationContext,
    chain: FilterChain,
    rules: Sequence[RbacRules],
    *,
    is_mesh_tls: bool = False,
    has_certificate: bool = False,
    is_direct: bool = True,
) -> Iterator[FilterChain]:
    """Yields a chain in a form that sends nothing to a client that the TCP rules deny, followed by
    its variants for certain client addresses. `is_mesh_tls` adds the mesh's mutual TLS, and
    `has_certificate` means that the chain's own TLS may identify the client."""
    default, by_address = admissions(
        rules, has_certificate=is_mesh_tls or has_certificate, is_direct=is_direct
    )
    for (possible, certain), networks in ((default, []), *by_address.items()):
        built = FilterChain()
        built.CopyFrom(chain)
        if networks:
            ranges = (principals.network(str(each)) for each in networks)
            built.filter_chain_match.source_prefix_ranges.extend(ranges)
        if is_mesh_tls:
            allowed = identity_matcher(possible, *context.push.policies.domains)
            built.transport_socket.CopyFrom(downstream_mutual_tls(context.client.identity, allowed))
        is_decided = certain is True or (is_mesh_tls and possible == certain)
        if not is_decided:
            # The RBAC filters stay in either case, because agents read the rules from them.
            proxy = built.filters[-1]
            proxy.CopyFrom(_CLOSE if possible is False else _after_data(proxy))
        yield built


def _after_data(proxy: Filter) -> Filter:
    """Returns a TCP proxy that connects once the earlier filters have let the first data pass."""
    config = TcpProxy.FromString(proxy.typed_config.value)
    config.upstream_connect_mode = UpstreamConnectMode.ON_DOWNSTREAM_DATA
    config.max_early_data_bytes.value = EARLY_BYTES
    return _filter(config)


def _filter(proxy: TcpProxy) -> Filter:
    return Filter(name="envoy.filters.network.tcp_proxy", typed_config=packed(proxy))


# ---- listeners -----------------------------------------------------------------------------------

TLS_INSPECTOR: Final = ListenerFilter(
    name="envoy.filters.listener.tls_inspector", typed_config=packed(TlsInspector())
)
_CLOSE: Final = forward("denied", "nowhere")
"""Closes a connection, because no cluster can have this name."""
_DENY_ALL: Final = (
    Filter(
        name="envoy.filters.network.rbac",
        typed_config=packed(stream_rules.RBAC(stat_prefix="nobody_", rules=RBAC())),
    ),
    _CLOSE,
)
"""Closes every connection."""
_MUTUAL_TLS: Final = "mutual-tls"
"""The name of the chain that takes the connections that mesh clients forward as TCP."""

# ---- outbound -----------------------------------------------------------------------------------


def outbound_listener(
    context: TranslationContext, name: str, at: Sequence[Address], host: Host, port: int
) -> tuple[Listener, list[Reference]]:
    """Builds the outbound listener for one host, and returns its dependencies."""
    backend = backend_of(context, host, port)
    builder = TcpChainBuilder(context, name, port)
    needed = []
    if backend.port.protocol.is_http:
        paths = context.push.policies.settings.path_normalization
        built = request_listener(name, at, context.client, paths)
        needed.append(Reference(ResourceType.ROUTES, name))
    else:
        built = stream_listener(name, at, host, builder)
    if detection := detection_of(context, backend):
        (requests,) = built.filter_chains
        if outbound_obstacle(context, backend, detection):
            built.filter_chains.add(filters=requests.filters)
        else:
            built.filter_chains.extend(builder.chains(host))
        requests.filter_chain_match.application_protocols.extend(HTTP_ALPN)
        add_inspector(built, detection)
    return built, [*needed, *(Reference(ResourceType.CLUSTER, each) for each in builder.clusters)]


def request_listener(
    name: str, at: Sequence[Address], client: XdsClient, paths: PathNormalization
) -> Listener:
    """Builds an outbound HTTP listener that uses the route configuration of the same name."""
    is_own = client.tracing or client.access_log
    chain = _request_chain(name, client, paths) if is_own else _shared_chain(name, paths)
    return _listener(name, at, TrafficDirection.OUTBOUND, [chain])


def _request_chain(name: str, client: XdsClient, paths: PathNormalization) -> FilterChain:
    return FilterChain(filters=[manager(client, name, outbound_filters(), **PATH_OPTIONS[paths])])


@lru_cache(CHAIN_CACHE_SIZE)
def _shared_chain(name: str, paths: PathNormalization) -> FilterChain:
    """Builds the shared filter chain for sidecars without access logging or tracing.

    Cached, because many sidecars have the same chain.
    """
    return _request_chain(name, XdsClient(), paths)


def stream_listener(
    name: str, at: Sequence[Address], host: Host, builder: TcpChainBuilder
) -> Listener:
    """Builds an outbound TCP listener for one host."""
    return _listener(name, at, TrafficDirection.OUTBOUND, list(builder.chains(host)))


def proxy_listener(at: Address, client: XdsClient, paths: PathNormalization) -> Listener:
    """Builds the listener for applications that use `http_proxy`."""
    filters = [*outbound_filters(), on_demand(), passthrough_filter()]
    connection_manager = manager(
        client, PROXY, filters, upgrades=("websocket", "CONNECT"), **PATH_OPTIONS[paths]
    )
    return _listener(
        PROXY, (at,), TrafficDirection.OUTBOUND, [FilterChain(filters=[connection_manager])]
    )


# ---- inbound ------------------------------------------------------------------------------------


def inbound_listener(
    context: TranslationContext, inbound: Inbound
) -> tuple[Listener, list[Reference]]:
    """Builds the listener for an inbound port, and returns its dependencies."""
    client = context.client
    accepted = _accepted(context, inbound)
    protocol = protocol_of(inbound.name)
    name = inbound_name(inbound.port)
    policies = InboundPolicies(context, inbound)
    rules: Sequence[RbacRules] = ()
    needed = [Reference(ResourceType.CLUSTER, f"{name}||")]
    if protocol.is_http:
        needed.append(Reference(ResourceType.ROUTES, name))
        first = [grpc_web()] if protocol is Protocol.GRPC_WEB else []
        # Without mutual TLS, a gateway looks like any other caller.
        if client.identity and accepted is not MutualTls.DISABLE:
            first.append(gateway_headers_filter(policies.gateways))
        filters = [_inbound_manager(context, name, policies, first)]
    else:
        rules = policies.rules(sees_requests=False)
        checks = policies.external_checks(sees_requests=False)
        needed += (Reference(ResourceType.CLUSTER, each.cluster) for each in checks)
        proxy = forward(name, f"{name}||", **connection_reports(client, name))
        proxy = after_providers(proxy, checks)
        filters = [*network_authz_filters(checks), *map(connection_rules, rules), proxy]
    detection = None
    if accepted is MutualTls.STRICT and not client.identity:
        chains = [FilterChain(name="nobody", filters=_DENY_ALL)]
    elif detection := detection_at(inbound.name, inbound.port):
        chains = list(_detecting_chains(context, inbound, accepted, filters))
    else:
        # HTTP callers may always connect, because they get an error response if they are denied.
        chains = list(_chains(context, accepted, protocol, filters, rules))
    chains += [*_relay_chains(chains)]
    built = _listener(name, (inbound.listen,), TrafficDirection.INBOUND, chains)
    if detection:
        add_inspector(built, detection)
    elif built.listener_filters and not protocol.is_http:
        # A client that waits for a greeting sends nothing, which shows that it uses plaintext.
        built.listener_filters_timeout.CopyFrom(duration(PLAINTEXT_DETECTION_MS))
        built.continue_on_listener_filters_timeout = True
    if protocol.is_http and not client.reads_reports:
        mark(built, policies.rules(sees_requests=True))
    return built, needed


def inbound_table(
    context: TranslationContext, inbound: Inbound
) -> tuple[RouteConfiguration, list[str]]:
    """Builds the route configuration for an inbound port, and returns the clusters that it
    needs."""
    name = inbound_name(inbound.port)
    built = application_table(name, f"{name}||", context)
    policies = InboundPolicies(context, inbound)
    tokens, key_servers = policies.tokens()
    if tokens:
        add_tokens(built, tokens)
    is_strict = _accepted(context, inbound) is MutualTls.STRICT
    add_rules(built, policies.rules(sees_requests=True, is_strict=is_strict))
    checks = policies.external_checks(sees_requests=True)
    add_external_checks(built, checks)
    reserve_headers(built, policies.reserved_headers())
    return built, [f"{name}||", *key_servers, *(each.cluster for each in checks)]


def _accepted(context: TranslationContext, inbound: Inbound) -> MutualTls:
    """Returns the port's mutual TLS mode, or PERMISSIVE while its callers switch transports."""
    port, namespace, labels = inbound.to.port, context.client.namespace, context.caller.labels
    context.depend_on_workload(namespace, labels)
    modes = []
    for policies in context.push.policies.mtls_versions or (context.push.policies,):
        found = context.chosen(peer_authentication_of(policies, namespace, labels, port))
        modes.append(mode_of(found.spec, port) if found else MutualTls.PERMISSIVE)
    is_switching = MutualTls.DISABLE in modes and len(set(modes)) > 1
    return MutualTls.PERMISSIVE if is_switching else modes[-1]


def _chains(
    context: TranslationContext,
    accepted: MutualTls,
    protocol: Protocol,
    filters: Sequence[Filter],
    rules: Sequence[RbacRules],
) -> Iterator[FilterChain]:
    """Yields the mutual TLS and plaintext chains. `rules` are enforced before any data flows."""
    identity = context.client.identity
    is_mutual = bool(identity) and accepted is not MutualTls.DISABLE
    if is_mutual:
        # The application's own TLS passes through.
        protocols = (MESH_PROTOCOL,) if protocol.is_encrypted else ()
        mutual = FilterChain(
            name=_MUTUAL_TLS,
            filter_chain_match=FilterChainMatch(
                transport_protocol="tls", application_protocols=protocols
            ),
            filters=filters,
        )
        yield from admitting_chains(context, mutual, rules, is_mesh_tls=True)
    if accepted is not MutualTls.STRICT:
        plaintext = FilterChain(
            name="plain", filters=filters if allows_unauthenticated(rules) else _DENY_ALL
        )
        if is_mutual and not protocol.is_encrypted:
            plaintext.filter_chain_match.transport_protocol = "raw_buffer"
        yield from admitting_chains(context, plaintext, rules)


def _detecting_chains(
    context: TranslationContext,
    inbound: Inbound,
    accepted: MutualTls,
    http_filters: Sequence[Filter],
) -> Iterator[FilterChain]:
    """Yields the chains for HTTP, then those for the fallback.

    The fallback has the standard chain names, by which agents find the rules for TCP connections.
    """
    for chain in _chains(context, accepted, Protocol.HTTP, http_filters, ()):
        chain.name += "-http"
        if not chain.HasField("transport_socket"):
            chain.filter_chain_match.application_protocols.extend(HTTP_ALPN)
        yield chain
    client, name = context.client, inbound_name(inbound.port)
    rules = fallback_rules(context, inbound)
    filters = http_filters
    if rules is not None:
        proxy = forward(name, f"{name}||", **connection_reports(client, name))
        filters = [*map(connection_rules, rules), proxy]
    for chain in _chains(context, accepted, Protocol.TCP, filters, rules or ()):
        if chain.HasField("transport_socket"):
            chain.filter_chain_match.application_protocols.append(TCP_ALPN)
        yield chain


def _relay_chains(chains: Iterable[FilterChain]) -> Iterator[FilterChain]:
    """Yields the chain for the connections that a gateway forwards as TCP, if the port parses them
    as HTTP. It removes the headers that only a gateway may set."""
    for chain in chains:
        config = http.HttpConnectionManager()
        if chain.name == _MUTUAL_TLS and chain.filters[-1].typed_config.Unpack(config):
            config.ClearField("early_header_mutation_extensions")
            config.early_header_mutation_extensions.add(**AT_SIDECARS_IF_RELAYED)
            relay = FilterChain()
            relay.CopyFrom(chain)
            relay.name = "relayed"
            relay.filter_chain_match.application_protocols[:] = [RELAY_ALPN]
            relay.filters[-1].typed_config.CopyFrom(packed(config))
            yield relay


def _inbound_manager(
    context: TranslationContext,
    name: str,
    policies: InboundPolicies,
    first: Sequence[http.HttpFilter],
) -> Filter:
    """Builds the inbound HTTP connection manager."""
    details = http.HttpConnectionManager.SetCurrentClientCertDetails(uri=True)
    return manager(
        context.client,
        name,
        [
            policy_headers_filter(),
            *first,
            *authorizer_filters(len(policies.external_checks(sees_requests=True))),
            token_filter(),
            *rule_filters(),
        ],
        early_header_mutation_extensions=[AT_SIDECARS],
        forward_client_cert_details=http.HttpConnectionManager.SANITIZE_SET,
        set_current_client_cert_details=details,
        **request_reports(context.client, name),
        **policies.paths,
    )


def _listener(
    name: str, at: Sequence[Address], direction: TrafficDirection, chains: Iterable[FilterChain]
) -> Listener:
    built = Listener(
        name=name,
        address=socket_address(at[0]),
        additional_addresses=[AdditionalAddress(address=socket_address(each)) for each in at[1:]],
        traffic_direction=direction,
        filter_chains=chains,
    )
    if any(each.filter_chain_match.transport_protocol for each in built.filter_chains):
        built.listener_filters.append(TLS_INSPECTOR)
    return built
