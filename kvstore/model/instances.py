"""The service instance type: its fields, statuses, validation and JSON encoding.

An instance is stored as compact JSON with sorted keys, so equal instances have equal bytes. Unknown
fields are preserved. `kvstore/model/fields.py` lists the known ones.

The instance sets `reported`, an operator may set `override`, and the cluster sets `silent` when
heartbeats stop. The effective `status` is the override if there is one, DOWN if heartbeats are
missing, and otherwise the reported status. It is also stored, for the benefit of readers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from string import ascii_letters, digits, punctuation
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvstore.base.parsing import fast_json
from kvstore.base.parsing.go_values import as_object
from kvstore.base.timestamps import rfc3339
from kvstore.model import fields, limits
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.checks.addresses import is_host
from kvstore.model.checks.spec import BadCheckError, Check, check_from_json, distinct, validate
from kvstore.model.checks.spec import to_json as check_to_json
from kvstore.model.checks.stored import (
    CHECK_TIMEOUTS,
    EXTENDED_CHECKS,
    TLS_CHECKS,
    stored_fields,
    with_timeouts,
)
from kvstore.model.fields import ROUTABLE, Status
from kvstore.model.limits import CHECKS_MAX
from kvstore.model.names import (
    InstanceName,
    TooLargeError,
    ValidationError,
    check_label,
    new_instance_name,
)
from kvstore.model.times import milliseconds

__all__ = (
    "EDS_HEALTH",
    "FIELDS",
    "ISSUERS",
    "MIRRORED",
    "REGISTERED",
    "ROUTABLE",
    "TLS_CHECKS",
    "CheckResult",
    "Instance",
    "ValidationError",
    "Reason",
    "Status",
    "check",
    "decode",
    "encode",
    "encode_stored",
    "is_routable",
    "ports_in_order",
    "replaced",
    "results_of",
    "to_json",
)


EDS_HEALTH: Final[Mapping[Status, int]] = {
    Status.STARTING: 2,
    Status.UP: 1,
    Status.DEGRADED: 5,
    Status.DRAINING: 3,
    Status.OUT_OF_SERVICE: 3,
    Status.DOWN: 2,
    Status.UNKNOWN: 0,
}
"""`envoy.config.core.v3.HealthStatus`: UNHEALTHY 2, HEALTHY 1, DEGRADED 5, DRAINING 3."""

_new_tuple: Final[Any] = tuple.__new__
"""Creates a named tuple from all its fields. Its constructor would run in the interpreter."""


def is_routable(status: Status, *, unknown: bool = False) -> bool:
    """Returns whether an instance with this status may receive new requests."""
    return status in ROUTABLE or (unknown and status is Status.UNKNOWN)


class Reason(NamedTuple):
    """The reason for an instance's latest change: a machine-readable code and a human-readable
    message."""

    code: str
    text: str = ""

    @property
    def line(self) -> str:
        """The code and the message on one line, as stored in the journal."""
        return f"{self.code}: {self.text}" if self.text else self.code

    @classmethod
    def of_line(cls, line: str) -> Reason:
        """Parses the output of `line`."""
        code, _, text = line.partition(": ")
        reason: Reason = _new_tuple(cls, (code, text))
        return reason


REGISTERED: Final = Reason("registered")
_OUTPUT_OMITTED: Final = "check output omitted: instance is too large"
"""The reason's message if `Instance.changed` omitted the output; see also `encode`."""


_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})


