"""Builds Consul-style responses: compact JSON, the index in a header, and plain-text errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.errors import USER_EMPTY, Code, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.request import ConsulRequest
from kvstore.frontends.http.api_base import NO_HEADERS, ApiError, gzip_body
from kvstore.frontends.http.authentication import TOKEN_ERRORS
from kvstore.frontends.http.fast_path import offer
from kvstore.frontends.http.headers import accepts_gzip
from kvstore.registry.service import RegistryService

DENIED: Final = (
    "Permission denied: the token is missing or lacks the required permission. Send a token in "
    "X-Consul-Token"
)
_COMMON_HEADERS: Final = {"Vary": "Accept-Encoding", "X-Consul-Default-Acl-Policy": "allow"}
DENY_BY_DEFAULT: Final = {"X-Consul-Default-Acl-Policy": "deny"}
"""Replaces the common header while authentication is enabled."""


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
                    self._compression = asyncio.ensure_future(
                        asyncio.to_thread(gzip_body, self.raw)
                    )
                self._zipped = await asyncio.shield(self._compression)
        return self._zipped


@dataclass(frozen=True, slots=True)
class ConsulResult:
    """The result of a handler."""

    value: Any = None
    """Serialized as JSON unless `body` is set."""
    index: int | None = None
    """The value of X-Consul-Index, or None if the endpoint has no index."""
    status: int = HTTPStatus.OK
    body: bytes | SharedBody | None = None
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=lambda: NO_HEADERS)
    is_current: Callable[[], bool] | None = None
    """Returns whether the handler would still return this body and index without waiting. If it
    is set, the HTTP fast path answers identical requests."""


EMPTY: Final = ConsulResult(body=b"", content_type="application/json; charset=utf-8")
"""The response to a successful agent write."""


class _Response(web.Response):
    """A response that releases its memory once sent. The connection holds on to it until the next
    request, which may be minutes later."""

    async def write_eof(self, data: bytes = b"") -> None:
        await super().write_eof(data)
        self.headers.clear()
        self.body = None


def offer_result(req: ConsulRequest, result: ConsulResult, registry: RegistryService) -> None:
    """Offers the response to the HTTP fast path, unless an identical request would have to wait."""
    is_current, has_leader = result.is_current, registry.has_leader
    would_block = req.index and (result.index or 0) <= req.index
    if is_current is not None and not would_block and not req.has("consistent"):
        offer(req.request, lambda: registry.has_leader == has_leader and is_current())


async def respond(req: ConsulRequest, result: ConsulResult, *, has_leader: bool) -> web.Response:
    """Builds the HTTP response. Without a leader, the data may be stale."""
    headers = {**_COMMON_HEADERS, **result.headers}
    if result.content_type:
        headers["Content-Type"] = result.content_type
    if result.index is not None:
        headers["X-Consul-Index"] = str(max(result.index, 1))
        headers["X-Consul-Knownleader"] = "true" if has_leader else "false"
        headers["X-Consul-Lastcontact"] = "0"
        consistency = "stale" if req.has("stale") else "leader"
        headers["X-Consul-Effective-Consistency"] = (
            "consistent" if req.has("consistent") else consistency
        )
        headers["X-Consul-Query-Backend"] = "blocking-query"
    content = result.body
    if content is None:
        content = json_body(result.value, pretty=req.has("pretty"))
    shared = content if isinstance(content, SharedBody) else SharedBody(content)
    body = shared.raw
    if len(body) >= limits.GZIP_BYTES_MIN and accepts_gzip(req.request):
        body = await shared.zipped()
        headers["Content-Encoding"] = "gzip"
    return _Response(status=result.status, body=body, headers=headers)


def json_text(value: Any, *, pretty: bool) -> str:
    """Serializes a value in Consul's JSON style."""
    if pretty:
        return json.dumps(value, indent=4, ensure_ascii=False)
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def json_body(value: Any, *, pretty: bool) -> bytes:
    """Serializes a value as a complete response body."""
    return bytes_of(json_text(value, pretty=pretty)) + (b"\n" if pretty else b"")


def bytes_of(text: str) -> bytes:
    """Encodes a string as UTF-8, replacing unpaired surrogates, which JSON allows, with `?`."""
    return text.encode("utf-8", "replace")


def error_response(api_error: ApiError) -> web.Response:
    """Builds a plain-text error response."""
    return web.Response(
        status=api_error.status,
        body=bytes_of(api_error.text),
        headers={
            **_COMMON_HEADERS,
            "Content-Type": "text/plain; charset=utf-8",
            **api_error.headers,
        },
    )


def to_api_error(error: EtcdError) -> ApiError:
    """Translates a store error into a Consul API error."""
    if error in TOKEN_ERRORS:
        return ApiError(HTTPStatus.FORBIDDEN, "ACL not found")
    if error.message.endswith(USER_EMPTY.message):
        return ApiError(HTTPStatus.FORBIDDEN, DENIED)
    status = {
        Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
        Code.UNAUTHENTICATED: HTTPStatus.FORBIDDEN,
        Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
        Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
        Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    }.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if status is HTTPStatus.FORBIDDEN:
        return ApiError(status, f"Permission denied: {error.message}")
    return ApiError(status, error.message)
