"""Model of VirtualService, which routes requests and connections."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.extensions.mesh.common_types import (
    ALL_NAMESPACES,
    ONE_MILLION,
    Labels,
    Match,
    StringMatch,
)
from kvstore.extensions.mesh.gateway import NO_ANNOTATIONS, GatewayAnnotations
from kvstore.extensions.mesh.names import MESH, DocumentName, Host


class Destination(NamedTuple):
    """An upstream host, optionally narrowed to a subset."""

    host: Host
    subset: str = ""
    """A subset defined by the host's DestinationRule. Empty means all instances."""
    port: int = 0
    """The service port. 0 means its only port, or the one that the caller used."""


@dataclass(frozen=True, slots=True)
class HeaderChanges:
    """Operations on request or response headers, applied in field order.

    Values are Envoy format strings: `%%` is a percent sign, and `%REQ(x-user)%` is the value of
    another header.
    """

    set: Mapping[str, str] = field(default_factory=dict)
    """Headers to overwrite."""
    add: Mapping[str, str] = field(default_factory=dict)
    """Headers to append."""
    remove: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Headers:
    """Request and response header operations."""

    request: HeaderChanges = HeaderChanges()
    response: HeaderChanges = HeaderChanges()
    host: str = ""
    """The rewritten `Host`, specified as `host` or `:authority` among the headers to set."""


@dataclass(frozen=True, slots=True)
class Target:
    """A weighted destination of a route."""

    destination: Destination
    weight: int = 0
    """The relative weight. See `weighted_targets`."""
    headers: Headers = Headers()
    """Operations for this destination only, applied after those of the route."""


def weighted_targets(route: tuple[Target, ...]) -> tuple[tuple[Target, int], ...]:
    """Returns the targets that receive traffic, with their weights. A single target receives all of
    it."""
    if len(route) == 1:
        return ((route[0], 1),)
    return tuple((target, target.weight) for target in route if target.weight)


_ALL_PATHS: Final = (StringMatch(Match.PREFIX, "/"), StringMatch(Match.PREFIX, ""))


@dataclass(frozen=True, slots=True)
class HttpMatch:
    """Conditions that a request must all match."""

    name: str = ""
    uri: StringMatch | None = None
    """The path without the query. Prefixes are string prefixes: `/api` also matches `/apix`."""
    ignore_uri_case: bool = False
    """Applies to exact and prefix matches."""
    headers: Mapping[str, StringMatch] = field(default_factory=dict)
    """Keyed by lowercase name, including `:path`, `:method`, `:authority` and `:scheme`."""
    without_headers: Mapping[str, StringMatch] = field(default_factory=dict)
    """Negated header matches. A request without the header matches."""
    method: StringMatch | None = None
    authority: StringMatch | None = None
    scheme: StringMatch | None = None
    query_params: Mapping[str, StringMatch] = field(default_factory=dict)
    claims: Mapping[tuple[str, ...], StringMatch] = field(default_factory=dict)
    """Claims of a JWT verified by a RequestAuthentication, keyed by path, such as `("realm",
    "roles")`. Applies only at gateways."""
    without_claims: Mapping[tuple[str, ...], StringMatch] = field(default_factory=dict)
    port: int = 0
    """The port that the caller used, or 0 for any."""
    source_labels: Labels = field(default_factory=dict)
    """The caller's labels."""
    source_namespace: str = ""
    """The caller's namespace, or empty for any."""
    gateways: tuple[DocumentName, ...] = ()
    """Overrides the gateways of the VirtualService."""
    stat_prefix: str = ""

    @property
    def paths(self) -> list[StringMatch]:
        """The patterns that only some paths match."""
        patterns = (self.uri, self.headers.get(":path"), self.without_headers.get(":path"))
        return [each for each in patterns if each and each not in _ALL_PATHS]

    @property
    def is_catch_all(self) -> bool:
        """Whether this matches every request from every caller."""
        if self.uri is not None and self.uri not in _ALL_PATHS:
            return False
        names = HttpMatch(self.name, self.uri, self.ignore_uri_case, stat_prefix=self.stat_prefix)
        return self == names


class RedirectPort(StrEnum):
    """The source of a redirect's port when none is specified."""

    FROM_PROTOCOL_DEFAULT = "FROM_PROTOCOL_DEFAULT"
    FROM_REQUEST_PORT = "FROM_REQUEST_PORT"


@dataclass(frozen=True, slots=True)
class Redirect:
    """An HTTP redirect. The query string is preserved."""

    uri: str = ""
    """Replaces the whole path."""
    prefix_rewrite: str = ""
    """Replaces the matched prefix."""
    authority: str = ""
    scheme: str = ""
    port: int = 0
    derive_port: RedirectPort | None = None
    redirect_code: int = 301
    """301, 302, 303, 307 or 308."""
    replaces_port: bool = False
    """Whether the port replaces the one in the request, even if it is the scheme's default port."""


@dataclass(frozen=True, slots=True)
class DirectResponse:
    """A fixed response sent by the proxy."""

    status: int
    body: bytes = b""


class RegexRewrite(NamedTuple):
    """A regular expression substitution on the path."""

    match: str
    rewrite: str
    r"""The substitution, in which `\1` is the first capture group."""


@dataclass(frozen=True, slots=True)
class Rewrite:
    """A rewrite of the path or authority."""

    uri: str = ""
    """Replaces the matched prefix, or the whole path after an exact or regular expression match."""
    authority: str = ""
    uri_regex_rewrite: RegexRewrite | None = None


