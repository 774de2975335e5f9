"""VirtualService, which routes requests and connections."""

import base64
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from http import HTTPStatus
from typing import Annotated, Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.limits import BODY_BYTES_MAX
from kvstore.extensions.mesh.names import MESH, Host, ResourceName, covers, parse_host
from kvstore.extensions.mesh.resources.common_types import (
    ALL_NAMESPACES,
    ONE_MILLION,
    Labels,
    Match,
    StringMatch,
)
from kvstore.extensions.mesh.resources.gateway import NO_ANNOTATIONS, GatewayAnnotations
from kvstore.extensions.mesh.schema.expansion import check_expansion
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    fields_of,
)
from kvstore.extensions.mesh.schema.formats import check_format, check_regex, check_substitution
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    DURATION_OR_NONE,
    EXPORT_TO,
    FLAG,
    GATEWAY,
    HEADER,
    HOST,
    HOST_NAME,
    LABELS,
    MILLIONTHS,
    NAMESPACE,
    PATH_MATCH,
    PERCENTAGE,
    PORT,
    REGEX,
    TEXT,
    TEXT_MATCH,
    VALUE_MATCH,
    choice,
    header_name,
    label,
    number,
    suggestion,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS

BODY_BYTES_WARN: Final = 100 * 1024
TARGETS_MAX: Final = 100
"""The destinations of one route. A member builds them in one step, for each of its matches."""

# Envoy rejects all routes of a port, including other namespaces', if one exceeds these limits.
_HEADER_BYTES_MAX: Final = 16_384
_HEADERS_ADDED_MAX: Final = 250
"""Envoy allows 1,000 per route, to which a delegate and the gateway also contribute."""
_PARAMETER_NAME_BYTES_MAX: Final = 1_024
_WEIGHT_SUM_MAX: Final = 2**32 - 1

# ---- destinations -------------------------------------------------------------------------------

_PORT_SELECTOR: Final = Message(
    "PortSelector",
    "A service port.",
    lambda number: number,
    (Field("number", PORT, "", required=True),),
)


class Destination(NamedTuple):
    """An upstream host, optionally narrowed to a subset."""

    host: Annotated[Host, HOST, "a service (`payment`, `payment.shop`) or ServiceEntry host"]
    subset: Annotated[str, label("subset"), "a DestinationRule subset; default: all instances"] = ""
    port: Annotated[
        int, _PORT_SELECTOR, "default: the service's only port, or the one the caller used"
    ] = 0


def _check_destination(destination: Destination, _present: PresentFields) -> None:
    if destination.host.is_pattern:
        raise FieldError("host", "destination must be a single host, not a wildcard")


DESTINATION: Final = Message(
    "Destination", "A route's destination.", Destination, check=_check_destination
)

# ---- headers ------------------------------------------------------------------------------------


def _modified_header(name: str) -> str:
    if name.lower() in ("host", ":authority"):
        return "host"
    if name.startswith(":"):
        raise ValueError(f"pseudo-header {name:.60} cannot be modified; use rewrite")
    return header_name(name)


_VALUE: Final = Scalar("string", lambda node, _: check_format(node.text()))


@dataclass(frozen=True, slots=True)
class HeaderChanges:
    """Operations on request or response headers, applied in field order.

    Values are Envoy format strings: `%%` is a percent sign, and `%REQ(x-user)%` is the value of
    another header.
    """

    set: Annotated[
        Mapping[str, str], MapOf(_VALUE, _modified_header, "header"), "overwrite headers"
    ] = field(default_factory=dict)
    add: Annotated[
        Mapping[str, str], MapOf(_VALUE, _modified_header, "header"), "append headers"
    ] = field(default_factory=dict)
    remove: Annotated[tuple[str, ...], ListOf(HEADER), "remove headers"] = ()


def check_added_headers(changes: HeaderChanges, _present: PresentFields) -> None:
    """Raises `ValueError` if the headers to set or add exceed Envoy's limits."""
    added = [*changes.set.items(), *changes.add.items()]
    if len(added) > _HEADERS_ADDED_MAX:
        raise ValueError(f"too many headers: {len(added)} (maximum {_HEADERS_ADDED_MAX})")
    for name, value in added:
        if max(len(name), len(value.encode())) > _HEADER_BYTES_MAX:
            raise ValueError(f"header {name:.60} is too long (maximum {_HEADER_BYTES_MAX} bytes)")


def check_response_headers(changes: HeaderChanges) -> None:
    """Raises `ValueError` for changes that Envoy does not allow in a response."""
    if "host" in (*changes.set, *changes.add, *changes.remove):
        raise ValueError("the host header of a response cannot be modified")


def _check_changes(changes: HeaderChanges, present: PresentFields) -> None:
    check_added_headers(changes, present)
    if "host" in changes.remove:
        raise FieldError(
            "remove", "the host header cannot be removed; use rewrite.authority to change it"
        )


_CHANGES: Final = Message(
    "HeaderOperations",
    "Applied in this order. In values, `%%` is a percent sign and `%REQ(x-user)%` is another "
    "header's value.",
    HeaderChanges,
    check=_check_changes,
)
_NONE: Final = HeaderChanges()


