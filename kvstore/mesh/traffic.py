"""A DestinationRule as a value: it says how callers treat the instances of a host."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from kvstore.mesh.credentials import Credential, CredentialUse
from kvstore.mesh.names import Host
from kvstore.mesh.shapes import EVERYBODY, Labels

__all__ = (
    "Balance",
    "ClientTls",
    "ClientTlsMode",
    "ConnectionPool",
    "ConsistentHash",
    "DestinationRule",
    "Distribution",
    "Failover",
    "HashCookie",
    "Http2KeepAlive",
    "HttpPool",
    "KeepAlive",
    "LoadBalancer",
    "LocalityBalance",
    "OutlierDetection",
    "RetryBudget",
    "Subset",
    "TcpPool",
    "TrafficPolicy",
    "Upgrade",
    "Warmup",
)


class KeepAlive(NamedTuple):
    """Probes on quiet TCP connections. 0 leaves a value to the operating system."""

    probes: int = 0
    time_ms: int = 0
    interval_ms: int = 0


@dataclass(frozen=True, slots=True)
class TcpPool:
    """Limits for the connections of one caller to the host."""

    max_connections: int = 0
    """0 means no limit."""
    connect_timeout_ms: int = 10_000
    tcp_keepalive: KeepAlive | None = None
    max_connection_duration_ms: int = 0
    """0 means no limit."""
    idle_timeout_ms: int | None = None
    """0 means that quiet connections stay open, None that they are closed after an hour."""


class Upgrade(StrEnum):
    """Whether HTTP/1.1 requests are sent on as HTTP/2."""

    DEFAULT = "DEFAULT"
    """They are if the port speaks it."""
    DO_NOT_UPGRADE = "DO_NOT_UPGRADE"
    UPGRADE = "UPGRADE"


class Http2KeepAlive(NamedTuple):
    """Pings on HTTP/2 connections."""

    interval_ms: int
    timeout_ms: int


@dataclass(frozen=True, slots=True)
class HttpPool:
    """Limits for the requests of one caller to the host. They count for HTTP/1 and HTTP/2; 0 means
    no limit."""

    http1_max_pending_requests: int = 0
    """Requests that wait for a connection."""
    http2_max_requests: int = 0
    """Requests under way."""
    max_requests_per_connection: int = 0
    """With 1, each request gets a connection of its own."""
    max_retries: int = 0
    """Retries under way."""
    idle_timeout_ms: int = 0
    """0 means that of `TcpPool`."""
    h2_upgrade_policy: Upgrade = Upgrade.DEFAULT
    use_client_protocol: bool = False
    """Whether requests keep the caller's version of HTTP. Then nothing is upgraded."""
    max_concurrent_streams: int = 0
    """The limit for one HTTP/2 connection."""
    http2_keep_alive: Http2KeepAlive | None = None


@dataclass(frozen=True, slots=True)
class ConnectionPool:
    """Limits what a single caller may ask of the host. Whatever exceeds them is refused at once
    (503)."""

    tcp: TcpPool = TcpPool()
    http: HttpPool = HttpPool()


@dataclass(frozen=True, slots=True)
class OutlierDetection:
    """Says when a caller leaves out an instance that fails. Each caller counts for itself."""

    consecutive5xx_errors: int = 5
    """Errors in a row, including refused connections; 0 means that they do not count."""
    consecutive_gateway_errors: int = 0
    """502, 503 and 504 in a row; 0 means that they do not count."""
    interval_ms: int = 10_000
    """The time between two checks which instances may come back."""
    base_ejection_time_ms: int = 30_000
    """This time is multiplied by how often the instance was left out."""
    max_ejection_percent: int = 10
    """The share of instances that may be left out. One may always be."""
    min_health_percent: int = 0
    """With a smaller share of instances left, requests go to all, including failing ones; 0 means
    never."""
    split_external_local_origin_errors: bool = False
    """Whether connections that fail are counted apart from answers."""
    consecutive_local_origin_failures: int = 5
    """This only applies if they are counted apart."""
    outlier_detection_http_error_codes: tuple[int, ...] = ()
    """The statuses that count as errors. Without any, these are 500 to 599."""


class Balance(StrEnum):
    """Says which instance gets the next request."""

    LEAST_REQUEST = "LEAST_REQUEST"
    """Of two random instances, the one with fewer requests."""
    ROUND_ROBIN = "ROUND_ROBIN"
    RANDOM = "RANDOM"


class HashCookie(NamedTuple):
    """A cookie that leads the same client to the same instance."""

    name: str
    ttl_ms: int | None = None
    """If it is given, a client without the cookie gets one; 0 means until its browser is closed."""
    path: str = ""
    attributes: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class ConsistentHash:
    """Leads the same key to the same instance. One of the first four fields is given.

    It belongs to the cluster and to every route that leads there.
    """

    http_header_name: str = ""
    http_cookie: HashCookie | None = None
    use_source_ip: bool = False
    http_query_parameter_name: str = ""
    minimum_ring_size: int = 1_024
    maglev_table_size: int = 0
    """If it is given, a Maglev table of this size (a prime number) replaces the ring."""


