"""DestinationRule, which defines a host's traffic policy and subsets."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import permutations
from typing import Annotated, Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.names import Host, Scope
from kvstore.extensions.mesh.resources.common_types import ALL_NAMESPACES, Labels
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    check_unique,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    DURATION_OR_NONE,
    EXPORT_TO,
    FLAG,
    HEADER,
    HOST,
    LABELS,
    PERCENT,
    PORT,
    SELECTOR,
    TEXT,
    choice,
    decimal,
    label,
    number,
    one_line,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS, IGNORED

TABLE_SIZE_END: Final = 5_000_011
"""Envoy's largest Maglev table."""

# ---- consistent hash ----------------------------------------------------------------------------


def _table_size(node: SourceNode, _reader: Reader) -> int:
    size = node.number()
    if not 1 < size < TABLE_SIZE_END or any(
        size % each == 0 for each in range(2, int(size**0.5) + 1)
    ):
        raise node.error(f"{size} is not a prime number below {TABLE_SIZE_END}, such as 65537")
    return size


def _cookie_text(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if len(text.encode()) > _COOKIE_BYTES_MAX:
        raise ValueError(f"too long for a cookie (maximum {_COOKIE_BYTES_MAX} bytes)")
    return text


def _cookie_name(node: SourceNode, reader: Reader) -> str:
    if not node.text():
        raise ValueError("name must not be empty")
    return _cookie_text(node, reader)


_COOKIE_BYTES_MAX: Final = 16_384
"""Envoy's limit for the name and the value of an attribute."""
_COOKIE_NAME: Final = Scalar("string", _cookie_name)
_ATTRIBUTE: Final = Message(
    "Attribute",
    "",
    lambda name, value="": (name, value),
    (
        Field("name", _COOKIE_NAME, "such as `SameSite`", required=True),
        Field("value", Scalar("string", _cookie_text), "such as `Strict`"),
    ),
)


class HashCookie(NamedTuple):
    """A session affinity cookie."""

    name: Annotated[str, _COOKIE_NAME, "cookie name"]
    ttl_ms: Annotated[
        int | None, DURATION_OR_NONE, "generate a missing cookie; `0s`: session cookie"
    ] = None
    path: Annotated[str, TEXT, "cookie path"] = ""
    attributes: Annotated[tuple[tuple[str, str], ...], ListOf(_ATTRIBUTE), "cookie attributes"] = ()


_HASH_COOKIE: Final = Message("HTTPCookie", "", HashCookie)
_SIZE: Final = Field("minimumRingSize", number(1, 8 * 1024**2), "default 1024", "size")
_RING_HASH: Final = Message("RingHash", "", lambda size=1_024: size, (_SIZE,))
_MAGLEV: Final = Message(
    "MagLev",
    "Faster than ring hash, but moves more keys when instances change.",
    lambda size=65_537: size,
    (
        Field(
            "tableSize",
            Scalar("prime number", _table_size, SourceNode.number),
            "default 65537",
            "size",
        ),
    ),
)


@dataclass(frozen=True, slots=True)
class ConsistentHash:
    """Consistent hash settings. Exactly one of the first four fields is set.

    They configure both the cluster and every route to it.
    """

    http_header_name: Annotated[str, HEADER, "hash on a header"] = ""
    http_cookie: Annotated[HashCookie | None, _HASH_COOKIE, "hash on a cookie"] = None
    use_source_ip: Annotated[bool, FLAG, "hash on the source address"] = False
    http_query_parameter_name: Annotated[str, TEXT, "hash on a query parameter"] = ""
    minimum_ring_size: Annotated[
        int,
        Field("ringHash", _RING_HASH, "ring hash (default)", attribute="ring_hash"),
        Field(
            "minimumRingSize",
            number(1, 8 * 1024**2),
            "the same",
            replaced_by="ringHash: {minimumRingSize: …}",
        ),
    ] = 1_024
    maglev_table_size: Annotated[
        int,
        Field("maglev", _MAGLEV, "Maglev algorithm", attribute="maglev", before="minimumRingSize"),
    ] = 0
    """If set, a Maglev table of this prime size is used instead of ring hash."""


def _consistent_hash(
    ring_hash: int | None = None, maglev: int = 0, minimum_ring_size: int | None = None, **key: Any
) -> ConsistentHash:
    size = minimum_ring_size if ring_hash is None else ring_hash
    return ConsistentHash(minimum_ring_size=size or 1_024, maglev_table_size=maglev, **key)


def _check_hash(settings: ConsistentHash, present: PresentFields) -> None:
    if "useSourceIp" in present and not settings.use_source_ip:
        raise FieldError("useSourceIp", "must be true; to hash on something else, set another key")


_HASH: Final = Message(
    "ConsistentHashLB",
    "Weighted routes pick the destination first, then hash within it.",
    _consistent_hash,
    fields_of(ConsistentHash),
    one_of=(("httpHeaderName", "httpCookie", "useSourceIp", "httpQueryParameterName"),),
    exclusive=(("ringHash", "maglev", "minimumRingSize"),),
    check=_check_hash,
)

# ---- locality -----------------------------------------------------------------------------------


def _locality_pattern(text: str) -> str:
    """Parses `region/zone/subzone`, which may end in a wildcard."""
    parts = text.split("/")
    if len(parts) > 3 or not all(parts) or "*" in "".join(parts[:-1]) or "*" in parts[-1][1:]:
        raise ValueError(f"invalid locality {text:.60}; expected region/zone/subzone or region/*")
    return text


def _covers(one: str, other: str) -> bool:
    front = one.removesuffix("*").rstrip("/")
    return not front or other == one or f"{other}/".startswith(f"{front}/")


class Distribution(NamedTuple):
    """The traffic split for callers in one locality. Unlisted localities get no traffic."""

    origin: Annotated[
        str,
        Field(
            "from",
            Scalar("locality", lambda node, _: _locality_pattern(node.text())),
            "`region/zone/subzone`; may end in `*`",
        ),
    ]
    to: Annotated[
        Mapping[str, int],
        MapOf(number(1, 100), _locality_pattern, "locality"),
        "percentages that total 100",
    ]


def _check_distribution(settings: Distribution, _present: PresentFields) -> None:
    if sum(settings.to.values()) != 100:
        raise FieldError("to", f"percentages must add up to 100, not {sum(settings.to.values())}")
    for locality, other in permutations(settings.to, 2):
        if _covers(other, locality):
            raise FieldError("to", f"{locality} overlaps another locality in the list")


def _region(node: SourceNode, _reader: Reader) -> str:
    text = node.text()
    if not text or "/" in text or "*" in text:
        raise ValueError(f"invalid region {text:.60}: must not be empty or contain / or *")
    return text


_REGION: Final = Scalar("region", _region)


class Failover(NamedTuple):
    """The region that callers use when their own has no healthy instance."""

    origin: Annotated[str, Field("from", _REGION, "caller's region")]
    to: Annotated[str, _REGION, "fallback region"]


def _check_failover(settings: Failover, _present: PresentFields) -> None:
    if settings.origin == settings.to:
        raise FieldError("to", f"{settings.to} cannot fail over to itself")


_DISTRIBUTION: Final = Message(
    "Distribute",
    "Unlisted localities get no traffic, even if the listed ones fail.",
    Distribution,
    check=_check_distribution,
)
_FAILOVER: Final = Message(
    "Failover",
    "Used when the caller's region has no healthy instance.",
    Failover,
    check=_check_failover,
)


@dataclass(frozen=True, slots=True)
class LocalityBalance:
    """Locality load balancing settings. At most one of the three lists is set.

    By default, the same zone is preferred, then the same region, then all others.
    """

    enabled: Annotated[bool, FLAG, "default `true`"] = True
    distribute: Annotated[
        tuple[Distribution, ...], ListOf(_DISTRIBUTION), "traffic split by caller locality"
    ] = ()
    failover: Annotated[tuple[Failover, ...], ListOf(_FAILOVER), "regional failover"] = ()
    failover_priority: Annotated[
        tuple[str, ...],
        ListOf(TEXT),
        "labels or `label=value`; instances that share more of them with the caller are preferred",
    ] = ()
    """Labels or `label=value` pairs. Instances that match a longer prefix of this list are
    preferred."""


def _locality(distribute: tuple[Distribution, ...] = (), **values: Any) -> LocalityBalance:
    for origin, other in permutations((each.origin for each in distribute), 2):
        if _covers(other, origin):
            raise FieldError("distribute", f"{origin} overlaps another `from` in the list")
    return LocalityBalance(distribute=distribute, **values)


_LOCALITY: Final = Message(
    "LocalityLoadBalancerSetting",
    "Prefers the same zone, then the same region. If unset, this applies only with "
    "outlierDetection; otherwise all instances share the load.",
    _locality,
    fields_of(LocalityBalance),
    exclusive=(("distribute", "failover", "failoverPriority"),),
)

# ---- load balancer ------------------------------------------------------------------------------


class Balance(StrEnum):
    """A load balancing algorithm."""

    LEAST_REQUEST = "LEAST_REQUEST"
    """Picks two random instances and uses the one with fewer active requests."""
    ROUND_ROBIN = "ROUND_ROBIN"
    RANDOM = "RANDOM"


_BALANCES: Final[Mapping[str, Balance]] = {
    **{each.value: each for each in Balance},
    "LEAST_CONN": Balance.LEAST_REQUEST,
    "UNSPECIFIED": Balance.LEAST_REQUEST,
}


class Warmup(NamedTuple):
    """Slow start settings for new instances."""

    duration_ms: Annotated[int, DURATION, "ramp-up time"]
    minimum_percent: Annotated[float, decimal(0, 100), "initial share; default 10"] = 10.0
    aggression: Annotated[float, decimal(1, 1_000), "1 is linear; higher is faster at first"] = 1.0


_WARMUP: Final = Message(
    "WarmupConfiguration", "Slow start: ramps up traffic to new instances.", Warmup
)


@dataclass(frozen=True, slots=True)
class LoadBalancer:
    """Load balancer settings."""

    simple: Annotated[
        Balance,
        choice(_BALANCES, {"PASSTHROUGH": FIELDS["PASSTHROUGH"]}),
        "default `LEAST_REQUEST`",
    ] = Balance.LEAST_REQUEST
    """Ignored if `consistent_hash` is set."""
    consistent_hash: Annotated[
        ConsistentHash | None,
        _HASH,
        "session affinity: a key maps to the same instance while it exists",
    ] = None
    locality_lb_setting: Annotated[LocalityBalance | None, _LOCALITY, "locality load balancing"] = (
        None
    )
    """None selects the default. See `TrafficPolicy.locality_settings`."""
    warmup: Annotated[
        Warmup | None,
        Field("warmup", _WARMUP, "for `ROUND_ROBIN` and `LEAST_REQUEST`"),
        Field(
            "warmupDurationSecs",
            DURATION,
            "the same",
            attribute="warmup_duration_secs_ms",
            replaced_by="warmup: {duration: …}",
        ),
    ] = None


def _load_balancer(warmup_duration_secs_ms: int = 0, **values: Any) -> LoadBalancer:
    if warmup_duration_secs_ms:
        values["warmup"] = Warmup(warmup_duration_secs_ms)
    return LoadBalancer(**values)


def _check_balancer(settings: LoadBalancer, _present: PresentFields) -> None:
    if settings.warmup and (settings.simple is Balance.RANDOM or settings.consistent_hash):
        raise ValueError("warmup requires ROUND_ROBIN or LEAST_REQUEST")


LOAD_BALANCER: Final = Message(
    "LoadBalancerSettings",
    "Load balancing policy.",
    _load_balancer,
    (
        *fields_of(LoadBalancer),
        Field("zoneAwareLbSetting", TEXT, "", unsupported=FIELDS["zoneAwareLbSetting"]),
    ),
    exclusive=(("simple", "consistentHash"), ("warmup", "warmupDurationSecs")),
    check=_check_balancer,
)

# ---- connections --------------------------------------------------------------------------------


class KeepAlive(NamedTuple):
    """TCP keepalive settings. 0 uses the operating system's default."""

    probes: Annotated[int, number(), "failed probes before closing"] = 0
    time_ms: Annotated[int, DURATION, "idle time before the first probe"] = 0
    interval_ms: Annotated[int, DURATION, "time between probes"] = 0


_KEEP_ALIVE: Final = Message("TcpKeepalive", "Defaults come from the operating system.", KeepAlive)


@dataclass(frozen=True, slots=True)
class TcpPool:
    """Connection limits from one caller to the host."""

    max_connections: Annotated[int, number(), "default 0: no limit"] = 0
    connect_timeout_ms: Annotated[int, DURATION, "default 10s"] = 10_000
    tcp_keepalive: Annotated[KeepAlive | None, _KEEP_ALIVE, "TCP keepalive"] = None
    max_connection_duration_ms: Annotated[int, DURATION, "connection lifetime"] = 0
    """0 means no limit."""
    idle_timeout_ms: Annotated[int | None, DURATION_OR_NONE, "default 1h; `0s` disables it"] = None
    """0 disables the idle timeout. None means one hour."""


_TCP_POOL: Final = Message("TCPSettings", "", TcpPool)


class Upgrade(StrEnum):
    """Whether HTTP/1.1 requests are upgraded to HTTP/2 upstream."""

    DEFAULT = "DEFAULT"
    """Upgrade if the port's protocol is HTTP/2."""
    DO_NOT_UPGRADE = "DO_NOT_UPGRADE"
    UPGRADE = "UPGRADE"


class Http2KeepAlive(NamedTuple):
    """HTTP/2 ping settings."""

    interval_ms: Annotated[int, DURATION, "time between pings"]
    timeout_ms: Annotated[int, DURATION, "time to wait for the reply"]


_HTTP2_KEEP_ALIVE: Final = Message("HTTP2KeepAlive", "", Http2KeepAlive)


@dataclass(frozen=True, slots=True)
class HttpPool:
    """Request limits from one caller to the host, for both HTTP/1 and HTTP/2. 0 means no limit."""

    http1_max_pending_requests: Annotated[int, number(), "maximum queued requests"] = 0
    http2_max_requests: Annotated[int, number(), "maximum requests in flight"] = 0
    max_requests_per_connection: Annotated[int, number(0, 2**29), "1 disables keep-alive"] = 0
    max_retries: Annotated[int, number(), "maximum retries in flight"] = 0
    idle_timeout_ms: Annotated[
        int, DURATION, "time until an idle connection is closed; default 1h"
    ] = 0
    """0 uses the timeout of `TcpPool`."""
    h2_upgrade_policy: Annotated[Upgrade, choice(Upgrade), "upgrade HTTP/1.1 to HTTP/2"] = (
        Upgrade.DEFAULT
    )
    use_client_protocol: Annotated[bool, FLAG, "keep the caller's HTTP version"] = False
    """Whether requests keep the caller's HTTP version, which disables upgrades."""
    max_concurrent_streams: Annotated[int, number(), "maximum streams per HTTP/2 connection"] = 0
    http2_keep_alive: Annotated[Http2KeepAlive | None, _HTTP2_KEEP_ALIVE, "HTTP/2 pings"] = None


def _check_http_pool(pool: HttpPool, _present: PresentFields) -> None:
    if pool.use_client_protocol and pool.h2_upgrade_policy is Upgrade.UPGRADE:
        raise FieldError("useClientProtocol", "cannot be combined with h2UpgradePolicy: UPGRADE")


_HTTP_POOL: Final = Message(
    "HTTPSettings",
    "Applies to HTTP/1 and HTTP/2. Excess requests get 503.",
    HttpPool,
    check=_check_http_pool,
)


@dataclass(frozen=True, slots=True)
class ConnectionPool:
    """Circuit breaker limits for one caller. Excess requests are rejected immediately with 503."""

    tcp: Annotated[TcpPool, _TCP_POOL, "connections"] = TcpPool()
    http: Annotated[HttpPool, _HTTP_POOL, "requests"] = HttpPool()


_CONNECTION_POOL: Final = Message(
    "ConnectionPoolSettings",
    "Limits per caller and host.",
    ConnectionPool,
    some_of=(("tcp", "http"),),
)

# ---- outlier detection --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class OutlierDetection:
    """Settings for ejecting failing instances. Each caller tracks failures independently."""

    consecutive5xx_errors: Annotated[
        int, number(), "errors before ejection; default 5; 0 disables"
    ] = 5
    """The error threshold, including refused connections. 0 disables it."""
    consecutive_gateway_errors: Annotated[
        int, number(), "502, 503 or 504 responses before ejection"
    ] = 0
    """The threshold for 502, 503 and 504. 0 disables it."""
    interval_ms: Annotated[int, DURATION, "time between ejection checks; default 10s"] = 10_000
    base_ejection_time_ms: Annotated[
        int, DURATION, "length of the first ejection, which grows with each one; default 30s"
    ] = 30_000
    max_ejection_percent: Annotated[
        int, PERCENT, "default 10; one instance can always be ejected"
    ] = 10
    min_health_percent: Annotated[
        int, PERCENT, "if fewer instances are healthy, all get traffic; 0 disables"
    ] = 0
    """The panic threshold: below this share of healthy instances, requests go to all instances. 0
    disables it."""
    split_external_local_origin_errors: Annotated[
        bool, FLAG, "count connection failures separately"
    ] = False
    consecutive_local_origin_failures: Annotated[
        int, number(), "connection failures; default 5"
    ] = 5
    """Applies only with `split_external_local_origin_errors`."""
    outlier_detection_http_error_codes: Annotated[
        tuple[int, ...],
        ListOf(number(100, 599, "HTTP status")),
        "error statuses; default 500 to 599",
    ] = ()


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
        *fields_of(OutlierDetection),
        Field("consecutiveErrors", number(), "", ignored=IGNORED["consecutiveErrors"]),
    ),
    check=_check_outliers,
)

