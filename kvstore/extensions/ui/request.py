"""Parses and validates the path parameters, query parameters and body of an API request."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple, NoReturn
from urllib.parse import parse_qsl

from kvstore.api.access import AccessApi
from kvstore.api.authenticated_api import AuthenticatedRequest
from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note_body
from kvstore.extensions.ui import limits, schemas
from kvstore.extensions.ui.response import UiApiError, is_unicode
from kvstore.extensions.ui.schemas import Schema
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.bodies import parse_body
from kvstore.frontends.http.headers import content_type, is_json, parse_unsigned
from kvstore.model.fields import InstanceName, ServiceName
from kvstore.model.names import check_instance_id, check_label
from kvstore.registry.authorization import permit_service

Value = str | int | bool | bytes

_FLAGS: Final = {
    **dict.fromkeys(("true", "1", "yes", "on", ""), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}
"""A parameter without a value, such as `?cluster`, is true."""
BASE: Final = "/api/v1"


class Param(NamedTuple):
    """A query parameter or request header."""

    name: str
    description: str
    default: str | int | bool | bytes = ""
    """The default value, whose type is the parameter's type. Bytes indicate a key or key prefix."""
    maximum: int = 2**63 - 1
    """The maximum value of an integer parameter."""
    choices: tuple[str, ...] = ()
    """The allowed values of a string parameter. Empty allows any."""
    form: Schema = schemas.ANY
    """Further constraints for the OpenAPI document. The handler enforces them."""
    is_required: bool = False
    """Whether a query parameter must be present and not empty."""


class ApiRoute(NamedTuple):
    """One API operation."""

    name: str
    """The operation ID, which is also the name of the handler method."""
    method: str
    path: str
    description: str
    response: Schema
    params: tuple[Param, ...] = ()
    headers: tuple[Param, ...] = ()
    body: Schema | None = None
    """The schema of the JSON request body."""
    takes_bytes: bool = False
    """Whether the request body is raw bytes rather than JSON."""
    other_types: tuple[str, ...] = ()
    """Response content types other than JSON."""
    creates: bool = False
    """Whether the operation returns 201 when it creates something."""
    is_open: bool = False
    """Whether the operation is available without authentication."""

    @property
    def needs_catalog(self) -> bool:
        """Whether the operation needs the service catalog to be loaded."""
        return self.path.split("/")[1] in ("overview", "services", "find", "events")

    @property
    def is_essential(self) -> bool:
        """Whether no rate limit applies, because the operation deletes, renews or reports health,
        or shows a user its quotas."""
        return self.method == "DELETE" or self.name in ("heartbeat", "set_status", "usage")


ANY_NAMESPACE: Final = Param(
    "namespace",
    "Limit the results to this namespace. Empty means all namespaces.",
    form=schemas.MAYBE_LABEL,
)


def reject(message: str, do: str = "Correct the request.") -> NoReturn:
    """Rejects the request with 400 Bad Request."""
    raise UiApiError(HTTPStatus.BAD_REQUEST, "invalid", message, do)


def permit(access: AccessApi, service: ServiceName) -> None:
    """Raises unless the client currently has read permission on the whole service."""
    permit_service(access.current_permissions(), service)


class HandlerGroup:
    """Base class of a group of API handlers. Each handler method is named after its route."""

    def __init__(self, context: ExtensionContext, calls: InProcessCalls) -> None:
        """`calls` is the web UI's client of this member's RPCs, which stops with the web UI."""
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._member = context.member
        self._calls = calls


