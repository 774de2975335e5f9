"""Schema of VirtualService matches, destinations and header operations."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.routing import (
    Destination,
    HeaderChanges,
    Headers,
    HttpMatch,
    StreamMatch,
    Target,
)
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Scalar,
)
from kvstore.extensions.mesh.schema.formats import check_format
from kvstore.extensions.mesh.schema.scalars import (
    FLAG,
    GATEWAY,
    HEADER,
    HOST,
    HOST_NAME,
    LABELS,
    NAMESPACE,
    PATH_MATCH,
    PORT,
    TEXT,
    TEXT_MATCH,
    VALUE_MATCH,
    header_name,
    label,
    number,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS

# ---- destinations -------------------------------------------------------------------------------


def _check_destination(destination: Destination, _present: PresentFields) -> None:
    if destination.host.is_pattern:
        raise FieldError("host", "destination must be a single host, not a wildcard")


DESTINATION: Final = Message(
    "Destination",
    "A route's destination.",
    Destination,
    (
        Field(
            "host",
            HOST,
            "a service (`payment`, `payment.shop`) or ServiceEntry host",
            required=True,
        ),
        Field("subset", label("subset"), "a DestinationRule subset; default: all instances"),
        Field(
            "port",
            Message(
                "PortSelector",
                "A service port.",
                lambda number: number,
                (Field("number", PORT, "", required=True),),
            ),
            "default: the service's only port, or the one the caller used",
        ),
    ),
    check=_check_destination,
)

# ---- headers ------------------------------------------------------------------------------------


def _modified_header(name: str) -> str:
    if name.lower() in ("host", ":authority"):
        return "host"
    if name.startswith(":"):
        raise ValueError(f"pseudo-header {name:.60} cannot be modified; use rewrite")
    return header_name(name)


def _check_removed(changes: HeaderChanges, _present: PresentFields) -> None:
    if "host" in changes.remove:
        raise FieldError(
            "remove", "the host header cannot be removed; use rewrite.authority to change it"
        )


_VALUE: Final = Scalar("string", lambda place, _: check_format(place.text()))
_CHANGES: Final = Message(
    "HeaderOperations",
    "Applied in this order. In values, `%%` is a percent sign and `%REQ(x-user)%` is another "
    "header's value.",
    HeaderChanges,
    (
        Field("set", MapOf(_VALUE, _modified_header, "header"), "overwrite headers"),
        Field("add", MapOf(_VALUE, _modified_header, "header"), "append headers"),
        Field("remove", ListOf(HEADER), "remove headers"),
    ),
    check=_check_removed,
)


_NONE: Final = HeaderChanges()


def _headers(request: HeaderChanges = _NONE, response: HeaderChanges = _NONE) -> Headers:
    """Builds `Headers`, moving `host` into its own attribute because it needs a host rewrite."""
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
    (
        Field("request", _CHANGES, "request headers"),
        Field("response", _CHANGES, "response headers"),
    ),
)

# ---- route destinations -------------------------------------------------------------------------

_WEIGHT: Final = Field("weight", number(), "relative weight; a single destination gets all")
HTTP_TARGET: Final = Message(
    "HTTPRouteDestination",
    "",
    Target,
    (
        Field("destination", DESTINATION, "upstream", required=True),
        _WEIGHT,
        Field("headers", HEADERS, "for this destination only"),
    ),
)
STREAM_TARGET: Final = Message(
    "RouteDestination",
    "A weighted destination for connections.",
    Target,
    (Field("destination", DESTINATION, "upstream", required=True), _WEIGHT),
)


def check_weights(route: tuple[Target, ...]) -> None:
    """Raises `FieldError` if no destination of a route would receive traffic."""
    if len(route) > 1 and not any(target.weight for target in route):
        raise FieldError("route", "all weights are 0; at least one must be positive")


# ---- matches ------------------------------------------------------------------------------------

_CLAIM: Final = re.compile(r"@request\.auth\.claims(?:\.(.+)|((?:\[[^\[\]]+\])+))")


def _split_claims(
    matchers: Mapping[str, StringMatch],
) -> tuple[dict[str, StringMatch], dict[tuple[str, ...], StringMatch]]:
    headers = {name: match for name, match in matchers.items() if not name.startswith("@")}
    claims = {}
    for name, match in matchers.items():
        if name.startswith("@"):
            found = _CLAIM.fullmatch(name)
            if found is None:
                raise FieldError("headers", f"{name:.60}: expected @request.auth.claims[name]")
            path = found[1].split(".") if found[1] else found[2][1:-1].split("][")
            claims[tuple(path)] = match
    return headers, claims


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


def _stream_match(**values: Any) -> StreamMatch:
    return StreamMatch(**_drop_source_at_gateways(values))


def _check_http_match(match: HttpMatch, present: PresentFields) -> None:
    method = match.method
    if method and method.how is not Match.REGEX and method.text != method.text.upper():
        present.warn(
            "method", f"method {method.text:.60} never matches; use {method.text.upper():.60}"
        )


def _matched_header(name: str) -> str:
    if name.startswith("@") or name.lower() in (":path", ":method", ":authority", ":scheme"):
        return name if name.startswith("@") else name.lower()
    return header_name(name)


_CALLER: Final = (
    Field("port", PORT, "port that the caller used"),
    Field("sourceLabels", LABELS, "caller's labels; ignored if `gateways` is set"),
    Field("sourceNamespace", NAMESPACE, "caller's namespace"),
    Field("gateways", ListOf(GATEWAY), "overrides the top-level list"),
)

HTTP_MATCH: Final = Message(
    "HTTPMatchRequest",
    "Within one entry, all conditions must hold.",
    _http_match,
    (
        Field("name", TEXT, "part of the route name in metrics and logs"),
        Field("uri", PATH_MATCH, "the path; prefix `/api` also matches `/apix`"),
        Field("ignoreUriCase", FLAG, "for `exact` and `prefix`"),
        Field(
            "headers",
            MapOf(VALUE_MATCH, _matched_header, "header"),
            "also `:path`, `:method`, `:authority`, `:scheme`; at gateways, "
            "`@request.auth.claims[name]` matches a verified JWT claim",
        ),
        Field(
            "withoutHeaders",
            MapOf(VALUE_MATCH, _matched_header, "header"),
            "negated match; a missing header matches",
        ),
        Field("method", TEXT_MATCH, "such as `GET`"),
        Field("authority", TEXT_MATCH, "the `Host`"),
        Field("scheme", TEXT_MATCH, "`http` or `https`"),
        Field(
            "queryParams",
            MapOf(VALUE_MATCH, str, "parameter"),
            '`exact: ""` matches `?name` and `?name=`',
        ),
        *_CALLER,
        Field("statPrefix", TEXT, "prefix for per-route statistics"),
    ),
    check=_check_http_match,
)

_DESTINATION_SUBNETS: Final = Field(
    "destinationSubnets", ListOf(TEXT), "", unsupported=FIELDS["destinationSubnets"]
)

TLS_MATCH: Final = Message(
    "TLSMatchAttributes",
    "",
    _stream_match,
    (
        Field(
            "sniHosts",
            ListOf(HOST_NAME, min_items=1),
            "SNI names; `*.example.com` matches subdomains",
            required=True,
        ),
        *_CALLER,
        _DESTINATION_SUBNETS,
    ),
)
TCP_MATCH: Final = Message(
    "L4MatchAttributes",
    "",
    _stream_match,
    (
        *_CALLER,
        _DESTINATION_SUBNETS,
        Field("sourceSubnet", TEXT, "", unsupported=FIELDS["sourceSubnet"]),
    ),
)
