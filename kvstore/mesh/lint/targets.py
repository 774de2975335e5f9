"""Knows which parts of documents each kind of client cannot honour.

The clients are Envoy, gRPC without a proxy, and our Python client. The tables have the paths of
fields without numbers, such as `http.mirror`, and the end of a sentence.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Any, Final, TypeAlias

from kvstore.mesh.gateway_api.values import Route
from kvstore.mesh.model import AnyDocument, Kind, Remark

__all__ = ("LOST", "WHOLE", "Target", "unsupported")


class Target(StrEnum):
    """A kind of client that gets documents in its own form."""

    ENVOY = "envoy"
    GRPC = "grpc"
    PYTHON = "python"


Lost: TypeAlias = Mapping[str, str | Mapping[str, str]]
"""Says by a field's path what happens instead, perhaps only for some of its values (`x*`)."""


def unsupported(document: AnyDocument, target: Target) -> list[Remark]:
    """Returns the parts that a client cannot honour, each with a sentence."""
    if isinstance(document.spec, Route) and not any(it.host for it in document.spec.parents):
        return []  # it counts at gateways only
    by_kind = LOST[target]
    if document.kind in WHOLE[target]:
        return [Remark("", WHOLE[target][document.kind])]
    lost = by_kind.get(document.kind, {})
    spec = document.written.get("spec", {})
    return [Remark(f"spec.{path}", text) for path, text in _found(spec, "", lost)]


def _found(value: Any, path: str, lost: Lost) -> Iterator[tuple[str, str]]:
    told = lost.get(_NUMBERS.sub("", path))
    if isinstance(told, str):
        yield path, told
    elif told is not None:
        for word, text in told.items():
            if isinstance(value, str) and fnmatchcase(value, word):
                yield path, text
    elif isinstance(value, Mapping):
        for name, each in value.items():
            yield from _found(each, f"{path}.{name}" if path else name, lost)
    elif isinstance(value, list):
        for at, each in enumerate(value):
            yield from _found(each, f"{path}[{at}]", lost)


_NUMBERS: Final = re.compile(r"\[\d+\]")

# ---- of policies for whole hosts, their subsets and their ports ---------------------------------


def _everywhere(lost: Lost) -> Lost:
    """Repeats the fields of a traffic policy for each place where one can be."""
    found = {}
    for place in ("trafficPolicy", "subsets.trafficPolicy"):
        for path, told in lost.items():
            found[f"{place}.{path}"] = told
            if not path.startswith("retryBudget"):
                found[f"{place}.portLevelSettings.{path}"] = told
    return found


# ---- Envoy --------------------------------------------------------------------------------------

_ENVOY: Final[Mapping[Kind, Lost]] = {
    Kind.DESTINATION_RULE: _everywhere(
        {
            "retryBudget.budgetInterval": "Envoy counts only the requests under way",
            "tls.credentialName": (
                "sidecars get no secrets, so that calls fail; write the paths of files on the "
                "callers' machines"
            ),
        }
    ),
    Kind.SERVICE_ENTRY: {
        "ports.protocol": {"UDP": "sidecars take no UDP; programs reach the host directly"}
    },
}

# ---- gRPC ---------------------------------------------------------------------------------------