@dataclass(frozen=True, slots=True)
class Headers:
    """Request and response header operations."""

    request: Annotated[HeaderChanges, _CHANGES, "request headers"] = HeaderChanges()
    response: Annotated[HeaderChanges, _CHANGES, "response headers"] = HeaderChanges()
    host: str = ""
    """The rewritten `Host`, specified as `host` or `:authority` among the headers to set."""


def _headers(request: HeaderChanges = _NONE, response: HeaderChanges = _NONE) -> Headers:
    """Builds `Headers`, moving `host` into its own attribute because it needs a host rewrite."""
    check_response_headers(response)
    plain = HeaderChanges(
        {name: value for name, value in request.set.items() if name != "host"},
        {name: value for name, value in request.add.items() if name != "host"},
        request.remove,
    )
    return Headers(plain, response, request.set.get("host") or request.add.get("host", ""))


HEADERS: Final = Message(
    "Headers",
    "Header operations. Setting the request's `host` equals `rewrite.authority`.",
    _headers,
    fields_of(Headers),
)

# ---- route destinations -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Target:
    """A weighted destination of a route."""

    destination: Annotated[Destination, DESTINATION, "upstream"]
    weight: Annotated[int, number(), "relative weight; a single destination gets all"] = 0
    """The relative weight. See `weighted_targets`."""
    headers: Annotated[Headers, HEADERS, "for this destination only"] = Headers()
    """Operations for this destination only, applied after those of the route."""


def weighted_targets(route: tuple[Target, ...]) -> tuple[tuple[Target, int], ...]:
    """Returns the targets that receive traffic, with their weights. A single target receives all of
    it."""
    if len(route) == 1:
        return ((route[0], 1),)
    return tuple((target, target.weight) for target in route if target.weight)


HTTP_TARGET: Final = Message("HTTPRouteDestination", "", Target)
STREAM_TARGET: Final = Message(
    "RouteDestination",
    "A weighted destination for connections.",
    Target,
    fields_of(Target, without="headers"),
)


def check_weights(route: tuple[Target, ...]) -> None:
    """Raises `FieldError` if no destination of a route would receive traffic, or if the weights
    are too large."""
    if (total := sum(target.weight for target in route)) > _WEIGHT_SUM_MAX:
        raise FieldError("route", f"the weights add up to {total} (maximum {_WEIGHT_SUM_MAX})")
    if len(route) > 1 and not any(target.weight for target in route):
        raise FieldError("route", "all weights are 0; at least one must be positive")


# ---- matches ------------------------------------------------------------------------------------

_ALL_PATHS: Final = (StringMatch(Match.PREFIX, "/"), StringMatch(Match.PREFIX, ""))
_CLAIM: Final = re.compile(r"@request\.auth\.claims(?:\.([^.]+(?:\.[^.]+)*)|((?:\[[^\[\]]+\])+))")


def _split_claims(
    matchers: Mapping[str, StringMatch],
) -> tuple[dict[str, StringMatch], dict[tuple[str, ...], StringMatch]]:
    headers, claims = {}, {}
    for name, match in matchers.items():
        if not name.startswith("@"):
            headers[name] = match
        elif found := _CLAIM.fullmatch(name):
            path = found[1].split(".") if found[1] else found[2][1:-1].split("][")
            claims[tuple(path)] = match
        else:
            raise FieldError("headers", f"{name:.60}: expected @request.auth.claims[name]")
    return headers, claims


def parameter_name(name: str) -> str:
    """Validates and returns the name of a query parameter. Raises `ValueError`."""
    if not 0 < len(name.encode()) <= _PARAMETER_NAME_BYTES_MAX:
        raise ValueError(f"parameter name must have 1 to {_PARAMETER_NAME_BYTES_MAX} bytes")
    return name


def _matched_header(name: str) -> str:
    if name.startswith("@") or name.lower() in (":path", ":method", ":authority", ":scheme"):
        return name if name.startswith("@") else name.lower()
    return header_name(name)


