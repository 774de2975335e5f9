"""Model of DestinationRule, which defines a host's traffic policy and subsets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from kvstore.extensions.mesh.common_types import ALL_NAMESPACES, Labels
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.names import Host


class KeepAlive(NamedTuple):
    """TCP keepalive settings. 0 uses the operating system's default."""

    probes: int = 0
    time_ms: int = 0
    interval_ms: int = 0


@dataclass(frozen=True, slots=True)
class TcpPool:
    """Connection limits from one caller to the host."""

    max_connections: int = 0
    """0 means no limit."""
    connect_timeout_ms: int = 10_000
    tcp_keepalive: KeepAlive | None = None
    max_connection_duration_ms: int = 0
    """0 means no limit."""
    idle_timeout_ms: int | None = None
    """0 disables the idle timeout. None means one hour."""


class Upgrade(StrEnum):
    """Whether HTTP/1.1 requests are upgraded to HTTP/2 upstream."""

    DEFAULT = "DEFAULT"
    """Upgrade if the port's protocol is HTTP/2."""
    DO_NOT_UPGRADE = "DO_NOT_UPGRADE"
    UPGRADE = "UPGRADE"


class Http2KeepAlive(NamedTuple):
    """HTTP/2 ping settings."""

    interval_ms: int
    timeout_ms: int


@dataclass(frozen=True, slots=True)
class HttpPool:
    """Request limits from one caller to the host, for both HTTP/1 and HTTP/2. 0 means no limit."""

    http1_max_pending_requests: int = 0
    """Requests queued for a connection."""
    http2_max_requests: int = 0
    """Requests in flight."""
    max_requests_per_connection: int = 0
    """1 disables keep-alive."""
    max_retries: int = 0
    """Retries in flight."""
    idle_timeout_ms: int = 0
    """0 uses the timeout of `TcpPool`."""
    h2_upgrade_policy: Upgrade = Upgrade.DEFAULT
    use_client_protocol: bool = False
    """Whether requests keep the caller's HTTP version, which disables upgrades."""
    max_concurrent_streams: int = 0
    """The limit for one HTTP/2 connection."""
    http2_keep_alive: Http2KeepAlive | None = None


@dataclass(frozen=True, slots=True)
class ConnectionPool:
    """Circuit breaker limits for one caller. Excess requests are rejected immediately with 503."""

    tcp: TcpPool = TcpPool()
    http: HttpPool = HttpPool()


@dataclass(frozen=True, slots=True)
class OutlierDetection:
    """Settings for ejecting failing instances. Each caller tracks failures independently."""

    consecutive5xx_errors: int = 5
    """The error threshold, including refused connections. 0 disables it."""
    consecutive_gateway_errors: int = 0
    """The threshold for 502, 503 and 504. 0 disables it."""
    interval_ms: int = 10_000
    """The time between ejection sweeps."""
    base_ejection_time_ms: int = 30_000
    """Multiplied by the number of times that the instance was ejected."""
    max_ejection_percent: int = 10
    """The maximum share of ejected instances. One instance can always be ejected."""
    min_health_percent: int = 0
    """The panic threshold: below this share of healthy instances, requests go to all instances. 0
    disables it."""
    split_external_local_origin_errors: bool = False
    """Whether connection failures are counted separately from error responses."""
    consecutive_local_origin_failures: int = 5
    """Applies only with `split_external_local_origin_errors`."""
    outlier_detection_http_error_codes: tuple[int, ...] = ()
    """The statuses that count as errors. Empty means 500 to 599."""


class Balance(StrEnum):
    """A load balancing algorithm."""

    LEAST_REQUEST = "LEAST_REQUEST"
    """Picks two random instances and uses the one with fewer active requests."""
    ROUND_ROBIN = "ROUND_ROBIN"
    RANDOM = "RANDOM"


class HashCookie(NamedTuple):
    """A session affinity cookie."""

    name: str
    ttl_ms: int | None = None
    """If set, the cookie is generated when missing. 0 generates a session cookie."""
    path: str = ""
    attributes: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class ConsistentHash:
    """Consistent hash settings. Exactly one of the first four fields is set.

    They configure both the cluster and every route to it.
    """

    http_header_name: str = ""
    http_cookie: HashCookie | None = None
    use_source_ip: bool = False
    http_query_parameter_name: str = ""
    minimum_ring_size: int = 1_024
    maglev_table_size: int = 0
    """If set, a Maglev table of this prime size is used instead of ring hash."""


