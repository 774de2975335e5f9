"""The fields of a DestinationRule, except those for load balancing."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from kvstore.mesh.names import Scope
from kvstore.mesh.schema.balancing import LOAD_BALANCER
from kvstore.mesh.schema.fields import Field, FieldError, ListOf, Message, WrittenFields
from kvstore.mesh.schema.leaves import (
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
from kvstore.mesh.schema.left_out import FIELDS, IDLE
from kvstore.mesh.traffic import (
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

__all__ = ("DESTINATION_RULE",)

# ---- connections --------------------------------------------------------------------------------

_TCP_POOL: Final = Message(
    "TCPSettings",
    "",
    TcpPool,
    (
        Field("maxConnections", number(), "no limit if not written or 0"),
        Field("connectTimeout", DURATION, "10s if not written"),
        Field(
            "tcpKeepalive",
            Message(
                "TcpKeepalive",
                "Else it is as the operating system has it.",
                KeepAlive,
                (
                    Field("probes", number(), "so many without an answer end the connection"),
                    Field("time", DURATION, "of silence before the first one"),
                    Field("interval", DURATION, "between two"),
                ),
            ),
            "probes on quiet connections",
        ),
        Field("maxConnectionDuration", DURATION, "then it is closed"),
        Field("idleTimeout", DURATION_OR_NONE, "1h if not written; `0s`: never closed for that"),
    ),
)


def _check_http_pool(pool: HttpPool, _given: WrittenFields) -> None:
    if pool.use_client_protocol and pool.h2_upgrade_policy is Upgrade.UPGRADE:
        raise FieldError("useClientProtocol", "it cannot be the caller's protocol and an upgrade")


_HTTP_POOL: Final = Message(
    "HTTPSettings",
    "HTTP/1 and HTTP/2 count alike. What is more than a limit gets a 503.",
    HttpPool,
    (
        Field("http1MaxPendingRequests", number(), "that wait for a connection"),
        Field("http2MaxRequests", number(), "under way"),
        Field("maxRequestsPerConnection", number(0, 2**29), "then a new one; 1: no keep-alive"),
        Field("maxRetries", number(), "under way"),
        Field("idleTimeout", DURATION, "of a connection; 1h if not written"),
        Field("h2UpgradePolicy", choice(Upgrade), "HTTP/1.1 is sent on as HTTP/2"),
        Field("useClientProtocol", FLAG, "the same HTTP as the caller's"),
        Field("maxConcurrentStreams", number(), "on one HTTP/2 connection"),
        Field(
            "http2KeepAlive",
            Message(
                "HTTP2KeepAlive",
                "",
                Http2KeepAlive,
                (
                    Field("interval", DURATION, "between two", needed=True),
                    Field("timeout", DURATION, "for the answer", needed=True),
                ),
            ),
            "pings on HTTP/2 connections",
        ),
    ),
    check=_check_http_pool,
)
_CONNECTION_POOL: Final = Message(
    "ConnectionPoolSettings",
    "How much a single caller may ask of the host at once.",
    ConnectionPool,
    (Field("tcp", _TCP_POOL, "connections"), Field("http", _HTTP_POOL, "requests")),
    some_of=(("tcp", "http"),),
)

# ---- failing instances --------------------------------------------------------------------------


def _outlier_detection(max_ejection_percent: int = 0, **values: Any) -> OutlierDetection:
    return OutlierDetection(max_ejection_percent=max_ejection_percent or 10, **values)


def _check_outliers(found: OutlierDetection, given: WrittenFields) -> None:
    split = found.split_external_local_origin_errors
    if "consecutiveLocalOriginFailures" in given and not split:
        raise FieldError(
            "consecutiveLocalOriginFailures",
            "it counts only with splitExternalLocalOriginErrors: true",
        )
    most = found.consecutive5xx_errors
    if most and found.consecutive_gateway_errors >= most:
        given.warn(
            "consecutiveGatewayErrors",
            f"it has no effect: {most} errors of any kind (consecutive5xxErrors) come first",
        )
    if found.max_ejection_percent == 100 and not found.min_health_percent:
        given.warn(
            "maxEjectionPercent",
            "when all instances fail, all are left out and every call gets a 503; write a "
            "smaller number, or minHealthPercent",
        )


_OUTLIERS: Final = Message(
    "OutlierDetection",
    "When a caller leaves out an instance that fails. Each caller counts for itself, each instance "
    "apart.",
    _outlier_detection,
    (
        Field("consecutive5xxErrors", number(), "in a row; 5 if not written, 0: do not count"),
        Field("consecutiveGatewayErrors", number(), "502, 503 and 504 in a row"),
        Field("interval", DURATION, "between two looks at who may come back; 10s"),
        Field("baseEjectionTime", DURATION, "times how often it was left out; 30s"),
        Field("maxEjectionPercent", PERCENT, "of the instances, and always one; 10"),
        Field("minHealthPercent", PERCENT, "with less left, all get requests; 0: never"),
        Field("splitExternalLocalOriginErrors", FLAG, "failed connections are counted apart"),
        Field("consecutiveLocalOriginFailures", number(), "failed connections in a row; 5"),
        Field(
            "outlierDetectionHttpErrorCodes",
            ListOf(number(100, 599, "HTTP status")),
            "what is an error; 500 to 599",
        ),
        Field("consecutiveErrors", number(), "", idle=IDLE["consecutiveErrors"]),
    ),
    check=_check_outliers,
)

# ---- encryption ---------------------------------------------------------------------------------

_FILES: Final = ("clientCertificate", "privateKey", "caCertificates", "caCrl")


def _check_tls(tls: ClientTls, given: WrittenFields) -> None:
    if "mode" not in given:
        given.warn("", "mode is missing, which means DISABLE: calls are not encrypted")
    if tls.mode is ClientTlsMode.ISTIO_MUTUAL:
        for name in (*_FILES, "credentialName"):
            if name in given:
                raise FieldError(
                    name, "ISTIO_MUTUAL uses the caller's identity; for your own use MUTUAL"
                )
    if tls.credential_name:
        for name in _FILES:
            if name in given:
                raise FieldError(name, "the secret in credentialName has it; write one of the two")
    elif tls.mode is ClientTlsMode.MUTUAL and not (tls.client_certificate and tls.private_key):
        raise FieldError("mode", "MUTUAL needs clientCertificate and privateKey, or credentialName")
    if tls.insecure_skip_verify and tls.ca_certificates:
        raise FieldError(
            "caCertificates", "with insecureSkipVerify nothing is verified; write one of them"
        )


def _client_tls(scope: Scope, **values: Any) -> ClientTls:
    tls = ClientTls(**values)
    has_credentials = tls.client_credential or tls.ca_credential
    return replace(tls, namespace=scope.namespace) if has_credentials else tls


_TLS: Final = Message(
    "ClientTLSSettings",
    "How callers encrypt, for all instances. Without it, mutual TLS is used with every instance "
    "that has an identity.",
    _client_tls,
    (
        Field("mode", choice(ClientTlsMode), "`ISTIO_MUTUAL` is with the identity in the mesh"),
        Field("clientCertificate", TEXT, "a path on the caller's machine"),
        Field("privateKey", TEXT, "a path"),
        Field("caCertificates", TEXT, "a path; else the system's"),
        Field("caCrl", TEXT, "a path: certificates that were revoked"),
        Field("credentialName", TEXT, "for gateways: a credential of this namespace; no paths"),
        Field("subjectAltNames", ListOf(TEXT), "one that the certificate must have"),
        Field("sni", TEXT, "the name in the handshake; else the `Host`"),
        Field("insecureSkipVerify", FLAG, "any certificate will do"),
    ),
    is_scoped=True,
    check=_check_tls,
)

# ---- the policy ---------------------------------------------------------------------------------

_PARTS: Final = (
    Field("loadBalancer", LOAD_BALANCER, "who gets the next request"),
    Field("connectionPool", _CONNECTION_POOL, "limits for each caller (circuit breaking)"),
    Field("outlierDetection", _OUTLIERS, "instances that fail are left out"),
    Field("tls", _TLS, "encryption"),
)
_NAMES: Final = tuple(each.name for each in _PARTS)


def _port_policy(port: int, **parts: Any) -> tuple[int, TrafficPolicy]:
    return port, TrafficPolicy(**parts)


_PORT_POLICY: Final = Message(
    "PortTrafficPolicy",
    "Nothing else of the policy counts there.",
    _port_policy,
    (
        Field(
            "port",
            Message(
                "PortSelector",
                "A port of the service.",
                lambda number: number,
                (Field("number", PORT, "the port", needed=True),),
            ),
            "which one",
            needed=True,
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
        raise FieldError("portLevelSettings", "a port is given twice")
    return TrafficPolicy(port_level_settings=by_port, **parts)


_TRAFFIC_POLICY: Final = Message(
    "TrafficPolicy",
    "How the instances are treated.",
    _traffic_policy,
    (
        *_PARTS,
        Field("portLevelSettings", ListOf(_PORT_POLICY), "other policies for single ports"),
        Field(
            "retryBudget",
            Message(
                "RetryBudget",
                "",
                RetryBudget,
                (
                    Field("percent", decimal(0, 100, "percent"), "of the requests under way; 20"),
                    Field("minRetryConcurrency", number(), "so many are always allowed; 3"),
                    Field(
                        "budgetInterval",
                        DURATION_OR_NONE,
                        "how far back requests count, beside those under way",
                    ),
                ),
            ),
            "retries at once, as a share of requests",
        ),
        Field("tunnel", TEXT, "", refused=FIELDS["tunnel"]),
        Field("proxyProtocol", TEXT, "", refused=FIELDS["proxyProtocol"]),
    ),
    some_of=((*_NAMES, "portLevelSettings", "retryBudget"),),
)


_SUBSET: Final = Message(
    "Subset",
    "",
    Subset,
    (
        Field("name", label("subset"), "for routes", needed=True),
        Field("labels", LABELS, "instances that carry all of these; all if not written"),
        Field("trafficPolicy", _TRAFFIC_POLICY, "each part replaces that of the host as a whole"),
    ),
)


def _destination_rule(
    scope: Scope, workload_selector: Any = None, export_to: Any = None, **values: Any
) -> DestinationRule:
    if workload_selector and export_to not in (None, (scope.namespace,)):
        raise FieldError(
            "exportTo", f"workloadSelector chooses callers in {scope.namespace} only; write [.]"
        )
    if workload_selector:
        export_to = (scope.namespace,)
    return DestinationRule(
        workload_selector=workload_selector or {}, export_to=export_to or ("*",), **values
    )


def _check_destination_rule(rule: DestinationRule, given: WrittenFields) -> None:
    names = [subset.name for subset in rule.subsets]
    if twice := next((name for name in names if names.count(name) > 1), ""):
        raise FieldError("subsets", f"there are two subsets called {twice}")
    for name, policy in _policies(rule):
        if policy.tls and policy.tls.credential_name and not rule.workload_selector:
            given.warn(
                name,
                "credentialName is for gateways; choose the callers by workloadSelector, so that "
                "their sidecars get it, too",
            )
        near = policy.load_balancer and policy.load_balancer.locality_lb_setting
        if near and (near.failover or near.failover_priority) and not policy.outlier_detection:
            given.warn(
                name,
                "callers leave a region when the registry has its instances as down; add "
                "outlierDetection, so that failing ones count, too",
            )


def _policies(rule: DestinationRule) -> Iterator[tuple[str, TrafficPolicy]]:
    """Returns all traffic policies of a document with the names of their fields."""
    of_host = rule.traffic_policy or TrafficPolicy()
    yield "trafficPolicy", of_host
    for subset in rule.subsets:
        if own := subset.traffic_policy:
            yield (
                "subsets",
                replace(own, outlier_detection=own.outlier_detection or of_host.outlier_detection),
            )


DESTINATION_RULE: Final = Message(
    "DestinationRule",
    "How callers treat the instances of a host, and which subsets there are.",
    _destination_rule,
    (
        Field("host", HOST, "a service, a host of a ServiceEntry, or many with `*.`", needed=True),
        Field("trafficPolicy", _TRAFFIC_POLICY, "for all instances"),
        Field("subsets", ListOf(_SUBSET), "for routes to choose from"),
        Field("exportTo", export_to(), "namespaces of callers; `.` is its own, `*` (default) all"),
        Field("workloadSelector", SELECTOR, "only these callers, in the document's namespace"),
    ),
    is_scoped=True,
    check=_check_destination_rule,
)