@dataclass(frozen=True, slots=True)
class HttpMatch:
    """Conditions that a request must all match."""

    name: Annotated[str, TEXT, "part of the route name in metrics and logs"] = ""
    uri: Annotated[
        StringMatch | None, PATH_MATCH, "the path; prefix `/api` also matches `/apix`"
    ] = None
    ignore_uri_case: Annotated[bool, FLAG, "makes `exact` and `prefix` ignore case"] = False
    headers: Annotated[
        Mapping[str, StringMatch],
        MapOf(VALUE_MATCH, _matched_header, "header"),
        "also `:path`, `:method`, `:authority`, `:scheme`; at gateways, "
        "`@request.auth.claims[name]` matches a verified JWT claim",
    ] = field(default_factory=dict)
    """Keyed by lowercase name, including `:path`, `:method`, `:authority` and `:scheme`."""
    without_headers: Annotated[
        Mapping[str, StringMatch],
        MapOf(VALUE_MATCH, _matched_header, "header"),
        "headers that must be absent or must not match",
    ] = field(default_factory=dict)
    method: Annotated[StringMatch | None, TEXT_MATCH, "such as `GET`"] = None
    authority: Annotated[StringMatch | None, TEXT_MATCH, "the `Host`"] = None
    scheme: Annotated[StringMatch | None, TEXT_MATCH, "`http` or `https`"] = None
    query_params: Annotated[
        Mapping[str, StringMatch],
        MapOf(VALUE_MATCH, parameter_name, "parameter"),
        '`exact: ""` matches `?name` and `?name=`',
    ] = field(default_factory=dict)
    claims: Mapping[tuple[str, ...], StringMatch] = field(default_factory=dict)
    """Claims of a JWT verified by a RequestAuthentication, keyed by path, such as `("realm",
    "roles")`. Applies only at gateways."""
    without_claims: Mapping[tuple[str, ...], StringMatch] = field(default_factory=dict)
    port: Annotated[int, PORT, "port that the caller used"] = 0
    source_labels: Annotated[Labels, LABELS, "caller's labels; ignored if `gateways` is set"] = (
        field(default_factory=dict)
    )
    source_namespace: Annotated[str, NAMESPACE, "caller's namespace"] = ""
    gateways: Annotated[
        tuple[ResourceName, ...], ListOf(GATEWAY), "overrides the top-level list"
    ] = ()
    stat_prefix: Annotated[str, TEXT, "prefix for per-route statistics"] = ""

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


def _http_match(
    headers: Mapping[str, StringMatch] | None = None,
    without_headers: Mapping[str, StringMatch] | None = None,
    **values: Any,
) -> HttpMatch:
    plain, claims = _split_claims(headers or {})
    without, without_claims = _split_claims(without_headers or {})
    return HttpMatch(
        headers=plain,
        claims=claims,
        without_headers=without,
        without_claims=without_claims,
        **_drop_source_at_gateways(values),
    )


def _drop_source_at_gateways(values: dict[str, Any]) -> dict[str, Any]:
    """Drops the source conditions from a match that lists gateways, where they do not apply."""
    if not values.get("gateways"):
        return values
    return {name: each for name, each in values.items() if not name.startswith("source_")}


def _check_http_match(match: HttpMatch, present: PresentFields) -> None:
    method = match.method
    if method and method.how is not Match.REGEX and method.text != method.text.upper():
        present.warn(
            "method", f"method {method.text:.60} never matches; use {method.text.upper():.60}"
        )


HTTP_MATCH: Final = Message(
    "HTTPMatchRequest",
    "Within one entry, all conditions must hold.",
    _http_match,
    fields_of(HttpMatch),
    check=_check_http_match,
)


@dataclass(frozen=True, slots=True)
class StreamMatch:
    """Conditions for a TLS or TCP connection."""

    sni_hosts: Annotated[
        tuple[str, ...],
        Field(
            "sniHosts",
            ListOf(HOST_NAME, min_items=1),
            "SNI names; `*.example.com` matches subdomains",
            required=True,
        ),
    ] = ()
    port: Annotated[int, PORT, "port that the caller used"] = 0
    source_labels: Annotated[Labels, LABELS, "caller's labels; ignored if `gateways` is set"] = (
        field(default_factory=dict)
    )
    source_namespace: Annotated[str, NAMESPACE, "caller's namespace"] = ""
    gateways: Annotated[
        tuple[ResourceName, ...], ListOf(GATEWAY), "overrides the top-level list"
    ] = ()


def _stream_match(**values: Any) -> StreamMatch:
    return StreamMatch(**_drop_source_at_gateways(values))


_DESTINATION_SUBNETS: Final = Field(
    "destinationSubnets", ListOf(TEXT), "", unsupported=FIELDS["destinationSubnets"]
)
TLS_MATCH: Final = Message(
    "TLSMatchAttributes", "", _stream_match, (*fields_of(StreamMatch), _DESTINATION_SUBNETS)
)
TCP_MATCH: Final = Message(
    "L4MatchAttributes",
    "",
    _stream_match,
    (
        *fields_of(StreamMatch, without="sniHosts"),
        _DESTINATION_SUBNETS,
        Field("sourceSubnet", TEXT, "", unsupported=FIELDS["sourceSubnet"]),
    ),
)
_REDIRECTS: Final = (301, 302, 303, 307, 308)


def _redirect_code(node: SourceNode, _reader: Reader) -> int:
    code = node.number()
    if code not in _REDIRECTS:
        raise node.error(
            f"{code} is not a redirect status; valid values: {', '.join(map(str, _REDIRECTS))}"
        )
    return code


REDIRECT_STATUS: Final = Scalar("301, 302, 303, 307, 308", _redirect_code, SourceNode.number)


class RedirectPort(StrEnum):
    """The source of a redirect's port when none is specified."""

    FROM_PROTOCOL_DEFAULT = "FROM_PROTOCOL_DEFAULT"
    FROM_REQUEST_PORT = "FROM_REQUEST_PORT"