class Instance(NamedTuple):
    """An immutable service instance. Its mappings must not be modified either.

    It is a tuple because each registration creates several, and a dataclass is slower to construct.
    """

    namespace: str
    service: str
    id: str
    address: str
    ports: Mapping[str, int]
    """Ports by name. The first is the main port."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = _NOTHING
    reported: Status = Status.UP
    override: Status | None = None
    silent: bool = False
    """Whether the instance has missed its heartbeats."""
    stale: bool = False
    """Whether self-preservation is holding the instance's status although heartbeats are
    missing."""
    ttl_s: int = 0
    """Maximum time between heartbeats; 0 if the instance sends none."""
    grace_s: int = 0
    """Time after the TTL expires before the instance is removed."""
    drain_s: int | None = None
    lease: int = 0
    """The lease granted by the registry. With 0, the instance is subject to neither heartbeat
    tracking nor self-preservation."""
    registered_ms: int = 0
    changed_ms: int = 0
    reason: Reason = REGISTERED
    check: Mapping[str, Any] | None = None
    """The latest health check results."""
    checks: tuple[Check, ...] = ()
    """Checks that the cluster runs. If there are any, the cluster also sends the heartbeats."""
    extra: Mapping[str, Any] = _NOTHING
    """Unknown fields, which are preserved."""

    @property
    def name(self) -> InstanceName:
        """The fully qualified name."""
        return new_instance_name(self.namespace, self.service, self.id)

    @property
    def status(self) -> Status:
        """The effective status."""
        if self.override is not None:
            return self.override
        return Status.DOWN if self.silent else self.reported

    @property
    def port(self) -> int:
        """The main port, or 0 if the instance has only an address."""
        return next(iter(self.ports.values()))

    @property
    def routable(self) -> bool:
        """Whether its status allows new requests; `kvstore.model.routability` has the rest."""
        return self.status in ROUTABLE

    @property
    def registered_at(self) -> str:
        """The registration time in RFC 3339 format."""
        return rfc3339(self.registered_ms)

    @property
    def changed_at(self) -> str:
        """The time of the last change in RFC 3339 format."""
        return rfc3339(self.changed_ms)

    @property
    def results(self) -> Mapping[str, Any]:
        """The stored check results by name, which need not be valid."""
        return {} if self.check is None else as_object(self.check.get("results"))

    def extra_object(self, name: str) -> Mapping[str, Any]:
        """Returns an object in `extra`, or an empty one if it is missing or has another type."""
        return as_object(self.extra.get(name))

    def changed(self, reason: Reason, now_ms: int, **fields: Any) -> Instance:
        """Returns a copy with the given fields, reason and change time.

        A new status matters more than its explanation, so a copy that would be too large to store
        lacks the checks' output. A change of the output alone keeps it, and `encode` rejects that
        copy: a client that compares the output would otherwise write it again and again.
        """
        after = replaced(self, reason=reason, changed_ms=now_ms, **fields)
        if (
            after.check is None
            or _statuses(after) == _statuses(self)
            or len(_serialize(after, "replace")) <= limits.VALUE_BYTES_MAX
        ):
            return after
        results = {
            name: each if name == ISSUERS else {**as_object(each), "output": ""}
            for name, each in after.results.items()
        }
        return after._replace(
            reason=Reason(reason.code, _OUTPUT_OMITTED), check={"results": results}
        )


_POSITIONS: Final = {name: position for position, name in enumerate(Instance._fields)}


def replaced(instance: Instance, **changes: Any) -> Instance:
    """Like `instance._replace`, for the path of a registration. It visits only the given fields."""
    values: list[Any] = list(instance)
    for name, value in changes.items():
        values[_POSITIONS[name]] = value
    copy: Instance = _new_tuple(Instance, values)
    return copy


def _statuses(instance: Instance) -> tuple[object, ...]:
    return (
        instance.reported,
        instance.override,
        {(each.name, each.status) for each in results_of(instance.check)},
    )


def to_json(instance: Instance) -> dict[str, Any]:
    """Returns the object that `-w json` prints. The stored form differs only in `checks`."""
    check = None if instance.check is None else dict(instance.check)
    data = fields.to_json(instance, check, [check_to_json(each) for each in instance.checks])
    # Known fields take precedence over extra fields with the same name.
    return {**instance.extra, **data} if instance.extra else data


FIELDS: Final = frozenset(
    (*(each.name for each in fields.FIELDS), TLS_CHECKS, EXTENDED_CHECKS, CHECK_TIMEOUTS)
)
"""The names of all known fields. Any others go into `extra`."""


ISSUERS: Final = "keys of issuers"
"""Name of the pseudo check result in which an agent reports the token issuers that the instance can
verify. Only its output matters; its status is always UP."""


MIRRORED: Final = "mirrored"
"""Key in `extra` that marks a copy that `make-mirror` renews and updates. It is removed when the
instance registers or sends a heartbeat in this cluster."""


class CheckResult(NamedTuple):
    """The latest result of a health check."""

    name: str
    status: Status | None
    """None if this version does not know the status."""
    output: str
    checked_at: str


def results_of(check: Mapping[str, Any] | None) -> list[CheckResult]:
    """Returns the results in an instance's `check` field, skipping any parts that are invalid."""
    if check is None:
        return []
    results = check.get("results")
    return [
        CheckResult(
            str(each.get("name", "")),
            _STATUSES.get(str(each.get("status"))),
            str(each.get("output", each.get("summary", ""))),
            str(each.get("checked_at", "")),
        )
        for each in (results.values() if isinstance(results, Mapping) else (check,))
        if isinstance(each, Mapping)
    ]


