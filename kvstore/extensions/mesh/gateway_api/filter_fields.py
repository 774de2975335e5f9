"""Schema of Gateway API route filters."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.gateway_api.reference_fields import (
    ANY_TEXT,
    BACKEND_FIELDS,
    PRECISE_HOSTNAME,
    WEIGHT,
    backend,
    check_backend,
)
from kvstore.extensions.mesh.gateway_api.values import Backend, MirrorTo
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.resources.common_types import ONE_MILLION, Match, StringMatch
from kvstore.extensions.mesh.resources.routing import (
    REDIRECT_STATUS,
    CorsPolicy,
    HeaderChanges,
    Headers,
    Redirect,
    RegexRewrite,
    Rewrite,
    check_added_headers,
    check_response_headers,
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
from kvstore.extensions.mesh.schema.formats import check_regex
from kvstore.extensions.mesh.schema.scalars import (
    FLAG,
    HEADER,
    PERCENT,
    PORT,
    TEXT,
    choice,
    header_name,
    number,
    one_line,
)


class Filters(NamedTuple):
    """The combined filters of a rule."""

    headers: Headers = Headers()
    redirect: Redirect | None = None
    rewrite: Rewrite | None = None
    mirrors: tuple[MirrorTo, ...] = ()
    cors: CorsPolicy | None = None
    extension: Backend | None = None
    """An invalid backend that represents an ExtensionRef. The specification forbids skipping an
    unresolvable filter, so the requests must fail."""


# ---- headers ------------------------------------------------------------------------------------


_HEADER_VALUE: Final = Message(
    "HTTPHeader",
    "",
    lambda name, value="": (name, value),
    (
        Field("name", HEADER, "", required=True),
        Field("value", TEXT, "literal value", required=True),
    ),
)


def _escaped(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Returns the headers with percent signs escaped, because Envoy treats them as command
    operators."""
    found: dict[str, str] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"duplicate header {name}")
        found[name] = value.replace("%", "%%")
    return found


def _changes(
    placed: tuple[tuple[str, str], ...] = (),
    add: tuple[tuple[str, str], ...] = (),
    remove: tuple[str, ...] = (),
) -> HeaderChanges:
    return HeaderChanges(_escaped(placed), _escaped(add), remove)


_CHANGES: Final = Message(
    "HTTPHeaderFilter",
    "",
    _changes,
    (
        Field("set", ListOf(_HEADER_VALUE), "overwrite headers", "placed"),
        Field("add", ListOf(_HEADER_VALUE), "append headers"),
        Field("remove", ListOf(HEADER), "remove headers"),
    ),
    check=check_added_headers,
)


def _headers(request: HeaderChanges, response: HeaderChanges) -> Headers:
    """Builds `Headers`, moving `host` into its own attribute because it needs a host rewrite."""
    if "host" in request.add or "host" in request.remove:
        raise ValueError("the host header cannot be added or removed; use set or URLRewrite")
    check_response_headers(response)
    plain = {name: value for name, value in request.set.items() if name != "host"}
    host = request.set.get("host", "")
    return Headers(HeaderChanges(plain, request.add, request.remove), response, host)


# ---- paths --------------------------------------------------------------------------------------


class _NewPath(NamedTuple):
    whole: str | None
    prefix: str | None


_SAME_PATH: Final = _NewPath(None, None)


def _new_path(kind: str, whole: str | None = None, prefix: str | None = None) -> _NewPath:
    set_fields = [name for name, text in (("Full", whole), ("Prefix", prefix)) if text is not None]
    if len(set_fields) != 1 or set_fields[0] not in kind:
        raise FieldError("type", f"{kind} requires {kind[:1].lower()}{kind[1:]} and no other field")
    # A trailing slash in a prefix is ignored.
    return _NewPath(whole, prefix if prefix is None else prefix.rstrip("/") or "/")


