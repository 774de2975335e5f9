"""Schemas of HTTPRoute, GRPCRoute, TLSRoute, TCPRoute and UDPRoute."""

import re
from dataclasses import replace
from typing import Annotated, Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.gateway_api.filter_fields import (
    BACKEND,
    GRPC_FILTERS,
    HTTP_FILTERS,
    combine_filters,
)
from kvstore.extensions.mesh.gateway_api.reference_fields import (
    HOSTNAME,
    OBJECT_NAME,
    PARENT,
    STREAM_BACKEND,
)
from kvstore.extensions.mesh.gateway_api.values import Backend, RankedMatch, Route, Rule
from kvstore.extensions.mesh.policy.expressions import is_within
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    TARGETS_MAX,
    HttpMatch,
    HttpRoute,
    Retries,
    parameter_name,
)
from kvstore.extensions.mesh.schema.expansion import check_expansion
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    check_unique,
)
from kvstore.extensions.mesh.schema.formats import REGEX_STEPS_MAX, check_regex
from kvstore.extensions.mesh.schema.scalars import (
    DURATION_OR_NONE,
    HEADER,
    TEXT,
    choice,
    number,
    one_line,
)

_PERSISTENCE: Final = "use a DestinationRule with loadBalancer.consistentHash.httpCookie"
_DEFAULT_GATEWAYS: Final = "list the Gateways in parentRefs"

# ---- matches ------------------------------------------------------------------------------------


_HOW: Final = choice({"Exact": Match.EXACT, "RegularExpression": Match.REGEX})


def _value_message(title: str, name: Scalar) -> Message:
    def make(name: str, value: str, how: Match = Match.EXACT) -> tuple[str, StringMatch]:
        if how is Match.REGEX:
            check_regex(value)
        return name, StringMatch(how, value)

    return Message(
        title,
        "",
        make,
        (
            Field("name", name, "", required=True),
            Field("value", TEXT, "value to match", required=True),
            Field("type", _HOW, "default `Exact`", "how"),
        ),
    )


_HEADER_MATCH: Final = _value_message("HTTPHeaderMatch", HEADER)
_PARAMETER_NAME: Final = Scalar("string", lambda node, _: parameter_name(one_line(node.text())))
_PARAMETER_MATCH: Final = _value_message("HTTPQueryParamMatch", _PARAMETER_NAME)


def _first(pairs: tuple[tuple[str, StringMatch], ...]) -> dict[str, StringMatch]:
    """Returns the matchers by name. For a duplicate name, the first one wins."""
    return dict(reversed(pairs))


_ALL_PATHS: Final = StringMatch(Match.PREFIX, "/")


def _path(how: Match = Match.PATH, value: str = "/") -> StringMatch:
    if how is Match.REGEX:
        check_regex(value)
        return StringMatch(how, value)
    if not value.startswith("/") or set(value) & {"?", "#"}:
        raise FieldError(
            "value", f"invalid path {value:.60}: must start with a slash and contain no ? or #"
        )
    if how is Match.PATH:
        # A trailing slash is ignored.
        value = value.rstrip("/")
        return StringMatch(Match.PATH, value) if value else _ALL_PATHS
    return StringMatch(how, value)


_PATH: Final = Message(
    "HTTPPathMatch",
    "Excludes the query.",
    _path,
    (
        Field(
            "type",
            choice(
                {
                    "PathPrefix": Match.PATH,
                    "Exact": Match.EXACT,
                    "RegularExpression": Match.REGEX,
                }
            ),
            "default `PathPrefix`: `/api` matches `/api/x` but not `/apix`",
            "how",
        ),
        Field("value", TEXT, "the path"),
    ),
)
_ORDER: Final = {Match.EXACT: 0, Match.REGEX: 1, Match.PATH: 2, Match.PREFIX: 2}
"""Precedence by match type. The specification leaves that of regular expressions to the
implementation."""