def ports_in_order(ports: Mapping[str, int]) -> dict[str, int]:
    """Returns ports in the order that `decode` produces: the main port first, the rest sorted by
    name."""
    if len(ports) < 2:
        return dict(ports)
    main = next(iter(ports.values()))
    by_name = dict(sorted(ports.items()))
    first = next(name for name, number in by_name.items() if number == main)
    return {first: main, **by_name}


def encode(instance: Instance, limit: int = limits.VALUE_BYTES_MAX) -> bytes:
    """Serializes an instance for storage. Raises `ValidationError` if it exceeds `limit` bytes or
    the nesting limit. A status change without output may use half of `HEARTBEAT_STATE_BYTES`."""
    try:
        value = _serialize(instance)
    except UnicodeEncodeError as error:
        raise ValidationError("instance contains invalid Unicode") from error
    except RecursionError:
        raise ValidationError(_TOO_DEEP) from None
    if len(value) > limit and not (
        instance.reason.text == _OUTPUT_OMITTED
        and len(value) <= limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES // 2
    ):
        raise TooLargeError(f"instance is too large: {len(value)} bytes (limit {limit})")
    _check_nesting(value, instance.extra)
    return value


_TOO_DEEP: Final = f"instance is nested too deeply (limit {limits.NESTING_LEVELS_MAX} levels)"


def _check_nesting(value: bytes, data: Mapping[str, Any]) -> None:
    """Checks the depth of `data`, which has fields of the JSON object `value`."""
    levels_max = limits.NESTING_LEVELS_MAX
    if len(value) > levels_max and value.count(b"[") + value.count(b"{") > levels_max:
        items: Iterable[Any] = data.values()
        for _ in range(levels_max):
            nested = [each for each in items if type(each) in (dict, list)]
            items = [each for it in nested for each in (it.values() if type(it) is dict else it)]
        if nested:
            raise ValidationError(_TOO_DEEP)


def encode_stored(instance: Instance) -> bytes:
    """Like `encode` for an instance that has been stored, and may have missed a heartbeat since."""
    return encode(instance, limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES)


def _serialize(instance: Instance, errors: str = "strict") -> bytes:
    data = _stored_json(instance)
    untyped = [data.get("check")]
    if instance.extra:
        untyped += [data.get(name) for name in instance.extra]
    return fast_json.dumps(data, untyped, errors)


