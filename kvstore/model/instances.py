"""One instance of a service as a value: its fields, its statuses, and its JSON.

What is stored is one JSON object with sorted keys, as compact as can be, so that equal instances
are equal bytes. Fields that this version does not know are kept as they are.
`kvstore/model/fields.py` has the table of those that it knows.

*Status.* What an instance says of itself is `reported`; an operator may set an `override`; the
cluster finds it `silent` when its heartbeats stop. What counts for others follows from these:
`status = override, else DOWN when silent, else reported`. It is stored too, for readers.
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
    """Whether new requests may go to an instance of this status."""
    return status in ROUTABLE or (unknown and status is Status.UNKNOWN)


def eureka_status(status: Status) -> str:
    """The word that a Eureka client understands."""
    return _EUREKA.get(status, str(status))


def consul_status(status: Status) -> str:
    """The status of a Consul check; empty: there is no check."""
    return _CONSUL.get(status, "critical")


class Reason(NamedTuple):
    """Why an instance is as it is: a word for programs, a sentence for people."""

    code: str
    text: str = ""

    @property
    def line(self) -> str:
        """The word and the sentence in one line, for the journal."""
        return f"{self.code}: {self.text}" if self.text else self.code

    @classmethod
    def of_line(cls, line: str) -> Reason:
        """Reads what `line` gave."""
        code, _, text = line.partition(": ")
        return cls(code, text)


REGISTERED: Final = Reason("registered")


_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})


class Instance(NamedTuple):
    """An instance. It is never changed, only replaced, and its mappings must not be changed either.

    It is a tuple because several are made for each registration, and a data class takes 8 µs.
    """

    namespace: str
    service: str
    id: str
    address: str
    ports: Mapping[str, int]
    """By name, in the order given; the first is the main one."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = _NOTHING
    reported: Status = Status.UP
    override: Status | None = None
    silent: bool = False
    """The cluster has missed its heartbeats."""
    stale: bool = False
    """It is silent, but a guard keeps its status as it was."""
    ttl_s: int = 0
    """It has to send a heartbeat in this time; 0: it sends none."""
    grace_s: int = 0
    """It is removed when it was silent for this time."""
    drain_s: int | None = None
    lease: int = 0
    """The lease that the registry gave it; 0: not registered through the registry, so it is
    neither watched over nor guarded."""
    registered_ms: int = 0
    changed_ms: int = 0
    reason: Reason = REGISTERED
    check: Mapping[str, Any] | None = None
    """The last output of a health check."""
    checks: tuple[Check, ...] = ()
    """Run by the cluster, which then also sends the heartbeats."""
    extra: Mapping[str, Any] = _NOTHING
    """Fields that this version does not know."""

    @property
    def name(self) -> InstanceName:
        """Which one it is."""
        return InstanceName(self.namespace, self.service, self.id)

    @property
    def status(self) -> Status:
        """What counts for others."""
        if self.override is not None:
            return self.override
        return Status.DOWN if self.silent else self.reported

    @property
    def port(self) -> int:
        """The main port; 0: it has none, only an address."""
        return next(iter(self.ports.values()))

    @property
    def routable(self) -> bool:
        """Whether its status allows new requests; `kvstore.model.routability` has the rest."""
        return self.status in ROUTABLE

    @property
    def registered_at(self) -> str:
        """When it was registered, as people read it."""
        return rfc3339(self.registered_ms)

    @property
    def changed_at(self) -> str:
        """When it was last changed, as people read it."""
        return rfc3339(self.changed_ms)

    def changed(self, reason: Reason, now_ms: int, **fields: Any) -> Instance:
        """Another one with these fields, and the reason for that."""
        return self._replace(reason=reason, changed_ms=now_ms, **fields)


def to_json(instance: Instance) -> dict[str, Any]:
    """The object that is shown with `-w json`, and stored but for the name of `checks`."""
    check = None if instance.check is None else dict(instance.check)
    told = fields.to_json(instance, check, [check_to_json(each) for each in instance.checks])
    # A field of our own beats one that came from elsewhere under the same name.
    return {**instance.extra, **told} if instance.extra else told


