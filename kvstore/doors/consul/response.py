"""Builds Consul-style responses: compact JSON, the index in a header, and plain-text errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.doors.consul import limits
from kvstore.doors.consul.request import Ask
from kvstore.doors.http.door import NO_HEADERS, Refusal, packed
from kvstore.doors.http.headers import takes_gzip
from kvstore.errors import INVALID_AUTH_TOKEN, USER_EMPTY, Code, EtcdError

__all__ = (
    "DENIED",
    "EMPTY",
    "Answer",
    "Packed",
    "bytes_of",
    "json_body",
    "json_text",
    "refusal_of",
    "respond",
    "respond_refusal",
)

DENIED: Final = (
    "Permission denied: the token is missing or lacks the required permission. Send a token in "
    "X-Consul-Token"
)
_ALWAYS: Final = {"Vary": "Accept-Encoding", "X-Consul-Default-Acl-Policy": "allow"}


class Packed:
    """A body shared by many responses, serialized and compressed only once."""

    __slots__ = ("_packing", "_zipped", "plain")

    def __init__(self, plain: bytes) -> None:
        self.plain = plain
        self._zipped = b""
        self._packing: asyncio.Future[bytes] | None = None

    async def zipped(self) -> bytes:
        """Returns the gzip-compressed body. A large body is compressed in a thread to avoid
        blocking the event loop."""
        if not self._zipped:
            if len(self.plain) <= limits.ZIPPED_INLINE_BYTES_MAX:
                self._zipped = packed(self.plain)
            else:
                if self._packing is None:
                    self._packing = asyncio.ensure_future(asyncio.to_thread(packed, self.plain))
                self._zipped = await asyncio.shield(self._packing)
        return self._zipped


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a handler."""

    value: Any = None
    """Serialized as JSON unless `body` is set."""
    index: int | None = None
    """The value of X-Consul-Index, or None if the endpoint has no index."""
    status: int = HTTPStatus.OK
    body: bytes | Packed | None = None
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=lambda: NO_HEADERS)


EMPTY: Final = Answer(body=b"", content_type="application/json; charset=utf-8")
"""The response to a successful agent write."""


class _Response(web.Response):
    """A response that releases its memory once sent. The connection holds on to it until the next
    request, which may be minutes later."""

    async def write_eof(self, data: bytes = b"") -> None:
        await super().write_eof(data)
        self.headers.clear()
        self.body = None


async def respond(ask: Ask, answer: Answer, *, has_leader: bool) -> web.Response:
    """Builds the HTTP response. Without a leader, the data may be stale."""
    headers = {**_ALWAYS, **answer.headers}
    if answer.content_type:
        headers["Content-Type"] = answer.content_type
    if answer.index is not None:
        headers["X-Consul-Index"] = str(max(answer.index, 1))
        headers["X-Consul-Knownleader"] = "true" if has_leader else "false"
        headers["X-Consul-Lastcontact"] = "0"
        consistency = "stale" if ask.has("stale") else "leader"
        headers["X-Consul-Effective-Consistency"] = (
            "consistent" if ask.has("consistent") else consistency
        )
        headers["X-Consul-Query-Backend"] = "blocking-query"
    told = answer.body
    if told is None:
        told = json_body(answer.value, pretty=ask.has("pretty"))
    shared = told if isinstance(told, Packed) else Packed(told)
    body = shared.plain
    if len(body) >= limits.GZIP_BYTES_MIN and takes_gzip(ask.request):
        body = await shared.zipped()
        headers["Content-Encoding"] = "gzip"
    return _Response(status=answer.status, body=body, headers=headers)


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


def respond_refusal(refusal: Refusal) -> web.Response:
    """Builds a plain-text error response."""
    return web.Response(
        status=refusal.status,
        body=bytes_of(refusal.text),
        headers={**_ALWAYS, "Content-Type": "text/plain; charset=utf-8", **refusal.headers},
    )


def refusal_of(error: EtcdError) -> Refusal:
    """Translates a store error into a Consul API error."""
    if error == INVALID_AUTH_TOKEN:
        return Refusal(HTTPStatus.FORBIDDEN, "ACL not found")
    if error.message.endswith(USER_EMPTY.message):
        return Refusal(HTTPStatus.FORBIDDEN, DENIED)
    status = {
        Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
        Code.UNAUTHENTICATED: HTTPStatus.FORBIDDEN,
        Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
        Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
        Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    }.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if status is HTTPStatus.FORBIDDEN:
        return Refusal(status, f"Permission denied: {error.message}")
    return Refusal(status, error.message)
