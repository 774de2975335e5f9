"""Builds a sidecar's outbound and inbound listeners.

`StreamMaker` routes TCP and TLS connections. HTTP requests use the route configurations in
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

from kvstore.mesh.access import MutualTls
from kvstore.mesh.envoy.access import Guards, Rules, connection_rules
from kvstore.mesh.envoy.askers import Address, Asker, Inbound
from kvstore.mesh.envoy.authorizers import Question, about_connections
from kvstore.mesh.envoy.backends import backend_of
from kvstore.mesh.envoy.detection import detection_at, detection_of, outbound_obstacle
from kvstore.mesh.envoy.filters import (
    grpc_web,
    manager,
    on_demand,
    outbound_filters,
    passing_through,
    request_log,
)
from kvstore.mesh.envoy.handshakes import lets_in, lets_in_anybody, may_match
from kvstore.mesh.envoy.inspector import (
    HTTP_ALPN,
    TCP_ALPN,
    add_inspector,
    announcement,
    fallback_rules,
)
from kvstore.mesh.envoy.lasting import connection_reports, request_reports
from kvstore.mesh.envoy.limits import CHAINS_KEPT, EARLY_BYTES, SILENT_MS
from kvstore.mesh.envoy.messages import Message, duration, number, packed, socket_address
from kvstore.mesh.envoy.names import PROXY, ClusterName, flat, inbound_name
from kvstore.mesh.envoy.request_rules import (
    add_questions,
    add_rules,
    add_tokens,
    authorizer_filters,
    mark,
    rule_filters,
    token_filter,
)
from kvstore.mesh.envoy.resources import Reference, ResourceType
from kvstore.mesh.envoy.routes import program_table
from kvstore.mesh.envoy.tls import MESH_PROTOCOL, accepting
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.names import Host
from kvstore.mesh.precedence import (
    mode_of,
    peer_authentication_of,
)
from kvstore.mesh.protocols import sends_greeting
from kvstore.mesh.routing import Destination, Target, shares
from kvstore.mesh.shapes import Protocol, protocol_of

__all__ = (
    "StreamMaker",
    "after_providers",
    "forward",
    "inbound_listener",
    "inbound_table",
    "outbound_listener",
    "proxy_listener",
    "request_listener",
    "stream_listener",
)

# ---- TCP and TLS connections ---------------------------------------------------------------------


class StreamMaker:
    """A builder for a host's TCP filter chains that records the clusters they use."""

    def __init__(self, inquiry: Inquiry, name: str, port: int) -> None:
        self._inquiry = inquiry
        self._name = name
        self._port = port
        asker = inquiry.asker
        # A sidecar's outbound connections are not re-authorized, so they need no reports.
        is_asked = asker.gateway is not None
        self._logs = (
            connection_reports(asker, name) if is_asked else {"access_log": request_log(asker)}
        )
        self.clusters: dict[str, None] = {}

    def chains(self, host: Host) -> Iterator[FilterChain]:
        """Builds a chain for each TLS route and a default chain. Without a route, connections go to
        the host's instances."""
        found = backend_of(self._inquiry, host, self._port)
        routes = self._inquiry.routes(host, found.port.number)
        taken: set[str] = set()
        for route in routes.tls if found.port.spoken.is_encrypted else ():
            names = [name for match in route.match for name in match.sni_hosts]
            free = [name for name in dict.fromkeys(names) if name not in taken]
            taken.update(free)
            if free:
                match = FilterChainMatch(transport_protocol="tls", server_names=free)
                yield FilterChain(filter_chain_match=match, filters=self.filters(route.route))
        others = routes.tcp[0].route if routes.tcp else (Target(Destination(host)),)
        yield FilterChain(filters=self.filters(others))

    def filters(self, route: tuple[Target, ...]) -> list[Filter]:
        """Returns the filters that forward connections to these targets as TCP."""
        return [*announcement(self._inquiry, route, self._port), self.proxy(route)]

    def proxy(self, route: tuple[Target, ...]) -> Filter:
        """Builds a TCP proxy that splits connections among these targets."""
        made = TcpProxy(stat_prefix=flat(self._name), **self._logs)
        targets = shares(route)
        for target, weight in targets:
            host, subset, port = target.destination
            number = port or backend_of(self._inquiry, host, self._port).port.number
            name = str(ClusterName(host.name, number, subset))
            self.clusters[name] = None
            if len(targets) == 1:
                made.cluster = name
            else:
                made.weighted_clusters.clusters.add(name=name, weight=weight)
            pool = self._inquiry.policy(host, subset, number).connection_pool
            if pool and pool.tcp.idle_timeout_ms is not None:
                made.idle_timeout.CopyFrom(duration(pool.tcp.idle_timeout_ms))
            if pool and pool.tcp.max_connection_duration_ms:
                longest = duration(pool.tcp.max_connection_duration_ms)
                made.max_downstream_connection_duration.CopyFrom(longest)
        return _filter(made)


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


