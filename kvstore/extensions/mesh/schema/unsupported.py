"""Unsupported Istio features, each with a reason and an alternative."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

FIELDS: Final[Mapping[str, str]] = {
    "targetRefs": (
        "only AuthorizationPolicy and RequestAuthentication support targets; use "
        "selector.matchLabels"
    ),
    "destinationSubnets": (
        "the original destination address is not available; use port, or one VirtualService per "
        "host"
    ),
    "sourceSubnet": (
        "match callers by sourceLabels and sourceNamespace, or by ipBlocks in an "
        "AuthorizationPolicy"
    ),
    "tunnel": "add a ServiceEntry for the HTTP proxy, and set http_proxy in the application",
    "proxyProtocol": (
        "read the client address from X-Forwarded-For; for TCP, put your own proxy in front of "
        "the instance"
    ),
    "zoneAwareLbSetting": "use localityLbSetting to prefer nearby instances",
    "PASSTHROUGH": ("the original destination address is not available; remove this setting"),
    "AUTO_PASSTHROUGH": "there is no other mesh to forward to; use PASSTHROUGH",
    "envoy": "Envoy filter metadata is not exposed; use another key",
    "exponentialDelay": "not implemented in Istio either; use fixedDelay",
    "http2Error": "not implemented in Istio either; use httpStatus or grpcStatus",
    "defaultEndpoint": "not implemented in Istio either; bind a VirtualService to this gateway",
    "targetPort": "the gateway listens on number directly; remove this field",
    "ExternalName": "use a ServiceEntry with resolution DNS",
}
"""Error messages by field name or enum value."""

_NO_EXTENSIONS: Final = (
    "proxies do not load extensions; to authenticate callers, use a RequestAuthentication with an "
    "AuthorizationPolicy (`CUSTOM` calls your own authorizer) or API keys (`kvstore gateway key "
    "create`); to modify requests, use `headers` and `rewrite` in a VirtualService"
)
KINDS: Final[Mapping[str, str]] = {
    "EnvoyFilter": (
        "proxy configuration cannot be patched; for rate limits, use the annotation "
        "`kvstore/limit-by-address` or `kvstore/limit` on a gateway's VirtualService, or a usage "
        "plan (`kvstore gateway plan set`); to modify headers, use `headers` in a VirtualService; "
        "for size limits and downstream load balancers, see the flags of `kvstore gateway run`"
    ),
    "WasmPlugin": _NO_EXTENSIONS,
    "TrafficExtension": _NO_EXTENSIONS,
    "WorkloadGroup": (
        "instances register themselves; start each with its ports, labels and health check "
        "(`kvstore agent run --service NAME --port http=8080 --meta KEY=VALUE --check /healthz`)"
    ),
    "Telemetry": (
        "use the agent and gateway flags `--access-log FILE`, `--trace-to URL` with "
        "`--trace-sample PERCENT`, and `--metrics-listen` for Prometheus"
    ),
    "ProxyConfig": (
        "use the agent and gateway flag `--envoy-threads` for `concurrency`; Envoy inherits its "
        "agent's environment"
    ),
}
"""Unsupported Istio resource kinds."""

KUBERNETES_GROUPS: Final = re.compile(r"[^.]*|.*\.k8s\.io")
"""Matches the built-in API groups of Kubernetes, as opposed to those of extensions."""

IGNORED: Final[Mapping[str, str]] = {
    "consecutiveErrors": "use consecutive5xxErrors or consecutiveGatewayErrors",
    "kubernetes": "specific to Kubernetes networking",
    "networks": "the mesh is one flat network, so only address is used",
}
"""Reasons why some fields are accepted but ignored."""
