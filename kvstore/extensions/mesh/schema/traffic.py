"""Schema of DestinationRule, except for load balancer settings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.schema.balancing import LOAD_BALANCER
from kvstore.extensions.mesh.schema.fields import Field, FieldError, ListOf, Message, PresentFields
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    DURATION_OR_NONE,
    FLAG,
    HOST,
    LABELS,
    PERCENT,
    PORT,
    SELECTOR,
    TEXT,
    choice,
    decimal,
    export_to,
    label,
    number,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS, IGNORED
from kvstore.extensions.mesh.traffic import (
    ClientTls,
    ClientTlsMode,
    ConnectionPool,
    DestinationRule,
    Http2KeepAlive,
    HttpPool,
    KeepAlive,
    OutlierDetection,
    RetryBudget,
    Subset,
    TcpPool,
    TrafficPolicy,
    Upgrade,
)

# ---- connections --------------------------------------------------------------------------------

_TCP_POOL: Final = Message(
    "TCPSettings",
    "",
    TcpPool,
    (
        Field("maxConnections", number(), "default 0: no limit"),
        Field("connectTimeout", DURATION, "default 10s"),
        Field(
            "tcpKeepalive",
            Message(
                "TcpKeepalive",
                "Defaults come from the operating system.",
                KeepAlive,
                (
                    Field("probes", number(), "failed probes before closing"),
                    Field("time", DURATION, "idle time before the first probe"),
                    Field("interval", DURATION, "between probes"),
                ),
            ),
            "TCP keepalive",
        ),
        Field("maxConnectionDuration", DURATION, "connection lifetime"),
        Field("idleTimeout", DURATION_OR_NONE, "default 1h; `0s` disables it"),
    ),
)


def _check_http_pool(pool: HttpPool, _present: PresentFields) -> None:
    if pool.use_client_protocol and pool.h2_upgrade_policy is Upgrade.UPGRADE:
        raise FieldError("useClientProtocol", "cannot be combined with h2UpgradePolicy: UPGRADE")


_HTTP_POOL: Final = Message(
    "HTTPSettings",
    "Applies to HTTP/1 and HTTP/2. Excess requests get 503.",
    HttpPool,
    (
        Field("http1MaxPendingRequests", number(), "queued requests"),
        Field("http2MaxRequests", number(), "in-flight requests"),
        Field("maxRequestsPerConnection", number(0, 2**29), "1 disables keep-alive"),
        Field("maxRetries", number(), "in-flight retries"),
        Field("idleTimeout", DURATION, "per connection; default 1h"),
        Field("h2UpgradePolicy", choice(Upgrade), "upgrade HTTP/1.1 to HTTP/2"),
        Field("useClientProtocol", FLAG, "keep the caller's HTTP version"),
        Field("maxConcurrentStreams", number(), "per HTTP/2 connection"),
        Field(
            "http2KeepAlive",
            Message(
                "HTTP2KeepAlive",
                "",
                Http2KeepAlive,
                (
                    Field("interval", DURATION, "between pings", required=True),
                    Field("timeout", DURATION, "for the reply", required=True),
                ),
            ),
            "HTTP/2 pings",
        ),
    ),
    check=_check_http_pool,
)
_CONNECTION_POOL: Final = Message(
    "ConnectionPoolSettings",
    "Limits per caller and host.",
    ConnectionPool,
    (Field("tcp", _TCP_POOL, "connections"), Field("http", _HTTP_POOL, "requests")),
    some_of=(("tcp", "http"),),
)

# ---- outlier detection --------------------------------------------------------------------------


def _outlier_detection(max_ejection_percent: int = 0, **values: Any) -> OutlierDetection:
    return OutlierDetection(max_ejection_percent=max_ejection_percent or 10, **values)


def _check_outliers(detection: OutlierDetection, present: PresentFields) -> None:
    split = detection.split_external_local_origin_errors
    if "consecutiveLocalOriginFailures" in present and not split:
        raise FieldError(
            "consecutiveLocalOriginFailures",
            "requires splitExternalLocalOriginErrors: true",
        )
    threshold = detection.consecutive5xx_errors
    if threshold and detection.consecutive_gateway_errors >= threshold:
        present.warn(
            "consecutiveGatewayErrors",
            f"has no effect: consecutive5xxErrors ({threshold}) includes gateway errors and is "
            "reached first",
        )
    if detection.max_ejection_percent == 100 and not detection.min_health_percent:
        present.warn(
            "maxEjectionPercent",
            "if all instances fail, all are ejected and every request gets a 503; use a lower "
            "value, or set minHealthPercent",
        )


_OUTLIERS: Final = Message(
    "OutlierDetection",
    "Ejects failing instances. Each caller tracks each instance independently.",
    _outlier_detection,
    (
        Field("consecutive5xxErrors", number(), "default 5; 0 disables"),
        Field("consecutiveGatewayErrors", number(), "counts 502, 503 and 504"),
        Field("interval", DURATION, "between ejection sweeps; default 10s"),
        Field("baseEjectionTime", DURATION, "multiplied by the ejection count; default 30s"),
        Field("maxEjectionPercent", PERCENT, "default 10; one instance can always be ejected"),
        Field("minHealthPercent", PERCENT, "panic threshold; 0 disables"),
        Field("splitExternalLocalOriginErrors", FLAG, "count connection failures separately"),
        Field("consecutiveLocalOriginFailures", number(), "connection failures; default 5"),
        Field(
            "outlierDetectionHttpErrorCodes",
            ListOf(number(100, 599, "HTTP status")),
            "error statuses; default 500 to 599",
        ),
        Field("consecutiveErrors", number(), "", ignored=IGNORED["consecutiveErrors"]),
    ),
    check=_check_outliers,
)

# ---- TLS ----------------------------------------------------------------------------------------

_FILES: Final = ("clientCertificate", "privateKey", "caCertificates", "caCrl")


def _check_tls(tls: ClientTls, present: PresentFields) -> None:
    if "mode" not in present:
        present.warn("", "mode defaults to DISABLE, so traffic is not encrypted")
    if tls.mode is ClientTlsMode.ISTIO_MUTUAL:
        for name in (*_FILES, "credentialName"):
            if name in present:
                raise FieldError(
                    name,
                    "cannot be used with ISTIO_MUTUAL, which uses the caller's mesh identity; use "
                    "MUTUAL for your own certificates",
                )
    if tls.credential_name:
        for name in _FILES:
            if name in present:
                raise FieldError(name, "cannot be combined with credentialName; set only one")
    elif tls.mode is ClientTlsMode.MUTUAL and not (tls.client_certificate and tls.private_key):
        raise FieldError(
            "mode", "MUTUAL requires clientCertificate and privateKey, or credentialName"
        )
    if tls.insecure_skip_verify and tls.ca_certificates:
        raise FieldError(
            "caCertificates",
            "cannot be combined with insecureSkipVerify, which disables verification; set only one",
        )


def _client_tls(scope: Scope, **values: Any) -> ClientTls:
    tls = ClientTls(**values)
    has_credentials = tls.client_credential or tls.ca_credential
    return replace(tls, namespace=scope.namespace) if has_credentials else tls


_TLS: Final = Message(
    "ClientTLSSettings",
    "Upstream TLS for all instances. By default, mutual TLS is used with every instance that has "
    "an identity.",
    _client_tls,
    (
        Field("mode", choice(ClientTlsMode), "`ISTIO_MUTUAL` uses the mesh identity"),
        Field("clientCertificate", TEXT, "path on the caller's host"),
        Field("privateKey", TEXT, "a path"),
        Field("caCertificates", TEXT, "a path; default: system CAs"),
        Field("caCrl", TEXT, "path of the revocation list"),
        Field(
            "credentialName",
            TEXT,
            "gateways only: a credential in this namespace, instead of paths",
        ),
        Field("subjectAltNames", ListOf(TEXT), "the certificate must have one of these"),
        Field("sni", TEXT, "default: the `Host`"),
        Field("insecureSkipVerify", FLAG, "accept any certificate"),
    ),
    is_scoped=True,
    check=_check_tls,
)

# ---- traffic policy -----------------------------------------------------------------------------

_PARTS: Final = (
    Field("loadBalancer", LOAD_BALANCER, "load balancing"),
    Field("connectionPool", _CONNECTION_POOL, "circuit breaking, per caller"),
    Field("outlierDetection", _OUTLIERS, "eject failing instances"),
    Field("tls", _TLS, "encryption"),
)
_NAMES: Final = tuple(each.name for each in _PARTS)


def _port_policy(port: int, **parts: Any) -> tuple[int, TrafficPolicy]:
    return port, TrafficPolicy(**parts)


_PORT_POLICY: Final = Message(
    "PortTrafficPolicy",
    "Each replaces the whole policy on its port.",
    _port_policy,
    (
        Field(
            "port",
            Message(
                "PortSelector",
                "A service port.",
                lambda number: number,
                (Field("number", PORT, "", required=True),),
            ),
            "service port",
            required=True,
        ),
        *_PARTS,
    ),
    some_of=(_NAMES,),
)


def _traffic_policy(
    port_level_settings: tuple[tuple[int, TrafficPolicy], ...] = (), **parts: Any
) -> TrafficPolicy:
    by_port = dict(port_level_settings)
    if len(by_port) < len(port_level_settings):
        raise FieldError("portLevelSettings", "duplicate port")
    return TrafficPolicy(port_level_settings=by_port, **parts)


_TRAFFIC_POLICY: Final = Message(
    "TrafficPolicy",
    "Client-side settings for a host.",
    _traffic_policy,
    (
        *_PARTS,
        Field("portLevelSettings", ListOf(_PORT_POLICY), "per-port policies"),
        Field(
            "retryBudget",
            Message(
                "RetryBudget",
                "",
                RetryBudget,
                (
                    Field(
                        "percent", decimal(0, 100, "percent"), "of in-flight requests; default 20"
                    ),
                    Field("minRetryConcurrency", number(), "always allowed; default 3"),
                    Field(
                        "budgetInterval",
                        DURATION_OR_NONE,
                        "window of past requests that also count",
                    ),
                ),
            ),
            "limits concurrent retries",
        ),
        Field("tunnel", TEXT, "", unsupported=FIELDS["tunnel"]),
        Field("proxyProtocol", TEXT, "", unsupported=FIELDS["proxyProtocol"]),
    ),
    some_of=((*_NAMES, "portLevelSettings", "retryBudget"),),
)


_SUBSET: Final = Message(
    "Subset",
    "",
    Subset,
    (
        Field("name", label("subset"), "used in routes", required=True),
        Field("labels", LABELS, "instance labels; default: all instances"),
        Field("trafficPolicy", _TRAFFIC_POLICY, "each part replaces the host's entirely"),
    ),
)


def _destination_rule(
    scope: Scope, workload_selector: Any = None, export_to: Any = None, **values: Any
) -> DestinationRule:
    if workload_selector and export_to not in (None, (scope.namespace,)):
        raise FieldError(
            "exportTo",
            f"a rule with workloadSelector applies only in {scope.namespace}; set exportTo: [.]",
        )
    if workload_selector:
        export_to = (scope.namespace,)
    return DestinationRule(
        workload_selector=workload_selector or {}, export_to=export_to or ("*",), **values
    )


def _check_destination_rule(rule: DestinationRule, present: PresentFields) -> None:
    names = [subset.name for subset in rule.subsets]
    if duplicate := next((name for name in names if names.count(name) > 1), ""):
        raise FieldError("subsets", f"duplicate subset name {duplicate}")
    for name, policy in _policies(rule):
        if policy.tls and policy.tls.credential_name and not rule.workload_selector:
            present.warn(
                name,
                "credentialName applies only to gateways; select the callers with workloadSelector",
            )
        locality = policy.load_balancer and policy.load_balancer.locality_lb_setting
        if (
            locality
            and (locality.failover or locality.failover_priority)
            and not policy.outlier_detection
        ):
            present.warn(
                name,
                "without outlierDetection, callers fail over only when the registry marks a "
                "region's instances as down; add outlierDetection to fail over on errors too",
            )


def _policies(rule: DestinationRule) -> Iterator[tuple[str, TrafficPolicy]]:
    """Yields each traffic policy of a rule with its field name."""
    host_policy = rule.traffic_policy or TrafficPolicy()
    yield "trafficPolicy", host_policy
    for subset in rule.subsets:
        if own := subset.traffic_policy:
            yield (
                "subsets",
                replace(
                    own, outlier_detection=own.outlier_detection or host_policy.outlier_detection
                ),
            )


DESTINATION_RULE: Final = Message(
    "DestinationRule",
    "Defines a host's traffic policy and subsets.",
    _destination_rule,
    (
        Field("host", HOST, "a service, ServiceEntry host or `*.` wildcard", required=True),
        Field("trafficPolicy", _TRAFFIC_POLICY, "for all instances"),
        Field("subsets", ListOf(_SUBSET), "named groups for routes"),
        Field("exportTo", export_to(), "client namespaces: `.` (this one), `*` (all, default)"),
        Field("workloadSelector", SELECTOR, "only these callers, in this namespace"),
    ),
    is_scoped=True,
    check=_check_destination_rule,
)
