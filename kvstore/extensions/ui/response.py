"""Builds API responses: JSON in the same format as the CLI, and errors with a suggested remedy."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, Final

from kvstore.errors import (
    FUTURE_REVISION,
    NO_SPACE,
    TOO_MANY_REQUESTS,
    USER_EMPTY,
    Code,
    EtcdError,
    is_over_quota,
)
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.authentication import needs_login
from kvstore.frontends.http.response import NO_HEADERS, Dependencies, Response
from kvstore.frontends.http.time_slicing import time_sliced

HEADERS: Final = MappingProxyType(
    {
        "Content-Type": "application/json",
        "Cache-Control": "no-store",
        "X-Content-Type-Options": "nosniff",
    }
)
TEXT_HEADERS: Final = MappingProxyType({**HEADERS, "Content-Type": "text/plain; charset=utf-8"})
_LOG_IN: Final = (
    "Send a user name and password (curl -u USER), or a token from POST /api/v1/login as "
    "`Authorization: Bearer TOKEN`."
)
_RETRY: Final = "Try again shortly, or use another member."
_KINDS: Final[Mapping[Code, tuple[HTTPStatus, str, str]]] = {
    Code.INVALID_ARGUMENT: (HTTPStatus.BAD_REQUEST, "invalid", "Correct the request."),
    Code.OUT_OF_RANGE: (HTTPStatus.GONE, "not_kept", "Request a more recent revision or time."),
    Code.NOT_FOUND: (HTTPStatus.NOT_FOUND, "not_found", "Check the names in the path."),
    Code.ALREADY_EXISTS: (
        HTTPStatus.CONFLICT,
        "conflict",
        "Read the current state before retrying.",
    ),
    Code.FAILED_PRECONDITION: (
        HTTPStatus.CONFLICT,
        "conflict",
        "Read the current state before retrying.",
    ),
    Code.ABORTED: (
        HTTPStatus.CONFLICT,
        "conflict",
        "The request conflicted with a concurrent change. Try again.",
    ),
    Code.PERMISSION_DENIED: (
        HTTPStatus.FORBIDDEN,
        "forbidden",
        "Ask an administrator for a role with this permission, or log in as another user.",
    ),
    Code.RESOURCE_EXHAUSTED: (HTTPStatus.TOO_MANY_REQUESTS, "busy", _RETRY),
    Code.UNIMPLEMENTED: (
        HTTPStatus.NOT_IMPLEMENTED,
        "not_implemented",
        "GET /api/v1/openapi.json lists the supported operations.",
    ),
    Code.INTERNAL: (
        HTTPStatus.INTERNAL_SERVER_ERROR,
        "internal",
        "Check the member's log, and please report this as a bug.",
    ),
}
_PREFIXES: Final = ("etcdserver: ", "registry: ", "mvcc: ")
"""Component prefixes that are stripped from error messages. Only gRPC clients need the exact
text."""


class UiApiError(ApiError):
    """An API error with a machine-readable code, a message and a suggested remedy."""

    def __init__(
        self,
        status: HTTPStatus,
        error: str,
        message: str,
        do: str,
        headers: Mapping[str, str] = NO_HEADERS,
    ) -> None:
        super().__init__(status, message, headers)
        self.error = error
        self.do = do

    def respond(self) -> Response:
        """Returns the JSON error response."""
        body = {"error": self.error, "message": self.text, "do": self.do}
        return respond(body, HTTPStatus(self.status), self.headers)


def to_api_error(error: EtcdError, *, is_read: bool = False) -> UiApiError:
    """Converts an EtcdError to an API error."""
    status, code, do = _KINDS.get(
        error.code, (HTTPStatus.SERVICE_UNAVAILABLE, "unavailable", _RETRY)
    )
    headers = NO_HEADERS
    if needs_login(error) or error == USER_EMPTY:
        status, code, do = HTTPStatus.UNAUTHORIZED, "login_needed", _LOG_IN
        # With `Basic`, browsers would show their own login dialog instead of the web UI's form.
        headers = {"WWW-Authenticate": 'Bearer realm="kvstore"'}
    elif error == FUTURE_REVISION:
        status, code, do = (
            HTTPStatus.NOT_FOUND,
            "not_found",
            "Request a revision that already exists.",
        )
    elif error == TOO_MANY_REQUESTS:
        status, code, do = _KINDS[Code.RESOURCE_EXHAUSTED]
    elif is_over_quota(error):
        code, do = "over_quota", "Reduce the usage, or ask an administrator to raise the quota."
    elif error == NO_SPACE:
        status, code = HTTPStatus.INSUFFICIENT_STORAGE, "no_space"
        do = (
            "Delete keys or raise the quota. If the members run with "
            "--auto-compaction-quota-percent=0, also compact, defragment, and clear the alarm: "
            "kvstore alarm disarm"
        )
    if error.detail:
        do = f"{error.detail[0].upper()}{error.detail[1:]}."
    message = error.message
    for prefix in _PREFIXES:
        message = message.removeprefix(prefix)
    if not (is_read or error.outcome_known):
        do = f"The change may have been applied; check the current state. {do}"
    return UiApiError(status, code, message, do, headers)


def json_text(value: Any) -> str:
    """Returns compact JSON. Text with lone surrogates is ASCII-escaped."""
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text if text.isascii() or is_unicode(text) else json.dumps(value, separators=(",", ":"))


def is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


async def json_list[T](items: Iterable[T], to_json: Callable[[T], Any]) -> str:
    """Serializes a list, yielding to the event loop periodically. `to_json` converts each item to a
    JSON value."""
    return f"[{','.join([json_text(to_json(each)) async for each in time_sliced(items)])}]"


def json_bytes(value: Any) -> bytes:
    """Returns compact JSON as bytes."""
    return json_text(value).encode()


def respond(
    value: Any, status: HTTPStatus = HTTPStatus.OK, headers: Mapping[str, str] = NO_HEADERS
) -> Response:
    """Returns a response with `value` serialized as JSON."""
    return respond_json(json_bytes(value), status, headers)


def respond_json(
    body: bytes,
    status: HTTPStatus = HTTPStatus.OK,
    headers: Mapping[str, str] = NO_HEADERS,
    dependencies: Dependencies | None = None,
) -> Response:
    """Returns a response for already serialized JSON, adding a newline for readability in a
    terminal."""
    return Response(body + b"\n", status, {**HEADERS, **headers}, dependencies=dependencies)