def _http_match(
    path: StringMatch = _ALL_PATHS,
    headers: tuple[tuple[str, StringMatch], ...] = (),
    query_params: tuple[tuple[str, StringMatch], ...] = (),
    method: str = "",
) -> RankedMatch:
    found = HttpMatch(
        uri=path,
        headers=_first(headers),
        query_params=_first(query_params),
        method=StringMatch(Match.EXACT, method) if method else None,
    )
    rank = (_ORDER[path.how], -len(path.text), not method)
    return RankedMatch(found, (*rank, -len(found.headers), -len(found.query_params)))


_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH")
_HTTP_MATCH: Final = Message(
    "HTTPRouteMatch",
    "Within one entry, all conditions must hold.",
    _http_match,
    (
        Field("path", _PATH, "default: any path"),
        Field("headers", ListOf(_HEADER_MATCH), "headers"),
        Field("queryParams", ListOf(_PARAMETER_MATCH), "query parameters"),
        Field("method", choice({each: each for each in _METHODS}), "HTTP method"),
    ),
)


class _Call(NamedTuple):
    how: Match = Match.EXACT
    service: str = ""
    method: str = ""


_ALL_CALLS: Final = _Call()


def _check_call(call: _Call, _present: PresentFields) -> None:
    if call.how is Match.REGEX:
        for text in filter(None, (call.service, call.method)):
            check_regex(text)
    elif "/" in call.service + call.method:
        raise ValueError("service and method names must not contain a slash")


_CALL: Final = Message(
    "GRPCMethodMatch",
    "",
    _Call,
    (
        Field("type", _HOW, "default `Exact`", "how"),
        Field("service", TEXT, "`shop.Payment`; default: any"),
        Field("method", TEXT, "`Pay`; default: any"),
    ),
    some_of=(("service", "method"),),
    check=_check_call,
)


def _grpc_match(
    method: _Call = _ALL_CALLS, headers: tuple[tuple[str, StringMatch], ...] = ()
) -> RankedMatch:
    how, service, name = method
    if how is Match.REGEX or (name and not service):
        escape = re.escape if how is Match.EXACT else str
        parts = (escape(service) or "[^/]+", escape(name) or "[^/]+")
        grouped = (f"(?:{each})" if "|" in each else each for each in parts)
        uri = StringMatch(Match.REGEX, "/{}/{}".format(*grouped))
        if not is_within(uri.text, REGEX_STEPS_MAX):
            raise FieldError(
                "method",
                f"service and method form the regular expression {uri.text:.100}, which is invalid "
                "or too large; end each \\Q with \\E, or shorten them",
            )
    elif name:
        uri = StringMatch(Match.EXACT, f"/{service}/{name}")
    else:
        uri = StringMatch(Match.PATH, f"/{service}") if service else _ALL_PATHS
    found = HttpMatch(uri=uri, headers=_first(headers))
    order = 0 if how is Match.EXACT else 1
    return RankedMatch(found, (order, -len(service), -len(name), -len(found.headers)))


_GRPC_MATCH: Final = Message(
    "GRPCRouteMatch",
    "Within one entry, all conditions must hold.",
    _grpc_match,
    (
        Field("method", _CALL, "gRPC method"),
        Field("headers", ListOf(_HEADER_MATCH), "metadata"),
    ),
)

# ---- rules --------------------------------------------------------------------------------------


def _status(node: SourceNode, _reader: Reader) -> int:
    found = node.number()
    if not 400 <= found <= 599:
        raise ValueError(f"{found} is not an HTTP error status; must be between 400 and 599")
    return found


_RETRY_ON: Final = ("connect-failure", "refused-stream", "reset")


def _retry(
    codes: tuple[int, ...] = (), attempts: int = DEFAULT_RETRIES.attempts, backoff_ms: int = 0
) -> Retries:
    conditions = (*_RETRY_ON, "retriable-status-codes") if codes else _RETRY_ON
    return Retries(attempts, 0, conditions, codes, backoff_ms)