def after_providers(proxy: Filter, questions: Iterable[Question]) -> Filter:
    """Returns a TCP proxy that does not connect until the CUSTOM providers have allowed it.

    Envoy calls a provider when the client first sends data, and withholds that data until the
    response. So this is not for ports on which the client waits for a greeting.
    """
    if not any(may_match(each.about) for each in questions):
        return proxy
    config = TcpProxy.FromString(proxy.typed_config.value)
    config.upstream_connect_mode = UpstreamConnectMode.ON_DOWNSTREAM_DATA
    config.max_early_data_bytes.value = EARLY_BYTES
    return _filter(config)


def _filter(proxy: TcpProxy) -> Filter:
    return Filter(name="envoy.filters.network.tcp_proxy", typed_config=packed(proxy))


# ---- listeners -----------------------------------------------------------------------------------

_NOBODY: Final = (
    Filter(
        name="envoy.filters.network.rbac",
        typed_config=packed(stream_rules.RBAC(stat_prefix="nobody_", rules=RBAC())),
    ),
    forward("nobody", "nobody"),
)
"""Closes every connection."""

# ---- outbound -----------------------------------------------------------------------------------


def outbound_listener(
    inquiry: Inquiry, name: str, at: Sequence[Address], host: Host, port: int
) -> tuple[Listener, list[Reference]]:
    """Builds the outbound listener for one host, and returns its dependencies."""
    backend = backend_of(inquiry, host, port)
    maker = StreamMaker(inquiry, name, port)
    needed = []
    if backend.port.spoken.is_http:
        made = request_listener(name, at, inquiry.asker)
        needed.append(Reference(ResourceType.ROUTES, name))
    else:
        made = stream_listener(name, at, host, maker)
    if detection := detection_of(inquiry, backend):
        (requests,) = made.filter_chains
        if outbound_obstacle(inquiry, backend, detection):
            made.filter_chains.add(filters=requests.filters)
        else:
            made.filter_chains.extend(maker.chains(host))
        requests.filter_chain_match.application_protocols.extend(HTTP_ALPN)
        add_inspector(made, detection)
    return made, [*needed, *(Reference(ResourceType.CLUSTER, each) for each in maker.clusters)]


def request_listener(name: str, at: Sequence[Address], asker: Asker) -> Listener:
    """Builds an outbound HTTP listener that uses the route configuration of the same name."""
    if asker.tracing or asker.access_log:
        chain = FilterChain(filters=[manager(asker, name, name, outbound_filters())])
    else:
        chain = _silent_chain(name)
    return _listener(name, at, TrafficDirection.OUTBOUND, [chain])


@lru_cache(CHAINS_KEPT)
def _silent_chain(name: str) -> FilterChain:
    """Builds the shared filter chain for sidecars without access logging or tracing."""
    return FilterChain(filters=[manager(Asker(), name, name, outbound_filters())])