class Distribution(NamedTuple):
    """The traffic split for callers in one locality. Unlisted localities get no traffic."""

    origin: str
    """`region/zone/subzone`, optionally ending in `*`."""
    to: Mapping[str, int]
    """The percentage for each locality. They add up to 100."""


class Failover(NamedTuple):
    """The region that callers use when their own has no healthy instance."""

    origin: str
    to: str


@dataclass(frozen=True, slots=True)
class LocalityBalance:
    """Locality load balancing settings. At most one of the three lists is set.

    By default, the same zone is preferred, then the same region, then all others.
    """

    enabled: bool = True
    distribute: tuple[Distribution, ...] = ()
    failover: tuple[Failover, ...] = ()
    failover_priority: tuple[str, ...] = ()
    """Labels or `label=value` pairs. Instances that match a longer prefix of this list are
    preferred."""


class Warmup(NamedTuple):
    """Slow start settings for new instances."""

    duration_ms: int
    minimum_percent: float = 10.0
    """The initial percentage of the instance's full weight."""
    aggression: float = 1.0
    """The ramp-up curve: 1 is linear, and higher values are faster at first."""


@dataclass(frozen=True, slots=True)
class LoadBalancer:
    """Load balancer settings."""

    simple: Balance = Balance.LEAST_REQUEST
    """Ignored if `consistent_hash` is set."""
    consistent_hash: ConsistentHash | None = None
    locality_lb_setting: LocalityBalance | None = None
    """None selects the default. See `TrafficPolicy.locality_settings`."""
    warmup: Warmup | None = None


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

    mode: ClientTlsMode = ClientTlsMode.DISABLE
    client_certificate: str = ""
    """A path on the caller's host, like the next three fields."""
    private_key: str = ""
    ca_certificates: str = ""
    """Empty means the system CA bundle."""
    ca_crl: str = ""
    credential_name: str = ""
    """A gateway credential that replaces the four paths. A caller without access to it must not
    connect, least of all in plaintext."""
    ca_credential_name: str = ""
    """A gateway credential that replaces the CA bundle's path. Other callers must not connect."""
    subject_alt_names: tuple[str, ...] = ()
    """The certificate must have one of these names. Empty means the requested host."""
    sni: str = ""
    """Empty means the requested host."""
    insecure_skip_verify: bool = False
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


@dataclass(frozen=True, slots=True)
class RetryBudget:
    """Limits retries to a percentage of the requests in flight."""

    percent: float = 20.0
    min_retry_concurrency: int = 3
    """The number of concurrent retries that is always allowed."""
    budget_interval_ms: int = 0
    """The window in which past requests count toward the budget, in addition to those in flight."""


@dataclass(frozen=True, slots=True)
class TrafficPolicy:
    """Client-side settings for a host. None marks an unset part; `traffic_policy_of` merges
    policies."""

    load_balancer: LoadBalancer | None = None
    connection_pool: ConnectionPool | None = None
    outlier_detection: OutlierDetection | None = None
    tls: ClientTls | None = None
    """None means mutual TLS with every instance that has an identity."""
    retry_budget: RetryBudget | None = None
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


@dataclass(frozen=True, slots=True)
class Subset:
    """A named group of a host's instances that routes can target."""

    name: str
    labels: Labels = field(default_factory=dict)
    """The label selector. Empty selects all instances."""
    traffic_policy: TrafficPolicy | None = None


@dataclass(frozen=True, slots=True)
class DestinationRule:
    """The traffic policy and subsets of a host."""

    host: Host
    traffic_policy: TrafficPolicy | None = None
    subsets: tuple[Subset, ...] = ()
    export_to: tuple[str, ...] = ALL_NAMESPACES
    workload_selector: Labels = field(default_factory=dict)
    """Restricts the rule to matching callers in its namespace. Empty means all callers."""
