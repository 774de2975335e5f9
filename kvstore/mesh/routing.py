"""A VirtualService as a value: it says where callers' requests and connections go."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.mesh.gateway import NO_NOTES, EdgeNotes
from kvstore.mesh.names import MESH, DocumentName, Host
from kvstore.mesh.shapes import EVERY_MILLIONTH, EVERYBODY, Labels, Match, TextMatch

__all__ = (
    "DEFAULT_RETRIES",
    "DEFAULT_RETRY_ON",
    "Abort",
    "CorsPolicy",
    "Delay",
    "Destination",
    "DirectResponse",
    "Fault",
    "HeaderChanges",
    "Headers",
    "HttpMatch",
    "HttpRoute",
    "Mirror",
    "Redirect",
    "RedirectPort",
    "RegexRewrite",
    "Retries",
    "Rewrite",
    "StreamMatch",
    "StreamRoute",
    "Target",
    "VirtualService",
    "shares",
)


class Destination(NamedTuple):
    """A host, or some of its instances, to which requests go."""

    host: Host
    subset: str = ""
    """A subset that a DestinationRule defines for this host; empty means all instances."""
    port: int = 0
    """A port of the service; 0 means its only port, or the one that the caller used."""


@dataclass(frozen=True, slots=True)
class HeaderChanges:
    """Changes to the headers of requests or answers, in this order.

    The values are formats of Envoy: `%%` is a percent sign, and `%REQ(x-user)%` the value of
    another header.
    """

    set: Mapping[str, str] = field(default_factory=dict)
    """These replace headers that are there."""
    add: Mapping[str, str] = field(default_factory=dict)
    """These are added to headers that are there."""
    remove: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Headers:
    """Changes of headers."""

    request: HeaderChanges = HeaderChanges()
    response: HeaderChanges = HeaderChanges()
    host: str = ""
    """The `Host` that requests get. Documents write it as `host` or `:authority` among the headers
    to set."""


@dataclass(frozen=True, slots=True)
class Target:
    """One of the destinations of a route."""

    destination: Destination
    weight: int = 0
    """Its share, as `shares` explains."""
    headers: Headers = Headers()
    """Changes for this destination only. They follow the changes of the route."""


def shares(route: tuple[Target, ...]) -> tuple[tuple[Target, int], ...]:
    """Returns the targets that get any requests, with their weights. A single target gets all."""
    if len(route) == 1:
        return ((route[0], 1),)
    return tuple((target, target.weight) for target in route if target.weight)


_ALL_PATHS: Final = (TextMatch(Match.PREFIX, "/"), TextMatch(Match.PREFIX, ""))


@dataclass(frozen=True, slots=True)
class HttpMatch:
    """Conditions for a request. All of them must fit."""

    name: str = ""
    uri: TextMatch | None = None
    """The path without the query. A prefix is compared as text: `/api` also fits `/apix`."""
    ignore_uri_case: bool = False
    """This applies to exact texts and prefixes."""
    headers: Mapping[str, TextMatch] = field(default_factory=dict)
    """The keys are names in lower case, including `:path`, `:method`, `:authority` and `:scheme`.
    """
    without_headers: Mapping[str, TextMatch] = field(default_factory=dict)
    """Requests must not have these headers with these values. A request without the header fits."""
    method: TextMatch | None = None
    authority: TextMatch | None = None
    scheme: TextMatch | None = None
    query_params: Mapping[str, TextMatch] = field(default_factory=dict)
    claims: Mapping[tuple[str, ...], TextMatch] = field(default_factory=dict)
    """Claims of the token that a RequestAuthentication has checked. The keys are their paths, such
    as `("realm", "roles")`. They count at gateways only."""
    without_claims: Mapping[tuple[str, ...], TextMatch] = field(default_factory=dict)
    port: int = 0
    """The port that the caller used; 0 means any."""
    source_labels: Labels = field(default_factory=dict)
    """Labels of the caller."""
    source_namespace: str = ""
    """The namespace of the caller; empty means any."""
    gateways: tuple[DocumentName, ...] = ()
    """These replace the gateways of the VirtualService."""
    stat_prefix: str = ""

    @property
    def takes_all(self) -> bool:
        """Whether every request fits, whoever sends it."""
        if self.uri is not None and self.uri not in _ALL_PATHS:
            return False
        names = HttpMatch(self.name, self.uri, self.ignore_uri_case, stat_prefix=self.stat_prefix)
        return self == names


class RedirectPort(StrEnum):
    """Says which port a redirect uses if it has no number."""

    FROM_PROTOCOL_DEFAULT = "FROM_PROTOCOL_DEFAULT"
    FROM_REQUEST_PORT = "FROM_REQUEST_PORT"


@dataclass(frozen=True, slots=True)
class Redirect:
    """Sends the caller to another address. The query stays."""

    uri: str = ""
    """It replaces the whole path."""
    prefix_rewrite: str = ""
    """It replaces the prefix that matched."""
    authority: str = ""
    scheme: str = ""
    port: int = 0
    derive_port: RedirectPort | None = None
    redirect_code: int = 301
    """301, 302, 303, 307 or 308."""
    replaces_port: bool = False
    """Whether the port takes the place of the one that the caller has named, also if it is the
    usual one of the scheme."""


@dataclass(frozen=True, slots=True)
class DirectResponse:
    """An answer that needs no destination."""

    status: int
    body: bytes = b""


class RegexRewrite(NamedTuple):
    """Replaces the part of a path that matches."""

    match: str
    rewrite: str
    r"""`\1` stands for the first group."""


@dataclass(frozen=True, slots=True)
class Rewrite:
    """Changes to requests on their way."""

    uri: str = ""
    """It replaces the prefix that matched. If the path was matched exactly or by a regular
    expression, it replaces the whole path."""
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
    """Says when and how often a request is sent again."""

    attempts: int = 2
    """The number of retries after the first attempt; 0 means none."""
    per_try_timeout_ms: int = 0
    """If it is 0, only the timeout of the route counts."""
    retry_on: tuple[str, ...] = DEFAULT_RETRY_ON
    """Names of conditions in Envoy, including those for gRPC."""
    retry_codes: tuple[int, ...] = ()
    """HTTP statuses. If there are any, `retry_on` contains `retriable-status-codes`."""
    backoff_ms: int = 0
    """The pause before the first retry; 0 means Envoy's 25 ms."""
    retry_remote_localities: bool = False
    retry_ignore_previous_hosts: bool | None = None
    """Whether retries avoid the instances that have failed. None means that they do, unless a
    consistent hash chooses the instance."""


