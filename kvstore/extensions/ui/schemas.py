"""JSON Schemas of the API's requests and responses."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from kvstore.model import limits
from kvstore.model.fields import FIELDS, Kind, Status

Schema = Mapping[str, Any]

_STRING: Final[Schema] = {"type": "string"}
_NUMBER: Final[Schema] = {"type": "integer"}
FLAG: Final[Schema] = {"type": "boolean"}
_TIME: Final[Schema] = {
    "type": "string",
    "description": "RFC 3339 timestamp in UTC, or empty if unknown",
}
STRINGS: Final[Schema] = {"type": "array", "items": _STRING}
_COUNTS: Final[Schema] = {"type": "object", "additionalProperties": _NUMBER}
_STRING_MAP: Final[Schema] = {"type": "object", "additionalProperties": _STRING}
ANY_OBJECT: Final[Schema] = {"type": "object"}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def list_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _one_of(*schemas: Schema) -> Schema:
    return {"anyOf": list(schemas)}


def _or_null(schema: Schema) -> Schema:
    return _one_of(schema, {"type": "null"})


def object_of(optional: Mapping[str, Schema] | None = None, /, **fields: Schema) -> Schema:
    """Returns the schema of an object with required `fields` and `optional` fields."""
    result: dict[str, Any] = {"type": "object", "properties": {**fields, **(optional or {})}}
    if fields:
        result["required"] = list(fields)
    return {**result, "additionalProperties": False}


def with_fields(schema: Schema, /, **fields: Schema) -> Schema:
    """Returns an object schema extended with further required fields."""
    properties = {**schema["properties"], **fields}
    required = list(dict.fromkeys((*schema["required"], *fields)))
    return {**schema, "properties": properties, "required": required}


def string_up_to(most: int, **more: Any) -> Schema:
    return {"type": "string", "maxLength": most, **more}


def _between(least: int, most: int) -> Schema:
    return {"type": "integer", "minimum": least, "maximum": most}


ANY: Final[Schema] = MappingProxyType({})
LABEL: Final = string_up_to(limits.LABEL_CHARS_MAX, pattern="^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
MAYBE_LABEL: Final = string_up_to(
    limits.LABEL_CHARS_MAX, pattern="^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$"
)
MOMENT: Final = _one_of(
    {"type": "string", "format": "date-time"},
    {"type": "string", "pattern": "^(0|([0-9]{1,6}(ms|s|m|h))*)$"},
)
CURSOR: Final[Schema] = {"type": "string", "pattern": "^([A-Za-z0-9_-]{4})*$"}
LEASE: Final[Schema] = {"type": "string", "pattern": "^[0-9a-f]{0,15}$"}
IF_MATCH: Final[Schema] = {"type": "string", "pattern": '^(\\*|"?[0-9]{1,18}"?)$'}
_ID: Final = string_up_to(limits.INSTANCE_ID_CHARS_MAX, pattern="^[A-Za-z0-9._:-]+$")
NAMES: Final[Mapping[str, Schema]] = {
    "service": LABEL,
    "id": _ID,
    "key": {"type": "string", "minLength": 1},
}
"""Schemas of the path parameters."""

_REASON: Final = object_of(code=_STRING, text=_STRING)
_WHY: Final = object_of(routable=FLAG, verdict=_STRING, findings=list_of(_ref("Finding")))
_RESPONSE_FIELDS: Final[Mapping[Kind, Schema]] = {
    Kind.STRING_LIST: STRINGS,
    Kind.TEXT_MAP: _STRING_MAP,
    Kind.NUMBER: _NUMBER,
    Kind.SECONDS: _NUMBER,
    Kind.FLAG: FLAG,
    Kind.TIME: _TIME,
    Kind.PORTS: _COUNTS,
    Kind.OVERRIDE: _or_null(_STRING),
    Kind.REASON: _REASON,
    Kind.RESULTS: object_of(
        results={"type": "object", "additionalProperties": _ref("CheckResult")}
    ),
    Kind.CHECKS: list_of(ANY_OBJECT),
}
"""Response schemas of instance fields, by field kind. All other kinds are strings."""


def _response_fields(*, rare: bool) -> dict[str, Schema]:
    return {
        each.name: _RESPONSE_FIELDS.get(each.kind, _STRING)
        for each in FIELDS
        if each.is_rare is rare
    }


_INSTANCE: Final = object_of(
    _response_fields(rare=True), **_response_fields(rare=False), revision=_NUMBER, routable=FLAG
)
_MEMBER: Final = object_of(id=_STRING, name=_STRING, leader=FLAG, learner=FLAG, connected=FLAG)
_CLUSTER_STATUS: Final = object_of(
    id=_STRING, healthy=FLAG, leader=_STRING, member=_STRING, members=list_of(_ref("Member"))
)
AT_REVISION: Final = object_of(revision=_NUMBER)
_KEY: Final = object_of(
    key=_STRING,
    path=_STRING,
    create_revision=_NUMBER,
    mod_revision=_NUMBER,
    version=_NUMBER,
    lease=_STRING,
)
_VALUE: Final = with_fields(
    _KEY, value={"type": "string", "contentEncoding": "base64"}, text=_or_null(_STRING)
)

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Problem": object_of(error=_STRING, message=_STRING, do=_STRING),
    "Member": _MEMBER,
    "MemberFigures": {
        **with_fields(_MEMBER, client_urls=STRINGS, answers=FLAG),
        "additionalProperties": True,
    },
    "Alarm": object_of(member=_STRING, alarm=_STRING, clear=_STRING),
    "Guard": object_of(
        namespace=_STRING,
        service=_STRING,
        state=_STRING,
        held=_NUMBER,
        total=_NUMBER,
        since=_TIME,
        until=_TIME,
    ),
    "ServiceSummary": object_of(
        namespace=_STRING,
        service=_STRING,
        health={"type": "string", "enum": ["failing", "impaired", "well"]},
        instances=_NUMBER,
        routable=_NUMBER,
        stale=_NUMBER,
        counts=_COUNTS,
        versions=_COUNTS,
        zones=_COUNTS,
        tags=STRINGS,
        revision=_NUMBER,
        guard=_or_null(_ref("Guard")),
    ),
    "CheckResult": object_of(name=_STRING, status=_STRING, output=_STRING, checked_at=_TIME),
    "Instance": _INSTANCE,
    "InstanceAndWhy": with_fields(_INSTANCE, why=_WHY),
    "InstanceName": object_of(namespace=_STRING, service=_STRING, id=_STRING),
    "Finding": object_of(rule=_STRING, passes=FLAG, text=_STRING),
    "Change": object_of(
        time=_TIME,
        event=_STRING,
        reason=_REASON,
        revision=_NUMBER,
        instance=_one_of(_ref("Instance"), _ref("InstanceName")),
    ),
    "Key": _KEY,
    "KeyAndValue": _VALUE,
    "Folder": object_of(prefix=_STRING, path=_STRING, count=_NUMBER, more=FLAG),
}
"""The named schemas of the OpenAPI document."""

OVERVIEW: Final = object_of(
    cluster=_CLUSTER_STATUS,
    services=object_of(total=_NUMBER, unhealthy=_NUMBER, failing=_NUMBER, instances=_NUMBER),
    revision=_NUMBER,
    authentication=FLAG,
    user=_STRING,
    is_restricted=FLAG,
    may_write=FLAG,
    alarms=list_of(_ref("Alarm")),
)
SERVICES: Final = with_fields(
    AT_REVISION, total=_NUMBER, services=list_of(_ref("ServiceSummary")), next=_STRING
)
SERVICE: Final = with_fields(
    AT_REVISION,
    summary=_ref("ServiceSummary"),
    instances=list_of(_ref("InstanceAndWhy")),
    next=_STRING,
)
INSTANCE: Final = with_fields(
    with_fields(_WHY, recent=list_of(_ref("Change"))),
    revision=_NUMBER,
    instance=_or_null(_ref("Instance")),
)
FOUND: Final = with_fields(AT_REVISION, instances=list_of(_ref("Instance")))
HISTORY: Final = _one_of(
    with_fields(AT_REVISION, events=list_of(_ref("Change")), more=FLAG, kept_since=_TIME),
    with_fields(AT_REVISION, time=_TIME, instances=list_of(_ref("Instance")), unknown=STRINGS),
)
EVENTS: Final[Schema] = _STRING

REGISTRATION: Final = object_of(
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
        **{each.name: string_up_to(each.limit) for each in FIELDS if each.kind is Kind.TEXT},
        "weight": _between(0, limits.WEIGHT_MAX),
        "tags": {**list_of(string_up_to(limits.TAG_CHARS_MAX)), "maxItems": limits.TAGS_MAX},
        "metadata": _STRING_MAP,
        "reported": {"type": "string", "enum": [str(each) for each in Status]},
        **{each.name: _between(0, each.limit) for each in FIELDS if each.kind is Kind.SECONDS},
        "lasting": {
            **FLAG,
            "description": "Register a persistent instance, which needs no heartbeats",
        },
        "checks": list_of(ANY_OBJECT),
    },
    address=string_up_to(
        limits.ADDRESS_CHARS_MAX,
        description="IP address or host name, optionally followed by a port",
    ),
)
REGISTERED: Final = object_of(created=FLAG, instance=_ref("Instance"))
HEARTBEAT: Final = object_of(ttl_s=_NUMBER)
DEREGISTERED: Final = object_of(existed=FLAG, instance=_or_null(_ref("Instance")))
_WITH_REASON: Final = {"reason": string_up_to(limits.REASON_CHARS_MAX)}
STATUS: Final = _one_of(
    object_of(
        {**_WITH_REASON, "expected": {"type": "string", "enum": ["", *map(str, Status)]}},
        status={"type": "string", "enum": ["DRAINING", "OUT_OF_SERVICE", "UP"]},
    ),
    object_of(_WITH_REASON, reported={"type": "string", "enum": [str(each) for each in Status]}),
)
STATUS_SET: Final = object_of(instance=_ref("Instance"))

KEYS: Final = with_fields(
    AT_REVISION, folders=list_of(_ref("Folder")), keys=list_of(_ref("Key")), next=_STRING
)
KEY: Final = _one_of(
    with_fields(_VALUE, revision=_NUMBER),
    with_fields(AT_REVISION, versions=list_of(_ref("KeyAndValue")), next=_NUMBER),
)
WRITTEN: Final = AT_REVISION
DELETED: Final = with_fields(AT_REVISION, deleted=_NUMBER)

_AMOUNTS: Final[Schema] = {"type": "object", "additionalProperties": {"type": "number"}}
USAGE: Final = object_of(
    usage=list_of(
        object_of(
            kind={"type": "string", "enum": ["prefix", "namespace", "user", "role"]},
            name=_STRING,
            limits=_COUNTS,
            used=_AMOUNTS,
            on_one_member=_AMOUNTS,
            unused_leases=_NUMBER,
            delayed=_NUMBER,
            rejected=_NUMBER,
            is_counting=FLAG,
        )
    ),
    missing_members=STRINGS,
)

CLUSTER: Final = {
    **with_fields(
        _CLUSTER_STATUS,
        revision=_NUMBER,
        alarms=list_of(_ref("Alarm")),
        members=list_of(_ref("MemberFigures")),
        backup=_or_null(
            object_of(
                interval_seconds={"type": "number"},
                age_seconds=_or_null({"type": "number"}),
                name=_STRING,
                revision=_NUMBER,
                last_error=_STRING,
            )
        ),
    ),
}

LOGIN: Final = object_of(user={"type": "string", "minLength": 1}, password=_STRING)
LOGGED_IN: Final = object_of(user=_STRING, token=_STRING)
EMPTY: Final = object_of()
