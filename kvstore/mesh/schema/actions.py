"""Schema of VirtualService route actions: redirects, direct responses, rewrites, retries, faults
and CORS."""

from __future__ import annotations

import base64
import binascii
from http import HTTPStatus
from typing import Final

from kvstore.base.documents import Place
from kvstore.mesh import routing
from kvstore.mesh.limits import BODY_BYTES_MAX, BODY_BYTES_WARN
from kvstore.mesh.routing import DEFAULT_RETRY_ON, CorsPolicy, Retries
from kvstore.mesh.schema.fields import (
    Field,
    FieldError,
    Leaf,
    ListOf,
    Message,
    Reader,
    WrittenFields,
)
from kvstore.mesh.schema.formats import check_regex, check_substitution
from kvstore.mesh.schema.leaves import (
    DURATION,
    DURATION_OR_NONE,
    FLAG,
    HEADER,
    MILLIONTHS,
    PERCENTAGE,
    PORT,
    REGEX,
    TEXT,
    TEXT_MATCH,
    choice,
    nearest,
    number,
)
from kvstore.mesh.schema.left_out import FIELDS
from kvstore.mesh.shapes import Match, TextMatch

__all__ = ("CORS", "DIRECT_RESPONSE", "FAULT", "REDIRECT", "RETRIES", "REWRITE")

_REDIRECTS: Final = (301, 302, 303, 307, 308)


def _redirect_code(place: Place, _reader: Reader) -> int:
    code = place.number()
    if code not in _REDIRECTS:
        raise place.wrong(
            f"{code} is not a redirect status; valid values: {', '.join(map(str, _REDIRECTS))}"
        )
    return code


def _check_redirect(redirect: routing.Redirect, given: WrittenFields) -> None:
    if redirect.port and redirect.derive_port:
        raise FieldError("derivePort", "port and derivePort are mutually exclusive; set only one")


REDIRECT: Final = Message(
    "HTTPRedirect",
    "Preserves the query.",
    routing.Redirect,
    (
        Field("uri", TEXT, "replaces the path"),
        Field("prefixRewrite", TEXT, "replaces the matched prefix"),
        Field("authority", TEXT, "host and optional port"),
        Field("scheme", choice({"http": "http", "https": "https"}), "new scheme"),
        Field("port", PORT, "new port"),
        Field("derivePort", choice(routing.RedirectPort), "the scheme's or the request's port"),
        Field(
            "redirectCode",
            Leaf("301, 302, 303, 307, 308", _redirect_code, Place.number),
            "default 301",
        ),
    ),
    some_of=(("uri", "prefixRewrite", "authority", "scheme", "port", "derivePort"),),
    apart=(("uri", "prefixRewrite"),),
    check=_check_redirect,
)


def _bytes(place: Place, _reader: Reader) -> bytes:
    try:
        return base64.b64decode(place.text(), validate=True)
    except (binascii.Error, ValueError):
        raise place.wrong("invalid base64; use string for plain text") from None


def _check_body(body: bytes, given: WrittenFields) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"body is too large: {len(body)} bytes (maximum {BODY_BYTES_MAX})")
    if len(body) > BODY_BYTES_WARN:
        given.warn("", f"large body: every proxy holds these {len(body)} bytes in memory")


DIRECT_RESPONSE: Final = Message(
    "HTTPDirectResponse",
    "",
    routing.DirectResponse,
    (
        Field("status", number(200, 599), "HTTP status", needed=True),
        Field(
            "body",
            Message(
                "HTTPBody",
                "",
                lambda string="", encoded=b"": encoded or string.encode(),
                (
                    Field("string", Leaf("string", lambda place, _: place.text()), ""),
                    Field("bytes", Leaf("base64", _bytes), "", attribute="encoded"),
                ),
                one_of=(("string", "bytes"),),
                check=_check_body,
            ),
            "response body",
        ),
    ),
)


def _check_regex_rewrite(found: routing.RegexRewrite, _given: WrittenFields) -> None:
    try:
        check_substitution(found.rewrite, check_regex(found.match))
    except ValueError as error:
        raise FieldError("rewrite", str(error)) from None


REWRITE: Final = Message(
    "HTTPRewrite",
    "",
    routing.Rewrite,
    (
        Field("uri", TEXT, "replaces the matched prefix, or the whole path"),
        Field("authority", TEXT, "the `Host`"),
        Field(
            "uriRegexRewrite",
            Message(
                "RegexRewrite",
                "",
                routing.RegexRewrite,
                (
                    Field("match", REGEX, "", needed=True),
                    Field("rewrite", TEXT, "`\\1` is the first group", needed=True),
                ),
                check=_check_regex_rewrite,
            ),
            "regex substitution",
        ),
    ),
    some_of=(("uri", "authority", "uriRegexRewrite"),),
    apart=(("uri", "uriRegexRewrite"),),
)

# ---- retries ------------------------------------------------------------------------------------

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


def _retry_on(place: Place, _reader: Reader) -> tuple[tuple[str, ...], tuple[int, ...]]:
    """Parses a comma-separated list of retry conditions and HTTP statuses."""
    names: list[str] = []
    codes: list[int] = []
    for each in place.text().split(","):
        word = each.strip()
        if word in _STATUSES:
            codes.append(int(word))
        elif word in _CONDITIONS:
            names.append(word)
        elif word.isdigit():
            raise place.wrong(f"unknown HTTP status {word:.20}")
        else:
            raise place.wrong(f"unknown retry condition {word!r:.40}{nearest(word, _CONDITIONS)}")
    if codes and "retriable-status-codes" not in names:
        names.append("retriable-status-codes")
    return tuple(names), tuple(codes)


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


