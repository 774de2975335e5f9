"""Builds the bootstrap configuration of a sidecar's Envoy. Performs no I/O."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.extensions.mesh.agent.envoy import bootstrap as envoy
from kvstore.extensions.mesh.agent.envoy.access_log import resolve_log_path
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.agent.envoy.tracing import collector_cluster, parse_collector, tracing
from kvstore.extensions.mesh.envoy.names import CALL

_NETWORK: Final = "type.googleapis.com/envoy.extensions.filters.network."
_HTTP: Final = "type.googleapis.com/envoy.extensions.filters.http."


class Inbound(NamedTuple):
    """An application port and the sidecar address that exposes it."""

    name: str
    port: int
    ip: str
    listen: int


class Outbound(NamedTuple):
    """An upstream host and port, and the local addresses that lead to it."""

    host: str
    port: int
    listen: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class SidecarContext:
    """The host-specific inputs of a sidecar's configuration."""

    inbound: tuple[Inbound, ...]
    outbound: tuple[Outbound, ...] = ()
    proxy: str = ""
    """Listen address for `http_proxy`, or an empty string."""
    identity: str
    """The certificate directory, or an empty string."""
    authorities: str
    """Path of the system's CA bundle."""
    redirected: Mapping[str, Any] = field(default_factory=dict)
    """Transparent interception settings, in the format that
    `kvstore.extensions.mesh.envoy.node_metadata` parses."""
    calls: str = ""
    """Socket on which Envoy is notified of a transparent application's upstreams."""

    @property
    def listens(self) -> frozenset[str]:
        """The addresses that Envoy must listen on."""
        outbound = (at for each in self.outbound for at in each.listen)
        inbound = (format_address(each.ip, each.listen) for each in self.inbound)
        redirected = self.redirected.get("listen", ())
        proxy = (self.proxy,) if self.proxy else ()
        return frozenset((*proxy, *redirected, *inbound, *outbound))


def bootstrap(
    config: ServiceConfig, context: SidecarContext, members: Mapping[str, Any], admin: str
) -> dict[str, Any]:
    """Returns the bootstrap configuration. `members` is the control plane cluster, and `admin` the
    admin socket."""
    mesh = config.mesh or MeshConfig()
    collector = parse_collector(mesh.trace_to) if mesh.trace_to else None
    node_info = envoy.node(
        config,
        context.authorities,
        identity=context.identity,
        calls={
            f"{each.host}:{each.port}": {"port": each.port, "listen": list(each.listen)}
            for each in context.outbound
        },
        proxy=context.proxy,
        tracing=tracing(collector, mesh.trace_sample) if collector else {},
        access_log=resolve_log_path(mesh.access_log),
        key_directory=os.path.abspath(mesh.credentials) if mesh.credentials else "",
        inbound={
            str(each.port): {
                "listen": format_address(each.ip, each.listen),
                "to": f"127.0.0.1:{each.port}",
                "name": each.name,
            }
            for each in context.inbound
        },
        **({"redirected": context.redirected} if context.redirected else {}),
    )
    spans = [collector_cluster(collector, context.authorities)] if collector else []
    result = envoy.bootstrap(node_info, admin, (members, *spans), mesh.share)
    if context.calls:
        result["static_resources"]["listeners"] = [_on_demand_listener(context.calls)]
    return result


def _on_demand_listener(path: str) -> dict[str, Any]:
    """Returns a listener that requests the cluster named in the `x-call` header on demand.

    The name tells the control plane which upstream the application uses
    (`kvstore.extensions.mesh.envoy.transparent_listener`).
    """
    odcds = {"source": {"ads": {}, "resource_api_version": "V3"}, "timeout": "1s"}
    on_demand = {"@type": f"{_HTTP}on_demand.v3.OnDemand", "odcds": odcds}
    match = {"prefix": "/", "headers": [{"name": "x-call", "string_match": {"prefix": CALL}}]}
    route = {"match": match, "route": {"cluster_header": "x-call"}}
    manager = {
        "@type": f"{_NETWORK}http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "calls",
        "http_filters": [
            {"name": "on_demand", "typed_config": on_demand},
            {"name": "router", "typed_config": {"@type": f"{_HTTP}router.v3.Router"}},
        ],
        "route_config": {
            "virtual_hosts": [{"name": "calls", "domains": ["*"], "routes": [route]}],
        },
    }
    return {
        "name": "calls",
        "address": {"pipe": {"path": path, "mode": 0o600}},
        "filter_chains": [{"filters": [{"name": "manager", "typed_config": manager}]}],
    }