def stream_listener(name: str, at: Sequence[Address], host: Host, maker: StreamMaker) -> Listener:
    """Builds an outbound TCP listener for one host."""
    return _listener(name, at, TrafficDirection.OUTBOUND, list(maker.chains(host)))


def proxy_listener(at: Address, asker: Asker) -> Listener:
    """Builds the listener for applications that use `http_proxy`."""
    filters = [*outbound_filters(), on_demand(), passing_through()]
    told = manager(asker, PROXY, PROXY, filters, upgrades=("websocket", "CONNECT"))
    return _listener(PROXY, (at,), TrafficDirection.OUTBOUND, [FilterChain(filters=[told])])


# ---- inbound ------------------------------------------------------------------------------------


def inbound_listener(inquiry: Inquiry, inbound: Inbound) -> tuple[Listener, list[Reference]]:
    """Builds the listener for an inbound port, and returns its dependencies."""
    asker = inquiry.asker
    accepted = _accepted(inquiry, inbound)
    spoken = protocol_of(inbound.name)
    name = inbound_name(inbound.port)
    guards = Guards(inquiry, inbound)
    rules: Sequence[Rules] = ()
    needed = [Reference(ResourceType.CLUSTER, f"{name}||")]
    if spoken.is_http:
        needed.append(Reference(ResourceType.ROUTES, name))
        first = [grpc_web()] if spoken is Protocol.GRPC_WEB else []
        filters = [_to_program(inquiry, name, guards, first)]
    else:
        rules = guards.rules(sees_requests=False)
        questions = guards.questions(sees_requests=False)
        needed += (Reference(ResourceType.CLUSTER, each.cluster) for each in questions)
        proxy = forward(name, f"{name}||", **connection_reports(asker, name))
        if not sends_greeting(inbound.name, inbound.port):
            proxy = after_providers(proxy, questions)
        filters = [*about_connections(questions), *map(connection_rules, rules), proxy]
    detection = None
    if accepted is MutualTls.STRICT and not asker.identity:
        chains = [FilterChain(name="nobody", filters=_NOBODY)]
    elif detection := detection_at(inbound.name, inbound.port):
        chains = list(_detecting_chains(inquiry, inbound, accepted, filters))
    else:
        # HTTP callers may always connect, because they get an error response if they are denied.
        chains = list(_chains(inquiry, accepted, spoken, filters, rules))
    made = _listener(name, (inbound.listen,), TrafficDirection.INBOUND, chains)
    if detection:
        add_inspector(made, detection)
    elif made.listener_filters and not spoken.is_http:
        # A client that waits for a greeting sends nothing, which shows that it uses plaintext.
        made.listener_filters_timeout.CopyFrom(duration(SILENT_MS))
        made.continue_on_listener_filters_timeout = True
    if spoken.is_http and not asker.reads_reports:
        mark(made, guards.rules(sees_requests=True))
    return made, needed


def inbound_table(inquiry: Inquiry, inbound: Inbound) -> tuple[RouteConfiguration, list[str]]:
    """Builds the route configuration for an inbound port, and returns the clusters that it
    needs."""
    name = inbound_name(inbound.port)
    made = program_table(name, f"{name}||", inquiry)
    guards = Guards(inquiry, inbound)
    tokens, key_servers = guards.tokens()
    if tokens:
        add_tokens(made, tokens)
    is_strict = _accepted(inquiry, inbound) is MutualTls.STRICT
    add_rules(made, guards.rules(sees_requests=True, is_strict=is_strict))
    questions = guards.questions(sees_requests=True)
    add_questions(made, questions)
    return made, [f"{name}||", *key_servers, *(each.cluster for each in questions)]