def _check_retries(retries: Retries, given: WrittenFields) -> None:
    if retries.attempts:
        return
    for name in ("perTryTimeout", "retryOn", "retryRemoteLocalities"):
        if name in given:
            why = "attempts is 0" if "attempts" in given else "attempts defaults to 0"
            raise FieldError(name, f"{why}, which disables retries; set attempts")
    if "attempts" not in given:
        given.warn("", "attempts defaults to 0, which disables retries")


RETRIES: Final = Message(
    "HTTPRetry",
    "Default: up to two retries if the request did not reach the application.",
    _retries,
    (
        Field("attempts", number(), "number of retries; 0 disables"),
        Field("perTryTimeout", DURATION, "per attempt"),
        Field(
            "retryOn",
            Leaf("comma-separated list", _retry_on),
            f"HTTP statuses and {', '.join(f'`{name}`' for name in _CONDITIONS)}",
        ),
        Field("backoff", DURATION, "initial backoff, which grows; default 25ms"),
        Field("retryRemoteLocalities", FLAG, "retry in other localities"),
        Field("retryIgnorePreviousHosts", FLAG, "avoid failed instances; default `true`"),
    ),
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
_SHARE: Final = Field("percentage", PERCENTAGE, "share of requests; default **0**", "per_million")
_OLD_SHARE: Final = Field(
    "percent", MILLIONTHS, "the same", "per_million", old="percentage: {value: …}"
)


def _check_delay(delay: routing.Delay, given: WrittenFields) -> None:
    _check_share(delay.per_million, given)


def _check_share(per_million: int, given: WrittenFields) -> None:
    if not per_million:
        given.warn(
            "percentage",
            "the percentage is 0, so the fault is never injected; set percentage: {value: 100} to "
            "always inject it",
        )


def _abort(
    http_status: int = 0, grpc_status: int = 0, per_million: int = 0
) -> routing.Abort | None:
    found = routing.Abort(http_status, grpc_status, per_million)
    return found if http_status or grpc_status else None


def _check_abort(abort: routing.Abort | None, given: WrittenFields) -> None:
    if abort is None:
        given.warn("", "abort has no effect without httpStatus or grpcStatus")
    else:
        _check_share(abort.per_million, given)


FAULT: Final = Message(
    "HTTPFaultInjection",
    "Runs before forwarding, so timeouts and retries do not apply to it.",
    routing.Fault,
    (
        Field(
            "delay",
            Message(
                "Delay",
                "",
                routing.Delay,
                (
                    Field("fixedDelay", DURATION, "length of the delay", needed=True),
                    _SHARE,
                    _OLD_SHARE,
                    Field("exponentialDelay", TEXT, "", refused=FIELDS["exponentialDelay"]),
                ),
                apart=(("percentage", "percent"),),
                check=_check_delay,
            ),
            "delay requests",
        ),
        Field(
            "abort",
            Message(
                "Abort",
                "",
                _abort,
                (
                    Field("httpStatus", number(200, 599), "HTTP status"),
                    Field("grpcStatus", choice(_GRPC), "gRPC status"),
                    _SHARE,
                    Field("http2Error", TEXT, "", refused=FIELDS["http2Error"]),
                ),
                apart=(("httpStatus", "grpcStatus"),),
                check=_check_abort,
            ),
            "fail requests",
        ),
    ),
    some_of=(("delay", "abort"),),
)

# ---- CORS ---------------------------------------------------------------------------------------

_METHODS: Final = {
    name: name
    for name in "GET HEAD POST PUT PATCH DELETE CONNECT OPTIONS TRACE *".split()  # noqa: SIM905
}


def _origin(place: Place, _reader: Reader) -> TextMatch:
    return TextMatch(Match.EXACT, place.text())


def _check_cors(policy: CorsPolicy, _given: WrittenFields) -> None:
    if policy.max_age_ms and policy.max_age_ms % 1000:
        raise FieldError("maxAge", "must be a whole number of seconds")


_HEADERS: Final = ListOf(HEADER)
CORS: Final = Message(
    "CorsPolicy",
    "",
    CorsPolicy,
    (
        Field("allowOrigins", ListOf(TEXT_MATCH), "origins: `exact: https://shop.example.com`"),
        Field(
            "allowOrigin",
            ListOf(Leaf("string", _origin)),
            "the same",
            "allow_origins",
            old="allowOrigins: [{exact: …}]",
        ),
        Field("allowMethods", ListOf(choice(_METHODS)), "HTTP methods"),
        Field("allowHeaders", _HEADERS, "allowed request headers"),
        Field("exposeHeaders", _HEADERS, "readable response headers"),
        Field("maxAge", DURATION_OR_NONE, "preflight cache time, in whole seconds"),
        Field("allowCredentials", FLAG, "allow cookies"),
        Field(
            "unmatchedPreflights",
            choice({"FORWARD": True, "IGNORE": False}),
            "forward preflights from other origins, or respond at the proxy; default `FORWARD`",
            "forward_unmatched_preflights",
        ),
    ),
    apart=(("allowOrigins", "allowOrigin"),),
    check=_check_cors,
)
