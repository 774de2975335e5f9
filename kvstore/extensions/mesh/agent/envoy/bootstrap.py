"""Builds Envoy's bootstrap configuration. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import EnvoyConfig, ServiceConfig
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.members import DISCOVERY, HTTP_OPTIONS, TYPE_PREFIX
from kvstore.extensions.mesh.issuers import ISSUERS
from kvstore.extensions.mesh.limits import STATS_INTERVAL_S

WATCHDOG_S: Final = 10
"""Time after which Envoy's watchdog considers a thread stuck."""
RECONNECT_MAX_S: Final = 5.0
"""Maximum backoff between Envoy's attempts to connect to a member."""

KEYS_SOCKET: Final = "keys.sock"
"""Socket on which the agent serves JWKS to Envoy, in the same directory as the admin socket."""

_HTTP2: Final = {
    "@type": TYPE_PREFIX + HTTP_OPTIONS,
    "explicit_http_config": {"http2_protocol_options": {}},
}
_FILTERS: Final = f"{TYPE_PREFIX}envoy.extensions.filters.http."
_CODEC: Final = {
    "name": "codec",
    "typed_config": {"@type": f"{_FILTERS}upstream_codec.v3.UpstreamCodec"},
}
_SCRIPT: Final = """
function envoy_on_request(handle)
  if handle:headers():get("x-forwarded-proto") then
    handle:respond({[":status"] = "403"}, "this host name is reserved: add the port, as in NAME:80")
  end
end
"""
"""Envoy adds this header to every request that a listener receives, and to none of its own."""
_REJECT_PROXIED: Final = {
    "name": "internal_only",
    "typed_config": {
        "@type": f"{_FILTERS}lua.v3.Lua",
        "default_source_code": {"inline_string": _SCRIPT},
    },
}
_MONITORS: Final = "type.googleapis.com/envoy.extensions.resource_monitors."
_REGEX_SIZE: Final = 32_768
"""Maximum RE2 program size. Envoy's default rejects common regular expressions."""
RUNTIME: Final = {
    "re2.max_program_size.error_level": _REGEX_SIZE,
    # Match a repeated header as a whole. Otherwise, one of its values would be enough for an open
    # route or an ALLOW rule, while the application reads another.
    "envoy.reloadable_features.match_headers_individually": False,
    "envoy.reloadable_features.rbac_match_headers_individually": False,
}
"""Envoy's runtime settings."""


def node(config: ServiceConfig, authorities: str, **extra_metadata: Any) -> dict[str, Any]:
    """Returns the xDS node that `kvstore.extensions.mesh.envoy.node_metadata` parses.
    `extra_metadata` holds optional metadata."""
    labels = {
        "version": config.version,
        "tags": list(config.tags),
        "metadata": dict(config.metadata),
        "authorities": authorities,
        "reads_reports": True,
        "fetches_keys": True,
    }
    return {
        "id": f"{config.namespace}/{config.service}/{config.id}",
        "cluster": config.service,
        "locality": {"region": config.region, "zone": config.zone},
        "metadata": {"kvstore": labels | extra_metadata},
    }


def bootstrap(
    node_info: Mapping[str, Any],
    admin: str,
    clusters: Iterable[Mapping[str, Any]],
    resources: EnvoyConfig = EnvoyConfig(),  # noqa: B008 - it never changes
) -> dict[str, Any]:
    """Returns the bootstrap configuration. `admin` is the admin socket, and `clusters` must include
    the control plane's."""
    static = [*clusters, socket_cluster(ISSUERS, str(Path(admin).with_name(KEYS_SOCKET)))]
    if "gateway" not in node_info.get("metadata", {}).get("kvstore", {}):
        # A gateway has no route that takes a cluster name from the request, and its API key checks
        # would pay for the filter on every request.
        static = [*map(_internal_only, static)]
    ads_source = {"ads": {}, "resource_api_version": "V3"}
    backoff = {"base_interval": "0.2s", "max_interval": f"{RECONNECT_MAX_S}s"}
    service = {"cluster_name": DISCOVERY, "retry_policy": {"retry_back_off": backoff}}
    # By default, every thread wakes ten times per second just to touch the watchdog.
    watchdog = {
        "miss_timeout": f"{WATCHDOG_S}s",
        "megamiss_timeout": f"{WATCHDOG_S}s",
    }
    return {
        "node": node_info,
        "admin": {"address": {"pipe": {"path": admin, "mode": 0o600}}},
        "layered_runtime": {"layers": [{"name": "mesh", "static_layer": dict(RUNTIME)}]},
        "dynamic_resources": {
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{"envoy_grpc": service}],
            },
            "cds_config": ads_source,
            "lds_config": ads_source,
        },
        "stats_flush_interval": f"{STATS_INTERVAL_S / 2}s",
        "watchdogs": {"main_thread_watchdog": watchdog, "worker_watchdog": watchdog},
        "overload_manager": _overload(resources),
        "static_resources": {"clusters": static},
    }


def _internal_only(cluster: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the cluster with an upstream filter that rejects proxied requests.

    Members never route a request to a static cluster. Older members did, if the request's host was
    the cluster's name, so the agent does not rely on the routes.
    """
    http1 = {
        "@type": TYPE_PREFIX + HTTP_OPTIONS,
        "explicit_http_config": {"http_protocol_options": {}},
    }
    options = cluster.get("typed_extension_protocol_options", {}).get(HTTP_OPTIONS, http1)
    filters = options.get("http_filters", [_CODEC])
    if _REJECT_PROXIED not in filters:
        options = {**options, "http_filters": [_REJECT_PROXIED, *filters]}
    return {**cluster, "typed_extension_protocol_options": {HTTP_OPTIONS: options}}


def socket_cluster(name: str, socket: str, *, is_grpc: bool = False) -> dict[str, Any]:
    """Returns a static cluster for a service of the agent on a Unix socket."""
    endpoint = {"endpoint": {"address": {"pipe": {"path": socket}}}}
    return {
        "name": name,
        "type": "STATIC",
        "connect_timeout": f"{limits.CONNECT_S}s",
        **({"typed_extension_protocol_options": {HTTP_OPTIONS: _HTTP2}} if is_grpc else {}),
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [endpoint]}]},
    }


def _overload(resources: EnvoyConfig) -> dict[str, Any]:
    """Returns the overload manager, which limits connections and responds with 503 when memory is
    nearly exhausted."""
    heap = "envoy.resource_monitors.fixed_heap"
    return {
        "resource_monitors": [
            {
                "name": "envoy.resource_monitors.global_downstream_max_connections",
                "typed_config": {
                    "@type": f"{_MONITORS}downstream_connections.v3.DownstreamConnectionsConfig",
                    "max_active_downstream_connections": resources.connections,
                },
            },
            {
                "name": heap,
                "typed_config": {
                    "@type": f"{_MONITORS}fixed_heap.v3.FixedHeapConfig",
                    "max_heap_size_bytes": resources.memory_bytes,
                },
            },
        ],
        "actions": [
            _action("shrink_heap", heap, 0.9),
            _action("stop_accepting_requests", heap, 0.98),
        ],
    }


def _action(name: str, monitor: str, threshold: float) -> dict[str, Any]:
    trigger = {"name": monitor, "threshold": {"value": threshold}}
    return {"name": f"envoy.overload_actions.{name}", "triggers": [trigger]}
