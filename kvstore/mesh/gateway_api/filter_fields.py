"""Filters of the Gateway API's routes: what happens to requests besides being sent on."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from kvstore.base.documents import Place
from kvstore.mesh.gateway_api.reference_fields import (
    BACKEND_FIELDS,
    PRECISE_HOSTNAME,
    WEIGHT,
    backend,
    check_backend,
)
from kvstore.mesh.gateway_api.values import Backend, MirrorTo
from kvstore.mesh.names import Scope
from kvstore.mesh.routing import (
    CorsPolicy,
    HeaderChanges,
    Headers,
    Redirect,
    RegexRewrite,
    Rewrite,
)
from kvstore.mesh.schema.fields import (
    Field,
    FieldError,
    Leaf,
    ListOf,
    Message,
    Reader,
    WrittenFields,
)
from kvstore.mesh.schema.leaves import (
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
from kvstore.mesh.shapes import EVERY_MILLIONTH, Match, TextMatch

__all__ = ("BACKEND", "GRPC_FILTERS", "HTTP_FILTERS", "Filters", "joined")


class Filters(NamedTuple):
    """All filters of a rule together."""

    headers: Headers = Headers()
    redirect: Redirect | None = None
    rewrite: Rewrite | None = None
    mirrors: tuple[MirrorTo, ...] = ()
    cors: CorsPolicy | None = None
    extension: Backend | None = None
    """An invalid backend that stands for an ExtensionRef. The specification forbids skipping a
    filter that cannot be resolved, so the requests must fail."""


# ---- headers ------------------------------------------------------------------------------------


def _value(place: Place, _reader: Reader) -> str:
    return one_line(place.text())


_HEADER_VALUE: Final = Message(
    "HTTPHeader",
    "",
    lambda name, value="": (name, value),
    (
        Field("name", HEADER, "its name", needed=True),
        Field("value", Leaf("text", _value), "its value, as it is", needed=True),
    ),
)


def _plain(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Doubles percent signs, because a single one begins a command for Envoy."""
    found: dict[str, str] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"{name} is given twice")
        found[name] = value.replace("%", "%%")
    return found


def _changes(
    placed: tuple[tuple[str, str], ...] = (),
    add: tuple[tuple[str, str], ...] = (),
    remove: tuple[str, ...] = (),
) -> HeaderChanges:
    return HeaderChanges(_plain(placed), _plain(add), remove)


_CHANGES: Final = Message(
    "HTTPHeaderFilter",
    "",
    _changes,
    (
        Field("set", ListOf(_HEADER_VALUE), "in place of what is there", "placed"),
        Field("add", ListOf(_HEADER_VALUE), "beside what is there"),
        Field("remove", ListOf(HEADER), "taken away"),
    ),
)


def _headers(request: HeaderChanges, response: HeaderChanges) -> Headers:
    """Takes out `host`, which is not a header like the others."""
    if "host" in request.add or "host" in request.remove:
        raise ValueError("a request has one host; set it, or use URLRewrite")
    plain = {name: value for name, value in request.set.items() if name != "host"}
    host = request.set.get("host", "")
    return Headers(HeaderChanges(plain, request.add, request.remove), response, host)


# ---- paths --------------------------------------------------------------------------------------


class _NewPath(NamedTuple):
    whole: str | None
    prefix: str | None


_SAME_PATH: Final = _NewPath(None, None)


def _new_path(kind: str, whole: str | None = None, prefix: str | None = None) -> _NewPath:
    given = [name for name, text in (("Full", whole), ("Prefix", prefix)) if text is not None]
    if len(given) != 1 or given[0] not in kind:
        raise FieldError("type", f"{kind} needs {kind[:1].lower()}{kind[1:]}, and nothing else")
    # A slash at the end of a prefix does not count.
    return _NewPath(whole, prefix if prefix is None else prefix.rstrip("/") or "/")


def _path(place: Place, _reader: Reader) -> str:
    text = one_line(place.text())
    if text and not text.startswith("/"):
        raise ValueError(f"{text:.60}: a path begins with a slash")
    return text


