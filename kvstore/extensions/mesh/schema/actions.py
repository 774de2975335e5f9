"""Schema of VirtualService route actions: redirects, direct responses, rewrites, retries, faults
and CORS."""

from __future__ import annotations

import base64
import binascii
from http import HTTPStatus
from typing import Final

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh import routing
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.limits import BODY_BYTES_MAX, BODY_BYTES_WARN
from kvstore.extensions.mesh.routing import DEFAULT_RETRY_ON, CorsPolicy, Retries
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.formats import check_regex, check_substitution
from kvstore.extensions.mesh.schema.scalars import (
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
    number,
    suggestion,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS

_REDIRECTS: Final = (301, 302, 303, 307, 308)


def _redirect_code(node: SourceNode, _reader: Reader) -> int:
    code = node.number()
    if code not in _REDIRECTS:
        raise node.error(
            f"{code} is not a redirect status; valid values: {', '.join(map(str, _REDIRECTS))}"
        )
    return code


def _check_redirect(redirect: routing.Redirect, present: PresentFields) -> None:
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
            Scalar("301, 302, 303, 307, 308", _redirect_code, SourceNode.number),
            "default 301",
        ),
    ),
    some_of=(("uri", "prefixRewrite", "authority", "scheme", "port", "derivePort"),),
    exclusive=(("uri", "prefixRewrite"),),
    check=_check_redirect,
)


def _bytes(node: SourceNode, _reader: Reader) -> bytes:
    try:
        return base64.b64decode(node.text(), validate=True)
    except (binascii.Error, ValueError):
        raise node.error("invalid base64; use string for plain text") from None


def _check_body(body: bytes, present: PresentFields) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"body is too large: {len(body)} bytes (maximum {BODY_BYTES_MAX})")
    if len(body) > BODY_BYTES_WARN:
        present.warn("", f"large body: every proxy holds these {len(body)} bytes in memory")


DIRECT_RESPONSE: Final = Message(
    "HTTPDirectResponse",
    "",
    routing.DirectResponse,
    (
        Field("status", number(200, 599), "HTTP status", required=True),
        Field(
            "body",
            Message(
                "HTTPBody",
                "",
                lambda string="", encoded=b"": encoded or string.encode(),
                (
                    Field("string", Scalar("string", lambda node, _: node.text()), ""),
                    Field("bytes", Scalar("base64", _bytes), "", attribute="encoded"),
                ),
                one_of=(("string", "bytes"),),
                check=_check_body,
            ),
            "response body",
        ),
    ),
)


def _check_regex_rewrite(found: routing.RegexRewrite, _present: PresentFields) -> None:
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
                    Field("match", REGEX, "", required=True),
                    Field("rewrite", TEXT, "`\\1` is the first group", required=True),
                ),
                check=_check_regex_rewrite,
            ),
            "regex substitution",
        ),
    ),
    some_of=(("uri", "authority", "uriRegexRewrite"),),
    exclusive=(("uri", "uriRegexRewrite"),),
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
    (
        Field("attempts", number(), "number of retries; 0 disables"),
        Field("perTryTimeout", DURATION, "per attempt"),
        Field(
            "retryOn",
            Scalar("comma-separated list", _retry_on),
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
_PERCENTAGE: Final = Field(
    "percentage", PERCENTAGE, "share of requests; default **0**", "per_million"
)
_DEPRECATED_PERCENT: Final = Field(
    "percent", MILLIONTHS, "the same", "per_million", replaced_by="percentage: {value: …}"
)


def _check_delay(delay: routing.Delay, present: PresentFields) -> None:
    _check_percentage(delay.per_million, present)


def _check_percentage(per_million: int, present: PresentFields) -> None:
    if not per_million:
        present.warn(
            "percentage",
            "the percentage is 0, so the fault is never injected; set percentage: {value: 100} to "
            "always inject it",
        )


def _abort(
    http_status: int = 0, grpc_status: int = 0, per_million: int = 0
) -> routing.Abort | None:
    found = routing.Abort(http_status, grpc_status, per_million)
    return found if http_status or grpc_status else None


def _check_abort(abort: routing.Abort | None, present: PresentFields) -> None:
    if abort is None:
        present.warn("", "abort has no effect without httpStatus or grpcStatus")
    else:
        _check_percentage(abort.per_million, present)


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
                    Field("fixedDelay", DURATION, "length of the delay", required=True),
                    _PERCENTAGE,
                    _DEPRECATED_PERCENT,
                    Field("exponentialDelay", TEXT, "", unsupported=FIELDS["exponentialDelay"]),
                ),
                exclusive=(("percentage", "percent"),),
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
                    _PERCENTAGE,
                    Field("http2Error", TEXT, "", unsupported=FIELDS["http2Error"]),
                ),
                exclusive=(("httpStatus", "grpcStatus"),),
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


def _origin(node: SourceNode, _reader: Reader) -> StringMatch:
    return StringMatch(Match.EXACT, node.text())


def _check_cors(policy: CorsPolicy, _present: PresentFields) -> None:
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
            ListOf(Scalar("string", _origin)),
            "the same",
            "allow_origins",
            replaced_by="allowOrigins: [{exact: …}]",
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
    exclusive=(("allowOrigins", "allowOrigin"),),
    check=_check_cors,
)