def _stored_json(instance: Instance) -> dict[str, Any]:
    """Returns the object that is stored. Apart from `checks`, it equals that of `to_json`."""
    changed_at = registered_at = rfc3339(instance.changed_ms)
    if instance.registered_ms != instance.changed_ms:
        registered_at = rfc3339(instance.registered_ms)
    data: dict[str, Any] = {
        "address": instance.address,
        "changed_at": changed_at,
        "grace_s": instance.grace_s,
        "id": instance.id,
        "metadata": dict(instance.metadata) if instance.metadata else {},
        "namespace": instance.namespace,
        "override": instance.override,
        "port": instance.port,
        "ports": dict(instance.ports),
        "reason": {"code": instance.reason.code, "text": instance.reason.text},
        "region": instance.region,
        "registered_at": registered_at,
        "reported": instance.reported,
        "service": instance.service,
        "silent": instance.silent,
        "stale": instance.stale,
        "status": instance.status,
        "tags": instance.tags,
        "ttl_s": instance.ttl_s,
        "version": instance.version,
        "weight": instance.weight,
        "zone": instance.zone,
    }
    if instance.drain_s is not None:
        data["drain_s"] = instance.drain_s
    if instance.lease:
        data["lease"] = format(instance.lease, "x")
    if instance.check is not None:
        data["check"] = dict(instance.check)
    if instance.extra:
        for name, value in instance.extra.items():
            data.setdefault(name, value)
    if instance.checks:
        data.pop("checks", None)
        data.update(stored_fields(instance.checks))
    return data


def decode(value: bytes, name: InstanceName) -> Instance:
    """Parses the value stored under the key of `name`. Raises `ValidationError`."""
    if len(value) > limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES:
        raise ValidationError(
            f"value is too large: {len(value)} bytes (limit {limits.VALUE_BYTES_MAX})"
        )
    try:
        raw = fast_json.loads(value, strict_unicode=True)  # protobuf rejects surrogates
    except UnicodeEncodeError as error:
        raise ValidationError("value contains invalid Unicode: an unpaired surrogate") from error
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"value is not JSON: {error}") from error
    if not isinstance(raw, dict):
        raise ValidationError("value is not a JSON object")
    _check_nesting(value, raw)
    _check_name_part(raw, "namespace", name.namespace)
    _check_name_part(raw, "service", name.service)
    _check_name_part(raw, "id", name.id)
    instance = _instance(raw, name)
    _check_stored(instance)
    # The leader must be able to record a missed heartbeat, whose reason takes under half of the
    # reserve. Encoding adds defaults to a handwritten value, and up to quadruples numbers (1e15).
    if instance.lease and len(value) > limits.VALUE_BYTES_MAX // 5:
        encode(
            instance._replace(reason=REGISTERED, silent=False, stale=False),
            limit=limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES // 2,
        )
    return instance


def _check_name_part(raw: dict[str, Any], part: str, of_key: str) -> None:
    if raw.get(part, of_key) != of_key:
        raise ValidationError(f"{part} in the value does not match the key")


def _instance(raw: dict[str, Any], name: InstanceName) -> Instance:
    """Builds an instance from a JSON object. The unknown fields become `extra`."""
    status = _status(raw, "status")
    reported = _status(raw, "reported")
    registered_ms = changed_ms = _time(raw, "registered_at")
    if not registered_ms or raw.get("changed_at") != raw["registered_at"]:
        changed_ms = _time(raw, "changed_at")
    extra = {field: value for field, value in raw.items() if field not in FIELDS}
    values: tuple[object, ...] = (
        name.namespace,
        name.service,
        name.id,
        _text(raw.get("address", ""), "address"),
        _ports(raw),
        _text(raw.get("zone", ""), "zone"),
        _text(raw.get("region", ""), "region"),
        _text(raw.get("version", ""), "version"),
        _number(raw.get("weight", 1), "weight"),
        _tags(raw),
        _metadata(raw),
        reported or status or Status.UP,  # Handwritten values use `status` instead of `reported`.
        _status(raw, "override"),
        _boolean(raw.get("silent", False), "silent"),
        _boolean(raw.get("stale", False), "stale"),
        _number(raw.get("ttl_s", 0), "ttl_s"),
        _number(raw.get("grace_s", 0), "grace_s"),
        None if raw.get("drain_s") is None else _number(raw["drain_s"], "drain_s"),
        _lease(raw),
        registered_ms,
        changed_ms,
        _reason(raw),
        None if raw.get("check") is None else _object(raw["check"], "check"),
        _all_checks(raw),
        extra or _NOTHING,
    )
    instance: Instance = _new_tuple(Instance, values)
    return instance


_STATUSES: Final = {str(status): status for status in Status}


