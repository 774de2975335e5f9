"""Builds the bootstrap configuration of a gateway's Envoy. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvstore.agent.config import GatewayConfig, ServiceConfig
from kvstore.extensions.mesh.agent.envoy import bootstrap as envoy
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.access_log import resolve_log_path
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.agent.envoy.tracing import collector_cluster, parse_collector, tracing
from kvstore.extensions.mesh.gateway_hostnames import OPEN_LABEL, TCP_LABEL
from kvstore.extensions.mesh.resources.common_types import CREDENTIALS_LABEL, GATEWAY_LABELS

MEMBER_EJECTION_S: Final = 2.0
"""Base ejection time for an unreachable member."""
AUTHZ_REQUESTS_MAX: Final = 100_000
"""Maximum number of concurrent API key checks."""

_CREDENTIALS: Final = "credentials"


def labels_of(gateway_config: GatewayConfig) -> dict[str, str]:
    """Returns the labels that resources select gateways by, and that DNS uses to distinguish
    them."""
    is_enabled = {
        OPEN_LABEL: gateway_config.is_open,
        TCP_LABEL: gateway_config.tcp_ports,
        CREDENTIALS_LABEL: gateway_config.credentials,
    }
    return GATEWAY_LABELS | dict(label for label in is_enabled if is_enabled[label])


def bootstrap(
    config: ServiceConfig,
    gateway_config: GatewayConfig,
    *,
    members: Mapping[str, Any],
    admin: str,
    identity: str,
    authorities: str,
    certificate: str,
    credentials: str,
) -> dict[str, Any]:
    """Returns the bootstrap configuration.

    `identity` is the workload certificate directory, `certificate` is the file with the server
    certificate and key, and `credentials` is the SDS socket for other certificates. Each may be
    empty.
    """
    pair = {"certificate": certificate, "key": certificate}
    tcp_ports = gateway_config.tcp_ports
    gateway_metadata = {
        "listen": [
            {"at": format_address(each.ip, each.port), **(pair if each.is_secure else {})}
            for each in gateway_config.listen
        ],
        "zone": gateway_config.dns_zone,
        **({} if gateway_config.published is None else {"publish": [*gateway_config.published]}),
        "open": gateway_config.is_open,
        "without_cluster": "allow" if gateway_config.allows_without_cluster else "refuse",
        "files": _CREDENTIALS if credentials else "",
        **(
            {}
            if gateway_config.trusted_hops is None
            else {"trusted_hops": gateway_config.trusted_hops}
        ),
        "proxy_protocol": gateway_config.takes_proxy_protocol,
        "headers_kib": gateway_config.headers_kib,
        "tcp_ports": {"first": min(tcp_ports, default=0), "last": max(tcp_ports, default=0)},
    }
    collector = parse_collector(gateway_config.trace_to) if gateway_config.trace_to else None
    node_info = envoy.node(
        config,
        authorities,
        identity=identity,
        tracing=tracing(collector, gateway_config.trace_sample) if collector else {},
        access_log=resolve_log_path(gateway_config.access_log),
        credentials=_CREDENTIALS if gateway_config.credentials else "",
        secrets=_CREDENTIALS if credentials else "",
        gateway=gateway_metadata,
    )
    clusters = [collector_cluster(collector, authorities)] if collector else []
    if credentials:
        clusters.append(envoy.socket_cluster(_CREDENTIALS, credentials, is_grpc=True))
    member_cluster = {
        **members,
        **_prefer_leader(members["load_assignment"]),
        "outlier_detection": _OUTLIER_DETECTION,
        "circuit_breakers": _CIRCUIT_BREAKERS,
    }
    return envoy.bootstrap(node_info, admin, (member_cluster, *clusters), gateway_config.share)


def _prefer_leader(assignment: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the cluster settings with which Envoy skips members that have no leader.

    Every member is listed again without a health check, at a lower priority. If none has a leader,
    Envoy therefore stays with its preferred member, which holds its quota grants.
    """
    checked = assignment["endpoints"]
    if len(checked) == 1:
        return {}
    unchecked = [
        {
            "priority": priority,
            "lb_endpoints": [
                {
                    "endpoint": {
                        **it["endpoint"],
                        "health_check_config": {"disable_active_health_check": True},
                    }
                }
                for it in each["lb_endpoints"]
            ],
        }
        for priority, each in enumerate(checked, len(checked))
    ]
    return {
        "load_assignment": {**assignment, "endpoints": [*checked, *unchecked]},
        "health_checks": [_LEADER_CHECK],
    }


_CIRCUIT_BREAKERS: Final = {
    # Envoy's defaults allow 1,024 concurrent requests and 3 retries. API key checks beyond that
    # would fail, which lets requests through in fail-open mode.
    "thresholds": [
        dict.fromkeys(("max_pending_requests", "max_requests", "max_retries"), AUTHZ_REQUESTS_MAX)
    ]
}
_LEADER_CHECK: Final = {
    "grpc_health_check": {"service_name": "leader"},
    "interval": "1s",
    "no_traffic_interval": "1s",
    "timeout": f"{limits.CONNECT_S}s",
    "unhealthy_threshold": 2,
    "healthy_threshold": 1,
}
_OUTLIER_DETECTION: Final = {
    # Every request triggers an API key check on a member, so eject unreachable members quickly.
    "split_external_local_origin_errors": True,
    "consecutive_local_origin_failure": 1,
    "enforcing_consecutive_local_origin_failure": 100,
    "enforcing_local_origin_success_rate": 0,
    "enforcing_success_rate": 0,
    "consecutive_gateway_failure": 3,
    "enforcing_consecutive_gateway_failure": 100,
    "interval": "0.5s",
    "base_ejection_time": f"{MEMBER_EJECTION_S}s",
    "max_ejection_time": f"{2 * MEMBER_EJECTION_S}s",
    "max_ejection_percent": 50,
}
