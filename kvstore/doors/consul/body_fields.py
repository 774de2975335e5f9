"""Schemas and validation for request bodies. Performs no I/O.

Field names are case-insensitive (`ttl`, `TTL`). Check fields and some service fields also accept
snake_case, because users submit their Consul agent configuration files. Invalid values and unknown
fields are rejected, so that a misspelled field is not silently dropped. `null` is equivalent to
omitting the field.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from kvstore.base.values import BadValueError, parse_duration
from kvstore.doors.http.door import Refusal

__all__ = (
    "AGENT_CHECK",
    "AGENT_SERVICE",
    "CATALOG_DEREGISTRATION",
    "CATALOG_REGISTRATION",
    "CHECK_UPDATE",
    "TXN_CHECK",
    "TXN_NODE",
    "TXN_SERVICE",
    "Shape",
    "read",
)

Reader = Callable[[Any, str], Any]
"""Converts a JSON value, given the name of its field. Raises `Refusal`."""


def _refused(text: str) -> Refusal:
    return Refusal(HTTPStatus.BAD_REQUEST, f"Request decode failed: {text}")


def _kind(value: Any) -> str:
    """Returns Consul's name for the type of a JSON value."""
    if isinstance(value, bool):
        return "bool"
    if isinstance(value, str):
        return "string"
    return "array" if isinstance(value, list) else "object" if isinstance(value, dict) else "number"


def _of(kind: type, wanted: str) -> Reader:
    def reader(value: Any, field: str) -> Any:
        if type(value) is not kind:
            raise _refused(f"json: cannot unmarshal {_kind(value)} into {field} of type {wanted}")
        return value

    return reader