# ---- TLS ----------------------------------------------------------------------------------------

_FILES: Final = ("clientCertificate", "privateKey", "caCertificates", "caCrl")


class ClientTlsMode(StrEnum):
    """The TLS mode for upstream connections."""

    DISABLE = "DISABLE"
    SIMPLE = "SIMPLE"
    """TLS without a client certificate."""
    MUTUAL = "MUTUAL"
    """Mutual TLS with the certificate that the rule specifies."""
    ISTIO_MUTUAL = "ISTIO_MUTUAL"
    """Mutual TLS with the caller's mesh identity."""


@dataclass(frozen=True, slots=True)
class ClientTls:
    """Upstream TLS settings. They replace automatic mutual TLS for all instances."""

    mode: Annotated[
        ClientTlsMode, choice(ClientTlsMode), "`ISTIO_MUTUAL` uses the mesh identity"
    ] = ClientTlsMode.DISABLE
    client_certificate: Annotated[
        str, TEXT, "path on the caller's host, in `NAMESPACE/NAME/` under `--credentials`"
    ] = ""
    private_key: Annotated[str, TEXT, "path of the private key"] = ""
    ca_certificates: Annotated[str, TEXT, "path of the CA bundle; default: system CAs"] = ""
    ca_crl: Annotated[str, TEXT, "path of the revocation list"] = ""
    credential_name: Annotated[
        str, TEXT, "gateways only: a credential in this namespace, instead of paths"
    ] = ""
    """A gateway credential that replaces the four paths. A caller without access to it must not
    connect, least of all in plaintext."""
    ca_credential_name: str = ""
    """A gateway credential that replaces the CA bundle's path. Other callers must not connect."""
    subject_alt_names: Annotated[
        tuple[str, ...], ListOf(TEXT), "the certificate must have one of these"
    ] = ()
    sni: Annotated[str, TEXT, "default: the `Host`; verified unless `subjectAltNames` is set"] = ""
    insecure_skip_verify: Annotated[bool, FLAG, "accept any certificate"] = False
    namespace: str = ""
    """The namespace whose credentials the names and paths may refer to."""
    is_unresolved: bool = False
    """Whether a reference has an unsupported kind. Callers must not connect."""

    @property
    def client_credential(self) -> Credential | None:
        """The certificate to present, if the resource names one."""
        if self.mode is not ClientTlsMode.MUTUAL:
            return None
        files = () if self.credential_name else (self.client_certificate, self.private_key)
        use = CredentialUse.CLIENT_CERTIFICATE
        return Credential(use, self.namespace, self.credential_name, files)

    @property
    def ca_credential(self) -> Credential | None:
        """The CA bundle that validates the server, if the resource names one."""
        is_custom = self.mode in (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL)
        if not is_custom or self.insecure_skip_verify:
            return None
        if self.ca_credential_name:
            return Credential(CredentialUse.CA, self.namespace, self.ca_credential_name)
        if self.credential_name:
            return Credential(CredentialUse.ISTIO_CA, self.namespace, self.credential_name)
        files = (self.ca_certificates, self.ca_crl)
        return Credential(CredentialUse.CA, self.namespace, "", files) if files[0] else None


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
    fields_of(ClientTls),
    is_scoped=True,
    check=_check_tls,
)

