"""Schemas and validation for request bodies. Performs no I/O.

Field names are case-insensitive (`ttl`, `TTL`). Check fields and some service fields also accept
snake_case, because users submit their Consul agent configuration files. Invalid values and unknown
fields are rejected, so that a misspelled field is not silently dropped. `null` is equivalent to
omitting the field.

Other APIs and earlier versions store values without this validation, and a Go client rejects a
whole response for one wrong type. The `STORED_` schemas therefore filter what responses contain.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final

from kvstore.base.parsing.go_values import BadValueError, format_duration, parse_duration
from kvstore.frontends.http.api_base import ApiError

FieldParser = Callable[[Any, str], Any]
"""Converts a JSON value, given the name of its field. Raises `ApiError`."""
_DEPTH_MAX: Final = 64
"""Maximum nesting of a free-form value, such as `Proxy.Config`."""
_JSON_TYPES: Final[dict[type, str]] = {bool: "bool", str: "string", list: "array", dict: "object"}
"""Consul's names for the types of JSON values, other than numbers."""


def _decode_error(text: str) -> ApiError:
    return ApiError(HTTPStatus.BAD_REQUEST, f"Request decode failed: {text}")


def _wrong_type(value: Any, field: str, type_name: str) -> ApiError:
    found = _JSON_TYPES.get(type(value), "number")
    return _decode_error(f"json: cannot unmarshal {found} into {field} of type {type_name}")


def _typed(kind: type, type_name: str) -> FieldParser:
    def reader(value: Any, field: str) -> Any:
        if type(value) is not kind:
            raise _wrong_type(value, field, type_name)
        return value

    return reader