TLS_CHECKS: Final = "tls_checks"
"""The stored name of an instance's checks if one of them sets anything of TLS. Versions that do not
know such settings would run these checks without. As a field that they do not know, they leave the
list alone, and keep it."""
FIELDS: Final = frozenset((*(each.name for each in fields.FIELDS), TLS_CHECKS))
"""The names of all fields that have a meaning here; others are `extra`."""


ISSUERS: Final = "keys of issuers"
"""By a result with this name an agent says whose tokens the instance can check. The text alone is
what counts, and the result is always UP."""


class CheckResult(NamedTuple):
    """What a health check found last."""

    name: str
    status: Status | None
    """None: it is a word that this version does not know."""
    output: str
    checked_at: str


def results_of(check: Mapping[str, Any] | None) -> list[CheckResult]:
    """The results in an instance's `check`. If a client wrote something else there, these are the
    parts that can be read."""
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
    """Ports as `decode` gives them back: the main one first, the others by name."""
    if len(ports) < 2:
        return dict(ports)
    main = next(iter(ports.values()))
    by_name = dict(sorted(ports.items()))
    first = next(name for name, number in by_name.items() if number == main)
    return {first: main, **by_name}


def encode(instance: Instance, most: int = limits.VALUE_BYTES_MAX) -> bytes:
    """The value that is stored. Raises Invalid when it has more bytes than `most`."""
    try:
        value = _json(instance).encode()
    except UnicodeEncodeError as error:
        raise Invalid("the instance holds text that is not Unicode") from error
    if len(value) > most:
        raise Invalid(f"the instance takes {len(value)} bytes; {most} are allowed")
    return value


_quoted: Final = json.encoder.encode_basestring
_COMPACT: Final = json.JSONEncoder(
    # No instance can hold itself, and to look for that takes a tenth of the time.
    check_circular=False,
    ensure_ascii=False,
    sort_keys=True,
    separators=(",", ":"),
)


def _json(instance: Instance) -> str:
    """`to_json` as text, put together in a fraction of the time if every field is known."""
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
    """The instance that stands under the key of `name`. Raises Invalid if it is none."""
    if len(value) > limits.VALUE_BYTES_MAX + limits.PULSE_BYTES:
        raise Invalid(f"the value takes {len(value)} bytes; {limits.VALUE_BYTES_MAX} are allowed")
    try:
        told = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise Invalid(f"the value is not JSON: {error}") from error
    if not isinstance(told, dict):
        raise Invalid("the value is JSON, but not an object")
    for part in ("namespace", "service", "id"):
        if told.get(part, getattr(name, part)) != getattr(name, part):
            raise Invalid(f"the value tells another {part} than its key")
    instance = _instance(told, name)
    _check_stored(instance)
    return instance


def _instance(told: dict[str, Any], name: InstanceName) -> Instance:
    """Takes the known fields out of a JSON object; what is left are the unknown ones."""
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
        # People who write a value by hand use `status`.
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
    """When it was registered, and when it was changed. Most often both are the same, which is read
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
    raise Invalid(f"port is {main}, which is none of the ports")


def _plain(told: dict[str, Any], name: str, default: Any) -> Any:
    """Takes a field of its default's very type: text, a whole number, or true or false."""
    found = told.pop(name, default)
    if type(found) is not type(default):
        raise Invalid(f"{name}: {_WANTED[type(default)]} is expected, not {_shown(found)}")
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
    str: "text",
    int: "a whole number",
    bool: "true or false",
    list: "a list",
    dict: "an object",
}
"""What JSON's types are called."""


def _shown(told: Any) -> str:
    return json.dumps(told)[:40]


def _of(kind: type[T], told: Any) -> T:
    if type(told) is not kind:
        raise TypeError(f"{_WANTED[kind]} is expected, not {_shown(told)}")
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
    # Only an older version has written both: it has added checks to those that it did not know.
    known = _take(told, TLS_CHECKS, _checks, ())
    titles = {each.title for each in known}
    return (*known, *(each for each in checks if each.title not in titles))


def _checks(told: Any) -> tuple[Check, ...]:
    return tuple(map(check_of_json, _of(list, told)))