# ---- traffic policy -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RetryBudget:
    """Limits retries to a percentage of the requests in flight."""

    percent: Annotated[
        float,
        decimal(0, 100, "percent"),
        "retries as a share of the requests in flight; default 20",
    ] = 20.0
    min_retry_concurrency: Annotated[
        int, number(), "retries that are always allowed; default 3"
    ] = 3
    budget_interval_ms: Annotated[
        int, DURATION_OR_NONE, "window of past requests that also count"
    ] = 0


_RETRY_BUDGET: Final = Message("RetryBudget", "", RetryBudget)


@dataclass(frozen=True, slots=True)
class TrafficPolicy:
    """Client-side settings for a host. None marks an unset part; `traffic_policy_of` merges
    policies."""

    load_balancer: Annotated[LoadBalancer | None, LOAD_BALANCER, "load balancing"] = None
    connection_pool: Annotated[
        ConnectionPool | None, _CONNECTION_POOL, "circuit breaking, per caller"
    ] = None
    outlier_detection: Annotated[OutlierDetection | None, _OUTLIERS, "eject failing instances"] = (
        None
    )
    tls: Annotated[ClientTls | None, _TLS, "encryption"] = None
    """None means mutual TLS with every instance that has an identity."""
    retry_budget: Annotated[RetryBudget | None, _RETRY_BUDGET, "limits concurrent retries"] = None
    port_level_settings: Mapping[int, TrafficPolicy] = field(default_factory=dict)
    """Policies for individual service ports. Each replaces the whole policy on its port."""

    @property
    def locality_settings(self) -> LocalityBalance:
        """The effective locality settings. Locality preference needs explicit settings or outlier
        detection, because a zone may have too few instances for all the traffic of its callers."""
        balancer = self.load_balancer or LoadBalancer()
        if balancer.locality_lb_setting:
            return balancer.locality_lb_setting
        # A hash key must map to the same instance for callers in every locality.
        return LocalityBalance(
            enabled=bool(self.outlier_detection) and not balancer.consistent_hash
        )