def _string(value: Any, field: str) -> str:
    if type(value) is not str:
        raise _wrong_type(value, field, "string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise _decode_error(f"json: {field} contains an unpaired surrogate") from None
    return value


def _integer(start: int, end: int, type_name: str) -> FieldParser:
    typed = _typed(int, type_name)

    def reader(value: Any, field: str) -> Any:
        if not start <= typed(value, field) < end:
            raise _out_of_range(value, field, type_name)
        return value

    return reader


def _out_of_range(value: Any, field: str, type_name: str) -> ApiError:
    return _decode_error(
        f"json: cannot unmarshal number {value!r:.40} into {field} of type {type_name}"
    )


_number: Final = _integer(-(2**63), 2**63, "int")
_unsigned: Final = _integer(0, 2**64, "uint64")
_boolean: Final = _typed(bool, "bool")
_list: Final = _typed(list, "array")
_object: Final = _typed(dict, "object")


def _strings(value: Any, field: str) -> list[str]:
    return [_string(each, field) for each in _list(value, field) if each is not None]


def _string_map(value: Any, field: str) -> dict[str, str]:
    raw = _object(value, field).items()
    return {key: "" if each is None else _string(each, field) for key, each in raw}


def _headers(value: Any, field: str) -> dict[str, list[str]]:
    return {
        key: [] if each is None else _strings(each, field)
        for key, each in _object(value, field).items()
    }


def _free_form(value: Any, field: str) -> Any:
    """Validates an object with arbitrary content, whose numbers Go decodes as floats."""
    level = [_object(value, field)]
    for _ in range(_DEPTH_MAX):
        items = [item for each in level for item in (each.values() if type(each) is dict else each)]
        for item in items:
            if type(item) in (int, float) and not abs(item) <= sys.float_info.max:
                raise _out_of_range(item, field, "float64")
        if not (level := [item for item in items if type(item) in (dict, list)]):
            return value
    raise _decode_error(f"json: {field} is nested over {_DEPTH_MAX} levels deep")


def _seconds(value: Any, field: str) -> float:
    """Parses a duration given as a string such as `10s` or as a number of nanoseconds."""
    if type(value) in (int, float) and abs(value) < 2**63:
        return float(value / 1e9)
    try:
        return parse_duration(_string(value, field))
    except BadValueError:
        raise _decode_error(f"time: invalid duration {json.dumps(value)}") from None


def _duration_text(value: Any, field: str) -> Any:
    """Returns a duration as a string, which is the only form that all clients decode."""
    text = value if type(value) is str else format_duration(_seconds(value, field))
    _seconds(text, field)
    return text


def _must_be_empty(value: Any, field: str) -> None:
    """Rejects any non-empty value of a field that belongs to an unsupported feature."""
    if value:
        raise _decode_error(f'json: unknown field "{field}"')


def _unused(parser: FieldParser) -> FieldParser:
    """Validates and drops a field, such as one that clients copy from a response."""

    def reader(value: Any, field: str) -> None:
        parser(value, field)

    return reader


_WORDS: Final = re.compile("(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
"""Matches the word boundaries in a CamelCase name, such as TLSSkipVerify or H2PingUseTLS."""


class ObjectSchema:
    """Schema of a JSON object."""

    def __init__(self, fields: Mapping[str, FieldParser], snake: Sequence[str] = ()) -> None:
        """Fields listed in `snake` are also accepted in snake_case."""
        self._fields = {name.lower(): (name, reader) for name, reader in fields.items()}
        for name in snake:
            self._fields[_WORDS.sub("_", name).lower()] = self._fields[name.lower()]

    def read_known(self, raw: Any, field: str = "") -> dict[str, Any]:
        """Like `read`, but skips unknown fields."""
        return self.read(
            {k: v for k, v in _object(raw, field).items() if k.lower() in self._fields}
        )

    def read(self, raw: Any, field: str = "") -> dict[str, Any]:
        """Returns the non-null fields under their canonical names. Raises `ApiError`."""
        found: dict[str, Any] = {}
        for raw_name, value in _object(raw, field).items():
            spec = self._fields.get(raw_name.lower())
            if spec is None:
                raise _decode_error(
                    f"json: unknown field {json.dumps(raw_name, ensure_ascii=False)}"
                )
            name, reader = spec
            if value is not None:
                found[name] = reader(value, name)
        return found


class _StoredSchema(ObjectSchema):
    """Schema of a stored object, whose unknown and invalid fields are omitted."""

    def read(self, raw: Any, field: str = "") -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, value in _object(raw, field).items():
            with suppress(ApiError):
                found.update(super().read({name: value}))
        return found


def read(schema: ObjectSchema, raw: Any) -> dict[str, Any]:
    """Parses a request body with the given schema. Raises `ApiError`."""
    return schema.read(raw, "the body")


def _list_of(schema: ObjectSchema) -> FieldParser:
    def reader(value: Any, field: str) -> list[dict[str, Any]]:
        return [schema.read(each, field) for each in _list(value, field) if each is not None]

    return reader


# ---- schemas -------------------------------------------------------------------------------------

_CHECK: Final[Mapping[str, FieldParser]] = {
    "Name": _string,
    "Notes": _string,
    "Status": _string,
    "Args": _strings,
    "ScriptArgs": _strings,
    "HTTP": _string,
    "Method": _string,
    "Header": _headers,
    "Body": _string,
    "DisableRedirects": _boolean,
    "TCP": _string,
    "TCPUseTLS": _boolean,
    "UDP": _string,
    "H2PING": _string,
    "H2PingUseTLS": _boolean,
    "GRPC": _string,
    "GRPCUseTLS": _boolean,
    "OSService": _string,
    "DockerContainerID": _string,
    "Shell": _string,
    "AliasNode": _string,
    "AliasService": _string,
    "TLSServerName": _string,
    "TLSSkipVerify": _boolean,
    "Interval": _seconds,
    "Timeout": _seconds,
    "TTL": _seconds,
    "SuccessBeforePassing": _number,
    "FailuresBeforeWarning": _number,
    "FailuresBeforeCritical": _number,
    "DeregisterCriticalServiceAfter": _seconds,
    "OutputMaxSize": _number,
    "ProxyHTTP": _unused(_string),  # Consul sets these two itself
    "ProxyGRPC": _unused(_string),
}
_CHECK_SNAKE: Final = (*_CHECK, "ServiceID")
_SERVICE_CHECK: Final = ObjectSchema(
    {**_CHECK, "CheckID": _string, "ServiceID": _unused(_string)},  # implied by the service
    _CHECK_SNAKE,
)
AGENT_CHECK: Final = ObjectSchema(
    {
        **_CHECK,
        "ID": _string,
        "ServiceID": _string,
        "Token": _unused(_string),
        "Namespace": _must_be_empty,
        "Partition": _must_be_empty,
    },
    _CHECK_SNAKE,
)
"""The body of `agent/check/register`."""
CHECK_UPDATE: Final = ObjectSchema({"Status": _string, "Output": _string})

_WEIGHTS: Final = ObjectSchema({"Passing": _number, "Warning": _number})


def _verbatim_fields(schema: type[ObjectSchema]) -> dict[str, FieldParser]:
    """Returns the fields of a service that an instance stores as they are, with a `schema` for each
    nested object. Consul 1.22's Go client defines them."""

    def nested(strings: str, **others: FieldParser) -> ObjectSchema:
        fields = {**dict.fromkeys(strings.split(), _string), **others}
        return schema(fields, list(fields))

    address, port = nested("Address", Port=_number), nested("Name", Port=_number, Default=_boolean)

    def tagged_addresses(value: Any, field: str) -> dict[str, Any]:
        return {
            name: {"Address": "", "Port": 0, **address.read({} if each is None else each, field)}
            for name, each in _object(value, field).items()
        }

    def ports(value: Any, field: str) -> list[dict[str, Any]]:
        raw = _list_of(port)(value, field)
        return [{"Name": "", "Port": 0, "Default": False, **each} for each in raw]

    gateway = nested("Mode").read
    upstream = nested(
        "DestinationType DestinationPartition DestinationNamespace DestinationPeer DestinationName "
        "DestinationPort Datacenter LocalBindAddress LocalBindSocketPath LocalBindSocketMode",
        LocalBindPort=_number,
        Config=_free_form,
        MeshGateway=gateway,
        CentrallyConfigured=_boolean,
    )
    path = nested(
        "Path Protocol", ListenerPort=_number, LocalPathPort=_number, ParsedFromCheck=_boolean
    )
    extension = nested("Name ConsulVersion EnvoyVersion", Required=_boolean, Arguments=_free_form)
    proxy = nested(
        "DestinationServiceName DestinationServiceID LocalServiceAddress LocalServiceSocketPath "
        "Mode MutualTLSMode",
        LocalServicePort=_number,
        Config=_free_form,
        Upstreams=_list_of(upstream),
        MeshGateway=gateway,
        Expose=nested("", Checks=_boolean, Paths=_list_of(path)).read,
        TransparentProxy=nested("", OutboundListenerPort=_number, DialedDirectly=_boolean).read,
        AccessLogs=nested(
            "Type Path JSONFormat TextFormat", Enabled=_boolean, DisableListenerLogs=_boolean
        ).read,
        EnvoyExtensions=_list_of(extension),
    )
    return {
        "Kind": _string,
        "TaggedAddresses": tagged_addresses,
        "SocketPath": _string,
        "Ports": ports,
        "EnableTagOverride": _boolean,
        "Proxy": proxy.read,
        "Connect": nested("", Native=_boolean).read,
        "Locality": nested("Region Zone").read,
    }


STORED_SERVICE: Final = _StoredSchema(_verbatim_fields(_StoredSchema))
_COMMON_SERVICE: Final[Mapping[str, FieldParser]] = {
    **_verbatim_fields(ObjectSchema),
    "ID": _string,
    "Tags": _strings,
    "Address": _string,
    "Meta": _string_map,
    "Port": _number,
    "Weights": _WEIGHTS.read,
}
_AGENT_FIELDS: Final[Mapping[str, FieldParser]] = {
    "Name": _string,
    "Token": _unused(_string),
    "Check": _SERVICE_CHECK.read,
    "Checks": _list_of(_SERVICE_CHECK),
}
_CONNECT: Final = ObjectSchema(
    {
        "Native": _boolean,
        "SidecarService": ObjectSchema({**_COMMON_SERVICE, **_AGENT_FIELDS}).read_known,
    },
    ("SidecarService",),
)
_SERVICE: Final[Mapping[str, FieldParser]] = {
    **_COMMON_SERVICE,
    "Connect": _CONNECT.read,
    "Namespace": _must_be_empty,
    "Partition": _must_be_empty,
}
_SERVICE_SNAKE: Final = ("EnableTagOverride", "TaggedAddresses")
AGENT_SERVICE: Final = ObjectSchema({**_SERVICE, **_AGENT_FIELDS}, _SERVICE_SNAKE)
"""The body of `agent/service/register`."""

_INDEXES: Final[Mapping[str, FieldParser]] = {
    "CreateIndex": _unused(_unsigned),
    "ModifyIndex": _unused(_unsigned),
    "PeerName": _must_be_empty,
    "Namespace": _must_be_empty,
    "Partition": _must_be_empty,
}
_CATALOG_SERVICE_FIELDS: Final[Mapping[str, FieldParser]] = {
    **_SERVICE,
    **_INDEXES,
    "Service": _string,
    "ContentHash": _unused(_string),
    "Datacenter": _unused(_string),
}
_CATALOG_SERVICE: Final = ObjectSchema(_CATALOG_SERVICE_FIELDS, _SERVICE_SNAKE)
_DEFINITION: Final[Mapping[str, FieldParser]] = {
    **_CHECK,
    **dict.fromkeys(
        ("Interval", "Timeout", "TTL", "DeregisterCriticalServiceAfter"), _duration_text
    ),
    "OutputMaxSize": _unsigned,
    "SessionName": _string,
}
STORED_DEFINITION: Final = _StoredSchema(_DEFINITION)
_CATALOG_CHECK_FIELDS: Final[Mapping[str, FieldParser]] = {
    **_INDEXES,
    "Node": _string,
    "CheckID": _string,
    "Name": _string,
    "Status": _string,
    "Notes": _string,
    "Output": _string,
    "ServiceID": _string,
    "ServiceName": _unused(_string),
    "ServiceTags": _unused(_strings),
    "Type": _string,
    "Interval": _string,
    "Timeout": _string,
    "ExposedPort": _unused(_number),
    "Definition": ObjectSchema(_DEFINITION).read_known,
}
_CATALOG_CHECK: Final = ObjectSchema(_CATALOG_CHECK_FIELDS)
CATALOG_REGISTRATION: Final = ObjectSchema(
    {
        "Datacenter": _string,
        "ID": _string,
        "Node": _string,
        "Address": _string,
        "TaggedAddresses": _string_map,
        "NodeMeta": _string_map,
        "Locality": _unused(_object),
        "Service": _CATALOG_SERVICE.read,
        "Check": _CATALOG_CHECK.read,
        "Checks": _list_of(_CATALOG_CHECK),
        "SkipNodeUpdate": _boolean,
        "AgentTTL": _seconds,  # not in Consul: the heartbeat of a `local_agent`
        "Token": _unused(_string),
        "PeerName": _must_be_empty,
        "Partition": _must_be_empty,
    }
)
CATALOG_DEREGISTRATION: Final = ObjectSchema(
    {
        "Datacenter": _string,
        "Node": _string,
        "Address": _unused(_string),
        "AntiEntropy": _boolean,  # not in Consul: spares the services from other APIs
        "ServiceID": _string,
        "CheckID": _string,
        "Token": _unused(_string),
        "PeerName": _must_be_empty,
        "Namespace": _must_be_empty,
        "Partition": _must_be_empty,
    }
)

_CAS_FIELDS: Final[Mapping[str, FieldParser]] = {"ModifyIndex": _unsigned}
"""The index that a check-and-set operation expects."""
_TXN_NODE: Final = ObjectSchema(
    {
        **_INDEXES,
        **_CAS_FIELDS,
        "ID": _string,
        "Node": _string,
        "Address": _string,
        "Datacenter": _unused(_string),
        "TaggedAddresses": _string_map,
        "Meta": _string_map,
        "Locality": _unused(_object),
    }
)
TXN_NODE: Final = ObjectSchema({"Verb": _string, "Node": _TXN_NODE.read})
TXN_SERVICE: Final = ObjectSchema(
    {
        "Verb": _string,
        "Node": _string,
        "Service": ObjectSchema({**_CATALOG_SERVICE_FIELDS, **_CAS_FIELDS}, _SERVICE_SNAKE).read,
    }
)
TXN_CHECK: Final = ObjectSchema(
    {
        "Verb": _string,
        "Check": ObjectSchema(
            {**_CATALOG_CHECK_FIELDS, **_CAS_FIELDS, "ServiceName": _string}
        ).read,
    }
)
"""`TXN_NODE`, `TXN_SERVICE` and `TXN_CHECK` describe transaction operations."""


def _query_service(schema: type[ObjectSchema]) -> ObjectSchema:
    target = schema(dict.fromkeys(("Peer", "Datacenter", "Partition", "Namespace"), _string))
    failover = {"NearestN": _number, "Datacenters": _strings, "Targets": _list_of(target)}
    return schema(
        {
            **dict.fromkeys(("Service", "Near"), _string),
            **dict.fromkeys(("OnlyPassing", "Connect"), _boolean),
            **dict.fromkeys(("IgnoreCheckIDs", "Tags"), _strings),
            **dict.fromkeys(("NodeMeta", "ServiceMeta"), _string_map),
            "Failover": schema(failover).read,
        }
    )


QUERY_SERVICE: Final = _query_service(ObjectSchema)
"""The `Service` of a prepared query."""
STORED_QUERY_SERVICE: Final = _query_service(_StoredSchema)


# ---- ACL records ---------------------------------------------------------------------------------


def _unsupported(value: Any, field: str) -> None:
    if value:
        raise _decode_error(f"{field} is not supported here; link a policy instead")


_ACL_COMMON: Final[Mapping[str, FieldParser]] = {
    **_INDEXES,
    "Description": _string,
    "Hash": _unused(_string),
    "Imported": lambda value, _field: value,
    "Namespace": _must_be_empty,
    "Partition": _must_be_empty,
}
_ACL_NAME: Final[Mapping[str, FieldParser]] = {"ID": _string, "Name": _string}
_ACL_LINKS: Final = _list_of(ObjectSchema(_ACL_NAME))
_ACL_GRANTS: Final[Mapping[str, FieldParser]] = {
    "Policies": _ACL_LINKS,
    "ServiceIdentities": _list_of(ObjectSchema({"ServiceName": _string, "Datacenters": _strings})),
    "NodeIdentities": _list_of(ObjectSchema({"NodeName": _string, "Datacenter": _string})),
    "TemplatedPolicies": _unsupported,
}
ACL_RECORDS: Final = {
    "policy": ObjectSchema({**_ACL_COMMON, **_ACL_NAME, "Rules": _string, "Datacenters": _strings}),
    "role": ObjectSchema({**_ACL_COMMON, **_ACL_NAME, **_ACL_GRANTS}),
    "token": ObjectSchema(
        {
            **_ACL_COMMON,
            **_ACL_GRANTS,
            "AccessorID": _string,
            "SecretID": _string,
            "Name": _string,
            "Roles": _ACL_LINKS,
            "Local": _boolean,
            "ExpirationTTL": _seconds,
            "ExpirationTime": _string,
            "CreateTime": _string,
            "AuthMethod": _unsupported,
            "Rules": _unsupported,
        }
    ),
}
ACL_CHECK: Final = ObjectSchema({"Resource": _string, "Segment": _string, "Access": _string})
