"""JSON Schemas of the API's requests and responses."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from kvstore.mesh.plans.limits import CLIENT_CHARS_MAX
from kvstore.model import limits
from kvstore.model.fields import FIELDS, Kind, Status

__all__ = (
    "ANY",
    "CURSOR",
    "IF_MATCH",
    "LABEL",
    "LEASE",
    "MAYBE_LABEL",
    "MOMENT",
    "CALLS",
    "CLUSTER",
    "DELETED",
    "DEREGISTERED",
    "EMPTY",
    "EVENTS",
    "FOUND",
    "HEARTBEAT",
    "HISTORY",
    "INSTANCE",
    "KEY",
    "KEYS",
    "LOGIN",
    "LOGGED_IN",
    "NAMES",
    "OVERVIEW",
    "POLICIES",
    "PROXIES",
    "REGISTERED",
    "REGISTRATION",
    "SCHEMAS",
    "SERVICE",
    "SERVICES",
    "STATUS",
    "STATUS_SET",
    "WRITTEN",
    "Schema",
)

Schema = Mapping[str, Any]

_TEXT: Final[Schema] = {"type": "string"}
_NUMBER: Final[Schema] = {"type": "integer"}
_FLAG: Final[Schema] = {"type": "boolean"}
_TIME: Final[Schema] = {
    "type": "string",
    "description": "RFC 3339 timestamp in UTC, or empty if unknown",
}
_TEXTS: Final[Schema] = {"type": "array", "items": _TEXT}
_COUNTS: Final[Schema] = {"type": "object", "additionalProperties": _NUMBER}
_TEXT_MAP: Final[Schema] = {"type": "object", "additionalProperties": _TEXT}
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
    told: dict[str, Any] = {"type": "object", "properties": {**fields, **(optional or {})}}
    if fields:
        told["required"] = list(fields)
    return {**told, "additionalProperties": False}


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

_REASON: Final = _object(code=_TEXT, text=_TEXT)
_WHY: Final = _object(routable=_FLAG, verdict=_TEXT, findings=_list(_ref("Finding")))
_ANSWERED: Final[Mapping[Kind, Schema]] = {
    Kind.TEXTS: _TEXTS,
    Kind.TEXT_MAP: _TEXT_MAP,
    Kind.NUMBER: _NUMBER,
    Kind.SECONDS: _NUMBER,
    Kind.FLAG: _FLAG,
    Kind.TIME: _TIME,
    Kind.PORTS: _COUNTS,
    Kind.OVERRIDE: _or_null(_TEXT),
    Kind.REASON: _REASON,
    Kind.RESULTS: _object(results={"type": "object", "additionalProperties": _ref("CheckResult")}),
    Kind.CHECKS: _list(_ANYTHING),
}
"""Response schemas of instance fields, by field kind. All other kinds are strings."""


def _answered(*, rare: bool) -> dict[str, Schema]:
    return {each.name: _ANSWERED.get(each.kind, _TEXT) for each in FIELDS if each.is_rare is rare}


_INSTANCE: Final = _object(
    _answered(rare=True), **_answered(rare=False), revision=_NUMBER, routable=_FLAG
)
_MEMBER: Final = _object(id=_TEXT, name=_TEXT, leader=_FLAG, learner=_FLAG, connected=_FLAG)
_STANDING: Final = _object(
    id=_TEXT, healthy=_FLAG, leader=_TEXT, member=_TEXT, members=_list(_ref("Member"))
)
_AT_REVISION: Final = _object(revision=_NUMBER)
_KEY_NAME: Final = _object(key=_TEXT, path=_TEXT)
_KEY: Final = _with(
    _KEY_NAME, create_revision=_NUMBER, mod_revision=_NUMBER, version=_NUMBER, lease=_TEXT
)
_VALUE: Final = _with(
    _KEY, value={"type": "string", "contentEncoding": "base64"}, text=_or_null(_TEXT)
)

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Problem": _object(error=_TEXT, message=_TEXT, do=_TEXT),
    "Member": _MEMBER,
    "MemberFigures": {
        **_with(_MEMBER, client_urls=_TEXTS, answers=_FLAG),
        "additionalProperties": True,
    },
    "Alarm": _object(member=_TEXT, alarm=_TEXT, clear=_TEXT),
    "Guard": _object(
        namespace=_TEXT,
        service=_TEXT,
        state=_TEXT,
        held=_NUMBER,
        total=_NUMBER,
        since=_TIME,
        until=_TIME,
    ),
    "ServiceSummary": _object(
        namespace=_TEXT,
        service=_TEXT,
        health={"type": "string", "enum": ["failing", "impaired", "well"]},
        instances=_NUMBER,
        routable=_NUMBER,
        stale=_NUMBER,
        counts=_COUNTS,
        versions=_COUNTS,
        zones=_COUNTS,
        tags=_TEXTS,
        revision=_NUMBER,
        guard=_or_null(_ref("Guard")),
    ),
    "CheckResult": _object(name=_TEXT, status=_TEXT, output=_TEXT, checked_at=_TIME),
    "Instance": _INSTANCE,
    "InstanceAndWhy": _with(_INSTANCE, why=_WHY),
    "InstanceName": _object(namespace=_TEXT, service=_TEXT, id=_TEXT),
    "Finding": _object(rule=_TEXT, passes=_FLAG, text=_TEXT),
    "Change": _object(
        time=_TIME,
        event=_TEXT,
        reason=_REASON,
        revision=_NUMBER,
        instance=_one_of(_ref("Instance"), _ref("InstanceName")),
    ),
    "Key": _KEY,
    "KeyAndValue": _VALUE,
    "Folder": _object(prefix=_TEXT, path=_TEXT, count=_NUMBER, more=_FLAG),
}
"""The named schemas of the OpenAPI document."""

OVERVIEW: Final = _object(
    cluster=_STANDING,
    services=_object(total=_NUMBER, unhealthy=_NUMBER, failing=_NUMBER, instances=_NUMBER),
    revision=_NUMBER,
    authentication=_FLAG,
    user=_TEXT,
    may_write=_FLAG,
    alarms=_list(_ref("Alarm")),
)
SERVICES: Final = _with(
    _AT_REVISION, total=_NUMBER, services=_list(_ref("ServiceSummary")), next=_TEXT
)
SERVICE: Final = _with(
    _AT_REVISION,
    summary=_ref("ServiceSummary"),
    instances=_list(_ref("InstanceAndWhy")),
    next=_TEXT,
)
INSTANCE: Final = _with(
    _with(_WHY, recent=_list(_ref("Change"))),
    revision=_NUMBER,
    instance=_or_null(_ref("Instance")),
)
FOUND: Final = _with(_AT_REVISION, instances=_list(_ref("Instance")))
HISTORY: Final = _one_of(
    _with(_AT_REVISION, events=_list(_ref("Change")), more=_FLAG, kept_since=_TIME),
    _with(_AT_REVISION, time=_TIME, instances=_list(_ref("Instance")), unknown=_TEXTS),
)
EVENTS: Final[Schema] = _TEXT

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
        **{each.name: _up_to(each.most) for each in FIELDS if each.kind is Kind.TEXT},
        "weight": _between(0, limits.WEIGHT_MAX),
        "tags": {**_list(_up_to(limits.TAG_CHARS_MAX)), "maxItems": limits.TAGS_MAX},
        "metadata": _TEXT_MAP,
        "reported": {"type": "string", "enum": [str(each) for each in Status]},
        **{each.name: _between(0, each.most) for each in FIELDS if each.kind is Kind.SECONDS},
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
    _AT_REVISION, folders=_list(_ref("Folder")), keys=_list(_ref("Key")), next=_TEXT
)
KEY: Final = _one_of(
    _with(_VALUE, revision=_NUMBER),
    _with(_AT_REVISION, versions=_list(_ref("KeyAndValue")), next=_NUMBER),
)
WRITTEN: Final = _AT_REVISION
DELETED: Final = _with(_AT_REVISION, deleted=_NUMBER)

CALLS: Final = _with(_AT_REVISION, calls=_list(_ANYTHING))
POLICIES: Final = _with(_AT_REVISION, policies=_list(_ANYTHING))
PROXIES: Final = _with(_AT_REVISION, proxies=_list(_ANYTHING), silent_members=_TEXTS)
CLIENTS: Final = _object(keys=_list(_ANYTHING))
PLANS: Final = _object(plans=_list(_ANYTHING))
USAGE: Final = _object(usage=_list(_ANYTHING), more=_FLAG)
CLUSTER: Final = {
    **_with(
        _STANDING,
        revision=_NUMBER,
        alarms=_list(_ref("Alarm")),
        members=_list(_ref("MemberFigures")),
    ),
}

LOGIN: Final = _object(user={"type": "string", "minLength": 1}, password=_TEXT)
LOGGED_IN: Final = _object(user=_TEXT, token=_TEXT)
EMPTY: Final = _object()