@dataclass(frozen=True, slots=True)
class Redirect:
    """An HTTP redirect. The query string is preserved."""

    uri: Annotated[str, TEXT, "replaces the path"] = ""
    prefix_rewrite: Annotated[str, TEXT, "replaces the matched prefix"] = ""
    authority: Annotated[str, TEXT, "host and optional port"] = ""
    scheme: Annotated[str, choice({"http": "http", "https": "https"}), "new scheme"] = ""
    port: Annotated[int, PORT, "new port"] = 0
    derive_port: Annotated[
        RedirectPort | None, choice(RedirectPort), "the scheme's or the request's port"
    ] = None
    redirect_code: Annotated[int, REDIRECT_STATUS, "default 301"] = 301
    replaces_port: bool = False
    """Whether the port replaces the one in the request, even if it is the scheme's default port."""


def _check_redirect(redirect: Redirect, present: PresentFields) -> None:
    if redirect.port and redirect.derive_port:
        raise FieldError("derivePort", "port and derivePort are mutually exclusive; set only one")


REDIRECT: Final = Message(
    "HTTPRedirect",
    "Preserves the query.",
    Redirect,
    some_of=(("uri", "prefixRewrite", "authority", "scheme", "port", "derivePort"),),
    exclusive=(("uri", "prefixRewrite"),),
    check=_check_redirect,
)


def _bytes(node: SourceNode, _reader: Reader) -> bytes:
    try:
        return base64.b64decode(node.text(), validate=True)
    except ValueError:
        raise node.error("invalid base64; use string for plain text") from None


def _check_body(body: bytes, present: PresentFields) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"body is too large: {len(body)} bytes (maximum {BODY_BYTES_MAX})")
    if len(body) > BODY_BYTES_WARN:
        present.warn("", f"large body: every proxy holds these {len(body)} bytes in memory")


_BODY: Final = Message(
    "HTTPBody",
    "",
    lambda string="", encoded=b"": encoded or string.encode(),
    (
        Field("string", Scalar("string", lambda node, _: node.text()), ""),
        Field("bytes", Scalar("base64", _bytes), "", attribute="encoded"),
    ),
    one_of=(("string", "bytes"),),
    check=_check_body,
)


@dataclass(frozen=True, slots=True)
class DirectResponse:
    """A fixed response sent by the proxy."""

    status: Annotated[int, number(200, 599), "HTTP status"]
    body: Annotated[bytes, _BODY, "response body"] = b""


DIRECT_RESPONSE: Final = Message("HTTPDirectResponse", "", DirectResponse)


class RegexRewrite(NamedTuple):
    """A regular expression substitution on the path."""

    match: Annotated[str, REGEX, ""]
    rewrite: Annotated[str, TEXT, "`\\1` is the first group"]


def _check_regex_rewrite(found: RegexRewrite, _present: PresentFields) -> None:
    try:
        check_substitution(found.rewrite, check_regex(found.match))
    except ValueError as error:
        raise FieldError("rewrite", str(error)) from None


_REGEX_REWRITE: Final = Message("RegexRewrite", "", RegexRewrite, check=_check_regex_rewrite)


@dataclass(frozen=True, slots=True)
class Rewrite:
    """A rewrite of the path or authority."""

    uri: Annotated[str, TEXT, "replaces the matched prefix, or the whole path"] = ""
    """Replaces the matched prefix, or the whole path after an exact or regular expression match."""
    authority: Annotated[str, TEXT, "the `Host`"] = ""
    uri_regex_rewrite: Annotated[RegexRewrite | None, _REGEX_REWRITE, "regex substitution"] = None


REWRITE: Final = Message(
    "HTTPRewrite",
    "",
    Rewrite,
    some_of=(("uri", "authority", "uriRegexRewrite"),),
    exclusive=(("uri", "uriRegexRewrite"),),
)

# ---- retries ------------------------------------------------------------------------------------

DEFAULT_RETRY_ON: Final = (
    "connect-failure",
    "refused-stream",
    "unavailable",
    "cancelled",
    "retriable-status-codes",
)

_CONDITIONS: Final = {
    name: name
    for name in (
        *("5xx", "gateway-error", "reset", "reset-before-request", "connect-failure"),
        *("retriable-4xx", "refused-stream", "retriable-status-codes", "retriable-headers"),
        *("envoy-ratelimited", "http3-post-connect-failure"),
        *("cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable"),
    )
}
_STATUSES: Final = frozenset(str(int(status)) for status in HTTPStatus)


def _retry_on(node: SourceNode, _reader: Reader) -> tuple[tuple[str, ...], tuple[int, ...]]:
    """Parses a comma-separated list of retry conditions and HTTP statuses."""
    names: list[str] = []
    codes: list[int] = []
    for each in node.text().split(","):
        word = each.strip()
        if word in _STATUSES:
            codes.append(int(word))
        elif word in _CONDITIONS:
            names.append(word)
        elif word.isdigit():
            raise node.error(f"unknown HTTP status {word:.20}")
        else:
            raise node.error(f"unknown retry condition {word!r:.40}{suggestion(word, _CONDITIONS)}")
    if codes and "retriable-status-codes" not in names:
        names.append("retriable-status-codes")
    return tuple(names), tuple(codes)