_NEVER_FITS: Final = "gRPC does not look at it, so that the route never counts"
_UNCHANGED: Final[Lost] = {
    "rules.filters": "calls are sent as they are, and to nobody else",
    "rules.backendRefs.filters": "calls are sent as they are",
}
_GRPC: Final[Mapping[Kind, Lost]] = {
    Kind.VIRTUAL_SERVICE: {
        "http.match.method": _NEVER_FITS,
        "http.match.authority": _NEVER_FITS,
        "http.match.scheme": _NEVER_FITS,
        "http.match.queryParams": _NEVER_FITS,
        "http.match.statPrefix": "calls are not counted apart",
        "http.match.withoutHeaders": (
            "a call without the header does not fit, unless the header is not to be there at all"
        ),
        "http.redirect": "calls that fit fail (UNAVAILABLE)",
        "http.directResponse": "calls that fit fail (UNAVAILABLE)",
        "http.rewrite": "methods are called as they are",
        "http.mirror": "gRPC sends no copies",
        "http.mirrors": "gRPC sends no copies",
        "http.corsPolicy": "it is for browsers, which cannot speak gRPC",
        "http.headers": "gRPC changes no metadata",
        "http.route.headers": "gRPC changes no metadata",
        "http.retries.perTryTimeout": "only the timeout of the whole call counts",
        "http.retries.retryRemoteLocalities": "the instance is chosen as for any other call",
        "http.retries.retryIgnorePreviousHosts": "the instance is chosen as for any other call",
        "tls": "gRPC knows calls, not connections",
        "tcp": "gRPC knows calls, not connections",
    },
    Kind.DESTINATION_RULE: _everywhere(
        {
            "loadBalancer.simple": {"RANDOM": "instances take turns"},
            "loadBalancer.warmup": "an instance that is added gets its full share at once",
            "loadBalancer.consistentHash.httpCookie": "gRPC has no cookies; use httpHeaderName",
            "loadBalancer.consistentHash.useSourceIp": "use httpHeaderName",
            "loadBalancer.consistentHash.httpQueryParameterName": "use httpHeaderName",
            "loadBalancer.consistentHash.maglev": "a ring takes its place",
            "connectionPool.tcp": "gRPC has one connection to each instance, without limits",
            "connectionPool.http.http1MaxPendingRequests": "only http2MaxRequests limits calls",
            "connectionPool.http.maxRequestsPerConnection": "connections stay open",
            "connectionPool.http.maxRetries": "only http2MaxRequests limits calls",
            "connectionPool.http.idleTimeout": "connections stay open",
            "connectionPool.http.maxConcurrentStreams": "only http2MaxRequests limits calls",
            "connectionPool.http.http2KeepAlive": "the program sets it for its channels",
            "connectionPool.http.h2UpgradePolicy": "gRPC always speaks HTTP/2",
            "connectionPool.http.useClientProtocol": "gRPC always speaks HTTP/2",
            "outlierDetection.consecutive5xxErrors": (
                "gRPC does not count errors in a row; who gets so many calls in an interval and "
                "fails at 85 percent of them is left out"
            ),
            "outlierDetection.minHealthPercent": "instances that fail stay left out",
            "outlierDetection.splitExternalLocalOriginErrors": "all errors count alike",
            "outlierDetection.consecutiveLocalOriginFailures": "all errors count alike",
            "outlierDetection.outlierDetectionHttpErrorCodes": "every status but OK is an error",
            "retryBudget": "only retries.attempts limits retries",
            "tls.mode": {
                "SIMPLE": "calls are plain, unless the program brings credentials of its own",
                "MUTUAL": "calls are plain, unless the program brings credentials of its own",
            },
        }
    ),
    Kind.HTTP_ROUTE: {
        "rules.matches.method": _NEVER_FITS,
        "rules.matches.queryParams": _NEVER_FITS,
        "rules.timeouts.backendRequest": "only the timeout of the whole call counts",
        **_UNCHANGED,
    },
    Kind.GRPC_ROUTE: _UNCHANGED,
    Kind.TLS_ROUTE: {"rules": "gRPC knows calls, not connections"},
    Kind.TCP_ROUTE: {"rules": "gRPC knows calls, not connections"},
    Kind.ISTIO_OPERATOR: {
        "meshConfig.defaultHttpRetryPolicy.perTryTimeout": (
            "only the timeout of the whole call counts"
        )
    },
    Kind.SERVICE_ENTRY: {
        "addresses": "programs call the hosts by their names",
        "endpoints.address": {"unix:*": "gRPC cannot reach socket files"},
        "subjectAltNames": "the identities of the mesh count",
    },
    Kind.WORKLOAD_ENTRY: {"address": {"unix:*": "gRPC cannot reach socket files"}},
    Kind.AUTHORIZATION_POLICY: {
        "action": {
            "AUDIT": "gRPC servers mark no calls",
            "CUSTOM": "gRPC servers ask nobody, and so deny these calls",
        },
        "rules.from.source.requestPrincipals": "gRPC servers check no tokens",
        "rules.from.source.notRequestPrincipals": "gRPC servers check no tokens",
        "rules.when.key": {"request.auth.*": "gRPC servers check no tokens"},
    },
}

# ---- the Python client --------------------------------------------------------------------------