def _accepted(inquiry: Inquiry, inbound: Inbound) -> MutualTls:
    """Returns the port's mutual TLS mode."""
    port = inbound.to.port
    labels = inquiry.caller.labels
    found = peer_authentication_of(
        inquiry.world.policies, inquiry.asker.namespace, labels, port
    ).document
    if found is None:
        return MutualTls.PERMISSIVE
    inquiry.note(found)
    return mode_of(found.spec, port)


def _chains(
    inquiry: Inquiry,
    accepted: MutualTls,
    spoken: Protocol,
    filters: Sequence[Filter],
    rules: Sequence[Rules],
) -> Iterator[FilterChain]:
    """Yields the mutual TLS and plaintext chains. `rules` are enforced during the handshake."""
    identity = inquiry.asker.identity
    is_mutual = bool(identity) and accepted is not MutualTls.DISABLE
    if is_mutual:
        # The application's own TLS passes through.
        protocols = (MESH_PROTOCOL,) if spoken.is_encrypted else ()
        yield FilterChain(
            name="mutual-tls",
            filter_chain_match=FilterChainMatch(
                transport_protocol="tls", application_protocols=protocols
            ),
            filters=filters,
            transport_socket=accepting(identity, lets_in(rules, *inquiry.world.policies.domains)),
        )
    if accepted is not MutualTls.STRICT:
        plain = FilterChain(name="plain", filters=filters if lets_in_anybody(rules) else _NOBODY)
        if is_mutual and not spoken.is_encrypted:
            plain.filter_chain_match.transport_protocol = "raw_buffer"
        yield plain


def _detecting_chains(
    inquiry: Inquiry, inbound: Inbound, accepted: MutualTls, http_filters: Sequence[Filter]
) -> Iterator[FilterChain]:
    """Yields the chains for HTTP, then those for the fallback.

    The fallback has the standard chain names, by which agents find the rules for TCP connections.
    """
    for chain in _chains(inquiry, accepted, Protocol.HTTP, http_filters, ()):
        chain.name += "-http"
        if not chain.HasField("transport_socket"):
            chain.filter_chain_match.application_protocols.extend(HTTP_ALPN)
        yield chain
    asker, name = inquiry.asker, inbound_name(inbound.port)
    rules = fallback_rules(inquiry, inbound)
    filters = http_filters
    if rules is not None:
        proxy = forward(name, f"{name}||", **connection_reports(asker, name))
        filters = [*map(connection_rules, rules), proxy]
    for chain in _chains(inquiry, accepted, Protocol.TCP, filters, rules or ()):
        if chain.HasField("transport_socket"):
            chain.filter_chain_match.application_protocols.append(TCP_ALPN)
        yield chain


def _to_program(
    inquiry: Inquiry, name: str, guards: Guards, first: Sequence[http.HttpFilter]
) -> Filter:
    """Builds the inbound HTTP connection manager."""
    details = http.HttpConnectionManager.SetCurrentClientCertDetails(uri=True)
    return manager(
        inquiry.asker,
        name,
        name,
        [
            *first,
            *authorizer_filters(len(guards.questions(sees_requests=True))),
            token_filter(),
            *rule_filters(),
        ],
        forward_client_cert_details=http.HttpConnectionManager.SANITIZE_SET,
        set_current_client_cert_details=details,
        **request_reports(inquiry.asker, name),
        **guards.paths,
    )


def _listener(
    name: str, at: Sequence[Address], direction: TrafficDirection, chains: Iterable[FilterChain]
) -> Listener:
    made = Listener(
        name=name,
        address=socket_address(at[0]),
        additional_addresses=[AdditionalAddress(address=socket_address(each)) for each in at[1:]],
        traffic_direction=direction,
        filter_chains=chains,
    )
    if any(each.filter_chain_match.transport_protocol for each in made.filter_chains):
        inspector = ListenerFilter(
            name="envoy.filters.listener.tls_inspector", typed_config=packed(TlsInspector())
        )
        made.listener_filters.append(inspector)
    return made
