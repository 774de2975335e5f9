"""The service instance type: its fields, statuses, validation and JSON encoding.

An instance is stored as compact JSON with sorted keys, so equal instances have equal bytes. Unknown
fields are preserved. `kvstore/model/fields.py` lists the known ones.

The instance sets `reported`, an operator may set `override`, and the cluster sets `silent` when
heartbeats stop. The effective `status` is the override if there is one, DOWN if heartbeats are
missing, and otherwise the reported status. It is also stored, for the benefit of readers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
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
from kvstore.model.names import InstanceName, TooLargeError, ValidationError, check_label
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
        return cls(code, text)


REGISTERED: Final = Reason("registered")
_OUTPUT_OMITTED: Final = "check output omitted: instance is too large"
"""The reason's message if `Instance.changed` omitted the output; see also `encode`."""


_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})


class Instance(NamedTuple):
    """An immutable service instance. Its mappings must not be modified either.

    It is a tuple because each registration creates several, and a dataclass takes 8 µs to
    construct.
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
        return InstanceName(self.namespace, self.service, self.id)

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
        return as_object((self.check or {}).get("results"))

    def extra_object(self, name: str) -> Mapping[str, Any]:
        """Returns an object in `extra`, or an empty one if it is missing or has another type."""
        return as_object(self.extra.get(name))

    def changed(self, reason: Reason, now_ms: int, **fields: Any) -> Instance:
        """Returns a copy with the given fields, reason and change time.

        A new status matters more than its explanation, so a copy that would be too large to store
        lacks the checks' output. A change of the output alone keeps it, and `encode` rejects that
        copy: a client that compares the output would otherwise write it again and again.
        """
        after = self._replace(reason=reason, changed_ms=now_ms, **fields)
        if (
            after.check is None
            or _statuses(after) == _statuses(self)
            or len(_json(after).encode(errors="replace")) <= limits.VALUE_BYTES_MAX
        ):
            return after
        results = {
            name: each if name == ISSUERS else {**as_object(each), "output": ""}
            for name, each in after.results.items()
        }
        return after._replace(
            reason=Reason(reason.code, _OUTPUT_OMITTED), check={"results": results}
        )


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
        value = _json(instance).encode()
    except UnicodeEncodeError as error:
        raise ValidationError("instance contains invalid Unicode") from error
    except RecursionError:
        raise ValidationError(_TOO_DEEP) from None
    if len(value) > limit and not (
        instance.reason.text == _OUTPUT_OMITTED
        and len(value) <= limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES // 2
    ):
        raise TooLargeError(f"instance is too large: {len(value)} bytes (limit {limit})")
    _check_nesting(value, instance.extra.values())
    return value


_TOO_DEEP: Final = f"instance is nested too deeply (limit {limits.NESTING_LEVELS_MAX} levels)"


def _check_nesting(value: bytes, items: Iterable[Any]) -> None:
    """Checks the depth of `items`, which are fields of the JSON object `value`."""
    if value.count(b"[") + value.count(b"{") > limits.NESTING_LEVELS_MAX:
        for _ in range(limits.NESTING_LEVELS_MAX):
            nested = [each for each in items if type(each) in (dict, list)]
            items = [each for it in nested for each in (it.values() if type(it) is dict else it)]
        if nested:
            raise ValidationError(_TOO_DEEP)


def encode_stored(instance: Instance) -> bytes:
    """Like `encode` for an instance that has been stored, and may have missed a heartbeat since."""
    return encode(instance, limits.VALUE_BYTES_MAX + limits.HEARTBEAT_STATE_BYTES)


_quoted: Final = json.encoder.encode_basestring
_COMPACT: Final = json.JSONEncoder(
    # An instance cannot contain itself, and checking for cycles costs 10% of the time.
    check_circular=False,
    ensure_ascii=False,
    sort_keys=True,
    separators=(",", ":"),
)


def _json(instance: Instance) -> str:
    """Serializes `to_json`, with a faster path for instances that have only known fields and
    Consul's."""
    extra = instance.extra
    if instance.checks or (extra and (len(extra) > 1 or "consul" not in extra)):
        data = to_json(instance)
        if instance.checks:
            del data["checks"]
            data.update(stored_fields(instance.checks))
        return _COMPACT.encode(data)
    quoted = _quoted
    code, text = instance.reason
    changed_at = registered_at = rfc3339(instance.changed_ms)
    if instance.registered_ms != instance.changed_ms:
        registered_at = rfc3339(instance.registered_ms)
    check = "" if instance.check is None else f'"check":{_COMPACT.encode(dict(instance.check))},'
    consul = f'"consul":{_COMPACT.encode(extra["consul"])},' if extra else ""
    drain = "" if instance.drain_s is None else f'"drain_s":{instance.drain_s},'
    lease = f'"lease":"{instance.lease:x}",' if instance.lease else ""
    metadata = ",".join([f"{quoted(k)}:{quoted(v)}" for k, v in sorted(instance.metadata.items())])
    override = "null" if instance.override is None else f'"{instance.override}"'
    ports = ",".join([f"{quoted(name)}:{port}" for name, port in sorted(instance.ports.items())])
    tags = ",".join([quoted(tag) for tag in instance.tags])
    return (
        f'{{"address":{quoted(instance.address)},"changed_at":"{changed_at}",{check}{consul}'
        f'{drain}"grace_s":{instance.grace_s},"id":{quoted(instance.id)},{lease}'
        f'"metadata":{{{metadata}}},'
        f'"namespace":{quoted(instance.namespace)},"override":{override},"port":{instance.port},'
        f'"ports":{{{ports}}},"reason":{{"code":{quoted(code)},"text":{quoted(text)}}},'
        f'"region":{quoted(instance.region)},"registered_at":"{registered_at}",'
        f'"reported":"{instance.reported}","service":{quoted(instance.service)},'
        f'"silent":{_JSON_BOOLEANS[instance.silent]},"stale":{_JSON_BOOLEANS[instance.stale]},'
        f'"status":"{instance.status}","tags":[{tags}],"ttl_s":{instance.ttl_s},'
        f'"version":{quoted(instance.version)},"weight":{instance.weight},'
        f'"zone":{quoted(instance.zone)}}}'
    )


