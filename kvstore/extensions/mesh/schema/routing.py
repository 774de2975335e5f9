"""Schema of VirtualService."""

from __future__ import annotations

from typing import Any, Final

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh.common_types import ONE_MILLION, Match
from kvstore.extensions.mesh.names import MESH, DocumentName, Host, covers, parse_host
from kvstore.extensions.mesh.routing import (
    HttpMatch,
    HttpRoute,
    Mirror,
    StreamRoute,
    VirtualService,
)
from kvstore.extensions.mesh.schema.actions import (
    CORS,
    DIRECT_RESPONSE,
    FAULT,
    REDIRECT,
    RETRIES,
    REWRITE,
)
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.route_rules import (
    DESTINATION,
    HEADERS,
    HTTP_MATCH,
    HTTP_TARGET,
    STREAM_TARGET,
    TCP_MATCH,
    TLS_MATCH,
    check_weights,
)
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    GATEWAY,
    HOST,
    MILLIONTHS,
    NAMESPACE,
    PERCENTAGE,
    TEXT,
    export_to,
)

# ---- HTTP routes --------------------------------------------------------------------------------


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
        _check_slashes(route, present)


def _all_prefixes(matches: tuple[HttpMatch, ...]) -> bool:
    return bool(matches) and all(
        match.uri is not None and match.uri.how is Match.PREFIX for match in matches
    )


def _check_slashes(route: HttpRoute, present: PresentFields) -> None:
    """Warns about mismatched trailing slashes: rewriting `/api` to `/` turns `/api/x` into
    `//x`."""
    assert route.rewrite is not None
    after = route.rewrite.uri
    for match in route.match:
        before = match.uri.text if match.uri and match.uri.how is Match.PREFIX else ""
        if not before or before == "/" or before.endswith("/") == after.endswith("/"):
            continue
        rewritten = f"{after}/x" if after.endswith("/") else f"{after}x"
        sent = f"{before}/x" if after.endswith("/") else f"{before}x"
        hint = f"use the prefix {before}/" if after.endswith("/") else f"rewrite to {after}/"
        present.warn("rewrite", f"{sent} is rewritten to {rewritten}; {hint}")


_SHARE: Final = "share of requests; default 100"
HTTP_ROUTE: Final = Message(
    "HTTPRoute",
    "The first match wins.",
    _http_route,
    (
        Field("name", TEXT, "used in metrics and logs"),
        Field("match", ListOf(HTTP_MATCH), "alternative matches; default: all requests"),
        Field("route", ListOf(HTTP_TARGET, min_items=1), "weighted destinations"),
        Field("redirect", REDIRECT, "respond with a redirect"),
        Field("directResponse", DIRECT_RESPONSE, "send a fixed response"),
        Field(
            "delegate",
            Message(
                "Delegate",
                "",
                lambda scope, name, namespace="": DocumentName(namespace or scope.namespace, name),
                (
                    Field("name", TEXT, "resource name", required=True),
                    Field("namespace", NAMESPACE, "default: this namespace"),
                ),
                is_scoped=True,
            ),
            "use the routes of a VirtualService without hosts",
        ),
        Field("rewrite", REWRITE, "rewrite the path and `Host`"),
        Field("timeout", DURATION, "whole request, including retries; default: none"),
        Field("retries", RETRIES, "retry policy"),
        Field("fault", FAULT, "fault injection"),
        Field("mirror", DESTINATION, "receives copies; responses are ignored"),
        Field("mirrorPercentage", PERCENTAGE, _SHARE, "per_million"),
        Field(
            "mirrorPercent",
            MILLIONTHS,
            _SHARE,
            "per_million",
            replaced_by="mirrorPercentage: {value: …}",
        ),
        Field(
            "mirrors",
            ListOf(
                Message(
                    "HTTPMirrorPolicy",
                    "",
                    Mirror,
                    (
                        Field("destination", DESTINATION, "upstream", required=True),
                        Field("percentage", PERCENTAGE, _SHARE, "per_million"),
                    ),
                )
            ),
            "several mirrors",
        ),
        Field("corsPolicy", CORS, "cross-origin resource sharing"),
        Field("headers", HEADERS, "header operations"),
    ),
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


def _check_stream_route(route: StreamRoute, _present: PresentFields) -> None:
    check_weights(route.route)


_TARGETS: Final = Field("route", ListOf(STREAM_TARGET, min_items=1), "by weight", required=True)
_TLS_ROUTE: Final = Message(
    "TLSRoute",
    "",
    StreamRoute,
    (Field("match", ListOf(TLS_MATCH, min_items=1), "any must match", required=True), _TARGETS),
    check=_check_stream_route,
)
_TCP_ROUTE: Final = Message(
    "TCPRoute",
    "",
    StreamRoute,
    (Field("match", ListOf(TCP_MATCH), "any must match; default: all connections"), _TARGETS),
    check=_check_stream_route,
)

# ---- the resource -------------------------------------------------------------------------------


def _requested_host(node: SourceNode, reader: Reader) -> tuple[Host, Host]:
    """Parses a host in two forms: as mesh clients resolve it, and as external clients do, without
    namespace expansion."""
    text = node.text()
    external = reader.scope._replace(foreign=frozenset((text.lower().removesuffix("."),)))
    return HOST.parse(node, reader), parse_host(text, external)


def _virtual_service(
    hosts: tuple[tuple[Host, Host], ...] = (),
    gateways: tuple[DocumentName, ...] = (MESH,),
    **values: Any,
) -> VirtualService:
    external = int(MESH not in gateways)
    return VirtualService(tuple(each[external] for each in hosts), gateways, **values)


def _check_virtual_service(service: VirtualService, present: PresentFields) -> None:
    if not service.hosts:
        _check_delegate(service, present)
    names = [host.name for host in service.hosts]
    if "*" in names and MESH in service.gateways:
        raise FieldError(
            "hosts", "* is allowed only for gateways; list the hosts that mesh clients use"
        )
    for at, name in enumerate(names):
        for other in names[:at] + names[at + 1 :]:
            if covers(other, name):
                raise FieldError("hosts", f"{other} overlaps {name}; remove one of them")
    _check_claims(service, present)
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


def _check_claims(service: VirtualService, _present: PresentFields) -> None:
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
    (
        Field(
            "hosts",
            ListOf(Scalar("host", _requested_host)),
            "requested hosts; omit in a `delegate`",
        ),
        Field(
            "gateways",
            ListOf(GATEWAY, min_items=1),
            "where it applies: `mesh` (default; all mesh clients), or a Gateway's `name` or "
            "`namespace/name`",
        ),
        Field("http", ListOf(HTTP_ROUTE), "HTTP routes; unmatched requests get 404"),
        Field("tls", ListOf(_TLS_ROUTE), "routes for TLS that is not terminated"),
        Field("tcp", ListOf(_TCP_ROUTE), "routes for other connections"),
        Field("exportTo", export_to(), "client namespaces: `.` (this one), `*` (all, default)"),
    ),
    some_of=(("http", "tls", "tcp"),),
    check=_check_virtual_service,
)
