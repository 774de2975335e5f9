"""Builds Consul-style responses: compact JSON, the index in a header, and plain-text errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import orjson

from kvstore.base.memory import CLIENT, MEMORY, Reservation
from kvstore.base.tasks import shielded
from kvstore.errors import TOO_MANY_REQUESTS, USER_EMPTY, Code, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.frontends.http.api_base import ApiError, gzip_body
from kvstore.frontends.http.authentication import TOKEN_ERRORS
from kvstore.frontends.http.headers import accepts_gzip
from kvstore.frontends.http.response import (
    NO_HEADERS,
    Dependencies,
    ReadBarrier,
    Response,
    header_lines,
)
from kvstore.frontends.http.wait import Wait

if TYPE_CHECKING:
    from kvstore.api.member import MemberApi

DENIED: Final = (
    "Permission denied: the token is missing or lacks the required permission. Send a token in "
    "X-Consul-Token"
)
_COMPACT: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False)


class SharedBody:
    """A body shared by many responses, serialized and compressed only once."""

    __slots__ = ("_compression", "_zipped", "raw")

    def __init__(self, raw: bytes) -> None:
        self.raw = raw
        self._zipped = b""
        self._compression: asyncio.Future[bytes] | None = None

    async def zipped(self) -> bytes:
        """Returns the gzip-compressed body. A large body is compressed in a thread to avoid
        blocking the event loop."""
        if not self._zipped:
            if len(self.raw) <= limits.ZIPPED_INLINE_BYTES_MAX:
                self._zipped = gzip_body(self.raw)
            else:
                if self._compression is None:
                    self._compression = asyncio.ensure_future(self._compress())
                self._zipped = await shielded(self._compression)
        return self._zipped

    async def _compress(self) -> bytes:
        with Reservation(MEMORY.responses, CLIENT.get()) as reservation:
            reservation.charge(len(self.raw))
            return await asyncio.to_thread(gzip_body, self.raw)


class ConsulResult:
    """The result of a handler. Requests share results, so do not modify one."""

    __slots__ = (
        "barrier", "body", "content_type", "headers", "index", "is_current", "status", "value",
    )  # fmt: skip

    def __init__(
        self,
        value: Any = None,
        index: int | None = None,
        status: int = 200,
        body: bytes | SharedBody | None = None,
        content_type: str = "application/json",
        headers: Mapping[str, str] = NO_HEADERS,
        is_current: Callable[[], bool] | None = None,
        barrier: ReadBarrier | None = None,
    ) -> None:
        self.value = value
        """Serialized as JSON unless `body` is set."""
        self.index = index
        """The value of X-Consul-Index, or None if the endpoint has no index."""
        self.status = status
        self.body = body
        self.content_type = content_type
        self.headers = headers
        self.is_current = is_current
        """Returns whether the handler would still return this body and index without waiting. If
        it is set, the server caches the response."""
        self.barrier = barrier
        """What a request for the cached response must wait for, if the read needs the leader."""

    def with_index(self, index: int | None) -> ConsulResult:
        """Returns a copy that is not cached."""
        return ConsulResult(
            self.value, index, self.status, self.body, self.content_type, self.headers
        )


Handler = Callable[[ConsulRequest], Awaitable[ConsulResult | Wait]]
EMPTY: Final = ConsulResult(body=b"", content_type="application/json; charset=utf-8")
"""The response to a successful agent write."""
_NEVER_IN_CONTACT_MS: Final = (2**63 - 1) // 10**6
"""The longest duration that Go clients can represent."""


def last_contact_ms(member: MemberApi) -> int:
    """Returns for how long the member has been without a leader, which is 0 only if it has one.

    Clients such as Consul Template repeat a stale read in the default mode if this is too long.
    """
    if member.leader_id:
        return 0
    return max(1, int(min(member.out_of_contact_s * 1000, _NEVER_IN_CONTACT_MS)))


def leader_fields(member: MemberApi) -> dict[str, int | bool]:
    """Returns the fields of a body that tell how stale it may be. Its durations are nanoseconds."""
    contact_ms = last_contact_ms(member)
    return {"LastContact": contact_ms * 10**6, "KnownLeader": not contact_ms}


def dependencies_of(
    req: ConsulRequest, result: ConsulResult, member: MemberApi, contact_ms: int
) -> Dependencies | None:
    """Returns the dependencies of a response, or None if an identical request needs its handler."""
    is_current = result.is_current
    if is_current is None or (req.index and (result.index or 0) <= req.index):
        return None
    return Dependencies(
        lambda: last_contact_ms(member) == contact_ms and is_current(), result.barrier
    )


def _common_headers(content_type: str, denies: bool) -> dict[str, str]:
    policy = "deny" if denies else "allow"
    headers = {"Vary": "Accept-Encoding", "X-Consul-Default-Acl-Policy": policy}
    if content_type:
        headers["Content-Type"] = content_type
    return headers


@lru_cache
def _common_lines(content_type: str, consistency: str, contact_ms: int, denies: bool) -> str:
    """Returns the headers that many responses share. `consistency` is empty for a response without
    an index."""
    headers = _common_headers(content_type, denies)
    if consistency:
        headers["X-Consul-Knownleader"] = "false" if contact_ms else "true"
        headers["X-Consul-Lastcontact"] = str(contact_ms)
        headers["X-Consul-Effective-Consistency"] = consistency
        headers["X-Consul-Query-Backend"] = "blocking-query"
    return header_lines(headers)


async def respond(
    req: ConsulRequest, result: ConsulResult, *, contact_ms: int = 0, denies: bool = False
) -> Response:
    """Builds the HTTP response. `contact_ms` is the result of `last_contact_ms`, and `denies` is
    whether authentication is enabled."""
    if result.index is None:
        lines = _common_lines(result.content_type, "", contact_ms, denies)
    else:
        lines = _common_lines(result.content_type, _consistency(req), contact_ms, denies)
        lines += f"\r\nX-Consul-Index: {max(result.index, 1)}"
    content = result.body
    if content is None:
        content = json_body(result.value, pretty=req.has("pretty"))
    body = content.raw if isinstance(content, SharedBody) else content
    if len(body) >= limits.GZIP_BYTES_MIN and accepts_gzip(req.request):
        body = await (content if isinstance(content, SharedBody) else SharedBody(body)).zipped()
        lines += "\r\nContent-Encoding: gzip"
    return Response(body, result.status, result.headers, lines)


def _consistency(req: ConsulRequest) -> str:
    """Returns the value of X-Consul-Effective-Consistency."""
    if not req.has_parameters:
        return "leader"
    is_stale = req.has("stale") or (req.max_stale_s > 0 and req.has("max_stale"))
    return "consistent" if req.has("consistent") else "stale" if is_stale else "leader"


def json_text(value: Any, *, pretty: bool) -> str:
    """Serializes a value in Consul's JSON style."""
    if pretty:
        return json.dumps(value, indent=4, ensure_ascii=False)
    return _COMPACT.encode(value)


