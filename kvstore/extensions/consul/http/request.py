"""Parses the parameters, token and body of a Consul API request."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.audit_notes import note_body
from kvstore.base.memory import SMALL_BYTES
from kvstore.base.network.origins import address_of
from kvstore.base.parsing import fast_json
from kvstore.base.parsing.go_values import BadValueError, parse_duration
from kvstore.extensions.consul import limits
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import (
    PARSE_INLINE_BYTES,
    BodyTooLargeError,
    allow_anonymous,
    parse_body,
    read_body,
)
from kvstore.frontends.http.headers import parse_unsigned
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import ReadBarrier
from kvstore.frontends.http.time_slicing import run_sliced
from kvstore.frontends.http.wait import Subscribe, Wait
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.jobs import Job

if TYPE_CHECKING:
    from kvstore.api.access import AccessApi
    from kvstore.api.member import MemberApi

_DECODE_FAILED: Final = "Request decode failed"
_LONG_FIELDS: Final = frozenset(
    [("kv", "key"), ("kv", "value")]
    + [(parent, "output") for parent in ("body", "check", "checks")]
)
"""Strings that are truncated or have a limit of their own, with the names of their objects."""
_ANY_SIZE: Final = ("/v1/session/", "/v1/query", "/v1/acl/")
"""The endpoints whose records, unlike nodes and services, may be as large as a write."""
_CACHED: Final = (
    "/v1/catalog/connect/",
    "/v1/catalog/service/",
    "/v1/catalog/services",
    "/v1/health/connect/",
    "/v1/health/ingress/",
    "/v1/health/service/",
)
"""The endpoints for which Consul answers `?cached` without a leader. Others ignore it."""
_FALSE: Final = ("false", "f", "0")
_TRUE: Final = ("", "true", "t", "1")


class ConsulRequest:
    """A Consul API request. Invalid parameters raise `ApiError`."""

    __slots__ = (
        "_require_identity",
        "_values",
        "index",
        "max_stale_s",
        "name",
        "permissions",
        "request",
        "token",
    )

    def __init__(
        self,
        request: Request,
        name: str,
        require_identity: Callable[[], None] = allow_anonymous,
    ) -> None:
        """`require_identity` raises unless this member can identify the caller."""
        self._require_identity = require_identity
        self.request = request
        self._values = request.line.first_values
        self.name = name
        """The decoded rest of the path after the route. May contain slashes."""
        self.token = request.parse_headers(_header_token) or self.text("token")
        self.permissions: UserPermissions | None = None
        """The client's permissions; None means unrestricted. Refreshed after waiting."""
        self.index = self.number("index", "Invalid index")
        """The client's `?index`; with 0 the request does not block."""
        self.max_stale_s = 0.0
        """For how long the member may have been without a leader; with 0 the read must be current.
        Set by `parse_consistency`."""
        if self.has("wait"):
            self.requested_wait_s()  # validates it
        if self.index or self.has("hash"):
            request.is_timed = False

    @property
    def wait_s(self) -> float:
        """Maximum time that a blocking query waits for a change, with new jitter each time."""
        return _with_jitter(self.requested_wait_s())

    @property
    def client(self) -> str:
        """The client's IP address, or "" if the client is on this host."""
        name = self.request.channel.peer
        return _remote_address(name[0]) if isinstance(name, tuple) else ""

    @property
    def is_still_authorized(self) -> bool:
        """Whether the token is still valid and has the permissions with which it was verified."""
        is_authorized = self.request.is_authorized
        return is_authorized is not None and is_authorized()

    async def authenticate(self, access: AccessApi) -> None:
        """Verifies the token and sets `permissions`. A handler repeats this after a long wait,
        during which the token may have expired."""
        self.permissions = await access.authenticate(self.request, self.token, acl=True)

    # ---- parameters ------------------------------------------------------------------------

    def require_name(self, what: str) -> str:
        """Returns the name in the path. If it is empty, raises `ApiError` reporting `what` as
        missing."""
        if not self.name:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"Missing {what}")
        return self.name

    @property
    def has_parameters(self) -> bool:
        """Whether the request has any parameter."""
        return len(self._values) > 0

    def has(self, name: str) -> bool:
        """Returns whether a parameter is present. Most Consul flags ignore their value."""
        return name in self._values

    def text(self, name: str, default: str = "") -> str:
        return self._values.get(name, default)

    def values(self, name: str) -> Sequence[str]:
        """Returns all values of a repeatable parameter."""
        return self.request.query.getall(name) if name in self._values else ()

    def number(self, name: str, error_message: str) -> int:
        """Parses a non-negative integer parameter, which defaults to 0."""
        number = parse_unsigned(text, digits=20) if (text := self.text(name)) else 0
        if number is None:
            raise ApiError(HTTPStatus.BAD_REQUEST, error_message)
        return number

    def flag(self, name: str) -> bool:
        """Parses a flag whose value matters, such as `?passing=false`."""
        if not self.has(name):
            return False
        value = self.text(name).lower()
        if value not in _TRUE and value not in _FALSE:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"Invalid value for ?{name}")
        return value in _TRUE

    def parse_consistency(self) -> None:
        """Sets `max_stale_s` from the parameters that select a consistency mode."""
        if self.has("stale") and self.has("consistent"):
            raise ApiError(
                HTTPStatus.BAD_REQUEST,
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            )
        text = self.text("max_stale")
        try:
            limit_s = parse_duration(text) if text else 0.0
        except BadValueError:
            raise ApiError(HTTPStatus.BAD_REQUEST, f'Invalid max_stale value "{text}"') from None
        if self.has("consistent"):
            return
        if limit_s > 0:
            self.max_stale_s = limit_s
        elif self.has("stale") or (self.has("cached") and self.request.path.startswith(_CACHED)):
            self.max_stale_s = math.inf

    def requested_wait_s(self) -> float:
        text = self.text("wait")
        try:
            seconds = parse_duration(text) if text else 0.0
        except BadValueError:
            raise ApiError(HTTPStatus.BAD_REQUEST, "Invalid wait time") from None
        return min(seconds if seconds > 0 else limits.WAIT_DEFAULT_S, limits.WAIT_MAX_S)

    def wait(
        self, subscribe: Subscribe, *, is_shared: bool = False, barrier: ReadBarrier | None = None
    ) -> Wait:
        """Returns the result that blocks this query for up to its `?wait` time."""
        draw_timeout_s = partial(_with_jitter, self.requested_wait_s())
        return Wait(subscribe, draw_timeout_s, is_shared and not self.has("consistent"), barrier)

    # ---- body ----------------------------------------------------------------------------

    async def body(self, max_bytes: int = limits.BODY_BYTES_MAX) -> bytes:
        """Returns the request body. Raises `BodyTooLargeError`."""
        body = self.request.buffered_body(SMALL_BYTES)
        if body is None:
            body = await read_body(self.request, max_bytes, self._require_identity)
        if len(body) > max_bytes:
            raise BodyTooLargeError(len(body), max_bytes)
        return body

    async def json(self, error_prefix: str = _DECODE_FAILED) -> Any:
        """Parses the body as JSON, regardless of its Content-Type."""
        body = await self.body()
        if len(body) <= PARSE_INLINE_BYTES:
            value = json_of(body, error_prefix)
        else:
            value = await parse_body(body, partial(json_of, error_prefix=error_prefix))
        if len(body) > limits.FIELD_CHARS_MAX and not self.request.path.startswith(_ANY_SIZE):
            await run_sliced(_check_sizes(value))
        return value

    async def object(self, error_prefix: str = _DECODE_FAILED) -> Mapping[str, Any]:
        """Parses the body, which must be a JSON object."""
        value = await self.json(error_prefix)
        if not isinstance(value, dict):
            raise ApiError(HTTPStatus.BAD_REQUEST, f"{error_prefix}: the body is not a JSON object")
        return note_body(value)


