"""Audit events, and the rules by which an API describes its requests.

The core and the extensions report events to an `AuditSink`, if the member has one. For the details
of HTTP requests, see `audit_notes`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Protocol

from kvstore import errors
from kvstore.errors import Code, EtcdError

CHANGE: Final = "change"
LOGIN: Final = "login"
READ: Final = "read"
"""A read of a secret or of a whole snapshot. Other reads are recorded only if denied."""
DENIED: Final = "denied"
"""Both a kind of event and a result."""
OK: Final = "ok"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"
ITEMS_MAX: Final = 256
"""The items of a list that are recorded. The others are only counted."""

Actor = tuple[str, str, str, str]
"""The API, the client's address in gRPC's format, the user, and the authentication method."""
Fields = dict[str, Any]
"""What an event concerns: names and numbers, never stored values or credentials."""

_DENIAL_CODES: Final = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
_DENIAL_MESSAGES: Final = (
    errors.AUTH_FAILED.message,
    errors.AUTH_OLD_REVISION.message,
    errors.INVALID_AUTH_TOKEN.message,
    errors.PERMISSION_DENIED.message,
    errors.USER_EMPTY.message,
)
"""Some APIs report these with another status code, or with a prefix."""
_FIXED_MESSAGES: Final = frozenset(
    each.message for each in vars(errors).values() if isinstance(each, EtcdError)
)


class AuditSink(Protocol):
    """Receives a member's audit events, on the event loop."""

    def record(self, kind: str, actor: Actor, operation: str, result: str, fields: Fields) -> None:
        """Records an event, unless a filter omits it. Never blocks."""

    def close(self) -> None:
        """Writes the remaining events. Blocks for a limited time."""


def is_denial(error: EtcdError) -> bool:
    """Returns whether an error reports missing or insufficient credentials."""
    return error.code in _DENIAL_CODES or error.message.endswith(_DENIAL_MESSAGES)


def result_of(error: EtcdError) -> str:
    """Returns the result of a request that ended with `error`."""
    if is_denial(error):
        return DENIED
    # A stopping member also aborts requests that it has already proposed.
    interrupted = error.code in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) or error == errors.STOPPED
    return UNKNOWN if interrupted or not error.outcome_known else FAILED


def error_text(error: EtcdError) -> str:
    """Returns the message if it is a constant, or else the code: messages can quote requests."""
    return error.message if error.message in _FIXED_MESSAGES else error.code.name


# ---- rules --------------------------------------------------------------------------------------
# Only the fields that a rule lists reach the log. Free text, tags, metadata values and the targets
# of health checks are never listed, because they can contain secrets.


Describe = Callable[[Any, Any], Fields]


class AuditRule(NamedTuple):
    """How to record one RPC."""

    kind: str | None
    """None for reads and heartbeats, which are recorded only if they are denied."""
    describe: Describe
    """Takes the request, and the response or None."""
    applies: Callable[[Any], bool] | None = None
    """For an RPC that can also be a read: returns whether a request is of this kind."""
    api: str = "grpc"


class AuditRules(NamedTuple):
    """What to record about the requests of one extension."""

    rpcs: Mapping[str, AuditRule] = MappingProxyType({})
    """By path. An RPC that is not listed counts as a change."""
    routes: Mapping[str, str] = MappingProxyType({})
    """The fields of HTTP requests, by a pattern for "METHOD PATH". A field is `name=SOURCE,...` for
    the first value, or `name[]=SOURCE,...` for all. A source is a path in the body, `?parameter`,
    or `?` for the names of the parameters."""


INSTANCE_FIELDS: Final = "address=address ports[]=ports.* weight=weight reported=reported ttl=ttl_s"
"""The fields of a route whose body is a service instance."""


def names_of(messages: Any) -> list[str]:
    return [each.name for each in messages]


def set_fields(message: Any, omit: str = "") -> Fields:
    """Copies the fields that are set. Only for messages that hold nothing but names and numbers."""

    def convert(field: Any, value: Any) -> Any:
        if field.enum_type is not None:
            return getattr(field.enum_type.values_by_number.get(value), "name", value)
        return value if field.message_type is None else set_fields(value)

    fields: Fields = {}
    for field, value in message.ListFields():
        if field.name in omit.split():
            continue
        if field.is_repeated:
            fields[field.name] = [convert(field, each) for each in islice(value, ITEMS_MAX)]
            fields[field.name] += [{}] * (len(value) - ITEMS_MAX)  # only counted
        else:
            fields[field.name] = convert(field, value)
    return fields


def listed(request: str = "", response: str = "", /, **formats: Callable[[Any], Any]) -> Describe:
    """Returns a function that copies the non-empty listed fields, each `name` or `name=path`.

    `formats` converts the values of some, by name.
    """
    getters = [
        (side, name, attrgetter(path or name), formats.get(name))
        for side, items in enumerate((request, response))
        for name, _, path in (item.partition("=") for item in items.split())
    ]

    def describe(*messages: Any) -> Fields:
        fields: Fields = {}
        for side, name, get, convert in getters:
            if messages[side] is not None and (value := get(messages[side])):
                fields[name] = value if convert is None else convert(value)
        return fields

    return describe


def change(request: str = "", response: str = "", /, **formats: Callable[[Any], Any]) -> AuditRule:
    """Returns the rule of an RPC that changes something. The arguments are those of `listed`."""
    return AuditRule(CHANGE, listed(request, response, **formats))


def read(request: str = "", /, **formats: Callable[[Any], Any]) -> AuditRule:
    """Returns the rule of an RPC that is recorded only if it is denied."""
    return AuditRule(None, listed(request, **formats))


def is_real_run(request: Any) -> bool:
    return not request.dry_run


def service_rules(name: str, reads: str = "", **rules: AuditRule) -> dict[str, AuditRule]:
    """`reads` lists the methods that change nothing and have no fields to record."""
    rules |= dict.fromkeys(reads.split(), read())
    return {f"/{name}/{method}": rule for method, rule in rules.items()}