class Distribution(NamedTuple):
    """Splits the requests of callers in one place among other places. Places without a share get
    nothing."""

    origin: str
    """`region/zone/subzone`, possibly with `*` at the end."""
    to: Mapping[str, int]
    """The percentage for each place. Together they make 100."""


class Failover(NamedTuple):
    """Says which region callers use when their own has no healthy instance."""

    origin: str
    to: str


@dataclass(frozen=True, slots=True)
class LocalityBalance:
    """Says whether near instances are preferred. At most one of the three lists is given.

    Without any list, the same zone comes first, then the same region, then all others.
    """

    enabled: bool = True
    distribute: tuple[Distribution, ...] = ()
    failover: tuple[Failover, ...] = ()
    failover_priority: tuple[str, ...] = ()
    """Labels, or `label=value`. An instance that shares more of them, counted from the first one,
    comes first."""


class Warmup(NamedTuple):
    """Gives a new instance its full share only after a while."""

    duration_ms: int
    minimum_percent: float = 10.0
    """Its share at the start."""
    aggression: float = 1.0
    """The curve by which the share grows: 1 means evenly, and more means fast at first."""


@dataclass(frozen=True, slots=True)
class LoadBalancer:
    """Says how an instance is chosen."""

    simple: Balance = Balance.LEAST_REQUEST
    """It does not count with a consistent hash."""
    consistent_hash: ConsistentHash | None = None
    locality_lb_setting: LocalityBalance | None = None
    """None means that near instances are preferred."""
    warmup: Warmup | None = None


class ClientTlsMode(StrEnum):
    """The ways in which callers can encrypt."""

    DISABLE = "DISABLE"
    SIMPLE = "SIMPLE"
    """Encrypts as with any web server."""
    MUTUAL = "MUTUAL"
    """Shows a certificate that the document names."""
    ISTIO_MUTUAL = "ISTIO_MUTUAL"
    """Shows the caller's identity in the mesh."""


@dataclass(frozen=True, slots=True)
class ClientTls:
    """Says how callers encrypt. It replaces the automatic mutual TLS for all instances."""

    mode: ClientTlsMode = ClientTlsMode.DISABLE
    client_certificate: str = ""
    """A path on the caller's machine, like the next three."""
    private_key: str = ""
    ca_certificates: str = ""
    """Empty means the authorities of the system."""
    ca_crl: str = ""
    credential_name: str = ""
    """A gateway's credential, which replaces the four paths. A caller that cannot have it must not
    connect, above all not without TLS."""
    ca_credential_name: str = ""
    """A name by which gateways find the authorities, in place of their path. Other callers must not
    connect."""
    subject_alt_names: tuple[str, ...] = ()
    """The certificate must have one of these names. Without any, it must name the requested host.
    """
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
    """Limits retries to a share of the requests under way."""

    percent: float = 20.0
    min_retry_concurrency: int = 3
    """So many retries are always allowed."""
    budget_interval_ms: int = 0
    """Earlier requests count for so long, besides those under way."""


@dataclass(frozen=True, slots=True)
class TrafficPolicy:
    """Says how a host is treated. A part that is None was not written; `traffic_policy_of` merges
    them."""

    load_balancer: LoadBalancer | None = None
    connection_pool: ConnectionPool | None = None
    outlier_detection: OutlierDetection | None = None
    tls: ClientTls | None = None
    """None means mutual TLS with every instance that has an identity."""
    retry_budget: RetryBudget | None = None
    port_level_settings: Mapping[int, TrafficPolicy] = field(default_factory=dict)
    """Policies for single ports of the service. On such a port, no other part of the policy counts.
    """

    @property
    def nearness(self) -> LocalityBalance:
        """Says whether near instances are preferred. That needs a word in a document, or outlier
        detection: a zone that gets all calls of its callers may have too few instances for them.
        """
        balancer = self.load_balancer or LoadBalancer()
        if balancer.locality_lb_setting:
            return balancer.locality_lb_setting
        # A key has to lead all callers to the same instance, wherever they are.
        return LocalityBalance(
            enabled=bool(self.outlier_detection) and not balancer.consistent_hash
        )


@dataclass(frozen=True, slots=True)
class Subset:
    """Some instances of the host, with a name that routes can use."""

    name: str
    labels: Labels = field(default_factory=dict)
    """The instances have all of these labels. Without any, the subset has all instances."""
    traffic_policy: TrafficPolicy | None = None


@dataclass(frozen=True, slots=True)
class DestinationRule:
    """Says how callers treat a host, and which subsets it has."""

    host: Host
    traffic_policy: TrafficPolicy | None = None
    subsets: tuple[Subset, ...] = ()
    export_to: tuple[str, ...] = EVERYBODY
    workload_selector: Labels = field(default_factory=dict)
    """The rule applies to callers in the document's namespace with these labels. Without any, it
    applies to all callers."""