@dataclass(frozen=True, slots=True)
class Retries:
    """A retry policy."""

    attempts: Annotated[int, number(), "number of retries; 0 disables"] = 2
    per_try_timeout_ms: Annotated[int, DURATION, "timeout for each attempt"] = 0
    """0 means that only the route timeout applies."""
    retry_on: Annotated[
        tuple[str, ...],
        Scalar("comma-separated list", _retry_on),
        f"HTTP statuses and {', '.join(f'`{name}`' for name in _CONDITIONS)}",
    ] = DEFAULT_RETRY_ON
    """Envoy retry conditions, including those for gRPC."""
    retry_codes: tuple[int, ...] = ()
    """HTTP status codes to retry. If there are any, `retry_on` contains
    `retriable-status-codes`."""
    backoff_ms: Annotated[int, DURATION, "initial backoff, which grows; default 25ms"] = 0
    retry_remote_localities: Annotated[bool, FLAG, "retry in other localities"] = False
    retry_ignore_previous_hosts: Annotated[
        bool | None, FLAG, "avoid failed instances; default `true`"
    ] = None
    """Whether retries avoid instances that already failed. None means true unless consistent
    hashing is used."""


DEFAULT_RETRIES: Final = Retries()
"""The retry policy of a route that specifies none."""


def _retries(
    attempts: int = 0,
    retry_on: tuple[tuple[str, ...], tuple[int, ...]] = (DEFAULT_RETRY_ON, ()),
    per_try_timeout_ms: int = 0,
    backoff_ms: int = 0,
    retry_remote_localities: bool = False,
    retry_ignore_previous_hosts: bool | None = None,
) -> Retries:
    return Retries(
        attempts,
        per_try_timeout_ms,
        *retry_on,
        backoff_ms,
        retry_remote_localities,
        retry_ignore_previous_hosts,
    )


def _check_retries(retries: Retries, present: PresentFields) -> None:
    if retries.attempts:
        return
    for name in ("perTryTimeout", "retryOn", "retryRemoteLocalities"):
        if name in present:
            reason = "attempts is 0" if "attempts" in present else "attempts defaults to 0"
            raise FieldError(name, f"{reason}, which disables retries; set attempts")
    if "attempts" not in present:
        present.warn("", "attempts defaults to 0, which disables retries")


RETRIES: Final = Message(
    "HTTPRetry",
    "Default: up to two retries if the request did not reach the application.",
    _retries,
    fields_of(Retries),
    check=_check_retries,
)

# ---- faults -------------------------------------------------------------------------------------

