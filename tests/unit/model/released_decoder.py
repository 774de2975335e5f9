"""How release 1.1.0 reads the fields of a stored instance.

Members of both versions must agree on every stored value, so do not change this file.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from kvstore.model.checks.spec import Check, check_from_json
from kvstore.model.checks.stored import CHECK_TIMEOUTS, EXTENDED_CHECKS, TLS_CHECKS, with_timeouts
from kvstore.model.instances import REGISTERED, Instance, Reason, Status
from kvstore.model.names import InstanceName, ValidationError
from kvstore.model.times import milliseconds


def read_fields(raw: dict[str, Any], name: InstanceName) -> Instance:
    """Builds an instance by removing the known fields from a JSON object. The rest becomes
    `extra`."""
    status = _optional(raw, "status", _status)
    reported = _optional(raw, "reported", _status)
    registered_ms, changed_ms = _times(raw)
    return Instance(
        namespace=name.namespace,
        service=name.service,
        id=name.id,
        address=_take(raw, "address", _text, ""),
        ports=_ports(raw),
        zone=_take(raw, "zone", _text, ""),
        region=_take(raw, "region", _text, ""),
        version=_take(raw, "version", _text, ""),
        weight=_take(raw, "weight", _number, 1),
        tags=_take(raw, "tags", _strings, ()),
        metadata=_take(raw, "metadata", _text_map, {}),
        # Handwritten values use `status` instead of `reported`.
        reported=reported or status or Status.UP,
        override=_optional(raw, "override", _status),
        silent=_take(raw, "silent", _boolean, False),
        stale=_take(raw, "stale", _boolean, False),
        ttl_s=_take(raw, "ttl_s", _number, 0),
        grace_s=_take(raw, "grace_s", _number, 0),
        drain_s=_optional(raw, "drain_s", _number),
        lease=_take(raw, "lease", _hexadecimal, 0),
        registered_ms=registered_ms,
        changed_ms=changed_ms,
        reason=_take(raw, "reason", _reason, REGISTERED),
        check=_optional(raw, "check", _object),
        checks=_all_checks(raw),
        extra=raw,
    )


def _times(raw: dict[str, Any]) -> tuple[int, int]:
    """Returns the registration and change times. They are typically equal and then parsed only
    once."""
    registered_at = raw.get("registered_at")
    registered_ms = _take(raw, "registered_at", _time, 0)
    if registered_at is not None and raw.get("changed_at") == registered_at:
        del raw["changed_at"]
        return registered_ms, registered_ms
    return registered_ms, _take(raw, "changed_at", _time, 0)


def _ports(raw: dict[str, Any]) -> Mapping[str, int]:
    main = _optional(raw, "port", _number)
    ports: dict[str, int] = _take(raw, "ports", _number_map, {})
    if not ports:
        return {} if main is None else {"main": main}
    if main is None:
        return ports
    for name, number in ports.items():
        if number == main:
            return {name: main, **ports}
    raise ValidationError(f"port {main} is not listed in ports")


def _take(raw: dict[str, Any], name: str, read: Callable[[Any], Any], default: Any) -> Any:
    if name not in raw:
        return default
    try:
        return read(raw.pop(name))
    except (TypeError, ValueError, OverflowError) as error:
        raise ValidationError(f"{name}: {error}") from error


def _optional(raw: dict[str, Any], name: str, read: Callable[[Any], Any]) -> Any:
    if raw.get(name) is None:
        return raw.pop(name, None)
    return _take(raw, name, read, None)


_TYPE_NAMES: Final[Mapping[type, str]] = {
    str: "a string",
    int: "an integer",
    bool: "true or false",
    list: "a list",
    dict: "an object",
}
"""Names of JSON types for error messages."""


def _preview(raw: Any) -> str:
    return json.dumps(raw)[:40]


def _of[T](kind: type[T], raw: Any) -> T:
    if type(raw) is not kind:
        raise TypeError(f"expected {_TYPE_NAMES[kind]}, got {_preview(raw)}")
    return raw


def _text(raw: Any) -> str:
    return _of(str, raw)


def _number(raw: Any) -> int:
    return _of(int, raw)


def _boolean(raw: Any) -> bool:
    return _of(bool, raw)


def _object(raw: Any) -> dict[str, Any]:
    return _of(dict, raw)


def _strings(raw: Any) -> tuple[str, ...]:
    return tuple(map(_text, _of(list, raw)))


def _text_map(raw: Any) -> Mapping[str, str]:
    return {name: _text(value) for name, value in _object(raw).items()}


def _number_map(raw: Any) -> dict[str, int]:
    return {name: _number(value) for name, value in _object(raw).items()}


def _all_checks(raw: dict[str, Any]) -> tuple[Check, ...]:
    checks: tuple[Check, ...] = _take(raw, "checks", _checks, ())
    # Several fields exist only if an older version added checks without seeing the others.
    for name in (TLS_CHECKS, EXTENDED_CHECKS):
        if name in raw:
            newer = _take(raw, name, _checks, ())
            titles = {each.title for each in newer}
            checks = (*newer, *(each for each in checks if each.title not in titles))
    if CHECK_TIMEOUTS in raw:
        found = checks
        checks = _take(raw, CHECK_TIMEOUTS, lambda x: with_timeouts(found, _number_map(x)), ())
    return checks


def _checks(raw: Any) -> tuple[Check, ...]:
    return tuple(map(check_from_json, _of(list, raw)))


_STATUSES: Final = {str(status): status for status in Status}


def _status(raw: Any) -> Status:
    status = _STATUSES.get(_text(raw))
    if status is None:
        raise ValidationError(f"{raw[:40]!r} is not one of {', '.join(Status)}")
    return status


def _hexadecimal(raw: Any) -> int:
    return int(_text(raw), 16)


def _time(raw: Any) -> int:
    return milliseconds(_text(raw))


def _reason(raw: Any) -> Reason:
    found = _object(raw)
    return Reason(_text(found.get("code", "")), _text(found.get("text", "")))