DEFAULT_RETRIES: Final = Retries()
"""The retries of a route that does not mention them."""


@dataclass(frozen=True, slots=True)
class Delay:
    """Requests wait before they are sent."""

    fixed_delay_ms: int
    per_million: int = 0
    """It applies to so many of a million requests."""


@dataclass(frozen=True, slots=True)
class Abort:
    """Lets requests fail without sending them. One of the two statuses is given."""

    http_status: int = 0
    grpc_status: int = 0
    """14 is UNAVAILABLE."""
    per_million: int = 0
    """It applies to so many of a million requests."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Trouble on purpose. It happens before timeouts and retries, which do not notice it."""

    delay: Delay | None = None
    abort: Abort | None = None


@dataclass(frozen=True, slots=True)
class Mirror:
    """Another destination that gets copies of requests. Nobody waits for its answers."""

    destination: Destination
    per_million: int = EVERY_MILLIONTH
    """It gets copies of so many of a million requests; never 0."""


@dataclass(frozen=True, slots=True)
class CorsPolicy:
    """Says which pages of other sites may read answers. A header that is not given here is not
    sent."""

    allow_origins: tuple[TextMatch, ...] = ()
    allow_methods: tuple[str, ...] = ()
    allow_headers: tuple[str, ...] = ()
    expose_headers: tuple[str, ...] = ()
    max_age_ms: int | None = None
    """Always whole seconds."""
    allow_credentials: bool | None = None
    forward_unmatched_preflights: bool = True
    """Whether preflights of other origins go to the destination. Otherwise the proxy answers them.
    """


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """Says what happens to requests that fit. Either `route`, `redirect`, `direct_response` or
    `delegate` is given."""

    name: str = ""
    match: tuple[HttpMatch, ...] = ()
    """One of these has to fit. Without any, every request fits."""
    route: tuple[Target, ...] = ()
    redirect: Redirect | None = None
    direct_response: DirectResponse | None = None
    delegate: DocumentName | None = None
    """A VirtualService without hosts, whose routes are used here."""
    rewrite: Rewrite | None = None
    timeout_ms: int = 0
    """The time from the request to the end of the answer, including retries; 0 means no limit."""
    retries: Retries = DEFAULT_RETRIES
    fault: Fault | None = None
    mirrors: tuple[Mirror, ...] = ()
    cors_policy: CorsPolicy | None = None
    headers: Headers = Headers()
    notes: EdgeNotes | None = None
    """If it is given, it replaces that of the VirtualService."""
    invalid_backend_status: int = 0
    """The HTTP status for the share of a target that does not exist. With 0, as in Istio's routes,
    such a target is treated as a service without instances."""

    @property
    def takes_all(self) -> bool:
        """Whether every request fits, so that no later route counts."""
        return not self.match or any(match.takes_all for match in self.match)


@dataclass(frozen=True, slots=True)
class StreamMatch:
    """Conditions for a connection, at ports where requests cannot be seen."""

    sni_hosts: tuple[str, ...] = ()
    """Names in the caller's TLS handshake, which may begin with `*.`. They are for `tls` routes
    only."""
    port: int = 0
    source_labels: Labels = field(default_factory=dict)
    source_namespace: str = ""
    gateways: tuple[DocumentName, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamRoute:
    """Says where connections go that fit."""

    match: tuple[StreamMatch, ...] = ()
    route: tuple[Target, ...] = ()
    """These targets change no headers."""


@dataclass(frozen=True, slots=True)
class VirtualService:
    """Routes for hosts. They count at callers, at gateways, or at both."""

    hosts: tuple[Host, ...] = ()
    """If there are none, other documents use its routes, as their `delegate`."""
    gateways: tuple[DocumentName, ...] = (MESH,)
    """The gateways at which it counts. `MESH` stands for all callers inside."""
    http: tuple[HttpRoute, ...] = ()
    """The first route that fits counts. A request that fits none gets a 404."""
    tls: tuple[StreamRoute, ...] = ()
    """Routes for connections that callers encrypt themselves."""
    tcp: tuple[StreamRoute, ...] = ()
    export_to: tuple[str, ...] = EVERYBODY
    """Namespaces of callers, as `is_visible` explains."""
    notes: EdgeNotes = NO_NOTES

    def all_gateways(self) -> set[DocumentName]:
        """Returns the gateways at which it counts as a whole, or for single matches."""
        found = set(self.gateways)
        for requests in self.http:
            found.update(name for match in requests.match for name in match.gateways)
        for streams in (*self.tls, *self.tcp):
            found.update(name for match in streams.match for name in match.gateways)
        return found