_PORT_PARTS: Final = fields_of(TrafficPolicy, without="retryBudget")
_NAMES: Final = tuple(each.name for each in _PORT_PARTS)


_PORT_POLICY: Final = Message(
    "PortTrafficPolicy",
    "Each replaces the whole policy on its port.",
    lambda port, **parts: (port, TrafficPolicy(**parts)),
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
        *_PORT_PARTS,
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
        *fields_of(TrafficPolicy),
        Field("portLevelSettings", ListOf(_PORT_POLICY), "per-port policies", before="retryBudget"),
        Field("tunnel", TEXT, "", unsupported=FIELDS["tunnel"]),
        Field("proxyProtocol", TEXT, "", unsupported=FIELDS["proxyProtocol"]),
    ),
    some_of=((*_NAMES, "portLevelSettings", "retryBudget"),),
)


@dataclass(frozen=True, slots=True)
class Subset:
    """A named group of a host's instances that routes can target."""

    name: Annotated[str, label("subset"), "used in routes"]
    labels: Annotated[Labels, LABELS, "instance labels; default: all instances"] = field(
        default_factory=dict
    )
    traffic_policy: Annotated[
        TrafficPolicy | None,
        _TRAFFIC_POLICY,
        "each part that is set, such as `connectionPool`, replaces that part of the host's policy",
    ] = None


