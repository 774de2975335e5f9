"""Parses and validates the path parameters, query parameters and body of an API request."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, NoReturn, TypeVar
from urllib.parse import parse_qsl

from aiohttp import web

from kvstore.doors.grpc.gateway_calls import Caller
from kvstore.doors.http.bodies import parsed, read_body
from kvstore.doors.http.callers import Callers
from kvstore.doors.http.headers import content_type, is_json, whole_number
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits
from kvstore.doors.web.response import Problem
from kvstore.doors.web.table import BASE, Param, Route
from kvstore.model.names import InstanceName, ServiceName, check_instance_id, check_label
from kvstore.registry.rights import may_read

__all__ = ("Ask", "Group", "permit", "read_query", "refuse")

Value = str | int | bool | bytes
T = TypeVar("T")

_TRUE: Final = frozenset(("true", "1", "yes", "on", ""))
"""A parameter without a value, such as `?cluster`, is true."""
_FALSE: Final = frozenset(("false", "0", "no", "off"))


def refuse(message: str, do: str = "Correct the request.") -> NoReturn:
    """Rejects the request with 400 Bad Request."""
    raise Problem(HTTPStatus.BAD_REQUEST, "invalid", message, do)


def permit(callers: Callers, service: ServiceName) -> None:
    """Raises unless the client currently has read permission on the whole service."""
    rights = callers.rights()
    if rights is not None and not may_read(rights, service):
        raise rights.refusal


class Group:
    """Base class of a group of API handlers. Each handler method is named after its route."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._node = surroundings.node
        self._registry = surroundings.registry
        self._calls = surroundings.calls
        self._callers = surroundings.callers


class Ask:
    """An API request with validated query parameters."""

    def __init__(
        self,
        request: web.Request,
        route: Route,
        names: Mapping[str, bytes],
        caller: Caller,
        token: str,
        callers: Callers,
    ) -> None:
        self.request = request
        self.route = route
        self.keys = names
        """The raw path parameters."""
        self.caller = caller
        """The client's identity for in-process gRPC calls."""
        self.token = token
        """The client's authentication token."""
        self._callers = callers
        self._named = read_query(request.rel_url.raw_query_string, route)
        self._given = {each.name: each.default for each in route.params} | self._named

    def name(self, name: str) -> str:
        """Returns a path parameter, which must be valid UTF-8."""
        try:
            return self.keys[name].decode()
        except UnicodeDecodeError:
            refuse(f"the {name} in the path is not valid UTF-8")

    def has(self, name: str) -> bool:
        """Returns whether a query parameter is present."""
        return name in self._named

    def _value(self, name: str, kind: type[T]) -> T:
        found = self._given[name]
        assert isinstance(found, kind), name
        return found

    def key(self, name: str) -> bytes:
        """Returns a key or key prefix parameter."""
        return self._value(name, bytes)

    def text(self, name: str) -> str:
        """Returns a string parameter or its default."""
        return self._value(name, str)

    def number(self, name: str) -> int:
        """Returns an integer parameter or its default."""
        return self._value(name, int)

    def flag(self, name: str) -> bool:
        """Returns a boolean parameter or its default."""
        return self._given[name] is True

    async def body(self, most: int = limits.BODY_BYTES_MAX) -> bytes:
        """Returns the body. Raises `TooLarge`."""
        return await read_body(self.request, most, self._callers.know)

    async def json(self) -> dict[str, Any]:
        """Returns the JSON object in the body, or an empty dict if there is no body."""
        body = await self.body()
        if not body.strip():
            return {}
        kind = content_type(self.request)
        if not is_json(kind):
            raise Problem(
                HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                "not_json",
                f"expected a JSON body, but the content type is {kind or 'missing'}",
                "Send it with the header `Content-Type: application/json` (curl --json).",
            )
        try:
            told = await parsed(body, _loaded)
        except (ValueError, RecursionError) as error:
            refuse(f"the body is not valid JSON: {error}")
        if not isinstance(told, dict):
            refuse("the body must be a JSON object")
        return told

    async def texts(self, *names: str) -> dict[str, str]:
        """Returns the JSON object in the body, which may contain only the given string fields."""
        told = await self.json()
        for name, value in told.items():
            if name not in names:
                refuse(f"unknown field {name!r:.60}; valid fields are {', '.join(names)}")
            if value is not None and not isinstance(value, str):
                refuse(f"{name} must be a string")
        return {name: value for name, value in told.items() if value is not None}

    def service(self) -> ServiceName:
        """Returns the service named in the path."""
        return ServiceName(
            check_label(self.text("namespace"), "namespace"),
            check_label(self.name("service"), "service"),
        )

    def instance(self) -> InstanceName:
        """Returns the instance named in the path."""
        return InstanceName(*self.service(), check_instance_id(self.name("id")))


def _loaded(body: bytes) -> Any:
    return json.loads(body.decode("utf-8-sig"))


def read_query(query: str, route: Route) -> dict[str, Value]:
    """Parses the query string. Raises `Problem` for an unknown or invalid parameter."""
    if not query:
        return {}
    known = {each.name: each for each in route.params}
    given: dict[str, Value] = {}
    try:
        # Keys may contain arbitrary bytes.
        pairs = parse_qsl(query, True, errors="surrogateescape", max_num_fields=limits.PARAMS_MAX)
    except ValueError:
        refuse(f"the query has more than {limits.PARAMS_MAX} parameters")
    for name, text in pairs:
        param = known.get(name)
        if param is None:
            some = (
                f"valid parameters are {', '.join(known)}"
                if known
                else "this operation takes no parameters"
            )
            refuse(f"unknown parameter {name!r:.60}", f"See {BASE}/openapi.json: {some}.")
        given[name] = _value(param, text)
    return given


def _value(param: Param, text: str) -> Value:
    if isinstance(param.default, bytes):
        return text.encode(errors="surrogateescape")
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError:
            refuse(f"{param.name} is not valid UTF-8")
    if isinstance(param.default, str):
        if param.choices and text not in param.choices:
            refuse(f"invalid {param.name} {text!r:.60}: must be one of {', '.join(param.choices)}")
        return text
    told = text.strip()
    if isinstance(param.default, bool):
        if told.lower() not in _TRUE and told.lower() not in _FALSE:
            refuse(f"invalid {param.name} {text!r:.60}: expected true or false")
        return told.lower() in _TRUE
    number = whole_number(told)
    if number is None:
        refuse(f"invalid {param.name} {text!r:.60}: expected a non-negative integer")
    if number > param.most:
        refuse(f"invalid {param.name} {told}: the maximum is {param.most}")
    return number