def json_body(value: Any, *, pretty: bool) -> bytes:
    """Serializes a value as a complete response body."""
    if pretty:
        return bytes_of(json_text(value, pretty=True)) + b"\n"
    try:
        # The copy drops the unused part of orjson's buffer, which cached values would retain.
        return bytes(memoryview(orjson.dumps(value)))
    except TypeError:  # stored values can hold unpaired surrogates and integers beyond 64 bits
        return bytes_of(json_text(value, pretty=False))


def bytes_of(text: str) -> bytes:
    """Encodes a string as UTF-8, replacing unpaired surrogates, which JSON allows, with `?`."""
    return text.encode("utf-8", "replace")


def error_response(api_error: ApiError, *, denies: bool = False) -> Response:
    """Builds a plain-text error response. `denies` is whether authentication is enabled."""
    # An error that is relayed from another server brings its own values of these headers.
    headers = {**_common_headers("text/plain; charset=utf-8", denies), **api_error.headers}
    return Response(bytes_of(api_error.text), api_error.status, headers)


def server_error(text: str) -> ApiError:
    """Returns a 500 error, which is how Consul agents report requests that a server rejected."""
    return ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, text)


def to_api_error(error: EtcdError) -> ApiError:
    """Translates a store error into a Consul API error."""
    if error in TOKEN_ERRORS:
        return ApiError(HTTPStatus.FORBIDDEN, "ACL not found")
    if error.message.endswith(USER_EMPTY.message):
        return ApiError(HTTPStatus.FORBIDDEN, DENIED)
    if error == TOO_MANY_REQUESTS:
        return ApiError(HTTPStatus.TOO_MANY_REQUESTS, error.explanation)
    status = {
        Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
        Code.UNAUTHENTICATED: HTTPStatus.FORBIDDEN,
        Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
        Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
        Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    }.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if status is HTTPStatus.FORBIDDEN:
        return ApiError(status, f"Permission denied: {error.explanation}")
    return ApiError(status, error.message)
