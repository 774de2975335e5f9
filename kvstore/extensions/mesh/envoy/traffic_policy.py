"""Translates a DestinationRule's traffic policy into Envoy's load balancing, circuit breaker,
timeout and outlier detection settings.

Envoy's default limits (1,024 requests, 3 retries) are disabled unless a rule sets them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from envoy.config.cluster.v3.circuit_breaker_pb2 import CircuitBreakers
from envoy.config.cluster.v3.cluster_pb2 import Cluster, UpstreamConnectionOptions
from envoy.config.cluster.v3.outlier_detection_pb2 import OutlierDetection as WireOutlierDetection
from envoy.config.common.matcher.v3.matcher_pb2 import HttpHeadersMatch, MatchPredicate
from envoy.config.core.v3.address_pb2 import TcpKeepalive
from envoy.config.core.v3.base_pb2 import RuntimeDouble
from envoy.config.core.v3.protocol_pb2 import (
    Http1ProtocolOptions,
    Http2ProtocolOptions,
    HttpProtocolOptions,
    KeepaliveSettings,
)
from envoy.config.route.v3.route_components_pb2 import HeaderMatcher, RouteAction
from envoy.extensions.upstreams.http.v3.http_protocol_options_pb2 import (
    HttpProtocolOptions as UpstreamOptions,
)
from envoy.type.matcher.v3.regex_pb2 import RegexMatchAndSubstitute, RegexMatcher
from envoy.type.matcher.v3.string_pb2 import StringMatcher
from envoy.type.v3.percent_pb2 import Percent

from kvstore.extensions.mesh.envoy.backends import Port
from kvstore.extensions.mesh.envoy.limits import UNLIMITED
from kvstore.extensions.mesh.envoy.messages import (
    duration,
    number,
    optional_duration,
    optional_number,
)
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient
from kvstore.extensions.mesh.resources.traffic import (
    Balance,
    ConnectionPool,
    ConsistentHash,
    HttpPool,
    KeepAlive,
    LoadBalancer,
    OutlierDetection,
    RetryBudget,
    Upgrade,
    Warmup,
)

HashPolicy = RouteAction.HashPolicy
_POLICIES: Final = {
    Balance.LEAST_REQUEST: Cluster.LEAST_REQUEST,
    Balance.ROUND_ROBIN: Cluster.ROUND_ROBIN,
    Balance.RANDOM: Cluster.RANDOM,
}


def balance(cluster: Cluster, balancer: LoadBalancer) -> None:
    """Sets a cluster's load balancing policy."""
    found = balancer.consistent_hash
    if found and found.maglev_table_size:
        cluster.lb_policy = Cluster.MAGLEV
        cluster.maglev_lb_config.table_size.value = found.maglev_table_size
    elif found:
        cluster.lb_policy = Cluster.RING_HASH
        cluster.ring_hash_lb_config.minimum_ring_size.value = found.minimum_ring_size
    else:
        cluster.lb_policy = _POLICIES[balancer.simple]
        if balancer.warmup:
            started = _slow_start(balancer.warmup)
            if balancer.simple is Balance.ROUND_ROBIN:
                cluster.round_robin_lb_config.slow_start_config.CopyFrom(started)
            else:
                cluster.least_request_lb_config.slow_start_config.CopyFrom(started)
    locality = balancer.locality_lb_setting
    if locality and locality.enabled and locality.distribute:
        cluster.common_lb_config.locality_weighted_lb_config.SetInParent()


def hash_policy(found: ConsistentHash, client: XdsClient) -> RouteAction.HashPolicy:
    """Builds the hash policy for consistent hashing. For `useSourceIp`, a sidecar hashes its own
    name instead, because all its requests come from loopback."""
    if found.http_header_name:
        header = HashPolicy.Header(header_name=found.http_header_name)
        return HashPolicy(header=header)
    if found.http_cookie:
        name, ttl_ms, path, attributes = found.http_cookie
        cookie = HashPolicy.Cookie(
            name=name,
            path=path,
            attributes=[{"name": key, "value": value} for key, value in attributes],
            ttl=None if ttl_ms is None else duration(ttl_ms),
        )
        return HashPolicy(cookie=cookie)
    if found.http_query_parameter_name:
        parameter = HashPolicy.QueryParameter(name=found.http_query_parameter_name)
        return HashPolicy(query_parameter=parameter)
    if client.dialect is Dialect.GATEWAY:
        return HashPolicy(connection_properties=HashPolicy.ConnectionProperties(source_ip=True))
    constant = RegexMatchAndSubstitute(pattern=RegexMatcher(regex=".*"), substitution=client.name)
    return HashPolicy(header=HashPolicy.Header(header_name=":method", regex_rewrite=constant))


def _slow_start(warmup: Warmup) -> Cluster.SlowStartConfig:
    return Cluster.SlowStartConfig(
        slow_start_window=duration(warmup.duration_ms),
        min_weight_percent=Percent(value=warmup.minimum_percent),
        aggression=RuntimeDouble(default_value=warmup.aggression, runtime_key="aggression"),
    )


_ALWAYS: Final = number(100)
_NEVER: Final = number(0)