def _path(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if text and not text.startswith("/"):
        raise ValueError(f"invalid path {text:.60}: must start with a slash")
    return text


_PATH: Final = Scalar("path", _path)
_NEW_PATH: Final = Message(
    "HTTPPathModifier",
    "",
    _new_path,
    (
        Field(
            "type",
            choice({each: each for each in ("ReplaceFullPath", "ReplacePrefixMatch")}),
            "selects the field",
            "kind",
            required=True,
        ),
        Field("replaceFullPath", _PATH, "replaces the path", "whole"),
        Field("replacePrefixMatch", _PATH, "replaces the matched prefix", "prefix"),
    ),
)


def _redirect(
    path: _NewPath = _SAME_PATH,
    scheme: str = "",
    hostname: str = "",
    port: int = 0,
    status_code: int = 302,
) -> Redirect:
    return Redirect(path.whole or "", path.prefix or "", hostname, scheme, port, None, status_code)


_REDIRECT: Final = Message(
    "HTTPRequestRedirectFilter",
    "",
    _redirect,
    (
        Field("scheme", choice({"http": "http", "https": "https"}), "new scheme"),
        Field("hostname", PRECISE_HOSTNAME, "new host"),
        Field("path", _NEW_PATH, "new path"),
        Field("port", PORT, "default: the scheme's or the listener's port"),
        Field(
            "statusCode",
            REDIRECT_STATUS,
            "default 302",
        ),
    ),
)


def _rewrite(path: _NewPath = _SAME_PATH, hostname: str = "") -> Rewrite:
    if path.whole is not None:
        new = path.whole.replace("\\", r"\\") or "/"
        return Rewrite(authority=hostname, uri_regex_rewrite=RegexRewrite("/.*", new))
    return Rewrite(path.prefix or "", hostname)


_REWRITE: Final = Message(
    "HTTPURLRewriteFilter",
    "",
    _rewrite,
    (
        Field("hostname", PRECISE_HOSTNAME, "new `Host`"),
        Field("path", _NEW_PATH, "new path"),
    ),
)

# ---- mirrors ------------------------------------------------------------------------------------

_PLAIN_BACKEND: Final = Message(
    "BackendObjectReference",
    "",
    backend,
    BACKEND_FIELDS,
    is_scoped=True,
    check=check_backend,
)


def _mirror(
    backend: Backend, percent: int = 100, fraction: tuple[int, int] | None = None
) -> MirrorTo:
    part, total = fraction or (percent, 100)
    if part > total:
        raise FieldError("fraction", f"numerator {part} exceeds denominator {total}")
    return MirrorTo(backend, round(ONE_MILLION * part / total))


_MIRROR: Final = Message(
    "HTTPRequestMirrorFilter",
    "Sends copies of requests to a backend and ignores its responses.",
    _mirror,
    (
        Field("backendRef", _PLAIN_BACKEND, "mirror target", "backend", required=True),
        Field("percent", PERCENT, "share of requests; default 100"),
        Field(
            "fraction",
            Message(
                "Fraction",
                "",
                lambda numerator, denominator=100: (numerator, denominator),
                (
                    Field("numerator", number(), "mirrored requests", required=True),
                    Field("denominator", number(1), "default 100"),
                ),
            ),
            "alternative to `percent`",
        ),
    ),
    exclusive=(("percent", "fraction"),),
)

# ---- CORS ---------------------------------------------------------------------------------------

_ORIGIN: Final = re.compile(r"\*|https?://[A-Za-z0-9*.-]+(:([0-9]{1,5}|\*))?")
_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE")


def _origin(node: SourceNode, _reader: Reader) -> StringMatch:
    text = node.text()
    if not _ORIGIN.fullmatch(text):
        raise ValueError(
            f"invalid origin {text:.60}; expected * or an origin such as https://shop.example.com"
        )
    if "*" not in text:
        return StringMatch(Match.EXACT, text)
    pattern = ".*".join(re.escape(part) for part in text.split("*"))
    check_regex(pattern)
    return StringMatch(Match.REGEX, pattern)


def _cors(
    allow_credentials: bool = False,
    max_age: int = 5,
    **values: Any,
) -> CorsPolicy:
    return CorsPolicy(
        allow_credentials=allow_credentials or None,
        max_age_ms=max_age * 1_000,
        forward_unmatched_preflights=False,
        **values,
    )


def _check_cors(cors: CorsPolicy, _present: PresentFields) -> None:
    if cors.allow_credentials and "*" in cors.expose_headers:
        text = "browsers treat * literally with allowCredentials; list the headers"
        raise FieldError("exposeHeaders", text)


_HEADERS: Final = ListOf(
    Scalar("header", lambda node, _: "*" if node.text() == "*" else header_name(node.text()))
)
_CORS: Final = Message(
    "HTTPCORSFilter",
    "",
    _cors,
    (
        Field(
            "allowOrigins",
            ListOf(Scalar("origin", _origin)),
            "`https://shop.example.com`, `https://*.example.com`, `*`",
        ),
        Field("allowCredentials", FLAG, "allow cookies"),
        Field(
            "allowMethods",
            ListOf(choice({each: each for each in (*_METHODS, "*")})),
            "HTTP methods",
        ),
        Field("allowHeaders", _HEADERS, "allowed request headers"),
        Field("exposeHeaders", _HEADERS, "readable response headers"),
        Field("maxAge", number(), "preflight cache time in seconds; default 5"),
    ),
    check=_check_cors,
)

# ---- filter lists -------------------------------------------------------------------------------

_UNSUPPORTED: Final = {
    "ExternalAuth": "use a CUSTOM AuthorizationPolicy, or authorize in the application",
}


def _extension(scope: Scope, name: str, kind: str, group: str = "") -> Backend:
    problem = f"unsupported ExtensionRef filter {kind:.60} {name:.60}"
    return backend(scope, "extension", kind=kind, group=group)._replace(problem=problem)


_EXTENSION: Final = Message(
    "LocalObjectReference",
    "",
    _extension,
    (
        Field("name", TEXT, "", required=True),
        Field("kind", TEXT, "", required=True),
        Field("group", ANY_TEXT, "API group"),
    ),
    is_scoped=True,
)
_FIELDS: Final = {
    "RequestHeaderModifier": Field("requestHeaderModifier", _CHANGES, "request headers"),
    "ResponseHeaderModifier": Field("responseHeaderModifier", _CHANGES, "response headers"),
    "RequestRedirect": Field("requestRedirect", _REDIRECT, "respond with a redirect"),
    "URLRewrite": Field("urlRewrite", _REWRITE, "rewrite the path and `Host`"),
    "RequestMirror": Field("requestMirror", _MIRROR, "mirror requests"),
    "CORS": Field("cors", _CORS, "cross-origin resource sharing"),
    "ExtensionRef": Field("extensionRef", _EXTENSION, "no kind is supported, so the requests fail"),
}


def _filter(kind: str, **values: Any) -> tuple[str, Any]:
    expected = _FIELDS[kind]
    if [*values] != [expected.into]:
        raise FieldError("type", f"{kind} requires {expected.name} and no other field")
    return kind, values[expected.into]


def _filter_message(title: str, others: str, *types: str) -> Message:
    """Returns the schema of a filter with one of these types. `others` is the error for the
    remaining types."""
    types = tuple(dict.fromkeys((*types, "ExtensionRef")))
    known = {each: each for each in types}
    unsupported = dict(_UNSUPPORTED) | {each: others for each in _FIELDS if each not in types}
    rows = [
        Field("type", choice(known, unsupported), "filter type", "kind", required=True),
        *(_FIELDS[each] for each in types),
        Field("externalAuth", TEXT, "", unsupported=_UNSUPPORTED["ExternalAuth"]),
    ]
    return Message(title, "Each type at most once, except `RequestMirror`.", _filter, tuple(rows))


def combine_filters(found: Sequence[tuple[str, Any]]) -> Filters:
    """Combines the filters of a rule or backend. Raises `ValueError`."""
    kinds = [kind for kind, _ in found if kind not in ("RequestMirror", "ExtensionRef")]
    if duplicate := next((kind for kind in kinds if kinds.count(kind) > 1), ""):
        raise ValueError(f"duplicate filter type {duplicate}; merge the two filters")
    by_type = dict(found)
    if "RequestRedirect" in by_type and "URLRewrite" in by_type:
        raise ValueError("RequestRedirect and URLRewrite are mutually exclusive")
    nothing = HeaderChanges()
    request = by_type.get("RequestHeaderModifier", nothing)
    return Filters(
        _headers(request, by_type.get("ResponseHeaderModifier", nothing)),
        by_type.get("RequestRedirect"),
        by_type.get("URLRewrite"),
        tuple(value for kind, value in found if kind == "RequestMirror"),
        by_type.get("CORS"),
        by_type.get("ExtensionRef"),
    )


# ---- backends with filters ----------------------------------------------------------------------

_OF_HEADERS: Final = ("RequestHeaderModifier", "ResponseHeaderModifier")
HTTP_FILTERS: Final = ListOf(_filter_message("HTTPRouteFilter", "", *_FIELDS))
GRPC_FILTERS: Final = ListOf(
    _filter_message("GRPCRouteFilter", "use an HTTPRoute", *_OF_HEADERS, "RequestMirror")
)


def _backend(scope: Scope, filters: tuple[tuple[str, Any], ...] = (), **values: Any) -> Backend:
    found = combine_filters(filters)
    result = backend(scope, headers=found.headers, **values)
    return result._replace(problem=found.extension.problem) if found.extension else result


BACKEND: Final = Message(
    "HTTPBackendRef",
    "A weighted backend for requests.",
    _backend,
    (
        *BACKEND_FIELDS,
        WEIGHT,
        Field(
            "filters",
            ListOf(_filter_message("HTTPBackendRefFilter", "set it on the rule", *_OF_HEADERS)),
            "header filters for this backend",
        ),
    ),
    is_scoped=True,
    check=check_backend,
)