_SUBSET: Final = Message("Subset", "", Subset)


@dataclass(frozen=True, slots=True)
class DestinationRule:
    """The traffic policy and subsets of a host."""

    host: Annotated[Host, HOST, "a service, ServiceEntry host or `*.` wildcard"]
    traffic_policy: Annotated[TrafficPolicy | None, _TRAFFIC_POLICY, "for all instances"] = None
    subsets: Annotated[tuple[Subset, ...], ListOf(_SUBSET), "named groups for routes"] = ()
    export_to: Annotated[
        tuple[str, ...], EXPORT_TO, "client namespaces: `.` (this one), `*` (all, default)"
    ] = ALL_NAMESPACES
    workload_selector: Annotated[
        Labels, SELECTOR, "limits the rule to these callers in its namespace"
    ] = field(default_factory=dict)

    def traffic_policies(self) -> Iterator[TrafficPolicy]:
        """Yields the policies of the host and of its subsets, and those for individual ports."""
        for policy in (self.traffic_policy, *(each.traffic_policy for each in self.subsets)):
            if policy:
                yield policy
                yield from policy.port_level_settings.values()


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
    check_unique("subsets", [it.name for it in rule.subsets], "duplicate subset name {}")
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
    fields_of(DestinationRule),
    is_scoped=True,
    check=_check_destination_rule,
)