_RETRY: Final = Message(
    "HTTPRouteRetry",
    "Connection errors are always retried.",
    _retry,
    (
        Field("codes", ListOf(Scalar("status code", _status, SourceNode.number)), "400 to 599"),
        Field("attempts", number(1), "number of retries; default 2"),
        Field("backoff", DURATION_OR_NONE, "initial backoff, which grows; default 25ms"),
    ),
)


class _Timeouts(NamedTuple):
    request_ms: Annotated[int, DURATION_OR_NONE, "whole request, including retries"] = 0
    backend_request_ms: Annotated[int, DURATION_OR_NONE, "per attempt"] = 0


_NO_TIMEOUTS: Final = _Timeouts()


def _check_timeouts(found: _Timeouts, _present: PresentFields) -> None:
    if found.request_ms and found.backend_request_ms > found.request_ms:
        raise FieldError("backendRequest", "must not exceed the request timeout")


_TIMEOUTS: Final = Message(
    "HTTPRouteTimeouts", "`0s` means no limit.", _Timeouts, check=_check_timeouts
)


def _http_rule(
    name: str = "",
    matches: tuple[RankedMatch, ...] = (),
    filters: tuple[tuple[str, Any], ...] = (),
    backend_refs: tuple[Backend, ...] = (),
    timeouts: _Timeouts = _NO_TIMEOUTS,
    retry: Retries = DEFAULT_RETRIES,
) -> Rule:
    found = combine_filters(filters)
    matches = matches or (_http_match(),)
    if found.extension:
        return Rule(HttpRoute(name), matches, (found.extension,), has_extension=True)
    retries = replace(retry, per_try_timeout_ms=timeouts.backend_request_ms)
    return Rule(
        HttpRoute(
            name,
            redirect=found.redirect,
            rewrite=found.rewrite,
            timeout_ms=timeouts.request_ms,
            retries=retries,
            cors_policy=found.cors,
            headers=found.headers,
        ),
        matches,
        backend_refs,
        found.mirrors,
    )


def _check_http_rule(rule: Rule, present: PresentFields) -> None:
    redirect, rewrite = rule.http.redirect, rule.http.rewrite
    if redirect and rule.backends:
        raise FieldError("backendRefs", "cannot be combined with a RequestRedirect filter")
    prefix = (redirect and redirect.prefix_rewrite) or (rewrite and rewrite.uri)
    if prefix and any(
        each.match.uri and each.match.uri.how not in (Match.PATH, Match.PREFIX)
        for each in rule.matches
    ):
        raise FieldError("filters", "ReplacePrefixMatch requires a PathPrefix in every match")
    if not rule.backends and redirect is None:
        present.warn("backendRefs", "the rule has no backend or redirect, so requests get a 500")


_NAME: Final = Field("name", OBJECT_NAME, "used in metrics and logs")
_MATCHES: Final = "alternative matches; default: all requests"
_HTTP_RULE: Final = Message(
    "HTTPRouteRule",
    "The most specific match wins, across rules and routes.",
    _http_rule,
    (
        _NAME,
        Field("matches", ListOf(_HTTP_MATCH), _MATCHES),
        Field("filters", HTTP_FILTERS, "request processing"),
        Field("backendRefs", ListOf(BACKEND, 0, TARGETS_MAX), "weighted backends"),
        Field("timeouts", _TIMEOUTS, "time limits"),
        Field("retry", _RETRY, "retry policy"),
        Field("sessionPersistence", TEXT, "", unsupported=_PERSISTENCE),
    ),
    check=_check_http_rule,
)


def _grpc_rule(matches: tuple[RankedMatch, ...] = (), **values: Any) -> Rule:
    return _http_rule(matches=matches or (_grpc_match(),), **values)


_GRPC_RULE: Final = Message(
    "GRPCRouteRule",
    "The most specific match wins, across rules and routes.",
    _grpc_rule,
    (
        _NAME,
        Field("matches", ListOf(_GRPC_MATCH), _MATCHES),
        Field("filters", GRPC_FILTERS, "request processing"),
        Field("backendRefs", ListOf(BACKEND, 0, TARGETS_MAX), "weighted backends"),
        Field("sessionPersistence", TEXT, "", unsupported=_PERSISTENCE),
    ),
    check=_check_http_rule,
)