_PATH: Final = Leaf("path", _path)
_NEW_PATH: Final = Message(
    "HTTPPathModifier",
    "",
    _new_path,
    (
        Field(
            "type",
            choice({each: each for each in ("ReplaceFullPath", "ReplacePrefixMatch")}),
            "which one follows",
            "kind",
            needed=True,
        ),
        Field("replaceFullPath", _PATH, "in place of the whole path", "whole"),
        Field("replacePrefixMatch", _PATH, "in place of the prefix that matched", "prefix"),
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


_STATUSES: Final = (301, 302, 303, 307, 308)


def _status(place: Place, _reader: Reader) -> int:
    found = place.number()
    if found not in _STATUSES:
        raise ValueError(f"{found} is no redirect; there are {', '.join(map(str, _STATUSES))}")
    return found


_REDIRECT: Final = Message(
    "HTTPRequestRedirectFilter",
    "",
    _redirect,
    (
        Field("scheme", choice({"http": "http", "https": "https"}), "how"),
        Field("hostname", PRECISE_HOSTNAME, "where"),
        Field("path", _NEW_PATH, "the new path"),
        Field("port", PORT, "that of the scheme, or the listener's, if not written"),
        Field(
            "statusCode",
            Leaf("301, 302, 303, 307, 308", _status, Place.number),
            "302 if not written",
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
        Field("hostname", PRECISE_HOSTNAME, "the new `Host`"),
        Field("path", _NEW_PATH, "the new path"),
    ),
)

# ---- copies -------------------------------------------------------------------------------------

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
    part, whole = fraction or (percent, 100)
    if part > whole:
        raise FieldError("fraction", f"{part} of {whole} are more than all")
    return MirrorTo(backend, round(EVERY_MILLIONTH * part / whole))


_MIRROR: Final = Message(
    "HTTPRequestMirrorFilter",
    "A service gets a copy; nobody waits for its answer.",
    _mirror,
    (
        Field("backendRef", _PLAIN_BACKEND, "who gets it", "backend", needed=True),
        Field("percent", PERCENT, "of how many requests; 100 if not written"),
        Field(
            "fraction",
            Message(
                "Fraction",
                "",
                lambda numerator, denominator=100: (numerator, denominator),
                (
                    Field("numerator", number(), "how many", needed=True),
                    Field("denominator", number(1), "of how many; 100 if not written"),
                ),
            ),
            "the same more exactly",
        ),
    ),
    apart=(("percent", "fraction"),),
)

# ---- other sites --------------------------------------------------------------------------------

_ORIGIN: Final = re.compile(r"\*|https?://[A-Za-z0-9*.-]+(:([0-9]{1,5}|\*))?")
_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE")


def _origin(place: Place, _reader: Reader) -> TextMatch:
    text = place.text()
    if not _ORIGIN.fullmatch(text):
        raise ValueError(f"{text:.60} is no site; write one like https://shop.example.com, or *")
    if "*" not in text:
        return TextMatch(Match.EXACT, text)
    return TextMatch(Match.REGEX, ".*".join(re.escape(part) for part in text.split("*")))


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


def _check_cors(cors: CorsPolicy, _given: WrittenFields) -> None:
    if cors.allow_credentials and "*" in cors.expose_headers:
        text = "with allowCredentials browsers take * for a name; name the headers"
        raise FieldError("exposeHeaders", text)


def _header_or_all(place: Place, _reader: Reader) -> str:
    return place.text() if place.text() == "*" else header_name(place.text())


_HEADERS: Final = ListOf(Leaf("header", _header_or_all))
_CORS: Final = Message(
    "HTTPCORSFilter",
    "",
    _cors,
    (
        Field(
            "allowOrigins",
            ListOf(Leaf("site", _origin)),
            "`https://shop.example.com`, `https://*.example.com`, `*`",
        ),
        Field("allowCredentials", FLAG, "with cookies"),
        Field(
            "allowMethods",
            ListOf(choice({each: each for each in (*_METHODS, "*")})),
            "HTTP methods",
        ),
        Field("allowHeaders", _HEADERS, "that their requests may have"),
        Field("exposeHeaders", _HEADERS, "of answers, that they may read"),
        Field("maxAge", number(), "how many seconds browsers remember this; 5"),
    ),
    check=_check_cors,
)

# ---- one filter, and all of a rule --------------------------------------------------------------

_LEFT_OUT: Final = {
    "ExternalAuth": "there are no external authorizers here; write an AuthorizationPolicy, or let "
    "the program ask",
}


def _extension(scope: Scope, name: str, kind: str, group: str = "") -> Backend:
    problem = f"unsupported ExtensionRef filter {kind:.60} {name:.60}"
    return backend(scope, "extension", kind=kind, group=group)._replace(problem=problem)


_EXTENSION: Final = Message(
    "LocalObjectReference",
    "",
    _extension,
    (
        Field("name", TEXT, "its name", needed=True),
        Field("kind", TEXT, "its kind", needed=True),
        Field("group", Leaf("text", lambda place, _: place.text()), "its API group"),
    ),
    is_scoped=True,
)
_FIELDS: Final = {
    "RequestHeaderModifier": Field("requestHeaderModifier", _CHANGES, "on the way there"),
    "ResponseHeaderModifier": Field("responseHeaderModifier", _CHANGES, "on the way back"),
    "RequestRedirect": Field("requestRedirect", _REDIRECT, "the caller is sent elsewhere"),
    "URLRewrite": Field("urlRewrite", _REWRITE, "path and `Host` as they arrive"),
    "RequestMirror": Field("requestMirror", _MIRROR, "copies of requests"),
    "CORS": Field("cors", _CORS, "which pages of other sites may read answers"),
    "ExtensionRef": Field("extensionRef", _EXTENSION, "no kind is supported, so the requests fail"),
}


def _filter(kind: str, **values: Any) -> tuple[str, Any]:
    wanted = _FIELDS[kind]
    if [*values] != [wanted.into]:
        raise FieldError("type", f"{kind} needs {wanted.name}, and nothing else")
    return kind, values[wanted.into]


def _filter_message(title: str, others: str, *types: str) -> Message:
    """Makes the table for a filter that has one of these types. `others` says why there are no
    others."""
    types = tuple(dict.fromkeys((*types, "ExtensionRef")))
    known = {each: each for each in types}
    refused = dict(_LEFT_OUT) | {each: others for each in _FIELDS if each not in types}
    rows = [
        Field("type", choice(known, refused), "what it does", "kind", needed=True),
        *(_FIELDS[each] for each in types),
        Field("externalAuth", TEXT, "", refused=_LEFT_OUT["ExternalAuth"]),
    ]
    return Message(title, "Each type at most once, but `RequestMirror`.", _filter, tuple(rows))


def joined(found: Iterable[tuple[str, Any]]) -> Filters:
    """Joins the filters of a rule or a destination. Raises ValueError."""
    found = tuple(found)
    kinds = [kind for kind, _ in found if kind not in ("RequestMirror", "ExtensionRef")]
    if twice := next((kind for kind in kinds if kinds.count(kind) > 1), ""):
        raise ValueError(f"there are two filters of the type {twice}; join them")
    given = dict(found)
    if "RequestRedirect" in given and "URLRewrite" in given:
        raise ValueError("RequestRedirect and URLRewrite exclude each other")
    nothing = HeaderChanges()
    request = given.get("RequestHeaderModifier", nothing)
    return Filters(
        _headers(request, given.get("ResponseHeaderModifier", nothing)),
        given.get("RequestRedirect"),
        given.get("URLRewrite"),
        tuple(value for kind, value in found if kind == "RequestMirror"),
        given.get("CORS"),
        given.get("ExtensionRef"),
    )


# ---- destinations with filters ------------------------------------------------------------------

_OF_HEADERS: Final = ("RequestHeaderModifier", "ResponseHeaderModifier")
HTTP_FILTERS: Final = ListOf(_filter_message("HTTPRouteFilter", "", *_FIELDS))
GRPC_FILTERS: Final = ListOf(
    _filter_message("GRPCRouteFilter", "an HTTPRoute has it", *_OF_HEADERS, "RequestMirror")
)


def _backend(scope: Scope, filters: tuple[tuple[str, Any], ...] = (), **values: Any) -> Backend:
    found = joined(filters)
    made = backend(scope, headers=found.headers, **values)
    return made._replace(problem=found.extension.problem) if found.extension else made


BACKEND: Final = Message(
    "HTTPBackendRef",
    "A service among which requests are split.",
    _backend,
    (
        *BACKEND_FIELDS,
        WEIGHT,
        Field(
            "filters",
            ListOf(_filter_message("HTTPBackendRefFilter", "it is for a whole rule", *_OF_HEADERS)),
            "headers for this destination only",
        ),
    ),
    is_scoped=True,
    check=check_backend,
)