def _status(raw: dict[str, Any], field: str) -> Status | None:
    value = raw.get(field)
    if value is None:
        return None
    status = _STATUSES.get(_text(value, field))
    if status is None:
        raise ValidationError(f"{field}: {value[:40]!r} is not one of {', '.join(Status)}")
    return status


def _time(raw: dict[str, Any], field: str) -> int:
    if field not in raw:
        return 0
    text = _text(raw[field], field)
    try:
        return milliseconds(text)
    except ValueError as error:
        raise ValidationError(f"{field}: {error}") from error


def _ports(raw: dict[str, Any]) -> dict[str, int]:
    main = None if raw.get("port") is None else _number(raw["port"], "port")
    ports = _number_map(raw.get("ports", {}), "ports")
    if not ports:
        return {} if main is None else {"main": main}
    if main is None:
        return ports
    for name, number in ports.items():
        if number == main:
            return ports if len(ports) == 1 else {name: main, **ports}
    raise ValidationError(f"port {main} is not listed in ports")


def _tags(raw: dict[str, Any]) -> tuple[str, ...]:
    tags = _list(raw.get("tags", []), "tags")
    for tag in tags:
        _text(tag, "tags")
    return tuple(tags)


def _metadata(raw: dict[str, Any]) -> Mapping[str, str]:
    metadata = _object(raw.get("metadata", {}), "metadata")
    for value in metadata.values():
        _text(value, "metadata")
    return metadata or _NOTHING


def _lease(raw: dict[str, Any]) -> int:
    if "lease" not in raw:
        return 0
    text = _text(raw["lease"], "lease")
    try:
        return int(text, 16)
    except ValueError as error:
        raise ValidationError(f"lease: {error}") from error


def _reason(raw: dict[str, Any]) -> Reason:
    if "reason" not in raw:
        return REGISTERED
    found = _object(raw["reason"], "reason")
    code, text = _text(found.get("code", ""), "reason"), _text(found.get("text", ""), "reason")
    return REGISTERED if code == REGISTERED.code and not text else Reason(code, text)


def _all_checks(raw: dict[str, Any]) -> tuple[Check, ...]:
    checks = _checks(raw, "checks")
    # Several fields exist only if an older version added checks without seeing the others.
    for field in (TLS_CHECKS, EXTENDED_CHECKS):
        if newer := _checks(raw, field):
            titles = {each.title for each in newer}
            checks = (*newer, *[each for each in checks if each.title not in titles])
    if CHECK_TIMEOUTS not in raw:
        return checks
    timeouts_ms = _number_map(raw[CHECK_TIMEOUTS], CHECK_TIMEOUTS)
    try:
        return with_timeouts(checks, timeouts_ms)
    except (TypeError, ValueError, OverflowError) as error:
        raise ValidationError(f"{CHECK_TIMEOUTS}: {error}") from error


def _checks(raw: dict[str, Any], field: str) -> tuple[Check, ...]:
    if field not in raw:
        return ()
    stored = _list(raw[field], field)
    try:
        return tuple([check_from_json(each) for each in stored])
    except (TypeError, ValueError, OverflowError) as error:
        raise ValidationError(f"{field}: {error}") from error


# Each of these returns a JSON value that is part of `field`, or raises if it has another type.


def _text(value: object, field: str) -> str:
    if not isinstance(value, str):
        raise _wrong_type(value, field, "a string")
    return value


