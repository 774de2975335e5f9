"""The resource fields that each client type does not support.

The client types are Envoy, proxyless gRPC and the Python client. Each table maps a field path
without indexes, such as `http.mirror`, to a message fragment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Any, Final

from kvstore.extensions.mesh.gateway_api.values import Route
from kvstore.extensions.mesh.resources.model import AnyResource, Kind, Remark


class ClientType(StrEnum):
    """A type of mesh client."""

    ENVOY = "envoy"
    GRPC = "grpc"
    PYTHON = "python"


type Limitations = Mapping[str, str | Mapping[str, str]]
"""The actual behavior by field path, optionally only for values that match a pattern (`x*`)."""


def unsupported(resource: AnyResource, target: ClientType) -> list[Remark]:
    """Returns a remark for each part of a resource that a client type does not support."""
    if isinstance(resource.spec, Route) and not any(it.host for it in resource.spec.parents):
        return []  # applies only at gateways
    if resource.kind in UNSUPPORTED_KINDS[target]:
        return [Remark("", UNSUPPORTED_KINDS[target][resource.kind])]
    limitations = UNSUPPORTED_FIELDS[target].get(resource.kind, {})
    spec = resource.written.get("spec", {})
    return [Remark(f"spec.{path}", text) for path, text in _find_unsupported(spec, "", limitations)]


def _find_unsupported(value: Any, path: str, limitations: Limitations) -> Iterator[tuple[str, str]]:
    effect = limitations.get(_NUMBERS.sub("", path))
    if isinstance(effect, str):
        yield path, effect
    elif effect is not None:
        for word, text in effect.items():
            if isinstance(value, str) and fnmatchcase(value, word):
                yield path, text
    elif isinstance(value, Mapping):
        for name, each in value.items():
            yield from _find_unsupported(each, f"{path}.{name}" if path else name, limitations)
    elif isinstance(value, list):
        for at, each in enumerate(value):
            yield from _find_unsupported(each, f"{path}[{at}]", limitations)


_NUMBERS: Final = re.compile(r"\[\d+\]")

# ---- traffic policies of hosts, subsets and ports -----------------------------------------------


def _at_all_levels(limitations: Limitations) -> Limitations:
    """Expands traffic policy fields to every path at which a traffic policy can appear."""
    found = {}
    for prefix in ("trafficPolicy", "subsets.trafficPolicy"):
        for path, effect in limitations.items():
            found[f"{prefix}.{path}"] = effect
            if not path.startswith("retryBudget"):
                found[f"{prefix}.portLevelSettings.{path}"] = effect
    return found


# ---- Envoy --------------------------------------------------------------------------------------

_ENVOY: Final[Mapping[Kind, Limitations]] = {
    Kind.DESTINATION_RULE: _at_all_levels(
        {
            "retryBudget.budgetInterval": "Envoy counts only in-flight requests",
            "tls.credentialName": (
                "sidecars receive no secrets, so requests fail; use file paths on the callers' "
                "hosts"
            ),
        }
    ),
    Kind.SERVICE_ENTRY: {
        "ports.protocol": {"UDP": "sidecars do not proxy UDP; traffic goes directly to the host"}
    },
}

# ---- gRPC ---------------------------------------------------------------------------------------

_NEVER_MATCHES: Final = "gRPC cannot match on it, so the route never applies"
_UNCHANGED: Final[Limitations] = {
    "rules.filters": "calls are neither modified nor mirrored",
    "rules.backendRefs.filters": "calls are not modified",
}
_GRPC: Final[Mapping[Kind, Limitations]] = {
    Kind.VIRTUAL_SERVICE: {
        "http.match.method": _NEVER_MATCHES,
        "http.match.authority": _NEVER_MATCHES,
        "http.match.scheme": _NEVER_MATCHES,
        "http.match.queryParams": _NEVER_MATCHES,
        "http.match.statPrefix": "no per-route statistics",
        "http.match.withoutHeaders": ("a missing header matches only an absence check"),
        "http.redirect": "matching calls fail (UNAVAILABLE)",
        "http.directResponse": "matching calls fail (UNAVAILABLE)",
        "http.rewrite": "calls are not rewritten",
        "http.mirror": "calls are not mirrored",
        "http.mirrors": "calls are not mirrored",
        "http.corsPolicy": "CORS applies only to browsers",
        "http.headers": "metadata is not modified",
        "http.route.headers": "metadata is not modified",
        "http.retries.perTryTimeout": "only the overall timeout applies",
        "http.retries.retryRemoteLocalities": "retries use normal load balancing",
        "http.retries.retryIgnorePreviousHosts": "retries use normal load balancing",
        "tls": "gRPC routes calls, not connections",
        "tcp": "gRPC routes calls, not connections",
    },
    Kind.DESTINATION_RULE: _at_all_levels(
        {
            "loadBalancer.simple": {"RANDOM": "round robin is used"},
            "loadBalancer.warmup": "new instances get full traffic immediately",
            "loadBalancer.consistentHash.httpCookie": "gRPC has no cookies; use httpHeaderName",
            "loadBalancer.consistentHash.useSourceIp": "use httpHeaderName",
            "loadBalancer.consistentHash.httpQueryParameterName": "use httpHeaderName",
            "loadBalancer.consistentHash.maglev": "ring hash is used",
            "connectionPool.tcp": "gRPC uses one connection per instance, without limits",
            "connectionPool.http.http1MaxPendingRequests": "only http2MaxRequests limits calls",
            "connectionPool.http.maxRequestsPerConnection": "connections stay open",
            "connectionPool.http.maxRetries": "only http2MaxRequests limits calls",
            "connectionPool.http.idleTimeout": "connections stay open",
            "connectionPool.http.maxConcurrentStreams": "only http2MaxRequests limits calls",
            "connectionPool.http.http2KeepAlive": "set keepalive on the application's channels",
            "connectionPool.http.h2UpgradePolicy": "gRPC always uses HTTP/2",
            "connectionPool.http.useClientProtocol": "gRPC always uses HTTP/2",
            "outlierDetection.consecutive5xxErrors": (
                "an instance is ejected if it gets this many calls in an interval and 85% fail, "
                "not on consecutive errors"
            ),
            "outlierDetection.minHealthPercent": "failing instances stay ejected",
            "outlierDetection.splitExternalLocalOriginErrors": "errors are not classified",
            "outlierDetection.consecutiveLocalOriginFailures": "errors are not classified",
            "outlierDetection.outlierDetectionHttpErrorCodes": "every status but OK is an error",
            "retryBudget": "only retries.attempts limits retries",
            "tls.mode": {
                "SIMPLE": "calls fail; use DISABLE for callers with their own TLS credentials",
                "MUTUAL": "calls fail; use DISABLE for callers with their own TLS credentials",
            },
        }
    ),
    Kind.HTTP_ROUTE: {
        "rules.matches.method": _NEVER_MATCHES,
        "rules.matches.queryParams": _NEVER_MATCHES,
        "rules.timeouts.backendRequest": "only the overall timeout applies",
        **_UNCHANGED,
    },
    Kind.GRPC_ROUTE: _UNCHANGED,
    Kind.TLS_ROUTE: {"rules": "gRPC routes calls, not connections"},
    Kind.TCP_ROUTE: {"rules": "gRPC routes calls, not connections"},
    Kind.ISTIO_OPERATOR: {
        "meshConfig.defaultHttpRetryPolicy.perTryTimeout": ("only the overall timeout applies")
    },
    Kind.SERVICE_ENTRY: {
        "addresses": "hosts are reached by name only",
        "endpoints.address": {"unix:*": "gRPC cannot reach Unix sockets"},
        "subjectAltNames": "mesh identities are verified instead",
    },
    Kind.WORKLOAD_ENTRY: {"address": {"unix:*": "gRPC cannot reach Unix sockets"}},
    Kind.AUTHORIZATION_POLICY: {
        "action": {
            "AUDIT": "gRPC servers do not audit calls",
            "CUSTOM": "gRPC servers cannot call authorizers and deny these calls",
        },
        "rules.from.source.requestPrincipals": "gRPC servers do not verify JWTs",
        "rules.from.source.notRequestPrincipals": "gRPC servers do not verify JWTs",
        "rules.when.key": {"request.auth.*": "gRPC servers do not verify JWTs"},
    },
}

# ---- the Python client --------------------------------------------------------------------------

_NO_REQUEST: Final = "the instance is chosen before the request exists, so the route never applies"
_NOT_SENT: Final = "the application sends its own requests, unmodified"
_PYTHON_ROUTE: Final[Limitations] = {
    "rules.matches": _NO_REQUEST,
    "rules.filters": _NOT_SENT,
    "rules.backendRefs.filters": _NOT_SENT,
}
_PYTHON: Final[Mapping[Kind, Limitations]] = {
    Kind.VIRTUAL_SERVICE: {
        "http.match": _NO_REQUEST,
        **dict.fromkeys(
            (
                *("http.redirect", "http.directResponse", "http.rewrite", "http.fault"),
                *("http.mirror", "http.mirrors", "http.corsPolicy", "http.headers"),
                *("http.route.headers", "tls", "tcp"),
            ),
            _NOT_SENT,
        ),
        "http.retries.retryOn": "the client decides which errors to retry",
        "http.retries.retryIgnorePreviousHosts": "each attempt goes to another instance",
        "http.retries.retryRemoteLocalities": "retries use normal load balancing",
    },
    Kind.ISTIO_OPERATOR: {
        "meshConfig.defaultHttpRetryPolicy.retryOn": "the client decides which errors to retry"
    },
    Kind.HTTP_ROUTE: _PYTHON_ROUTE,
    Kind.GRPC_ROUTE: _PYTHON_ROUTE,
    Kind.TLS_ROUTE: {"rules": _NOT_SENT},
    Kind.TCP_ROUTE: {"rules": _NOT_SENT},
    Kind.DESTINATION_RULE: _at_all_levels(
        {
            "loadBalancer.warmup": "new instances get full traffic immediately",
            **dict.fromkeys(
                (
                    "loadBalancer.consistentHash.httpHeaderName",
                    "loadBalancer.consistentHash.httpCookie",
                    "loadBalancer.consistentHash.httpQueryParameterName",
                    "loadBalancer.consistentHash.useSourceIp",
                ),
                "the application passes the key per call",
            ),
            "loadBalancer.consistentHash.ringHash": "the client uses its own hashing",
            "loadBalancer.consistentHash.maglev": "the client uses its own hashing",
            "loadBalancer.localityLbSetting.distribute": "nearby instances are preferred",
            "loadBalancer.localityLbSetting.failover": "all other regions rank equally",
            "loadBalancer.localityLbSetting.failoverPriority": "nearby instances are preferred",
            "connectionPool.tcp": "the application opens its own connections",
            "connectionPool.http.http1MaxPendingRequests": "only http2MaxRequests limits calls",
            **dict.fromkeys(
                (
                    "connectionPool.http.maxRequestsPerConnection",
                    "connectionPool.http.idleTimeout",
                    "connectionPool.http.h2UpgradePolicy",
                    "connectionPool.http.useClientProtocol",
                    "connectionPool.http.maxConcurrentStreams",
                    "connectionPool.http.http2KeepAlive",
                ),
                _NOT_SENT,
            ),
            "connectionPool.http.maxRetries": "the client's own retry budget applies",
            "outlierDetection.consecutiveGatewayErrors": "errors are not classified",
            "outlierDetection.consecutiveLocalOriginFailures": "errors are not classified",
            "outlierDetection.interval": "instances return when their ejection expires",
            "outlierDetection.minHealthPercent": "failing instances stay ejected",
            "outlierDetection.splitExternalLocalOriginErrors": "errors are not classified",
            "outlierDetection.outlierDetectionHttpErrorCodes": "errors are not classified",
            "retryBudget": "the client's own retry budget applies",
            "tls": "the application handles TLS",
        }
    ),
}
UNSUPPORTED_FIELDS: Final = {
    ClientType.ENVOY: _ENVOY,
    ClientType.GRPC: _GRPC,
    ClientType.PYTHON: _PYTHON,
}

_NO_INBOUND: Final = "the Python client handles no inbound traffic; use a sidecar"
UNSUPPORTED_KINDS: Final[Mapping[ClientType, Mapping[Kind, str]]] = {
    ClientType.ENVOY: {},
    ClientType.GRPC: {Kind.REQUEST_AUTHENTICATION: "gRPC servers do not verify JWTs"},
    ClientType.PYTHON: {
        Kind.SERVICE_ENTRY: "the resolver finds only registered services",
        Kind.WORKLOAD_ENTRY: "the resolver finds only registered instances",
        Kind.ENDPOINT_SLICE: "the resolver finds only registered instances",
        Kind.PEER_AUTHENTICATION: _NO_INBOUND,
        Kind.REQUEST_AUTHENTICATION: _NO_INBOUND,
        Kind.AUTHORIZATION_POLICY: _NO_INBOUND,
    },
}
"""Resource kinds that a client type ignores entirely."""
