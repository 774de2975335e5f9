"""The service instance type: its fields, statuses, validation and JSON encoding.

An instance is stored as compact JSON with sorted keys, so equal instances have equal bytes. Unknown
fields are preserved. `kvstore/model/fields.py` lists the known ones.

The instance sets `reported`, an operator may set `override`, and the cluster sets `silent` when
heartbeats stop. The effective `status` is the override if there is one, DOWN if heartbeats are
missing, and otherwise the reported status. It is also stored, for the benefit of readers.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeVar

from kvstore.model import fields, limits
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.checks.limits import CHECKS_MAX
from kvstore.model.checks.places import is_host
from kvstore.model.checks.spec import (
    BadCheck,
    Check,
    check_of_json,
    distinct,
    sets_tls,
    validate,
)
from kvstore.model.checks.spec import to_json as check_to_json
from kvstore.model.fields import ROUTABLE, Status
from kvstore.model.names import InstanceName, Invalid, check_label
from kvstore.model.times import milliseconds, rfc3339

__all__ = (
    "EDS_HEALTH",
    "FIELDS",
    "ISSUERS",
    "REGISTERED",
    "ROUTABLE",
    "TLS_CHECKS",
    "CheckResult",
    "Instance",
    "Invalid",
    "Reason",
    "Status",
    "check",
    "consul_status",
    "decode",
    "encode",
    "eureka_status",
    "is_routable",
    "ports_in_order",
    "results_of",
    "to_json",
)

T = TypeVar("T")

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

_EUREKA = {Status.DEGRADED: "UP", Status.DRAINING: "OUT_OF_SERVICE"}
_CONSUL = {Status.UP: "passing", Status.DEGRADED: "warning", Status.UNKNOWN: ""}


def is_routable(status: Status, *, unknown: bool = False) -> bool:
    """Returns whether an instance with this status may receive new requests."""
    return status in ROUTABLE or (unknown and status is Status.UNKNOWN)


def eureka_status(status: Status) -> str:
    """Maps a status to the closest Eureka status."""
    return _EUREKA.get(status, str(status))


def consul_status(status: Status) -> str:
    """Maps a status to a Consul check status. "" means that there is no check."""
    return _CONSUL.get(status, "critical")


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

    def changed(self, reason: Reason, now_ms: int, **fields: Any) -> Instance:
        """Returns a copy with the given fields, reason and change time."""
        return self._replace(reason=reason, changed_ms=now_ms, **fields)


def to_json(instance: Instance) -> dict[str, Any]:
    """Returns the object that `-w json` prints. The stored form differs only in the name of
    `checks`."""
    check = None if instance.check is None else dict(instance.check)
    told = fields.to_json(instance, check, [check_to_json(each) for each in instance.checks])
    # Known fields take precedence over extra fields with the same name.
    return {**instance.extra, **told} if instance.extra else told


TLS_CHECKS: Final = "tls_checks"
"""The field in which checks are stored if any of them has TLS settings. Older versions would run
such checks without those settings. Because they do not know this field, they preserve the checks
without running them."""
FIELDS: Final = frozenset((*(each.name for each in fields.FIELDS), TLS_CHECKS))
"""The names of all known fields. Any others go into `extra`."""


ISSUERS: Final = "keys of issuers"
"""Name of the pseudo check result in which an agent reports the token issuers that the instance can
verify. Only its output matters; its status is always UP."""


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


def encode(instance: Instance, most: int = limits.VALUE_BYTES_MAX) -> bytes:
    """Serializes an instance for storage. Raises `Invalid` if it exceeds `most` bytes."""
    try:
        value = _json(instance).encode()
    except UnicodeEncodeError as error:
        raise Invalid("instance contains invalid Unicode") from error
    if len(value) > most:
        raise Invalid(f"instance is too large: {len(value)} bytes (limit {most})")
    return value


_quoted: Final = json.encoder.encode_basestring
_COMPACT: Final = json.JSONEncoder(
    # An instance cannot contain itself, and checking for cycles costs 10% of the time.
    check_circular=False,
    ensure_ascii=False,
    sort_keys=True,
    separators=(",", ":"),
)


def _json(instance: Instance) -> str:
    """Serializes `to_json`, with a much faster path for instances that have only known fields."""
    over_tls = any(map(sets_tls, instance.checks))
    if instance.extra or over_tls:
        told = to_json(instance)
        if over_tls:
            told[TLS_CHECKS] = told.pop("checks")
        return _COMPACT.encode(told)
    quoted = _quoted
    code, text = instance.reason
    changed_at = registered_at = rfc3339(instance.changed_ms)
    if instance.registered_ms != instance.changed_ms:
        registered_at = rfc3339(instance.registered_ms)
    check = "" if instance.check is None else f'"check":{_COMPACT.encode(dict(instance.check))},'
    checks = ""
    if instance.checks:
        checks = f'"checks":{_COMPACT.encode([check_to_json(each) for each in instance.checks])},'
    drain = "" if instance.drain_s is None else f'"drain_s":{instance.drain_s},'
    lease = f'"lease":"{instance.lease:x}",' if instance.lease else ""
    metadata = _COMPACT.encode(dict(instance.metadata)) if instance.metadata else "{}"
    override = "null" if instance.override is None else f'"{instance.override}"'
    ports = ",".join([f"{quoted(name)}:{port}" for name, port in sorted(instance.ports.items())])
    tags = ",".join([quoted(tag) for tag in instance.tags])
    return (
        f'{{"address":{quoted(instance.address)},"changed_at":"{changed_at}",{check}'
        f"{checks}{drain}"
        f'"grace_s":{instance.grace_s},"id":{quoted(instance.id)},{lease}"metadata":{metadata},'
        f'"namespace":{quoted(instance.namespace)},"override":{override},"port":{instance.port},'
        f'"ports":{{{ports}}},"reason":{{"code":{quoted(code)},"text":{quoted(text)}}},'
        f'"region":{quoted(instance.region)},"registered_at":"{registered_at}",'
        f'"reported":"{instance.reported}","service":{quoted(instance.service)},'
        f'"silent":{_SPELLED[instance.silent]},"stale":{_SPELLED[instance.stale]},'
        f'"status":"{instance.status}","tags":[{tags}],"ttl_s":{instance.ttl_s},'
        f'"version":{quoted(instance.version)},"weight":{instance.weight},'
        f'"zone":{quoted(instance.zone)}}}'
    )


_SPELLED: Final = ("false", "true")


def decode(value: bytes, name: InstanceName) -> Instance:
    """Parses the value stored under the key of `name`. Raises `Invalid`."""
    if len(value) > limits.VALUE_BYTES_MAX + limits.PULSE_BYTES:
        raise Invalid(f"value is too large: {len(value)} bytes (limit {limits.VALUE_BYTES_MAX})")
    try:
        told = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise Invalid(f"value is not JSON: {error}") from error
    if not isinstance(told, dict):
        raise Invalid("value is not a JSON object")
    for part in ("namespace", "service", "id"):
        if told.get(part, getattr(name, part)) != getattr(name, part):
            raise Invalid(f"{part} in the value does not match the key")
    instance = _instance(told, name)
    _check_stored(instance)
    return instance


def _instance(told: dict[str, Any], name: InstanceName) -> Instance:
    """Builds an instance by removing the known fields from a JSON object. The rest becomes
    `extra`."""
    for part in ("namespace", "service", "id"):
        told.pop(part, None)
    status = _optional(told, "status", _status)
    reported = _optional(told, "reported", _status)
    registered_ms, changed_ms = _times(told)
    return Instance(
        namespace=name.namespace,
        service=name.service,
        id=name.id,
        address=_plain(told, "address", ""),
        ports=_ports(told),
        zone=_plain(told, "zone", ""),
        region=_plain(told, "region", ""),
        version=_plain(told, "version", ""),
        weight=_plain(told, "weight", 1),
        tags=_take(told, "tags", _texts, ()),
        metadata=_take(told, "metadata", _text_map, _NOTHING),
        # Handwritten values use `status` instead of `reported`.
        reported=reported or status or Status.UP,
        override=_optional(told, "override", _status),
        silent=_plain(told, "silent", False),
        stale=_plain(told, "stale", False),
        ttl_s=_plain(told, "ttl_s", 0),
        grace_s=_plain(told, "grace_s", 0),
        drain_s=_optional(told, "drain_s", _number),
        lease=_take(told, "lease", _hexadecimal, 0),
        registered_ms=registered_ms,
        changed_ms=changed_ms,
        reason=_take(told, "reason", _reason, REGISTERED),
        check=_optional(told, "check", _object),
        checks=_all_checks(told),
        extra=told or _NOTHING,
    )


def _times(told: dict[str, Any]) -> tuple[int, int]:
    """Returns the registration and change times. They are typically equal and then parsed only
    once."""
    registered_at = told.get("registered_at")
    registered_ms = _take(told, "registered_at", _time, 0)
    if registered_at is not None and told.get("changed_at") == registered_at:
        del told["changed_at"]
        return registered_ms, registered_ms
    return registered_ms, _take(told, "changed_at", _time, 0)


def _ports(told: dict[str, Any]) -> Mapping[str, int]:
    main = _optional(told, "port", _number)
    ports: dict[str, int] = _take(told, "ports", _number_map, {})
    if not ports:
        return {} if main is None else {"main": main}
    if main is None:
        return ports
    for name, number in ports.items():
        if number == main:
            return {name: main, **ports}
    raise Invalid(f"port {main} is not listed in ports")


def _plain(told: dict[str, Any], name: str, default: Any) -> Any:
    """Removes and returns a field that must have exactly the type of its default."""
    found = told.pop(name, default)
    if type(found) is not type(default):
        raise Invalid(f"{name}: expected {_WANTED[type(default)]}, got {_shown(found)}")
    return found


def _take(told: dict[str, Any], name: str, read: Callable[[Any], Any], default: Any) -> Any:
    if name not in told:
        return default
    try:
        return read(told.pop(name))
    except (TypeError, ValueError) as error:
        raise Invalid(f"{name}: {error}") from error


def _optional(told: dict[str, Any], name: str, read: Callable[[Any], Any]) -> Any:
    if told.get(name) is None:
        told.pop(name, None)
        return None
    return _take(told, name, read, None)


_WANTED: Final[Mapping[type, str]] = {
    str: "a string",
    int: "an integer",
    bool: "true or false",
    list: "a list",
    dict: "an object",
}
"""Names of JSON types for error messages."""


def _shown(told: Any) -> str:
    return json.dumps(told)[:40]


def _of(kind: type[T], told: Any) -> T:
    if type(told) is not kind:
        raise TypeError(f"expected {_WANTED[kind]}, got {_shown(told)}")
    return told


def _text(told: Any) -> str:
    return _of(str, told)


def _number(told: Any) -> int:
    return _of(int, told)


def _object(told: Any) -> dict[str, Any]:
    return _of(dict, told)


def _texts(told: Any) -> tuple[str, ...]:
    return tuple(map(_text, _of(list, told)))


def _text_map(told: Any) -> Mapping[str, str]:
    return {name: _text(value) for name, value in _object(told).items()} or _NOTHING


def _number_map(told: Any) -> dict[str, int]:
    return {name: _number(value) for name, value in _object(told).items()}


def _all_checks(told: dict[str, Any]) -> tuple[Check, ...]:
    checks: tuple[Check, ...] = _take(told, "checks", _checks, ())
    if TLS_CHECKS not in told:
        return checks
    # Both fields exist only if an older version added checks without seeing the TLS ones.
    known = _take(told, TLS_CHECKS, _checks, ())
    titles = {each.title for each in known}
    return (*known, *(each for each in checks if each.title not in titles))


def _checks(told: Any) -> tuple[Check, ...]:
    return tuple(map(check_of_json, _of(list, told)))


_STATUSES: Final = {str(status): status for status in Status}


def _status(told: Any) -> Status:
    status = _STATUSES.get(_text(told))
    if status is None:
        raise Invalid(f"{told[:40]!r} is not one of {', '.join(Status)}")
    return status


def _hexadecimal(told: Any) -> int:
    return int(_text(told), 16)


def _time(told: Any) -> int:
    return milliseconds(_text(told))


def _reason(told: Any) -> Reason:
    found = _object(told)
    return Reason(_text(found.get("code", "")), _text(found.get("text", "")))


def check(instance: Instance, before: Instance | None = None) -> None:
    """Raises `Invalid` if the instance cannot be registered.

    An update of the stored instance `before` may keep its wildcard address.
    """
    _check_stored(instance)
    if not is_host(instance.address):
        raise _no_host(instance.address)
    if is_wildcard(instance.address) and (before is None or before.address != instance.address):
        raise Invalid(wildcard_message(instance.address))


def _check_stored(instance: Instance) -> None:
    """Validates a stored instance. Its address need not be a valid host name."""
    _check_place(instance)
    _check_length("zone", instance.zone, limits.TEXT_CHARS_MAX)
    _check_length("region", instance.region, limits.TEXT_CHARS_MAX)
    _check_length("version", instance.version, limits.TEXT_CHARS_MAX)
    _check_length("reason", instance.reason.text, limits.REASON_CHARS_MAX)
    if not 0 <= instance.weight <= limits.WEIGHT_MAX:
        raise Invalid(
            f"invalid weight {instance.weight}: must be between 0 and {limits.WEIGHT_MAX}"
        )
    if len(instance.tags) > limits.TAGS_MAX:
        raise Invalid(f"too many tags: {len(instance.tags)} (limit {limits.TAGS_MAX})")
    for tag in instance.tags:
        _check_length("tag", tag, limits.TAG_CHARS_MAX)
    size = sum(
        len(f"{name}{value}".encode("utf-8", "replace"))
        for name, value in instance.metadata.items()
    )
    if size > limits.METADATA_BYTES_MAX:
        raise Invalid(f"metadata is too large: {size} bytes (limit {limits.METADATA_BYTES_MAX})")
    if len(instance.checks) > CHECKS_MAX:
        raise Invalid(f"too many checks: {len(instance.checks)} (limit {CHECKS_MAX})")
    try:
        for each in distinct(instance.checks):
            validate(each)
    except BadCheck as error:
        raise Invalid(str(error)) from None
    least = 1 if instance.lease else 0
    if not least <= instance.ttl_s <= limits.DURATION_MAX_S:
        raise Invalid(
            f"invalid TTL {instance.ttl_s} s: must be between {least} s and "
            f"{limits.DURATION_MAX_S} s"
        )
    for what, duration in (
        ("grace period", instance.grace_s),
        ("drain time", instance.drain_s or 0),
    ):
        if not 0 <= duration <= limits.DURATION_MAX_S:
            raise Invalid(
                f"invalid {what} {duration} s: must be between 0 s and {limits.DURATION_MAX_S} s"
            )


def _check_place(instance: Instance) -> None:
    address = instance.address
    if not address:
        raise Invalid("instance has no address")
    _check_length("address", address, limits.ADDRESS_CHARS_MAX)
    if not address.isascii() or not address.isprintable() or set(address) & set(" /\"'\\"):
        raise _no_host(address)
    if not instance.ports:
        raise Invalid("instance has no port")
    if len(instance.ports) > limits.PORTS_MAX:
        raise Invalid(f"too many ports: {len(instance.ports)} (limit {limits.PORTS_MAX})")
    for name, port in instance.ports.items():
        check_label(name, "port")
        if not 0 <= port <= 65_535:
            raise Invalid(f"invalid port {name}={port}: must be between 1 and 65535, or 0 for none")


def _no_host(address: str) -> Invalid:
    return Invalid(f"address {address!r} is neither an IP address nor a host name")


def _check_length(what: str, text: str, most: int) -> None:
    if len(text) > most:
        raise Invalid(f"{what} is too long: {len(text)} characters (limit {most})")