DEFAULT_RETRY_ON: Final = (
    "connect-failure",
    "refused-stream",
    "unavailable",
    "cancelled",
    "retriable-status-codes",
)


@dataclass(frozen=True, slots=True)
class Retries:
    """A retry policy."""

    attempts: int = 2
    """The number of retries after the first attempt. 0 disables retries."""
    per_try_timeout_ms: int = 0
    """0 means that only the route timeout applies."""
    retry_on: tuple[str, ...] = DEFAULT_RETRY_ON
    """Envoy retry conditions, including those for gRPC."""
    retry_codes: tuple[int, ...] = ()
    """HTTP status codes to retry. If there are any, `retry_on` contains
    `retriable-status-codes`."""
    backoff_ms: int = 0
    """The backoff before the first retry. 0 means Envoy's default of 25 ms."""
    retry_remote_localities: bool = False
    retry_ignore_previous_hosts: bool | None = None
    """Whether retries avoid instances that already failed. None means true unless consistent
    hashing is used."""


DEFAULT_RETRIES: Final = Retries()
"""The retry policy of a route that specifies none."""


@dataclass(frozen=True, slots=True)
class Delay:
    """An injected delay."""

    fixed_delay_ms: int
    per_million: int = 0
    """Affected requests per million."""


@dataclass(frozen=True, slots=True)
class Abort:
    """An injected failure. Exactly one of the two statuses is set."""

    http_status: int = 0
    grpc_status: int = 0
    """The numeric code; for example, 14 is UNAVAILABLE."""
    per_million: int = 0
    """Affected requests per million."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Fault injection. It runs before timeouts and retries, which do not apply to it."""

    delay: Delay | None = None
    abort: Abort | None = None


@dataclass(frozen=True, slots=True)
class Mirror:
    """A destination that receives copies of requests. Its responses are ignored."""

    destination: Destination
    per_million: int = ONE_MILLION
    """Mirrored requests per million. Never 0."""


@dataclass(frozen=True, slots=True)
class CorsPolicy:
    """A CORS policy. Headers for unset fields are not sent."""

    allow_origins: tuple[StringMatch, ...] = ()
    allow_methods: tuple[str, ...] = ()
    allow_headers: tuple[str, ...] = ()
    expose_headers: tuple[str, ...] = ()
    max_age_ms: int | None = None
    """Always whole seconds."""
    allow_credentials: bool | None = None
    forward_unmatched_preflights: bool = True
    """Whether preflight requests from other origins are forwarded. Otherwise the proxy responds to
    them."""


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """An HTTP route. Exactly one of `route`, `redirect`, `direct_response` and `delegate` is
    set."""

    name: str = ""
    match: tuple[HttpMatch, ...] = ()
    """Alternative matches. Empty matches every request."""
    route: tuple[Target, ...] = ()
    redirect: Redirect | None = None
    direct_response: DirectResponse | None = None
    delegate: DocumentName | None = None
    """A VirtualService without hosts that supplies the routes."""
    rewrite: Rewrite | None = None
    timeout_ms: int = 0
    """The limit for the whole request and response, including retries. 0 means no limit."""
    retries: Retries = DEFAULT_RETRIES
    fault: Fault | None = None
    mirrors: tuple[Mirror, ...] = ()
    cors_policy: CorsPolicy | None = None
    headers: Headers = Headers()
    notes: GatewayAnnotations | None = None
    """If set, overrides the annotations of the VirtualService."""
    invalid_backend_status: int = 0
    """The HTTP status returned for the traffic share of a nonexistent target. With 0, as in Istio
    routes, such a target is treated as a service without instances."""

    @property
    def is_catch_all(self) -> bool:
        """Whether this matches every request, making later routes unreachable."""
        return not self.match or any(match.is_catch_all for match in self.match)


@dataclass(frozen=True, slots=True)
class StreamMatch:
    """Conditions for a TLS or TCP connection."""

    sni_hosts: tuple[str, ...] = ()
    """SNI names, which may start with `*.`. Used only in `tls` routes."""
    port: int = 0
    source_labels: Labels = field(default_factory=dict)
    source_namespace: str = ""
    gateways: tuple[DocumentName, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamRoute:
    """A TLS or TCP route."""

    match: tuple[StreamMatch, ...] = ()
    route: tuple[Target, ...] = ()
    """The targets, which have no header operations."""


@dataclass(frozen=True, slots=True)
class VirtualService:
    """Routes for a set of hosts, applied at mesh clients, at gateways, or at both."""

    hosts: tuple[Host, ...] = ()
    """Empty for a delegate, whose routes other VirtualServices include."""
    gateways: tuple[DocumentName, ...] = (MESH,)
    """The gateways at which it applies. `MESH` means all mesh clients."""
    http: tuple[HttpRoute, ...] = ()
    """The first matching route wins. Unmatched requests get a 404."""
    tls: tuple[StreamRoute, ...] = ()
    """Routes for TLS connections that the proxy does not terminate."""
    tcp: tuple[StreamRoute, ...] = ()
    export_to: tuple[str, ...] = ALL_NAMESPACES
    """The client namespaces that see it. See `is_visible`."""
    notes: GatewayAnnotations = NO_ANNOTATIONS

    def all_gateways(self) -> set[DocumentName]:
        """Returns the gateways named at the top level or in any match."""
        names = set(self.gateways)
        for requests in self.http:
            names.update(name for match in requests.match for name in match.gateways)
        for streams in (*self.tls, *self.tcp):
            names.update(name for match in streams.match for name in match.gateways)
        return names