_GRPC: Final = {
    name: number
    for number, name in enumerate(
        (
            *("CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND"),
            *("ALREADY_EXISTS", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION"),
            *("ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"),
            "UNAUTHENTICATED",
        ),
        1,
    )
}


@dataclass(frozen=True, slots=True)
class Delay:
    """An injected delay."""

    fixed_delay_ms: Annotated[int, DURATION, "length of the delay"]
    per_million: Annotated[
        int,
        Field("percentage", PERCENTAGE, "share of requests; default **0**"),
        Field("percent", MILLIONTHS, "the same", replaced_by="percentage: {value: …}"),
    ] = 0
    """Affected requests per million."""


@dataclass(frozen=True, slots=True)
class Abort:
    """An injected failure. Exactly one of the two statuses is set."""

    http_status: Annotated[int, number(200, 599), "HTTP status"] = 0
    grpc_status: Annotated[int, choice(_GRPC), "gRPC status"] = 0
    """The numeric code; for example, 14 is UNAVAILABLE."""
    per_million: Annotated[
        int, Field("percentage", PERCENTAGE, "share of requests; default **0**")
    ] = 0
    """Affected requests per million."""


def _abort(http_status: int = 0, grpc_status: int = 0, per_million: int = 0) -> Abort | None:
    return Abort(http_status, grpc_status, per_million) if http_status or grpc_status else None


def _check_percentage(fault: Delay | Abort, present: PresentFields) -> None:
    if not fault.per_million:
        present.warn(
            "percentage",
            "the percentage is 0, so the fault is never injected; set percentage: {value: 100} to "
            "always inject it",
        )


def _check_abort(abort: Abort | None, present: PresentFields) -> None:
    if abort is None:
        present.warn("", "abort has no effect without httpStatus or grpcStatus")
    else:
        _check_percentage(abort, present)


_DELAY: Final = Message(
    "Delay",
    "",
    Delay,
    (
        *fields_of(Delay),
        Field("exponentialDelay", TEXT, "", unsupported=FIELDS["exponentialDelay"]),
    ),
    exclusive=(("percentage", "percent"),),
    check=_check_percentage,
)
_ABORT: Final = Message(
    "Abort",
    "",
    _abort,
    (*fields_of(Abort), Field("http2Error", TEXT, "", unsupported=FIELDS["http2Error"])),
    exclusive=(("httpStatus", "grpcStatus"),),
    check=_check_abort,
)


@dataclass(frozen=True, slots=True)
class Fault:
    """Fault injection. It runs before timeouts and retries, which do not apply to it."""

    delay: Annotated[Delay | None, _DELAY, "delay requests"] = None
    abort: Annotated[Abort | None, _ABORT, "fail requests"] = None


FAULT: Final = Message(
    "HTTPFaultInjection",
    "Runs before forwarding, so timeouts and retries do not apply to it.",
    Fault,
    some_of=(("delay", "abort"),),
)

# ---- CORS ---------------------------------------------------------------------------------------

_METHODS: Final = {
    name: name
    for name in "GET HEAD POST PUT PATCH DELETE CONNECT OPTIONS TRACE *".split()  # noqa: SIM905
}


@dataclass(frozen=True, slots=True)
class CorsPolicy:
    """A CORS policy. Headers for unset fields are not sent."""

    allow_origins: Annotated[
        tuple[StringMatch, ...],
        Field("allowOrigins", ListOf(TEXT_MATCH), "origins: `exact: https://shop.example.com`"),
        Field(
            "allowOrigin",
            ListOf(Scalar("string", lambda node, _: StringMatch(Match.EXACT, node.text()))),
            "the same",
            replaced_by="allowOrigins: [{exact: …}]",
        ),
    ] = ()
    allow_methods: Annotated[tuple[str, ...], ListOf(choice(_METHODS)), "HTTP methods"] = ()
    allow_headers: Annotated[tuple[str, ...], ListOf(HEADER), "allowed request headers"] = ()
    expose_headers: Annotated[tuple[str, ...], ListOf(HEADER), "readable response headers"] = ()
    max_age_ms: Annotated[
        int | None, DURATION_OR_NONE, "preflight cache time, in whole seconds"
    ] = None
    allow_credentials: Annotated[bool | None, FLAG, "allow cookies"] = None
    forward_unmatched_preflights: Annotated[
        bool,
        Field(
            "unmatchedPreflights",
            choice({"FORWARD": True, "IGNORE": False}),
            "forward preflights from other origins, or respond at the proxy; default `FORWARD`",
        ),
    ] = True


def _check_cors(policy: CorsPolicy, _present: PresentFields) -> None:
    if policy.max_age_ms and policy.max_age_ms % 1000:
        raise FieldError("maxAge", "must be a whole number of seconds")


CORS: Final = Message(
    "CorsPolicy", "", CorsPolicy, exclusive=(("allowOrigins", "allowOrigin"),), check=_check_cors
)

# ---- HTTP routes --------------------------------------------------------------------------------

_SHARE: Final = "share of requests; default 100"


@dataclass(frozen=True, slots=True)
class Mirror:
    """A destination that receives copies of requests. Its responses are ignored."""

    destination: Annotated[Destination, DESTINATION, "upstream"]
    per_million: Annotated[int, Field("percentage", PERCENTAGE, _SHARE)] = ONE_MILLION
    """Mirrored requests per million. Never 0."""


_DELEGATE: Final = Message(
    "Delegate",
    "",
    lambda scope, name, namespace="": ResourceName(namespace or scope.namespace, name),
    (
        Field("name", TEXT, "resource name", required=True),
        Field("namespace", NAMESPACE, "default: this namespace"),
    ),
    is_scoped=True,
)
_MIRROR: Final = Message("HTTPMirrorPolicy", "", Mirror)


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """An HTTP route. Exactly one of `route`, `redirect`, `direct_response` and `delegate` is
    set."""

    name: Annotated[str, TEXT, "used in metrics and logs"] = ""
    match: Annotated[
        tuple[HttpMatch, ...], ListOf(HTTP_MATCH), "alternative matches; default: all requests"
    ] = ()
    route: Annotated[
        tuple[Target, ...], ListOf(HTTP_TARGET, 1, TARGETS_MAX), "weighted destinations"
    ] = ()
    redirect: Annotated[Redirect | None, REDIRECT, "respond with a redirect"] = None
    direct_response: Annotated[DirectResponse | None, DIRECT_RESPONSE, "send a fixed response"] = (
        None
    )
    delegate: Annotated[
        ResourceName | None, _DELEGATE, "use the routes of a VirtualService without hosts"
    ] = None
    rewrite: Annotated[Rewrite | None, REWRITE, "rewrite the path and `Host`"] = None
    timeout_ms: Annotated[
        int, DURATION, "timeout for the whole request, including retries; default: none"
    ] = 0
    retries: Annotated[Retries, RETRIES, "retry policy"] = DEFAULT_RETRIES
    fault: Annotated[Fault | None, FAULT, "fault injection"] = None
    mirrors: Annotated[
        tuple[Mirror, ...],
        Field("mirror", DESTINATION, "receives copies; responses are ignored", attribute="mirror"),
        Field("mirrorPercentage", PERCENTAGE, _SHARE, attribute="per_million"),
        Field(
            "mirrorPercent",
            MILLIONTHS,
            _SHARE,
            attribute="per_million",
            replaced_by="mirrorPercentage: {value: …}",
        ),
        Field("mirrors", ListOf(_MIRROR), "several mirrors"),
    ] = ()
    cors_policy: Annotated[CorsPolicy | None, CORS, "cross-origin resource sharing"] = None
    headers: Annotated[Headers, HEADERS, "header operations"] = Headers()
    annotations: GatewayAnnotations | None = None
    """If set, overrides the annotations of the VirtualService."""
    invalid_backend_status: int = 0
    """The HTTP status returned for the traffic share of a nonexistent target. With 0, as in Istio
    routes, such a target is treated as a service without instances."""
    authors: tuple[str, ...] = ()
    """The namespaces whose resources define a merged route. Empty means that of the
    VirtualService."""

    @property
    def destinations(self) -> list[Destination]:
        """The destinations of the targets and of the mirrors."""
        targets = [target.destination for target in self.route]
        return targets + [mirror.destination for mirror in self.mirrors]

    @property
    def is_catch_all(self) -> bool:
        """Whether this matches every request, making later routes unreachable."""
        return not self.match or any(match.is_catch_all for match in self.match)

    def copies(self) -> Iterator[tuple[HttpRoute, HttpMatch]]:
        """Yields each match, together with the rest of the route."""
        rest = replace(self, match=())
        return ((rest, match) for match in self.match or (HttpMatch(),))


def _http_route(
    mirror: Any = None,
    per_million: int = ONE_MILLION,
    mirrors: tuple[Mirror, ...] = (),
    **values: Any,
) -> HttpRoute:
    """Builds an `HttpRoute`, converting the older `mirror` field to `mirrors`."""
    if mirror is not None:
        mirrors = (Mirror(mirror, per_million),)
    return HttpRoute(mirrors=tuple(each for each in mirrors if each.per_million), **values)


def _check_http_route(route: HttpRoute, present: PresentFields) -> None:
    check_weights(route.route)
    if "mirror" not in present and ("mirrorPercentage" in present or "mirrorPercent" in present):
        raise ValueError("a mirror percentage is set, but mirror is not")
    if route.headers.host and route.rewrite and route.rewrite.authority:
        raise FieldError(
            "headers", "the host header and rewrite.authority are mutually exclusive; set only one"
        )
    if route.redirect and route.redirect.prefix_rewrite and not _all_prefixes(route.match):
        raise FieldError("redirect", "prefixRewrite requires a uri prefix in every match")
    if route.fault and (route.timeout_ms or "retries" in present):
        present.warn(
            "fault",
            "timeout and retries do not apply to injected faults: delays run in full, and aborts "
            "are not retried",
        )
    if route.rewrite and route.rewrite.uri:
        _check_slashes(route.match, route.rewrite.uri, present)


def _all_prefixes(matches: tuple[HttpMatch, ...]) -> bool:
    return bool(matches) and all(
        match.uri is not None and match.uri.how is Match.PREFIX for match in matches
    )


def _check_slashes(matches: tuple[HttpMatch, ...], after: str, present: PresentFields) -> None:
    """Warns about mismatched trailing slashes: rewriting `/api` to `/` turns `/api/x` into
    `//x`."""
    for match in matches:
        before = match.uri.text if match.uri and match.uri.how is Match.PREFIX else ""
        if not before or before == "/" or before.endswith("/") == after.endswith("/"):
            continue
        rewritten = f"{after}/x" if after.endswith("/") else f"{after}x"
        sent = f"{before}/x" if after.endswith("/") else f"{before}x"
        hint = f"use the prefix {before}/" if after.endswith("/") else f"rewrite to {after}/"
        present.warn("rewrite", f"{sent} is rewritten to {rewritten}; {hint}")


HTTP_ROUTE: Final = Message(
    "HTTPRoute",
    "The first match wins.",
    _http_route,
    fields_of(HttpRoute),
    one_of=(("route", "redirect", "directResponse", "delegate"),),
    exclusive=(
        ("redirect", "rewrite"),
        ("redirect", "fault"),
        ("directResponse", "rewrite"),
        ("directResponse", "fault"),
        ("mirror", "mirrors"),
        ("mirrorPercentage", "mirrorPercent"),
    ),
    check=_check_http_route,
)

# ---- TLS and TCP routes -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StreamRoute:
    """A TLS or TCP route."""

    match: tuple[StreamMatch, ...] = ()
    route: Annotated[
        tuple[Target, ...],
        Field("route", ListOf(STREAM_TARGET, 1, TARGETS_MAX), "by weight", required=True),
    ] = ()


def _check_stream_route(route: StreamRoute, _present: PresentFields) -> None:
    check_weights(route.route)


_TLS_ROUTE: Final = Message(
    "TLSRoute",
    "",
    StreamRoute,
    (
        Field("match", ListOf(TLS_MATCH, min_items=1), "any must match", required=True),
        *fields_of(StreamRoute),
    ),
    check=_check_stream_route,
)
_TCP_ROUTE: Final = Message(
    "TCPRoute",
    "",
    StreamRoute,
    (
        Field("match", ListOf(TCP_MATCH), "any must match; default: all connections"),
        *fields_of(StreamRoute),
    ),
    check=_check_stream_route,
)

# ---- the resource -------------------------------------------------------------------------------


def _requested_host(node: SourceNode, reader: Reader) -> tuple[Host, Host]:
    """Parses a host in two forms: as mesh clients resolve it, and as external clients do, without
    namespace expansion."""
    text = node.text()
    external = reader.scope._replace(foreign=frozenset((text.lower().removesuffix("."),)))
    return HOST.parse(node, reader), parse_host(text, external)


@dataclass(frozen=True, slots=True)
class VirtualService:
    """Routes for a set of hosts, applied at mesh clients, at gateways, or at both."""

    hosts: Annotated[
        tuple[Host, ...],
        ListOf(Scalar("host", _requested_host)),
        "requested hosts; omit in a `delegate`",
    ] = ()
    gateways: Annotated[
        tuple[ResourceName, ...],
        ListOf(GATEWAY, min_items=1),
        "where it applies: `mesh` (default; all mesh clients), or a Gateway's `name` or "
        "`namespace/name`",
    ] = (MESH,)
    http: Annotated[
        tuple[HttpRoute, ...], ListOf(HTTP_ROUTE), "HTTP routes; unmatched requests get 404"
    ] = ()
    """The first matching route wins. Unmatched requests get a 404."""
    tls: Annotated[
        tuple[StreamRoute, ...], ListOf(_TLS_ROUTE), "routes for TLS that is not terminated"
    ] = ()
    tcp: Annotated[tuple[StreamRoute, ...], ListOf(_TCP_ROUTE), "routes for other connections"] = ()
    export_to: Annotated[
        tuple[str, ...], EXPORT_TO, "client namespaces: `.` (this one), `*` (all, default)"
    ] = ALL_NAMESPACES
    annotations: GatewayAnnotations = NO_ANNOTATIONS

    def matches(self) -> Iterator[HttpMatch | StreamMatch]:
        """Yields the matches of all routes."""
        routes: tuple[HttpRoute | StreamRoute, ...] = (*self.http, *self.tls, *self.tcp)
        for route in routes:
            yield from route.match

    def all_gateways(self) -> set[ResourceName]:
        """Returns the gateways named at the top level or in any match."""
        return {*self.gateways, *(name for match in self.matches() for name in match.gateways)}


def _virtual_service(
    hosts: tuple[tuple[Host, Host], ...] = (),
    gateways: tuple[ResourceName, ...] = (MESH,),
    **values: Any,
) -> VirtualService:
    external = int(MESH not in gateways)
    return VirtualService(tuple(each[external] for each in hosts), gateways, **values)


def _check_virtual_service(service: VirtualService, present: PresentFields) -> None:
    if not service.hosts:
        _check_delegate(service, present)
    check_expansion((it for route in service.http for it in route.copies()), len(service.hosts))
    names = [host.name for host in service.hosts]
    if "*" in names and MESH in service.gateways:
        raise FieldError(
            "hosts", "* is allowed only for gateways; list the hosts that mesh clients use"
        )
    for at, name in enumerate(names):
        for other in names[:at] + names[at + 1 :]:
            if covers(other, name):
                raise FieldError("hosts", f"{other} overlaps {name}; remove one of them")
    _check_claims(service)
    _check_order(service, present)
    for route in service.tls:
        for sni in (sni for match in route.match for sni in match.sni_hosts):
            if not any(covers(name, sni) for name in names):
                raise FieldError("tls", f"sniHosts entry {sni} does not match any of the hosts")


def _check_delegate(service: VirtualService, present: PresentFields) -> None:
    for name in ("gateways", "tls", "tcp"):
        if name in present:
            raise FieldError(
                name,
                "a delegate (a VirtualService without hosts) may only have http routes; set hosts",
            )
    if any(route.delegate for route in service.http):
        raise FieldError("http", "a delegate VirtualService cannot delegate again")


def _check_claims(service: VirtualService) -> None:
    """Rejects JWT claim matches outside gateways. Only gateways verify tokens before routing."""
    for at, route in enumerate(service.http):
        for match in route.match:
            where = match.gateways or service.gateways
            if (match.claims or match.without_claims) and (MESH in where or not service.hosts):
                raise FieldError(
                    "http", f"http[{at}] matches on JWT claims, which is supported only at gateways"
                )


def _check_order(service: VirtualService, present: PresentFields) -> None:
    for at, route in enumerate(service.http[:-1]):
        if route.is_catch_all:
            present.warn(
                "http", f"http[{at}] matches every request, so later routes are unreachable"
            )
            return


VIRTUAL_SERVICE: Final = Message(
    "VirtualService",
    "Routes the traffic that is addressed to a host.",
    _virtual_service,
    fields_of(VirtualService),
    some_of=(("http", "tls", "tcp"),),
    check=_check_virtual_service,
)