@lru_cache(maxsize=4096)
def _remote_address(host: str) -> str:
    address = address_of(host)
    return "" if address is None or address.is_loopback else str(address)


def _check_sizes(body: Any) -> Job[None]:
    """Rejects a body with a field that no record could hold, before anything processes it."""
    roots = body if isinstance(body, list) else [body]
    pending: list[tuple[str, Any]] = [("body", each) for each in roots if isinstance(each, dict)]
    while pending:
        name, value = pending.pop()
        size = 0
        for key, each in (
            value.items()
            if isinstance(value, dict)
            else zip([name] * len(value), value, strict=True)
        ):
            yield
            size += len(key) if isinstance(value, dict) else 0
            if isinstance(each, (dict, list)):
                pending.append((key, each))
                size += limits.NESTED_FIELD_CHARS
            elif (name.lower(), key.lower()) not in _LONG_FIELDS:
                size += len(each) + 3 if isinstance(each, str) else 2
            if size > limits.FIELD_CHARS_MAX:
                raise ApiError(
                    HTTPStatus.BAD_REQUEST,
                    f"{_DECODE_FAILED}: {name:.100} is too large: with {key:.100}, it exceeds "
                    f"{limits.FIELD_CHARS_MAX} characters",
                )


def _with_jitter(seconds: float) -> float:
    return seconds * (1 + random.random() / limits.WAIT_JITTER_DIVISOR)


def agent_of(req: ConsulRequest, member: MemberApi) -> str:
    """Returns the name of the client's implicit agent node, which is the client's address."""
    return req.client or member.host or "127.0.0.1"


def json_of(body: bytes, error_prefix: str = _DECODE_FAILED) -> Any:
    """Parses a JSON body. Raises `ApiError`."""
    if not body.strip():
        raise ApiError(HTTPStatus.BAD_REQUEST, f"{error_prefix}: EOF")
    try:
        return fast_json.loads_input(body)
    except (ValueError, RecursionError) as error:
        raise ApiError(
            HTTPStatus.BAD_REQUEST, f"{error_prefix}: {_describe_json_error(error)}"
        ) from None


def _describe_json_error(error: Exception) -> str:
    """Describes a JSON parse error."""
    if not isinstance(error, json.JSONDecodeError):
        return str(error)
    if not error.doc:  # orjson omits a document that it cannot decode
        return "the body is not valid UTF-8"
    rest = error.doc[error.pos :].lstrip()
    if not rest:
        return "unexpected EOF"
    return f"invalid character {rest[0]!r} at byte {error.pos}: {error.msg}"


def _header_token(headers: Mapping[str, str]) -> str:
    token = headers.get("X-Consul-Token", "")
    if not token and "Authorization" in headers:
        kind, _, rest = headers["Authorization"].partition(" ")
        token = rest.strip() if kind.lower() == "bearer" else ""
    return token
