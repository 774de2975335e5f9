"""Builds xDS resources in the form that proxyless gRPC supports.

| DestinationRule field | behavior in gRPC |
|---|---|
| `http2MaxRequests` | supported; always sent, because gRPC's default limit is 1,024 calls |
| `outlierDetection` | gRPC uses a failure percentage, not consecutive errors, so both are sent |
| `consistentHash` | always ring hash, even if the rule specifies Maglev |
| `simple` | Java and Go support `LEAST_REQUEST`; other languages use round robin |
| `tls` | mutual TLS with mesh identities; with `SIMPLE` or `MUTUAL`, calls fail |

| VirtualService field | behavior in gRPC |
|---|---|
| `timeout` | the maximum duration of a call, including streams |
| `retries` | up to five attempts, by gRPC status: `connect-failure` maps to `unavailable` |
| `fault` | supported |
| `mirror`, `corsPolicy`, `rewrite`, `headers` | ignored |
| `redirect`, `directResponse` | the call fails |

gRPC uses one transport for all instances of a cluster (`transport`). Callers can evaluate only the
`app` label of a PeerAuthentication's selector.

A client listener is a target such as `xds:///payment`, with inline routes. A server listener is
named by the bootstrap's `server_listener_resource_name_template`, which is `inbound|%s` with the
server's address. A server accepts either mutual TLS or plaintext, never both. It uses mutual TLS if
a PeerAuthentication is STRICT, or if the instance declares an identity and no PeerAuthentication
disables it. The application reads its certificates from the files named in its bootstrap.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from envoy.config.cluster.v3.circuit_breaker_pb2 import CircuitBreakers
from envoy.config.cluster.v3.cluster_pb2 import Cluster, LoadBalancingPolicy
from envoy.config.cluster.v3.outlier_detection_pb2 import OutlierDetection as WireOutlierDetection
from envoy.config.core.v3.base_pb2 import RuntimeFractionalPercent, TransportSocket
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.api_listener_pb2 import ApiListener
from envoy.config.listener.v3.listener_components_pb2 import Filter, FilterChain
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_components_pb2 import (
    NonForwardingAction,
    Route,
    RouteAction,
    RouteMatch,
    VirtualHost,
)
from envoy.extensions.filters.http.fault.v3.fault_pb2 import HTTPFault
from envoy.extensions.filters.http.rbac.v3.rbac_pb2 import RBAC
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.load_balancing_policies.least_request.v3.least_request_pb2 import LeastRequest
from envoy.extensions.load_balancing_policies.round_robin.v3.round_robin_pb2 import RoundRobin
from envoy.extensions.load_balancing_policies.wrr_locality.v3.wrr_locality_pb2 import WrrLocality
from envoy.extensions.transport_sockets.tls.v3.common_pb2 import (
    CertificateProviderPluginInstance,
    CertificateValidationContext,
)
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import (
    CommonTlsContext,
    DownstreamTlsContext,
    UpstreamTlsContext,
)
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.access import rules_of
from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.filters import http_filter
from kvstore.extensions.mesh.envoy.limits import UNLIMITED
from kvstore.extensions.mesh.envoy.messages import (
    ADS,
    Message,
    boolean,
    extension,
    number,
    packed,
    socket_address,
)
from kvstore.extensions.mesh.envoy.names import INBOUND, ClusterName
from kvstore.extensions.mesh.envoy.node_metadata import Address, Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.routes import RouteBuilder, table
from kvstore.extensions.mesh.envoy.tls import tls_socket
from kvstore.extensions.mesh.envoy.traffic_policy import outlier_detection
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.proxyless.bootstrap import PROVIDER
from kvstore.extensions.mesh.proxyless.dns_clusters import InstanceClusterName, find_by_name, spread
from kvstore.extensions.mesh.proxyless.transport import Transport, transport_of
from kvstore.extensions.mesh.resources.access import Action, MutualTls
from kvstore.extensions.mesh.resources.common_types import TLS_MODE, Match, StringMatch
from kvstore.extensions.mesh.resources.traffic import (
    Balance,
    LoadBalancer,
    OutlierDetection,
)

_FAILING_PERCENT: Final = 85
"""The failure percentage within one interval at which an instance is ejected."""
_RING_SIZE_MAX: Final = 4_096


def grpc_cluster(
    context: TranslationContext,
    name: str,
    cluster_name: ClusterName,
    found: Backend,
    looked_up: ClusterLoadAssignment | None,
) -> Cluster:
    """Builds the cluster for a host's instances. `cluster_name` names its endpoints, and
    `looked_up` contains those that gRPC must resolve through DNS."""
    policy = context.policy(found.host, cluster_name.subset, found.port.number)
    pool = policy.connection_pool
    max_requests = (pool.http.http2_max_requests if pool else 0) or UNLIMITED
    transport = transport_of(context, found, cluster_name.subset)
    if transport is Transport.UNAVAILABLE:
        # This fails every call. A DNS cluster cannot be empty, and gRPC may ignore a deletion.
        max_requests = 0
    cluster = Cluster(
        name=name,
        outlier_detection=_outliers(policy.outlier_detection) if policy.outlier_detection else None,
        circuit_breakers=CircuitBreakers(
            thresholds=[CircuitBreakers.Thresholds(max_requests=number(max_requests))]
        ),
    )
    if looked_up or InstanceClusterName.of(name).host:
        find_by_name(cluster, looked_up)
    else:
        cluster.type = Cluster.EDS
        cluster.eds_cluster_config.eds_config.CopyFrom(ADS)
        cluster.eds_cluster_config.service_name = str(cluster_name)
    _balance(cluster, policy.load_balancer or LoadBalancer())
    if transport in (Transport.MUTUAL_TLS, Transport.IDENTITIES_ONLY):
        accounts = found.identities(*context.push.policies.domains)
        cluster.transport_socket.CopyFrom(client_transport(accounts))
    return cluster


def _balance(cluster: Cluster, balancer: LoadBalancer) -> None:
    if balancer.consistent_hash:
        size = min(balancer.consistent_hash.minimum_ring_size, _RING_SIZE_MAX)
        cluster.lb_policy = Cluster.RING_HASH
        cluster.ring_hash_lb_config.minimum_ring_size.value = size
        return
    round_robin = WrrLocality(
        endpoint_picking_policy=LoadBalancingPolicy(policies=[_lb_policy(RoundRobin())])
    )
    # gRPC uses the first policy that it supports.
    policies = [_lb_policy(LeastRequest())] if balancer.simple is Balance.LEAST_REQUEST else []
    cluster.load_balancing_policy.policies.extend([*policies, _lb_policy(round_robin)])


def _lb_policy(config: Message) -> LoadBalancingPolicy.Policy:
    typed = extension(config.DESCRIPTOR.full_name, config)
    return LoadBalancingPolicy.Policy(typed_extension_config=typed)


def _outliers(found: OutlierDetection) -> WireOutlierDetection:
    """Approximates consecutive errors: an instance is ejected if it gets that many calls in an
    interval and nearly all fail."""
    message = outlier_detection(found)
    consecutive = found.consecutive5xx_errors or found.consecutive_gateway_errors
    if consecutive:
        message.failure_percentage_threshold.value = _FAILING_PERCENT
        message.enforcing_failure_percentage.value = 100
        message.failure_percentage_minimum_hosts.value = 1
        message.failure_percentage_request_volume.value = consecutive
    return message


_ENFORCED_ACTIONS: Final = (Action.DENY, Action.ALLOW)


def target_listener(name: str, routes: Iterable[Route]) -> Listener:
    """Builds the listener for the target `xds:///NAME`. Its routes are inline, so no RDS request is
    needed."""
    host = VirtualHost(name=name, domains=["*"], routes=routes)
    manager = http.HttpConnectionManager(
        stat_prefix=name,
        route_config=table(name, [host]),
        http_filters=[http_filter("fault", HTTPFault()), http_filter("router", Router())],
    )
    return Listener(name=name, api_listener=ApiListener(api_listener=packed(manager)))


def server_listener(name: str, context: TranslationContext) -> Listener:
    """Builds the listener for a server at the address in the name. Raises `ValidationError`."""
    at = Address.of(name.removeprefix(f"{INBOUND}|"))
    client, policies, labels = context.client, context.push.policies, context.caller.labels
    resources = workload_policies_of(policies, client.namespace, labels, at.port)
    context.depend_on(*resources)
    rules = rules_of(resources, Inbound(at.port, at, at), sees_tokens=False, is_proxyless=True)
    enforced = [
        each.enforced for each in rules if each.enforced and each.action in _ENFORCED_ACTIONS
    ]
    route = Route(match=RouteMatch(prefix=""), non_forwarding_action=NonForwardingAction())
    manager = http.HttpConnectionManager(
        stat_prefix=name,
        route_config=table(name, [VirtualHost(name=name, domains=["*"], routes=[route])]),
        http_filters=[
            *(http_filter("rbac", RBAC(rules=each)) for each in enforced),
            http_filter("router", Router()),
        ],
    )
    filters = [Filter(name="http", typed_config=packed(manager))]
    chain = FilterChain(filters=filters)
    accepted = context.mutual_tls(client.namespace, labels, at.port)
    has_identity = labels.get(TLS_MODE[0]) == TLS_MODE[1]
    if accepted is MutualTls.STRICT or (has_identity and accepted is not MutualTls.DISABLE):
        chain.transport_socket.CopyFrom(server_transport())
    return Listener(name=name, address=socket_address(at), filter_chains=[chain])


_UNAVAILABLE: Final = frozenset(
    (
        *("5xx", "gateway-error", "reset", "reset-before-request", "connect-failure"),
        *("refused-stream", "retriable-status-codes"),
    )
)
"""HTTP retry conditions that map to the gRPC status UNAVAILABLE."""
_KNOWN_FILTER: Final = "envoy.filters.http.fault"
_NEVER: Final = RouteMatch(prefix="", runtime_fraction=RuntimeFractionalPercent(default_value={}))
"""A match that never applies, used to keep an idle cluster warm. gRPC for Go briefly fails calls to
a newly added cluster."""


def routes_of(builder: RouteBuilder, host: Host) -> Iterator[Route]:
    """Builds all routes of a host."""
    for route in builder.routes_of(host):
        for name in [each for each in route.typed_per_filter_config if each != _KNOWN_FILTER]:
            del route.typed_per_filter_config[name]
        if route.HasField("route"):
            _translate(route)
            if not route.route.hash_policy:
                builder.clusters.update(dict.fromkeys(spread(route.route, builder.context)))
            if weighted := route.route.weighted_clusters.clusters:
                # gRPC for Node.js assumes a total weight of 100 unless it is set.
                total = sum(each.weight.value for each in weighted)
                route.route.weighted_clusters.total_weight.value = total
        if prefix := route.match.path_separated_prefix:  # not supported by gRPC
            route.match.safe_regex.regex = StringMatch(Match.PATH, prefix).regex
        yield route
    for cluster in dict.fromkeys(builder.idle(host)):
        yield Route(match=_NEVER, route=RouteAction(cluster=cluster))


def _translate(route: Route) -> None:
    action = route.route
    del action.request_mirror_policies[:]
    if action.timeout.ToNanoseconds():
        action.max_stream_duration.max_stream_duration.CopyFrom(action.timeout)
    if action.HasField("retry_policy"):
        policy = action.retry_policy
        words = policy.retry_on.split(",")
        if _UNAVAILABLE.intersection(words) and "unavailable" not in words:
            policy.retry_on += ",unavailable"
        del policy.retry_host_predicate[:]
        policy.ClearField("host_selection_retry_max_attempts")
        policy.ClearField("retry_priority")


def client_transport(accounts: Iterable[str]) -> TransportSocket:
    """Returns the client transport socket, which accepts servers with one of these identities
    (`spiffe://…`)."""
    names = [StringMatcher(exact=account) for account in accounts]
    return tls_socket(UpstreamTlsContext(common_tls_context=_common(names)))


def server_transport() -> TransportSocket:
    """Returns the server transport socket, which accepts any client certificate signed by the mesh
    CA."""
    context = DownstreamTlsContext(
        common_tls_context=_common([]), require_client_certificate=boolean(True)
    )
    return tls_socket(context)


def _common(names: list[StringMatcher]) -> CommonTlsContext:
    provider = CertificateProviderPluginInstance(instance_name=PROVIDER)
    return CommonTlsContext(
        tls_certificate_provider_instance=provider,
        validation_context=CertificateValidationContext(
            ca_certificate_provider_instance=provider, match_subject_alt_names=names
        ),
    )