def _number(value: object, field: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise _wrong_type(value, field, "an integer")
    return value


def _boolean(value: object, field: str) -> bool:
    if not isinstance(value, bool):
        raise _wrong_type(value, field, "true or false")
    return value


def _list(value: object, field: str) -> list[Any]:
    if not isinstance(value, list):
        raise _wrong_type(value, field, "a list")
    return value


def _object(value: object, field: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise _wrong_type(value, field, "an object")
    return value


def _number_map(value: object, field: str) -> dict[str, int]:
    numbers = _object(value, field)
    for number in numbers.values():
        _number(number, field)
    return numbers


def _wrong_type(value: object, field: str, expected: str) -> ValidationError:
    return ValidationError(f"{field}: expected {expected}, got {json.dumps(value)[:40]}")


def check(instance: Instance, before: Instance | None = None) -> None:
    """Raises `ValidationError` if the instance cannot be registered.

    An update of the stored instance `before` may keep its wildcard address.
    """
    _check_stored(instance)
    if not is_host(instance.address):
        raise _no_host(instance.address)
    if is_wildcard(instance.address) and (before is None or before.address != instance.address):
        raise ValidationError(wildcard_message(instance.address))


def _check_stored(instance: Instance) -> None:
    """Validates a stored instance. Its address need not be a valid host name."""
    _check_address_and_ports(instance)
    check_length("zone", instance.zone, limits.TEXT_CHARS_MAX)
    check_length("region", instance.region, limits.TEXT_CHARS_MAX)
    check_length("version", instance.version, limits.TEXT_CHARS_MAX)
    check_length("reason", instance.reason.text, limits.REASON_CHARS_MAX)
    if not 0 <= instance.weight <= limits.WEIGHT_MAX:
        raise ValidationError(
            f"invalid weight {instance.weight}: must be between 0 and {limits.WEIGHT_MAX}"
        )
    if len(instance.tags) > limits.TAGS_MAX:
        raise ValidationError(f"too many tags: {len(instance.tags)} (limit {limits.TAGS_MAX})")
    for tag in instance.tags:
        check_length("tag", tag, limits.TAG_CHARS_MAX)
    if instance.metadata:
        _check_metadata(instance.metadata)
    if instance.checks:
        _check_checks(instance.checks)
    _check_duration("TTL", instance.ttl_s, 1 if instance.lease else 0)
    _check_duration("grace period", instance.grace_s, 0)
    _check_duration("drain time", instance.drain_s or 0, 0)


def _check_metadata(metadata: Mapping[str, str]) -> None:
    size = 0
    for name, value in metadata.items():
        size += len(f"{name}{value}".encode("utf-8", "replace"))
    if size > limits.METADATA_BYTES_MAX:
        raise ValidationError(
            f"metadata is too large: {size} bytes (limit {limits.METADATA_BYTES_MAX})"
        )


def _check_checks(checks: tuple[Check, ...]) -> None:
    if len(checks) > CHECKS_MAX:
        raise ValidationError(f"too many checks: {len(checks)} (limit {CHECKS_MAX})")
    try:
        for each in distinct(checks):
            validate(each)
    except BadCheckError as error:
        raise ValidationError(str(error)) from None


def _check_duration(what: str, seconds: int, least_s: int) -> None:
    if not least_s <= seconds <= limits.DURATION_MAX_S:
        raise ValidationError(
            f"invalid {what} {seconds} s: must be between {least_s} s and {limits.DURATION_MAX_S} s"
        )


_ADDRESS_CHARS: Final = "".join(
    [each for each in ascii_letters + digits + punctuation if each not in "/\"'\\"]
)


def _check_address_and_ports(instance: Instance) -> None:
    address = instance.address
    if not address:
        raise ValidationError("instance has no address")
    check_length("address", address, limits.ADDRESS_CHARS_MAX)
    if address.strip(_ADDRESS_CHARS):
        raise _no_host(address)
    if not instance.ports:
        raise ValidationError("instance has no port")
    if len(instance.ports) > limits.PORTS_MAX:
        raise ValidationError(f"too many ports: {len(instance.ports)} (limit {limits.PORTS_MAX})")
    for name, port in instance.ports.items():
        check_label(name, "port")
        if not 0 <= port <= 65_535:
            raise ValidationError(
                f"invalid port {name}={port}: must be between 1 and 65535, or 0 for none"
            )


def _no_host(address: str) -> ValidationError:
    return ValidationError(f"address {address!r} is neither an IP address nor a host name")


def check_length(what: str, text: str, limit: int) -> None:
    if len(text) > limit:
        raise ValidationError(f"{what} is too long: {len(text)} characters (limit {limit})")