def circuit_breakers(pool: ConnectionPool, budget: RetryBudget | None = None) -> CircuitBreakers:
    """Builds the connection and request limits. Excess requests are rejected immediately."""
    thresholds = CircuitBreakers.Thresholds(
        max_connections=number(pool.tcp.max_connections or UNLIMITED),
        max_pending_requests=number(pool.http.http1_max_pending_requests or UNLIMITED),
        max_requests=number(pool.http.http2_max_requests or UNLIMITED),
        max_retries=number(pool.http.max_retries or UNLIMITED),
        track_remaining=True,
    )
    if budget:
        thresholds.retry_budget.budget_percent.value = budget.percent
        thresholds.retry_budget.min_retry_concurrency.value = budget.min_retry_concurrency
    return CircuitBreakers(thresholds=[thresholds])


def connection_options(keep_alive: KeepAlive) -> UpstreamConnectionOptions:
    """Builds the TCP keepalive options."""
    probes, time_ms, interval_ms = keep_alive
    found = TcpKeepalive(
        keepalive_probes=optional_number(probes),
        keepalive_time=number(max(time_ms // 1_000, 1)) if time_ms else None,
        keepalive_interval=number(max(interval_ms // 1_000, 1)) if interval_ms else None,
    )
    return UpstreamConnectionOptions(tcp_keepalive=found)


def outlier_detection(found: OutlierDetection) -> WireOutlierDetection:
    """Builds the outlier detection settings. Envoy's default success rate ejection is disabled,
    because no rule can request it."""
    message = WireOutlierDetection(
        interval=duration(found.interval_ms),
        base_ejection_time=duration(found.base_ejection_time_ms),
        max_ejection_percent=number(found.max_ejection_percent),
        always_eject_one_host={"value": True},
        enforcing_success_rate=_NEVER,
        consecutive_5xx=optional_number(found.consecutive5xx_errors),
        enforcing_consecutive_5xx=_ALWAYS if found.consecutive5xx_errors else _NEVER,
        consecutive_gateway_failure=optional_number(found.consecutive_gateway_errors),
        enforcing_consecutive_gateway_failure=_ALWAYS if found.consecutive_gateway_errors else None,
        split_external_local_origin_errors=found.split_external_local_origin_errors,
    )
    if found.split_external_local_origin_errors:
        message.enforcing_local_origin_success_rate.CopyFrom(_NEVER)
        message.consecutive_local_origin_failure.value = found.consecutive_local_origin_failures
    return message


def error_statuses(codes: Sequence[int]) -> UpstreamOptions.OutlierDetection:
    """Builds the matcher for the statuses that count as failures instead of 500 to 599."""
    rules = [
        MatchPredicate(
            http_response_headers_match=HttpHeadersMatch(
                headers=[HeaderMatcher(name=":status", string_match=StringMatcher(exact=str(code)))]
            )
        )
        for code in codes
    ]
    found = rules[0] if len(rules) == 1 else MatchPredicate(or_match={"rules": rules})
    return UpstreamOptions.OutlierDetection(error_matcher=found)


# ---- protocol options ---------------------------------------------------------------------------


def is_http2(port: Port, pool: HttpPool) -> bool:
    """Whether requests are always sent as HTTP/2."""
    if pool.use_client_protocol:
        return False
    upgraded = pool.h2_upgrade_policy is Upgrade.UPGRADE and port.protocol.is_http
    return port.protocol.is_http2 or upgraded


def http_options(port: Port, pool: ConnectionPool) -> UpstreamOptions:
    """Builds the upstream HTTP version and connection lifetime options."""
    http, tcp = pool.http, pool.tcp
    http2 = Http2ProtocolOptions(
        max_concurrent_streams=optional_number(http.max_concurrent_streams)
    )
    if ping := http.http2_keep_alive:
        http2.connection_keepalive.CopyFrom(
            KeepaliveSettings(
                interval=duration(ping.interval_ms), timeout=duration(ping.timeout_ms)
            )
        )
    if is_http2(port, http):
        explicit = UpstreamOptions.ExplicitHttpConfig(http2_protocol_options=http2)
        found = UpstreamOptions(explicit_http_config=explicit)
    elif http.use_client_protocol or not (
        port.is_declared or http.h2_upgrade_policy is Upgrade.DO_NOT_UPGRADE
    ):
        found = downstream_protocol(http2)
    else:
        explicit = UpstreamOptions.ExplicitHttpConfig(http_protocol_options=Http1ProtocolOptions())
        found = UpstreamOptions(explicit_http_config=explicit)
    idle_ms = http.idle_timeout_ms or tcp.idle_timeout_ms
    common = HttpProtocolOptions(
        idle_timeout=None if idle_ms is None else duration(idle_ms),
        max_connection_duration=optional_duration(tcp.max_connection_duration_ms),
        max_requests_per_connection=optional_number(http.max_requests_per_connection),
    )
    if common != HttpProtocolOptions():
        found.common_http_protocol_options.CopyFrom(common)
    return found


def downstream_protocol(http2: Http2ProtocolOptions) -> UpstreamOptions:
    """Builds options that use the downstream HTTP version, so that gRPC works without
    configuration."""
    return UpstreamOptions(
        use_downstream_protocol_config=UpstreamOptions.UseDownstreamHttpConfig(
            http_protocol_options=Http1ProtocolOptions(), http2_protocol_options=http2
        )
    )


def panic_threshold(found: OutlierDetection | None) -> Percent:
    """Returns the healthy percentage below which requests go to all instances. Envoy's default of
    50% would send requests to instances that are down."""
    return Percent(value=found.min_health_percent if found else 0)