class ApiRequest:
    """An API request with validated query parameters."""

    def __init__(
        self, client: AuthenticatedRequest, route: ApiRoute, names: Mapping[str, bytes]
    ) -> None:
        self.request = client.request
        self.keys = names
        """The raw path parameters."""
        self.caller = client.access.caller_of(client.request, client.token)
        """The client's identity for in-process gRPC calls."""
        self.token = client.token
        """The client's authentication token."""
        self._client = client
        self._explicit = read_query(client.request.line.query_string, route)
        self._params = {each.name: each.default for each in route.params} | self._explicit

    def name(self, name: str) -> str:
        """Returns a path parameter, which must be valid UTF-8."""
        try:
            return self.keys[name].decode()
        except UnicodeDecodeError:
            reject(f"the {name} in the path is not valid UTF-8")

    def has(self, name: str) -> bool:
        """Returns whether a query parameter is present."""
        return name in self._explicit

    def _value[T](self, name: str, kind: type[T]) -> T:
        value = self._params[name]
        assert isinstance(value, kind), name
        return value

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
        return self._params[name] is True

    async def body(self, max_bytes: int = limits.BODY_BYTES_MAX) -> bytes:
        """Returns the body. Raises `BodyTooLargeError`."""
        return await self._client.body(max_bytes)

    async def json(self) -> dict[str, Any]:
        """Returns the JSON object in the body, or an empty dict if there is no body."""
        body = await self.body()
        if not body.strip():
            return {}
        kind = content_type(self.request)
        if not is_json(kind):
            raise UiApiError(
                HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                "not_json",
                f"expected a JSON body, but the content type is {kind or 'missing'}",
                "Send it with the header `Content-Type: application/json` (curl --json).",
            )
        try:
            fields = await parse_body(body, _parse_json)
        except (ValueError, RecursionError) as error:
            reject(f"the body is not valid JSON: {error}")
        if not isinstance(fields, dict):
            reject("the body must be a JSON object")
        note_body(dict(fields))  # handlers remove fields
        return fields

    async def string_fields(self, *names: str) -> dict[str, str]:
        """Returns the JSON object in the body, which may contain only the given string fields."""
        fields = await self.json()
        for name, value in fields.items():
            if name not in names:
                reject(f"unknown field {name!r:.60}; valid fields are {', '.join(names)}")
            if value is not None and not isinstance(value, str):
                reject(f"{name} must be a string")
        return {name: value for name, value in fields.items() if value is not None}

    def service(self) -> ServiceName:
        """Returns the service named in the path."""
        return ServiceName(
            check_label(self.text("namespace"), "namespace"),
            check_label(self.name("service"), "service"),
        )

    def instance(self) -> InstanceName:
        """Returns the instance named in the path."""
        return InstanceName(*self.service(), check_instance_id(self.name("id")))


def _parse_json(body: bytes) -> Any:
    return json.loads(body.decode("utf-8-sig"))


def read_query(query: str, route: ApiRoute) -> dict[str, Value]:
    """Parses the query string. Raises `UiApiError` for a missing or invalid parameter."""
    declared = {each.name: each for each in route.params}
    values: dict[str, Value] = {}
    try:
        # Keys may contain arbitrary bytes.
        pairs = parse_qsl(query, True, errors="surrogateescape", max_num_fields=limits.PARAMS_MAX)
    except ValueError:
        reject(f"the query has more than {limits.PARAMS_MAX} parameters")
    for name, text in pairs:
        param = declared.get(name)
        if param is None:
            hint = (
                f"valid parameters are {', '.join(declared)}"
                if declared
                else "this operation takes no parameters"
            )
            reject(f"unknown parameter {name!r:.60}", f"See {BASE}/openapi.json: {hint}.")
        value = _value(param, text)
        if values.setdefault(name, value) != value:
            reject(f"parameter {name} is repeated", "Send it once. Separate list items by commas.")
    for param in route.params:
        if param.is_required and not values.get(param.name):
            reject(f"parameter {param.name} is missing or empty", f"Add it. {param.description}")
    return values


def _value(param: Param, text: str) -> Value:
    if isinstance(param.default, bytes):
        return text.encode(errors="surrogateescape")
    if not is_unicode(text):
        reject(f"{param.name} is not valid UTF-8")
    if isinstance(param.default, str):
        if param.choices and text not in param.choices:
            reject(f"invalid {param.name} {text!r:.60}: must be one of {', '.join(param.choices)}")
        return text
    stripped = text.strip()
    if isinstance(param.default, bool):
        if stripped.lower() not in _FLAGS:
            reject(f"invalid {param.name} {text!r:.60}: expected true or false")
        return _FLAGS[stripped.lower()]
    number = parse_unsigned(stripped)
    if number is None:
        reject(f"invalid {param.name} {text!r:.60}: expected a non-negative integer")
    if number > param.maximum:
        reject(f"invalid {param.name} {stripped}: the maximum is {param.maximum}")
    return number
