"""Parses the parameters, token and body of a Consul API request."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.base.values import BadValueError, parse_duration
from kvstore.doors.consul import limits
from kvstore.doors.http.bodies import TooLarge, nobody_to_know, parsed, read_body
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.foreign_pages import address_of
from kvstore.doors.http.headers import whole_number
from kvstore.doors.http.surroundings import Surroundings
from kvstore.store.node.users import Rights

__all__ = ("Ask", "agent_of", "json_of")

_FALSE: Final = ("false", "0")
_TRUE: Final = ("", "true", "1")


class Ask:
    """A Consul API request. Invalid parameters raise `Refusal`."""

    __slots__ = ("_body", "_know", "index", "name", "request", "rights", "token", "wait_s")

    def __init__(
        self, request: web.Request, name: str, know: Callable[[], None] = nobody_to_know
    ) -> None:
        """`know` raises unless this member can identify the caller."""
        self._know = know
        self._body: bytes | None = None
        """The body, cached because the request may later be forwarded to another datacenter."""
        self.request = request
        self.name = name
        """The decoded rest of the path after the route. May contain slashes."""
        self.token = _token(request)
        self.rights: Rights | None = None
        """The client's permissions; None means unrestricted. Refreshed after blocking."""
        self.index = self.number("index", "Invalid index")
        """The client's `?index`; with 0 the request does not block."""
        self.wait_s = self._wait()
        """Maximum time that a blocking query waits for a change."""

    @property
    def client(self) -> str:
        """The client's IP address, or "" if the client is on this host."""
        transport = self.request.transport
        name = transport.get_extra_info("peername") if transport is not None else None
        address = address_of(str(name[0])) if isinstance(name, tuple) else None
        return "" if address is None or address.is_loopback else str(address)

    # ---- parameters ------------------------------------------------------------------------

    def named(self, what: str) -> str:
        """Returns the name in the path. If it is empty, raises `Refusal` reporting `what` as
        missing."""
        if not self.name:
            raise Refusal(HTTPStatus.BAD_REQUEST, f"Missing {what}")
        return self.name

    def has(self, name: str) -> bool:
        """Returns whether a parameter is present. Most Consul flags ignore their value."""
        return name in self.request.query

    def text(self, name: str, default: str = "") -> str:
        return self.request.query.get(name, default)

    def texts(self, name: str) -> Sequence[str]:
        """Returns all values of a repeatable parameter."""
        return self.request.query.getall(name, ())

    def number(self, name: str, refusal: str) -> int:
        """Parses a non-negative integer parameter, which defaults to 0."""
        number = whole_number(self.text(name) or "0", digits=20)
        if number is None:
            raise Refusal(HTTPStatus.BAD_REQUEST, refusal)
        return number

    def truth(self, name: str) -> bool:
        """Parses a flag whose value matters, such as `?passing=false`."""
        if not self.has(name):
            return False
        value = self.text(name).lower()
        if value in _FALSE:
            return False
        if value in _TRUE:
            return True
        raise Refusal(HTTPStatus.BAD_REQUEST, f"Invalid value for ?{name}")

    def _wait(self) -> float:
        text = self.text("wait")
        try:
            seconds = parse_duration(text) if text else 0.0
        except BadValueError:
            raise Refusal(HTTPStatus.BAD_REQUEST, "Invalid wait time") from None
        seconds = min(seconds if seconds > 0 else limits.WAIT_DEFAULT_S, limits.WAIT_MAX_S)
        return seconds * (1 + random.random() / limits.WAIT_SPREAD)

    # ---- body ----------------------------------------------------------------------------

    async def body(self, max_bytes: int = limits.BODY_BYTES_MAX) -> bytes:
        """Returns the request body. Raises `TooLarge`."""
        if self._body is None:
            self._body = await read_body(self.request, max_bytes, self._know)
        if len(self._body) > max_bytes:
            raise TooLarge(len(self._body), max_bytes)
        return self._body

    async def json(self, failed: str = "Request decode failed") -> Any:
        """Parses the body as JSON, regardless of its Content-Type."""
        return await parsed(await self.body(), partial(json_of, failed=failed))

    async def object(self, failed: str = "Request decode failed") -> Mapping[str, Any]:
        """Parses the body, which must be a JSON object."""
        told = await self.json(failed)
        if not isinstance(told, dict):
            raise Refusal(HTTPStatus.BAD_REQUEST, f"{failed}: the body is not a JSON object")
        return told


def agent_of(ask: Ask, surroundings: Surroundings) -> str:
    """Returns the name of the client's implicit agent node, which is the client's address."""
    return ask.client or surroundings.host or "127.0.0.1"


def json_of(body: bytes, failed: str = "Request decode failed") -> Any:
    """Parses a JSON body. Raises `Refusal`."""
    if not body.strip():
        raise Refusal(HTTPStatus.BAD_REQUEST, f"{failed}: EOF")
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise Refusal(HTTPStatus.BAD_REQUEST, f"{failed}: {_why(error)}") from None


def _why(error: Exception) -> str:
    """Describes a JSON parse error."""
    if not isinstance(error, json.JSONDecodeError):
        return str(error)
    rest = error.doc[error.pos :].lstrip()
    if not rest or error.msg.startswith("Unterminated string"):
        return "unexpected EOF"
    return f"invalid character {rest[0]!r} at byte {error.pos}: {error.msg}"


def _token(request: web.Request) -> str:
    """Returns the client's token from a header or the query string."""
    token = request.headers.get("X-Consul-Token", "")
    if not token:
        kind, _, rest = request.headers.get("Authorization", "").partition(" ")
        token = rest.strip() if kind.lower() == "bearer" else ""
    return token or request.query.get("token", "")