def _text(value: Any, field: str) -> str:
    if type(value) is not str:
        raise _refused(f"json: cannot unmarshal {_kind(value)} into {field} of type string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise _refused(f"json: {field} contains an unpaired surrogate") from None
    return value


_number: Final = _of(int, "int")
_truth: Final = _of(bool, "bool")
_list: Final = _of(list, "array")
_object: Final = _of(dict, "object")


def _texts(value: Any, field: str) -> list[str]:
    return [_text(each, field) for each in _list(value, field) if each is not None]


def _text_map(value: Any, field: str) -> dict[str, str]:
    told = _object(value, field).items()
    return {key: "" if each is None else _text(each, field) for key, each in told}


def _headers(value: Any, field: str) -> dict[str, list[str]]:
    return {key: _texts(each or [], field) for key, each in _object(value, field).items()}


def _seconds(value: Any, field: str) -> float:
    """Parses a duration given as a string such as `10s` or as a number of nanoseconds."""
    if type(value) is int:
        return value / 1e9
    try:
        return parse_duration(_text(value, field))
    except BadValueError:
        raise _refused(f"time: invalid duration {json.dumps(value)}") from None


def _nothing(value: Any, field: str) -> None:
    """Rejects any non-empty value of a field that belongs to an unsupported feature."""
    if value:
        raise _refused(f'json: unknown field "{field}"')


def _ignored(_value: Any, _field: str) -> None:
    """Ignores a field that clients copy from a response into a request."""


_WORDS: Final = re.compile("(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
"""Matches the word boundaries in a CamelCase name."""


class Shape:
    """Schema of a JSON object."""

    def __init__(self, fields: Mapping[str, Reader], snake: Sequence[str] = ()) -> None:
        """Fields listed in `snake` are also accepted in snake_case."""
        self._fields = {name.lower(): (name, reader) for name, reader in fields.items()}
        for name in snake:
            self._fields[_with_underscores(name)] = self._fields[name.lower()]

    def read(self, told: Any, field: str = "") -> dict[str, Any]:
        """Returns the non-null fields under their canonical names. Raises `Refusal`."""
        found: dict[str, Any] = {}
        for written, value in _object(told, field).items():
            known = self._fields.get(written.lower())
            if known is None:
                raise _refused(f"json: unknown field {json.dumps(written, ensure_ascii=False)}")
            name, reader = known
            if value is not None:
                found[name] = reader(value, name)
        return found


def _with_underscores(name: str) -> str:
    """Converts TLSSkipVerify to tls_skip_verify and H2PingUseTLS to h2ping_use_tls."""
    return _WORDS.sub("_", name).lower()


def read(shape: Shape, told: Any) -> dict[str, Any]:
    """Parses a request body with the given schema. Raises `Refusal`."""
    return shape.read(told, "the body")


def _list_of(shape: Shape) -> Reader:
    def reader(value: Any, field: str) -> list[dict[str, Any]]:
        return [shape.read(each, field) for each in _list(value, field) if each is not None]

    return reader


# ---- schemas -------------------------------------------------------------------------------------

_CHECK: Final[Mapping[str, Reader]] = {
    "Name": _text,
    "Notes": _text,
    "Status": _text,
    "Args": _texts,
    "ScriptArgs": _texts,
    "HTTP": _text,
    "Method": _text,
    "Header": _headers,
    "Body": _text,
    "DisableRedirects": _truth,
    "TCP": _text,
    "TCPUseTLS": _truth,
    "UDP": _text,
    "H2PING": _text,
    "H2PingUseTLS": _truth,
    "GRPC": _text,
    "GRPCUseTLS": _truth,
    "OSService": _text,
    "DockerContainerID": _text,
    "Shell": _text,
    "AliasNode": _text,
    "AliasService": _text,
    "TLSServerName": _text,
    "TLSSkipVerify": _truth,
    "Interval": _seconds,
    "Timeout": _seconds,
    "TTL": _seconds,
    "SuccessBeforePassing": _number,
    "FailuresBeforeWarning": _number,
    "FailuresBeforeCritical": _number,
    "DeregisterCriticalServiceAfter": _seconds,
    "OutputMaxSize": _number,
}
_CHECK_SNAKE: Final = (*_CHECK, "ServiceID")
_SERVICE_CHECK: Final = Shape(
    {**_CHECK, "CheckID": _text, "ServiceID": _ignored},  # implied by the enclosing service
    _CHECK_SNAKE,
)
AGENT_CHECK: Final = Shape(
    {
        **_CHECK,
        "ID": _text,
        "ServiceID": _text,
        "Token": _ignored,
        "Namespace": _nothing,
        "Partition": _nothing,
    },
    _CHECK_SNAKE,
)
"""The body of `agent/check/register`."""
CHECK_UPDATE: Final = Shape({"Status": _text, "Output": _text})

_WEIGHTS: Final = Shape({"Passing": _number, "Warning": _number})
_PLACE: Final = Shape({"Address": _text, "Port": _number})
_PORT: Final = Shape({"Name": _text, "Port": _number, "Default": _truth})
_LOCALITY: Final = Shape({"Region": _text, "Zone": _text})


def _places(value: Any, field: str) -> dict[str, Any]:
    """Parses a map of tagged addresses."""
    return {
        name: {"Address": "", "Port": 0, **_PLACE.read(each, field)}
        for name, each in _object(value, field).items()
    }


def _ports(value: Any, field: str) -> list[dict[str, Any]]:
    """Parses the ports of a multi-port service."""
    told = _list_of(_PORT)(value, field)
    return [{"Name": "", "Port": 0, "Default": False, **each} for each in told]


_CONNECT: Final = Shape({"Native": _truth, "SidecarService": _object}, ("SidecarService",))
_SERVICE: Final[Mapping[str, Reader]] = {
    "Kind": _text,
    "ID": _text,
    "Tags": _texts,
    "Address": _text,
    "TaggedAddresses": _places,
    "SocketPath": _text,
    "Meta": _text_map,
    "Port": _number,
    "Ports": _ports,
    "Weights": _WEIGHTS.read,
    "EnableTagOverride": _truth,
    "Proxy": _object,
    "Connect": _CONNECT.read,
    "Locality": _LOCALITY.read,
    "Namespace": _nothing,
    "Partition": _nothing,
}
_SERVICE_SNAKE: Final = ("EnableTagOverride", "TaggedAddresses")
AGENT_SERVICE: Final = Shape(
    {
        **_SERVICE,
        "Name": _text,
        "Token": _ignored,
        "Check": _SERVICE_CHECK.read,
        "Checks": _list_of(_SERVICE_CHECK),
    },
    _SERVICE_SNAKE,
)
"""The body of `agent/service/register`."""

_INDEXES: Final[Mapping[str, Reader]] = {
    "CreateIndex": _ignored,
    "ModifyIndex": _ignored,
    "PeerName": _nothing,
    "Namespace": _nothing,
    "Partition": _nothing,
}
_IN_CATALOG: Final[Mapping[str, Reader]] = {
    **_SERVICE,
    **_INDEXES,
    "Service": _text,
    "ContentHash": _ignored,
    "Datacenter": _ignored,
}
_CATALOG_SERVICE: Final = Shape(_IN_CATALOG, _SERVICE_SNAKE)
_CHECKED: Final[Mapping[str, Reader]] = {
    **_INDEXES,
    "Node": _text,
    "CheckID": _text,
    "Name": _text,
    "Status": _text,
    "Notes": _text,
    "Output": _text,
    "ServiceID": _text,
    "ServiceName": _ignored,
    "ServiceTags": _ignored,
    "Type": _text,
    "Interval": _text,
    "Timeout": _text,
    "ExposedPort": _ignored,
    "Definition": _object,
}
_CATALOG_CHECK: Final = Shape(_CHECKED)
CATALOG_REGISTRATION: Final = Shape(
    {
        "Datacenter": _text,
        "ID": _text,
        "Node": _text,
        "Address": _text,
        "TaggedAddresses": _text_map,
        "NodeMeta": _text_map,
        "Locality": _ignored,
        "Service": _CATALOG_SERVICE.read,
        "Check": _CATALOG_CHECK.read,
        "Checks": _list_of(_CATALOG_CHECK),
        "SkipNodeUpdate": _truth,
        "Token": _ignored,
        "PeerName": _nothing,
        "Partition": _nothing,
    }
)
CATALOG_DEREGISTRATION: Final = Shape(
    {
        "Datacenter": _text,
        "Node": _text,
        "Address": _ignored,
        "ServiceID": _text,
        "CheckID": _text,
        "Token": _ignored,
        "PeerName": _nothing,
        "Namespace": _nothing,
        "Partition": _nothing,
    }
)

_AT: Final[Mapping[str, Reader]] = {"ModifyIndex": _number}
"""The index that a check-and-set operation expects."""
_TXN_NODE: Final = Shape(
    {
        **_INDEXES,
        **_AT,
        "ID": _text,
        "Node": _text,
        "Address": _text,
        "Datacenter": _ignored,
        "TaggedAddresses": _text_map,
        "Meta": _text_map,
        "Locality": _ignored,
    }
)
TXN_NODE: Final = Shape({"Verb": _text, "Node": _TXN_NODE.read})
TXN_SERVICE: Final = Shape(
    {"Verb": _text, "Node": _text, "Service": Shape({**_IN_CATALOG, **_AT}, _SERVICE_SNAKE).read}
)
TXN_CHECK: Final = Shape({"Verb": _text, "Check": Shape({**_CHECKED, **_AT}).read})
"""`TXN_NODE`, `TXN_SERVICE` and `TXN_CHECK` describe transaction operations."""
