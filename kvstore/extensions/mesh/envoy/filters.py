"""Builds HTTP filters, the connection manager and the access log.

The access log has one JSON object per request or TCP connection. Envoy escapes client input, so
clients cannot inject lines. Headers with credentials and query strings are omitted, so API keys and
tokens are never logged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from envoy.config.accesslog.v3.accesslog_pb2 import AccessLog
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.core.v3.grpc_service_pb2 import GrpcService
from envoy.config.core.v3.protocol_pb2 import Http1ProtocolOptions
from envoy.config.core.v3.substitution_format_string_pb2 import SubstitutionFormatString
from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.trace.v3.http_tracer_pb2 import Tracing as Tracer
from envoy.config.trace.v3.opentelemetry_pb2 import OpenTelemetryConfig
from envoy.config.trace.v3.zipkin_pb2 import ZipkinConfig
from envoy.extensions.access_loggers.file.v3.file_pb2 import FileAccessLog
from envoy.extensions.access_loggers.stream.v3.stream_pb2 import StdoutAccessLog
from envoy.extensions.common.dynamic_forward_proxy.v3.dns_cache_pb2 import DnsCacheConfig
from envoy.extensions.filters.http.cors.v3.cors_pb2 import Cors
from envoy.extensions.filters.http.dynamic_forward_proxy.v3.dynamic_forward_proxy_pb2 import (
    FilterConfig,
)
from envoy.extensions.filters.http.fault.v3.fault_pb2 import HTTPFault
from envoy.extensions.filters.http.grpc_stats.v3.config_pb2 import FilterConfig as GrpcStats
from envoy.extensions.filters.http.grpc_web.v3.grpc_web_pb2 import GrpcWeb
from envoy.extensions.filters.http.on_demand.v3.on_demand_pb2 import OnDemand, OnDemandCds
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.type.matcher.v3.regex_pb2 import RegexMatcher
from envoy.type.matcher.v3.string_pb2 import StringMatcher
from envoy.type.v3.percent_pb2 import Percent

from kvstore.extensions.mesh.envoy.limits import HEADERS_KIB_MAX
from kvstore.extensions.mesh.envoy.messages import (
    ADS,
    Message,
    boolean,
    duration,
    number,
    packed,
    struct,
)
from kvstore.extensions.mesh.envoy.names import KEY_FILTER, flat
from kvstore.extensions.mesh.envoy.node_metadata import STDOUT, SpanFormat, XdsClient
from kvstore.extensions.mesh.policy.path_normalization import PathNormalization

DRAIN_TIMEOUT_MS: Final = 300_000
"""How long the client of a draining HTTP connection has to close it. After that, Envoy discards the
buffered end of a response as soon as the client stops reading for a second."""
ON_DEMAND_MS: Final = 5_000
"""How long the first request to a service waits for its cluster."""

DNS_CACHE: Final = DnsCacheConfig(name="passthrough", dns_lookup_family=Cluster.V4_PREFERRED)
"""The DNS cache for hosts outside the mesh."""
PATH_OPTIONS: Final[Mapping[PathNormalization, Mapping[str, Message]]] = {
    PathNormalization.DEFAULT: {},
    PathNormalization.NONE: {"normalize_path": boolean(False)},
    PathNormalization.BASE: {},
    PathNormalization.MERGE_SLASHES: {"merge_slashes": True},
    PathNormalization.DECODE_AND_MERGE_SLASHES: {
        "merge_slashes": True,
        "path_with_escaped_slashes_action": http.HttpConnectionManager.UNESCAPE_AND_FORWARD,
    },
}
"""The connection manager options for each type of normalization."""
_IGNORED_UPGRADES: Final = StringMatcher(safe_regex=RegexMatcher(regex="[^Ww].*"))
"""Matches the `Upgrade` offers that are removed, so that the request is served as HTTP/1.1 instead
of getting 403. Apache HttpClient 5.4 offers `TLS/1.2` by default. Only `websocket` must not match,
and RE2 cannot negate a word."""


def http_filter(name: str, config: Message, *, disabled: bool = False) -> http.HttpFilter:
    """Builds an HTTP filter."""
    return http.HttpFilter(
        name=f"envoy.filters.http.{name}", typed_config=packed(config), disabled=disabled
    )


def outbound_filters() -> list[http.HttpFilter]:
    """Builds the HTTP filters for outbound requests.

    `grpc_stats` is always active, because HTTP statistics miss gRPC errors, which have status 200.
    The other filters do nothing unless a route configures them.
    """
    stats = GrpcStats(stats_for_all_methods=boolean(False))
    return [
        grpc_web(disabled=True),
        http_filter("grpc_stats", stats),
        http_filter("fault", HTTPFault()),
        http_filter("cors", Cors()),
    ]


def grpc_web(*, disabled: bool = False) -> http.HttpFilter:
    """Builds the filter that translates gRPC-Web to gRPC."""
    return http_filter("grpc_web", GrpcWeb(), disabled=disabled)


def on_demand() -> http.HttpFilter:
    """Builds the filter that fetches a cluster on first use."""
    odcds = OnDemandCds(source=ADS, timeout=duration(ON_DEMAND_MS))
    return http_filter("on_demand", OnDemand(odcds=odcds))


def passthrough_filter() -> http.HttpFilter:
    """Builds the filter that resolves hosts outside the mesh."""
    return http_filter("dynamic_forward_proxy", FilterConfig(dns_cache_config=DNS_CACHE))


def manager(
    client: XdsClient,
    name: str,
    filters: Iterable[http.HttpFilter],
    upgrades: Iterable[str] = ("websocket",),
    **options: Message,
) -> Filter:
    """Builds an HTTP connection manager for the route configuration of the same name."""
    settings = {
        "stream_idle_timeout": duration(0),
        "access_log": request_log(client),
        "normalize_path": boolean(True),
        "max_request_headers_kb": number(HEADERS_KIB_MAX),
        # Legacy clients use HTTP/1.0, as does Python for CONNECT requests.
        "http_protocol_options": Http1ProtocolOptions(
            accept_http_10=True,
            default_host_for_http_10=name.rpartition("|")[2],
            ignore_http_11_upgrade=[_IGNORED_UPGRADES],
        ),
        **options,
    }
    found = http.HttpConnectionManager(
        stat_prefix=flat(name),
        rds=http.Rds(config_source=ADS, route_config_name=name),
        http_filters=[*filters, http_filter("router", Router())],
        server_header_transformation=http.HttpConnectionManager.PASS_THROUGH,
        upgrade_configs=[
            http.HttpConnectionManager.UpgradeConfig(upgrade_type=each) for each in upgrades
        ],
        tracing=tracing(client),
        drain_timeout=duration(DRAIN_TIMEOUT_MS),
        **settings,
    )
    return Filter(name="envoy.filters.network.http_connection_manager", typed_config=packed(found))


def tracing(client: XdsClient) -> http.HttpConnectionManager.Tracing | None:
    """Returns the tracing configuration, or None if tracing is disabled."""
    settings = client.tracing
    if settings is None:
        return None
    if settings.format is SpanFormat.OTLP:
        service = GrpcService(envoy_grpc=GrpcService.EnvoyGrpc(cluster_name=settings.cluster))
        name = f"{client.service}.{client.namespace}"
        config = OpenTelemetryConfig(grpc_service=service, service_name=name)
        provider = Tracer.Http(name="envoy.tracers.opentelemetry", typed_config=packed(config))
    else:
        config = ZipkinConfig(
            collector_cluster=settings.cluster,
            collector_endpoint="/api/v2/spans",
            collector_endpoint_version=ZipkinConfig.HTTP_JSON,
            trace_id_128bit=True,
            shared_span_context=boolean(False),
        )
        provider = Tracer.Http(name="envoy.tracers.zipkin", typed_config=packed(config))
    return http.HttpConnectionManager.Tracing(
        provider=provider,
        random_sampling=Percent(value=settings.sample_percent),
    )


_FIELDS: Final = {
    "time": "%START_TIME%",
    "address": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    "method": "%REQ(:METHOD)%",
    "protocol": "%PROTOCOL%",
    "status": "%RESPONSE_CODE%",
    "flags": "%RESPONSE_FLAGS%",
    "details": "%RESPONSE_CODE_DETAILS%",
    "bytes_received": "%BYTES_RECEIVED%",
    "bytes_sent": "%BYTES_SENT%",
    "duration_ms": "%DURATION%",
    "instance": "%UPSTREAM_HOST%",
    "request_id": "%REQ(X-REQUEST-ID)%",
}


def _line(**more: str) -> SubstitutionFormatString:
    return SubstitutionFormatString(json_format=struct(_FIELDS | more))


_AT_GATEWAY: Final = _line(
    client=f"%DYNAMIC_METADATA({KEY_FILTER}:client)%",
    host="%REQ(X-ENVOY-ORIGINAL-HOST?:AUTHORITY)%",
    path="%PATH(NQ)%",
)
"""A gateway logs the API key's owner, and the host and path before any rewrite."""
_INSIDE: Final = _line(
    client="%DOWNSTREAM_PEER_URI_SAN%", host="%REQ(:AUTHORITY)%", path="%PATH(NQ:PATH)%"
)
"""A sidecar logs the peer's identity, and the host and path that the application receives. It
ignores the original-host and original-path headers, which an earlier proxy may have set."""


def request_log(client: XdsClient) -> list[AccessLog]:
    """Returns the access log configuration, which is empty if logging is disabled."""
    if not client.access_log:
        return []
    line = _AT_GATEWAY if client.gateway else _INSIDE
    if client.access_log == STDOUT:
        return [AccessLog(name="stdout", typed_config=packed(StdoutAccessLog(log_format=line)))]
    config = FileAccessLog(path=client.access_log, log_format=line)
    return [AccessLog(name="file", typed_config=packed(config))]