def _stream_rule(name: str = "", backend_refs: tuple[Backend, ...] = ()) -> Rule:
    return Rule(HttpRoute(name), (), backend_refs)


_STREAM_RULE: Final = Message(
    "TCPRouteRule",
    "Splits connections among the backends.",
    _stream_rule,
    (
        _NAME,
        Field(
            "backendRefs",
            ListOf(STREAM_BACKEND, 1, TARGETS_MAX),
            "weighted backends",
            required=True,
        ),
    ),
)

_UDP_BACKENDS_MAX: Final = 16
"""The specification's limit. The size of a UDP listener grows with it."""
_DATAGRAM_RULE: Final = Message(
    "UDPRouteRule",
    "Assigns senders to backends by a hash of their address and port.",
    _stream_rule,
    (
        _NAME,
        Field(
            "backendRefs", ListOf(STREAM_BACKEND, 1, _UDP_BACKENDS_MAX), "by weight", required=True
        ),
    ),
)

# ---- the resources ------------------------------------------------------------------------------


def _http_route(rules: tuple[Rule, ...] = (), **values: Any) -> Route:
    return Route(rules=rules or (_http_rule(),), **values)


def _check_route(route: Route, present: PresentFields) -> None:
    if not route.parents:
        present.warn("parentRefs", "the route has no parent, so it has no effect")
    copies = ((replace(rule, matches=()), it) for rule in route.rules for it in rule.matches)
    check_expansion(copies, len(route.hostnames))
    names = [rule.http.name for rule in route.rules if rule.http.name]
    check_unique("rules", names, "duplicate rule name {}")
    if route.hostnames and all(parent.to.kind == "Service" for parent in route.parents):
        present.warn(
            "hostnames",
            "hostnames are ignored with a Service parent; match on the host header instead",
        )


_COMMON: Final = (
    Field("parentRefs", ListOf(PARENT), "Gateways, ListenerSets or Services", "parents"),
    Field("useDefaultGateways", TEXT, "", unsupported=_DEFAULT_GATEWAYS),
)
_HOSTNAMES: Final = Field(
    "hostnames", ListOf(HOSTNAME), "`shop.example.com`, `*.example.com`; default: the listener's"
)


def _message(title: str, text: str, make: Any, *fields: Field) -> Message:
    return Message(title, text, make, (*_COMMON, *fields), check=_check_route)


HTTP_ROUTE: Final = _message(
    "HTTPRoute",
    "Routes HTTP requests at a Gateway, or from mesh clients to a Service.",
    _http_route,
    _HOSTNAMES,
    Field("rules", ListOf(_HTTP_RULE), "unmatched requests get 404"),
)
GRPC_ROUTE: Final = _message(
    "GRPCRoute",
    "Routes gRPC calls, like an HTTPRoute.",
    _http_route,
    _HOSTNAMES,
    Field("rules", ListOf(_GRPC_RULE), "unmatched calls get 404"),
)
TLS_ROUTE: Final = _message(
    "TLSRoute",
    "Routes TLS connections by SNI.",
    Route,
    _HOSTNAMES,
    Field("rules", ListOf(_STREAM_RULE, 1, 1), "exactly one", required=True),
)
TCP_ROUTE: Final = _message(
    "TCPRoute",
    "Routes TCP connections.",
    Route,
    Field("rules", ListOf(_STREAM_RULE, 1, 1), "exactly one", required=True),
)
UDP_ROUTE: Final = _message(
    "UDPRoute",
    "Routes UDP datagrams. A sender stays with its instance until it is idle for a minute. "
    "Supported only at gateways, on ports to which no AuthorizationPolicy applies.",
    Route,
    Field("rules", ListOf(_DATAGRAM_RULE, 1, 1), "exactly one", required=True),
)
