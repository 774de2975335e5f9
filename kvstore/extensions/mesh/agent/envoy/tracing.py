"""Builds the Envoy configuration for a trace collector. Performs no I/O."""

from __future__ import annotations

from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from kvstore.agent.config import ConfigError
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.members import HTTP_OPTIONS, san_matcher, typed_config
from kvstore.model.checks.addresses import is_ip

_CLUSTER: Final = "tracing"
_ZIPKIN: Final = "/api/v2/spans"
_PORTS: Final = {"otlp": 4317, "zipkin": 9411}
_NONE: Final = ("", "", None)


class Collector(NamedTuple):
    """The address and protocol of a trace collector."""

    format: str
    """`otlp` (gRPC) or `zipkin` (JSON over HTTP)."""
    host: str
    port: int
    secure: bool


def parse_collector(url: str) -> Collector:
    """Parses `http://host:4317` (OTLP) or `http://host:9411/api/v2/spans` (Zipkin). Raises
    ConfigError."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError:
        host, port, parts = None, None, urlsplit("")
    rest = (parts.path.rstrip("/"), parts.query, parts.fragment, parts.username)
    if parts.scheme in ("http", "https") and host and rest in ((_ZIPKIN, *_NONE), ("", *_NONE)):
        format = "zipkin" if rest[0] else "otlp"
        return Collector(format, host, port or _PORTS[format], parts.scheme == "https")
    raise ConfigError(
        f"invalid collector URL {url!r:.100}: use http://HOST:4317 for OTLP over gRPC, or "
        f"http://HOST:9411{_ZIPKIN} for Zipkin"
    )


def tracing(collector: Collector, sample_percent: float) -> dict[str, Any]:
    """Returns the tracing settings for the node metadata (see
    `kvstore.extensions.mesh.envoy.node_metadata`)."""
    return {"format": collector.format, "cluster": _CLUSTER, "sample": sample_percent}


def collector_cluster(collector: Collector, ca_bundle: str) -> dict[str, Any]:
    """Returns the collector's static cluster. `ca_bundle` is the path of the system's CA
    bundle."""
    format, host, port, secure = collector
    address = {"socket_address": {"address": host, "port_value": port}}
    # Zipkin uses HTTP/1.1, and gRPC requires HTTP/2.
    protocol = "http2_protocol_options" if format == "otlp" else "http_protocol_options"
    options = typed_config(HTTP_OPTIONS, explicit_http_config={protocol: {}})
    cluster: dict[str, Any] = {
        "name": _CLUSTER,
        "type": "STATIC" if is_ip(host) else "STRICT_DNS",
        "wait_for_warm_on_init": False,  # a slow name must not delay Envoy's start
        "connect_timeout": f"{limits.CONNECT_S}s",
        "typed_extension_protocol_options": {HTTP_OPTIONS: options},
        "load_assignment": {
            "cluster_name": _CLUSTER,
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}],
        },
    }
    if secure:
        trusted = {
            "trusted_ca": {"filename": ca_bundle},
            "match_typed_subject_alt_names": [san_matcher(host)],
        }
        context: dict[str, Any] = {"validation_context": trusted}
        if format == "otlp":
            context["alpn_protocols"] = ["h2"]
        tls = typed_config(
            "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            common_tls_context=context,
            **({} if is_ip(host) else {"sni": host}),
        )
        cluster["transport_socket"] = {
            "name": "envoy.transport_sockets.tls",
            "typed_config": tls,
        }
    return cluster