_JSON_BOOLEANS: Final = ("false", "true")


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
    _check_nesting(value, raw.values())
    for part in ("namespace", "service", "id"):
        if raw.pop(part, getattr(name, part)) != getattr(name, part):
            raise ValidationError(f"{part} in the value does not match the key")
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


def _instance(raw: dict[str, Any], name: InstanceName) -> Instance:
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
        metadata=_take(raw, "metadata", _text_map, _NOTHING),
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
        extra=raw or _NOTHING,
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
    return {name: _text(value) for name, value in _object(raw).items()} or _NOTHING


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
    size = 0
    for name, value in instance.metadata.items():
        size += len(f"{name}{value}".encode("utf-8", "replace"))
    if size > limits.METADATA_BYTES_MAX:
        raise ValidationError(
            f"metadata is too large: {size} bytes (limit {limits.METADATA_BYTES_MAX})"
        )
    if len(instance.checks) > CHECKS_MAX:
        raise ValidationError(f"too many checks: {len(instance.checks)} (limit {CHECKS_MAX})")
    try:
        for each in distinct(instance.checks) if instance.checks else ():
            validate(each)
    except BadCheckError as error:
        raise ValidationError(str(error)) from None
    for what, duration, least in (
        ("TTL", instance.ttl_s, 1 if instance.lease else 0),
        ("grace period", instance.grace_s, 0),
        ("drain time", instance.drain_s or 0, 0),
    ):
        if not least <= duration <= limits.DURATION_MAX_S:
            raise ValidationError(
                f"invalid {what} {duration} s: must be between {least} s and "
                f"{limits.DURATION_MAX_S} s"
            )


_NOT_IN_ADDRESSES: Final = re.compile(r"""[^!-~]|[/"'\\]""")


def _check_address_and_ports(instance: Instance) -> None:
    address = instance.address
    if not address:
        raise ValidationError("instance has no address")
    check_length("address", address, limits.ADDRESS_CHARS_MAX)
    if _NOT_IN_ADDRESSES.search(address):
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
