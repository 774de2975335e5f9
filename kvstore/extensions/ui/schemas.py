"""JSON Schemas of the API's requests and responses."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from kvstore.extensions.mesh.quotas.limits import CLIENT_CHARS_MAX
from kvstore.model import limits
from kvstore.model.fields import FIELDS, Kind, Status

Schema = Mapping[str, Any]

_STRING: Final[Schema] = {"type": "string"}
_NUMBER: Final[Schema] = {"type": "integer"}
_FLAG: Final[Schema] = {"type": "boolean"}
_TIME: Final[Schema] = {
    "type": "string",
    "description": "RFC 3339 timestamp in UTC, or empty if unknown",
}
_STRINGS: Final[Schema] = {"type": "array", "items": _STRING}
_COUNTS: Final[Schema] = {"type": "object", "additionalProperties": _NUMBER}
_STRING_MAP: Final[Schema] = {"type": "object", "additionalProperties": _STRING}
_ANYTHING: Final[Schema] = {"type": "object"}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _one_of(*schemas: Schema) -> Schema:
    return {"anyOf": list(schemas)}


def _or_null(schema: Schema) -> Schema:
    return _one_of(schema, {"type": "null"})


def _object(optional: Mapping[str, Schema] | None = None, /, **fields: Schema) -> Schema:
    """Returns the schema of an object with required `fields` and `optional` fields."""
    result: dict[str, Any] = {"type": "object", "properties": {**fields, **(optional or {})}}
    if fields:
        result["required"] = list(fields)
    return {**result, "additionalProperties": False}


def _with(schema: Schema, /, **fields: Schema) -> Schema:
    """Returns an object schema extended with further required fields."""
    properties = {**schema["properties"], **fields}
    required = list(dict.fromkeys((*schema["required"], *fields)))
    return {**schema, "properties": properties, "required": required}


def _up_to(most: int, **more: Any) -> Schema:
    return {"type": "string", "maxLength": most, **more}


def _between(least: int, most: int) -> Schema:
    return {"type": "integer", "minimum": least, "maximum": most}


ANY: Final[Schema] = MappingProxyType({})
LABEL: Final = _up_to(limits.LABEL_CHARS_MAX, pattern="^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
MAYBE_LABEL: Final = _up_to(limits.LABEL_CHARS_MAX, pattern="^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$")
MOMENT: Final = _one_of(
    {"type": "string", "format": "date-time"},
    {"type": "string", "pattern": "^(0|([0-9]{1,6}(ms|s|m|h))*)$"},
)
CURSOR: Final[Schema] = {"type": "string", "pattern": "^([A-Za-z0-9_-]{4})*$"}
LEASE: Final[Schema] = {"type": "string", "pattern": "^[0-9a-f]{0,15}$"}
IF_MATCH: Final[Schema] = {"type": "string", "pattern": '^(\\*|"?[0-9]{1,18}"?)$'}
CLIENT: Final = _up_to(CLIENT_CHARS_MAX, pattern="^([A-Za-z0-9]([A-Za-z0-9._@+-]*[A-Za-z0-9])?)?$")
_ID: Final = _up_to(limits.INSTANCE_ID_CHARS_MAX, pattern="^[A-Za-z0-9._:-]+$")
NAMES: Final[Mapping[str, Schema]] = {
    "service": LABEL,
    "id": _ID,
    "key": {"type": "string", "minLength": 1},
}
"""Schemas of the path parameters."""

_REASON: Final = _object(code=_STRING, text=_STRING)
_WHY: Final = _object(routable=_FLAG, verdict=_STRING, findings=_list(_ref("Finding")))
_RESPONSE_FIELDS: Final[Mapping[Kind, Schema]] = {
    Kind.STRING_LIST: _STRINGS,
    Kind.TEXT_MAP: _STRING_MAP,
    Kind.NUMBER: _NUMBER,
    Kind.SECONDS: _NUMBER,
    Kind.FLAG: _FLAG,
    Kind.TIME: _TIME,
    Kind.PORTS: _COUNTS,
    Kind.OVERRIDE: _or_null(_STRING),
    Kind.REASON: _REASON,
    Kind.RESULTS: _object(results={"type": "object", "additionalProperties": _ref("CheckResult")}),
    Kind.CHECKS: _list(_ANYTHING),
}
"""Response schemas of instance fields, by field kind. All other kinds are strings."""


def _response_fields(*, rare: bool) -> dict[str, Schema]:
    return {
        each.name: _RESPONSE_FIELDS.get(each.kind, _STRING)
        for each in FIELDS
        if each.is_rare is rare
    }


_INSTANCE: Final = _object(
    _response_fields(rare=True), **_response_fields(rare=False), revision=_NUMBER, routable=_FLAG
)
_MEMBER: Final = _object(id=_STRING, name=_STRING, leader=_FLAG, learner=_FLAG, connected=_FLAG)
_CLUSTER_STATUS: Final = _object(
    id=_STRING, healthy=_FLAG, leader=_STRING, member=_STRING, members=_list(_ref("Member"))
)
_AT_REVISION: Final = _object(revision=_NUMBER)
_KEY_NAME: Final = _object(key=_STRING, path=_STRING)
_KEY: Final = _with(
    _KEY_NAME, create_revision=_NUMBER, mod_revision=_NUMBER, version=_NUMBER, lease=_STRING
)
_VALUE: Final = _with(
    _KEY, value={"type": "string", "contentEncoding": "base64"}, text=_or_null(_STRING)
)

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Problem": _object(error=_STRING, message=_STRING, do=_STRING),
    "Member": _MEMBER,
    "MemberFigures": {
        **_with(_MEMBER, client_urls=_STRINGS, answers=_FLAG),
        "additionalProperties": True,
    },
    "Alarm": _object(member=_STRING, alarm=_STRING, clear=_STRING),
    "Guard": _object(
        namespace=_STRING,
        service=_STRING,
        state=_STRING,
        held=_NUMBER,
        total=_NUMBER,
        since=_TIME,
        until=_TIME,
    ),
    "ServiceSummary": _object(
        namespace=_STRING,
        service=_STRING,
        health={"type": "string", "enum": ["failing", "impaired", "well"]},
        instances=_NUMBER,
        routable=_NUMBER,
        stale=_NUMBER,
        counts=_COUNTS,
        versions=_COUNTS,
        zones=_COUNTS,
        tags=_STRINGS,
        revision=_NUMBER,
        guard=_or_null(_ref("Guard")),
    ),
    "CheckResult": _object(name=_STRING, status=_STRING, output=_STRING, checked_at=_TIME),
    "Instance": _INSTANCE,
    "InstanceAndWhy": _with(_INSTANCE, why=_WHY),
    "InstanceName": _object(namespace=_STRING, service=_STRING, id=_STRING),
    "Finding": _object(rule=_STRING, passes=_FLAG, text=_STRING),
    "Change": _object(
        time=_TIME,
        event=_STRING,
        reason=_REASON,
        revision=_NUMBER,
        instance=_one_of(_ref("Instance"), _ref("InstanceName")),
    ),
    "Key": _KEY,
    "KeyAndValue": _VALUE,
    "Folder": _object(prefix=_STRING, path=_STRING, count=_NUMBER, more=_FLAG),
}
"""The named schemas of the OpenAPI document."""

OVERVIEW: Final = _object(
    cluster=_CLUSTER_STATUS,
    services=_object(total=_NUMBER, unhealthy=_NUMBER, failing=_NUMBER, instances=_NUMBER),
    revision=_NUMBER,
    authentication=_FLAG,
    user=_STRING,
    may_write=_FLAG,
    alarms=_list(_ref("Alarm")),
)
SERVICES: Final = _with(
    _AT_REVISION, total=_NUMBER, services=_list(_ref("ServiceSummary")), next=_STRING
)
SERVICE: Final = _with(
    _AT_REVISION,
    summary=_ref("ServiceSummary"),
    instances=_list(_ref("InstanceAndWhy")),
    next=_STRING,
)
INSTANCE: Final = _with(
    _with(_WHY, recent=_list(_ref("Change"))),
    revision=_NUMBER,
    instance=_or_null(_ref("Instance")),
)
FOUND: Final = _with(_AT_REVISION, instances=_list(_ref("Instance")))
HISTORY: Final = _one_of(
    _with(_AT_REVISION, events=_list(_ref("Change")), more=_FLAG, kept_since=_TIME),
    _with(_AT_REVISION, time=_TIME, instances=_list(_ref("Instance")), unknown=_STRINGS),
)
EVENTS: Final[Schema] = _STRING

REGISTRATION: Final = _object(
    {
        "id": _ID,
        "namespace": LABEL,
        "service": LABEL,
        "port": _between(1, 65_535),
        "ports": {
            "type": "object",
            "propertyNames": LABEL,
            "additionalProperties": _between(1, 65_535),
            "maxProperties": limits.PORTS_MAX,
        },
        **{each.name: _up_to(each.limit) for each in FIELDS if each.kind is Kind.TEXT},
        "weight": _between(0, limits.WEIGHT_MAX),
        "tags": {**_list(_up_to(limits.TAG_CHARS_MAX)), "maxItems": limits.TAGS_MAX},
        "metadata": _STRING_MAP,
        "reported": {"type": "string", "enum": [str(each) for each in Status]},
        **{each.name: _between(0, each.limit) for each in FIELDS if each.kind is Kind.SECONDS},
        "lasting": {
            **_FLAG,
            "description": "Register a persistent instance, which needs no heartbeats",
        },
        "checks": _list(_ANYTHING),
    },
    address=_up_to(
        limits.ADDRESS_CHARS_MAX,
        description="IP address or host name, optionally followed by a port",
    ),
)
REGISTERED: Final = _object(created=_FLAG, instance=_ref("Instance"))
HEARTBEAT: Final = _object(ttl_s=_NUMBER)
DEREGISTERED: Final = _object(existed=_FLAG, instance=_or_null(_ref("Instance")))
_WITH_REASON: Final = {"reason": _up_to(limits.REASON_CHARS_MAX)}
STATUS: Final = _one_of(
    _object(_WITH_REASON, status={"type": "string", "enum": ["DRAINING", "OUT_OF_SERVICE", "UP"]}),
    _object(_WITH_REASON, reported={"type": "string", "enum": [str(each) for each in Status]}),
)
STATUS_SET: Final = _object(instance=_ref("Instance"))

KEYS: Final = _with(
    _AT_REVISION, folders=_list(_ref("Folder")), keys=_list(_ref("Key")), next=_STRING
)
KEY: Final = _one_of(
    _with(_VALUE, revision=_NUMBER),
    _with(_AT_REVISION, versions=_list(_ref("KeyAndValue")), next=_NUMBER),
)
WRITTEN: Final = _AT_REVISION
DELETED: Final = _with(_AT_REVISION, deleted=_NUMBER)

CALLS: Final = _with(_AT_REVISION, calls=_list(_ANYTHING))
POLICIES: Final = _with(_AT_REVISION, policies=_list(_ANYTHING))
PROXIES: Final = _with(_AT_REVISION, proxies=_list(_ANYTHING), silent_members=_STRINGS)
CLIENTS: Final = _object(keys=_list(_ANYTHING))
PLANS: Final = _object(plans=_list(_ANYTHING))
USAGE: Final = _object(usage=_list(_ANYTHING), more=_FLAG)
CLUSTER: Final = {
    **_with(
        _CLUSTER_STATUS,
        revision=_NUMBER,
        alarms=_list(_ref("Alarm")),
        members=_list(_ref("MemberFigures")),
        backup=_or_null(
            _object(
                interval_seconds={"type": "number"},
                age_seconds=_or_null({"type": "number"}),
                name=_STRING,
                revision=_NUMBER,
                last_error=_STRING,
            )
        ),
    ),
}

LOGIN: Final = _object(user={"type": "string", "minLength": 1}, password=_STRING)
LOGGED_IN: Final = _object(user=_STRING, token=_STRING)
EMPTY: Final = _object()