_STATUSES: Final = {str(status): status for status in Status}


def _status(told: Any) -> Status:
    status = _STATUSES.get(_text(told))
    if status is None:
        raise Invalid(f"{told[:40]!r} is none of {', '.join(Status)}")
    return status


def _hexadecimal(told: Any) -> int:
    return int(_text(told), 16)


def _time(told: Any) -> int:
    return milliseconds(_text(told))


def _reason(told: Any) -> Reason:
    found = _object(told)
    return Reason(_text(found.get("code", "")), _text(found.get("text", "")))


def check(instance: Instance, before: Instance | None = None) -> None:
    """Raises Invalid, with a sentence, for an instance that cannot be registered.

    An update of the stored instance `before` may keep its wildcard address.
    """
    _check_stored(instance)
    if not is_host(instance.address):
        raise _no_host(instance.address)
    if is_wildcard(instance.address) and (before is None or before.address != instance.address):
        raise Invalid(wildcard_message(instance.address))


def _check_stored(instance: Instance) -> None:
    """The same for an instance that is stored: its address may have signs that no host has."""
    _check_place(instance)
    _check_length("zone", instance.zone, limits.TEXT_CHARS_MAX)
    _check_length("region", instance.region, limits.TEXT_CHARS_MAX)
    _check_length("version", instance.version, limits.TEXT_CHARS_MAX)
    _check_length("reason", instance.reason.text, limits.REASON_CHARS_MAX)
    if not 0 <= instance.weight <= limits.WEIGHT_MAX:
        raise Invalid(f"the weight is {instance.weight}; 0 to {limits.WEIGHT_MAX} are allowed")
    if len(instance.tags) > limits.TAGS_MAX:
        raise Invalid(f"there are {len(instance.tags)} tags; {limits.TAGS_MAX} are allowed")
    for tag in instance.tags:
        _check_length("tag", tag, limits.TAG_CHARS_MAX)
    size = sum(
        len(f"{name}{value}".encode("utf-8", "replace"))
        for name, value in instance.metadata.items()
    )
    if size > limits.METADATA_BYTES_MAX:
        raise Invalid(f"the metadata takes {size} bytes; {limits.METADATA_BYTES_MAX} are allowed")
    if len(instance.checks) > CHECKS_MAX:
        raise Invalid(f"there are {len(instance.checks)} checks; {CHECKS_MAX} are allowed")
    try:
        for each in distinct(instance.checks):
            validate(each)
    except BadCheck as error:
        raise Invalid(str(error)) from None
    least = 1 if instance.lease else 0
    if not least <= instance.ttl_s <= limits.DURATION_MAX_S:
        raise Invalid(
            f"the TTL is {instance.ttl_s} s; {least} s to {limits.DURATION_MAX_S} s are allowed"
        )
    for what, duration in (("grace time", instance.grace_s), ("drain time", instance.drain_s or 0)):
        if not 0 <= duration <= limits.DURATION_MAX_S:
            raise Invalid(
                f"the {what} is {duration} s; 0 s to {limits.DURATION_MAX_S} s are allowed"
            )


def _check_place(instance: Instance) -> None:
    address = instance.address
    if not address:
        raise Invalid("the instance has no address")
    _check_length("address", address, limits.ADDRESS_CHARS_MAX)
    if not address.isascii() or not address.isprintable() or set(address) & set(" /\"'\\"):
        raise _no_host(address)
    if not instance.ports:
        raise Invalid("the instance has no port")
    if len(instance.ports) > limits.PORTS_MAX:
        raise Invalid(f"there are {len(instance.ports)} ports; {limits.PORTS_MAX} are allowed")
    for name, port in instance.ports.items():
        check_label(name, "port")
        if not 0 <= port <= 65_535:
            raise Invalid(f"the port {name} is {port}; 1 to 65535 are allowed, or 0 for none")


def _no_host(address: str) -> Invalid:
    return Invalid(f"the address {address!r} is neither an IP address nor a host name")


def _check_length(what: str, text: str, most: int) -> None:
    if len(text) > most:
        raise Invalid(f"the {what} is {len(text)} characters long; {most} are allowed")