_UNSEEN: Final = "the instance is chosen before there is a request, so that the route never counts"
_NOT_SENT: Final = "the program sends its requests itself, as they are"
_ROUTE_UNSEEN: Final[Lost] = {
    "rules.matches": _UNSEEN,
    "rules.filters": _NOT_SENT,
    "rules.backendRefs.filters": _NOT_SENT,
}
_PYTHON: Final[Mapping[Kind, Lost]] = {
    Kind.VIRTUAL_SERVICE: {
        "http.match": _UNSEEN,
        **dict.fromkeys(
            (
                *("http.redirect", "http.directResponse", "http.rewrite", "http.fault"),
                *("http.mirror", "http.mirrors", "http.corsPolicy", "http.headers"),
                *("http.route.headers", "tls", "tcp"),
            ),
            _NOT_SENT,
        ),
        "http.retries.retryOn": "the client's own judgement of errors counts",
        "http.retries.retryIgnorePreviousHosts": "each attempt goes to another instance",
        "http.retries.retryRemoteLocalities": "the instance is chosen as for any other call",
    },
    Kind.ISTIO_OPERATOR: {
        "meshConfig.defaultHttpRetryPolicy.retryOn": "the client's own judgement of errors counts"
    },
    Kind.HTTP_ROUTE: _ROUTE_UNSEEN,
    Kind.GRPC_ROUTE: _ROUTE_UNSEEN,
    Kind.TLS_ROUTE: {"rules": _NOT_SENT},
    Kind.TCP_ROUTE: {"rules": _NOT_SENT},
    Kind.DESTINATION_RULE: _everywhere(
        {
            "loadBalancer.warmup": "an instance that is added gets its full share at once",
            **dict.fromkeys(
                (
                    "loadBalancer.consistentHash.httpHeaderName",
                    "loadBalancer.consistentHash.httpCookie",
                    "loadBalancer.consistentHash.httpQueryParameterName",
                    "loadBalancer.consistentHash.useSourceIp",
                ),
                "the program gives the key with each call",
            ),
            "loadBalancer.consistentHash.ringHash": "the client has a way of its own",
            "loadBalancer.consistentHash.maglev": "the client has a way of its own",
            "loadBalancer.localityLbSetting.distribute": "near instances come first",
            "loadBalancer.localityLbSetting.failover": "all other regions are alike",
            "loadBalancer.localityLbSetting.failoverPriority": "near instances come first",
            "connectionPool.tcp": "the program opens its connections itself",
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
            "connectionPool.http.maxRetries": "the client's own budget for retries counts",
            "outlierDetection.consecutiveGatewayErrors": "errors are not told apart",
            "outlierDetection.consecutiveLocalOriginFailures": "errors are not told apart",
            "outlierDetection.interval": "instances come back as soon as their time is over",
            "outlierDetection.minHealthPercent": "instances that fail stay left out",
            "outlierDetection.splitExternalLocalOriginErrors": "errors are not told apart",
            "outlierDetection.outlierDetectionHttpErrorCodes": "errors are not told apart",
            "retryBudget": "the client's own budget for retries counts",
            "tls": "the program encrypts itself",
        }
    ),
}
LOST: Final = {Target.ENVOY: _ENVOY, Target.GRPC: _GRPC, Target.PYTHON: _PYTHON}

_NOT_CALLED: Final = "the Python client calls and is not called; put a sidecar before the program"
WHOLE: Final[Mapping[Target, Mapping[Kind, str]]] = {
    Target.ENVOY: {},
    Target.GRPC: {Kind.REQUEST_AUTHENTICATION: "gRPC servers check no tokens"},
    Target.PYTHON: {
        Kind.SERVICE_ENTRY: "the resolver finds only services of the registry",
        Kind.WORKLOAD_ENTRY: "the resolver finds only instances of the registry",
        Kind.ENDPOINT_SLICE: "the resolver finds only instances of the registry",
        Kind.PEER_AUTHENTICATION: _NOT_CALLED,
        Kind.REQUEST_AUTHENTICATION: _NOT_CALLED,
        Kind.AUTHORIZATION_POLICY: _NOT_CALLED,
    },
}
"""Kinds of documents that a client ignores as a whole."""
