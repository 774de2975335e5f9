"""Catalog entries and deltas.

Most instances of a service differ only in ID, address, lease and two timestamps. The registry
writes fields in a fixed order, so without those five, similar instances have identical bytes.
`read` parses and validates that remainder (zone, ports, metadata and so on) once and shares the
result.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from kvstore.model.instances import (
    REGISTERED,
    Instance,
    Reason,
    ValidationError,
    decode,
    encode,
    replaced,
)
from kvstore.model.names import InstanceName, ServiceName
from kvstore.model.times import milliseconds
from kvstore.registry.lifecycle import WRITTEN_BY_CLIENT, deregistered, event_of, reason_of
from kvstore.registry.limits import TEMPLATE_BYTES_MAX, TEMPLATES_MAX
from kvstore.store.statemachine import DELETE, ChangeCause, JournalRecord

FINAL_EVENTS: Final = ("deregistered", "expired")
"""The event types of a removal."""

_HEAD: Final = re.compile(
    rb'\{"address":"([0-9A-Za-z.:-]{1,253})","changed_at":"([^"\\]{24})",'
    rb'((?:"drain_s":\d+,)?"grace_s":\d+),"id":"([^"\\]+)","lease":"([1-9a-f][0-9a-f]{0,15})",'
)
_REGISTERED_AT: Final = b'"registered_at":"'
_TIME_BYTES: Final = 24

_templates: Final[dict[tuple[bytes, bytes, bytes], Instance | None]] = {}
"""Maps the remainder of a value to a template instance, or to None if it has been seen only
once."""


def read(value: bytes, name: InstanceName) -> Instance:
    """A faster equivalent of `decode`."""
    head = _HEAD.match(value) if len(value) <= TEMPLATE_BYTES_MAX else None
    if head is None:
        return decode(value, name)
    address, changed_at, durations, id_, lease = head.groups()
    before, _, rest = value[head.end() :].partition(_REGISTERED_AT)
    registered_at, after = rest[:_TIME_BYTES], rest[_TIME_BYTES:]
    if id_ != name.id.encode() or after.find(_REGISTERED_AT) >= 0:
        return decode(value, name)
    remainder = (durations, before, after)
    template = _templates.get(remainder)
    if template is None or template.service != name.service or template.namespace != name.namespace:
        return _parse_fully(value, name, remainder)
    try:
        changed_ms = milliseconds(changed_at.decode())
        same = registered_at == changed_at
        registered_ms = changed_ms if same else milliseconds(registered_at.decode())
    except ValidationError, UnicodeDecodeError:
        return decode(value, name)
    return replaced(
        template,
        id=name.id,
        address=address.decode(),
        lease=int(lease, 16),
        registered_ms=registered_ms,
        changed_ms=changed_ms,
    )


def _parse_fully(
    value: bytes, name: InstanceName, remainder: tuple[bytes, bytes, bytes]
) -> Instance:
    """Fully parses a value, and caches it as a template the second time its remainder is seen. Only
    canonically encoded values are cached, because a handwritten one could repeat a field."""
    instance = decode(value, name)
    if remainder not in _templates:
        if len(_templates) >= TEMPLATES_MAX:
            _templates.clear()
        _templates[remainder] = None
    elif encode(instance) == value:
        _templates[remainder] = instance
    return instance


class CatalogEntry:
    """A stored instance, parsed lazily."""

    __slots__ = (
        "_instance",
        "_problem",
        "created",
        "encoded",
        "lease",
        "name",
        "revision",
        "value",
    )

    def __init__(
        self, name: InstanceName, value: bytes, revision: int, lease: int, created: int = 0
    ) -> None:
        self.name = name
        self.value = value
        """The stored JSON."""
        self.revision = revision
        """The key's mod revision."""
        self.lease = lease
        """The lease that the key is attached to."""
        self.created = created
        """The key's create revision, or 0 if unknown."""
        self.encoded: bytes | None = None
        """The instance's protobuf encoding, cached by the gRPC front end."""
        self._instance: Instance | None = None
        self._problem: str | None = None

    @property
    def instance(self) -> Instance | None:
        """The parsed instance, or None if the value is invalid."""
        if self._instance is None and self._problem is None:
            try:
                self._instance = read(self.value, self.name)
            except ValidationError as error:
                self._problem = str(error)
        return self._instance

    def set_instance(self, instance: Instance) -> None:
        """Supplies the instance that the value encodes, so that it need not be parsed."""
        self._instance = instance

    @property
    def valid_instance(self) -> Instance:
        """The parsed instance of an entry that must be valid."""
        instance = self.instance
        assert instance is not None, self._problem
        return instance

    @property
    def is_parsed(self) -> bool:
        """Whether the value has been parsed. If not, `instance` is slow."""
        return self._instance is not None or self._problem is not None

    @property
    def problem(self) -> str:
        """The parse error, or "" if the value is valid."""
        return "" if self.instance is not None else self._problem or ""

    @property
    def owned(self) -> bool:
        """Whether the registry granted the entry's lease. Only such entries are subject to
        heartbeat tracking and self-preservation."""
        return self.lease != 0 and self.instance is not None and self.instance.lease == self.lease


class Service:
    """A service in the catalog. Readers must not modify it."""

    __slots__ = ("entries", "name", "revision", "size_bytes", "summary")

    def __init__(self, name: ServiceName, revision: int = 0) -> None:
        self.name = name
        self.revision = revision
        """The revision of the service's last change."""
        self.entries: dict[str, CatalogEntry] = {}
        """Entries by instance ID."""
        self.size_bytes = 0
        """The total size of their values."""
        self.summary: Any = None
        """The row that `lookups.summarize` has cached since the last write."""

    def copy(self) -> Service:
        """Returns a copy that shares the entries."""
        copy = Service(self.name, self.revision)
        copy.entries, copy.size_bytes = dict(self.entries), self.size_bytes
        return copy

    def instances(self) -> Iterator[Instance]:
        """Yields the valid instances."""
        for entry in self.entries.values():
            instance = entry.instance
            if instance is not None:
                yield instance


class SelfPreservationRecord(NamedTuple):
    """The stored record of a service's active self-preservation."""

    revision: int
    fields: Mapping[str, Any]
    """The record's JSON object, or an empty one if it is invalid."""


class Delta:
    """A change to one instance. Watches and the history both take its name from here."""

    __slots__ = ("after", "before", "name", "recorded", "revision")

    def __init__(
        self,
        revision: int,
        before: CatalogEntry | None,
        after: CatalogEntry | None,
        recorded: Reason | None,
    ) -> None:
        entry = after or before
        assert entry is not None
        self.name: Final = entry.name
        """The name of the instance."""
        self.revision: Final = revision
        self.before: Final = before
        self.after: Final = after
        """None if the instance was removed."""
        self.recorded: Final = recorded
        """The result of `recorded_reason`. If it is set, the name of a put does not depend on
        `before`."""

    @property
    def reason(self) -> Reason:
        """The reason for the change. A direct put by a client may not give one."""
        if self.recorded is not None:
            return self.recorded
        if self.after is None:
            return deregistered()
        now = self.after.instance
        if now is None:
            return Reason("updated", self.after.problem)
        then = self.before.instance if self.before is not None else None
        if then is None:
            return now.reason
        is_unchanged = (then.reason, then.changed_ms) == (now.reason, now.changed_ms)
        is_default = now.reason == REGISTERED and not now.changed_ms
        return WRITTEN_BY_CLIENT if is_unchanged or is_default else now.reason

    @property
    def event(self) -> str:
        """The event type. It is one of `FINAL_EVENTS` if and only if the instance was removed."""
        event = event_of(self.reason)
        if self.after is None:
            return event if event in FINAL_EVENTS else "deregistered"
        if self.recorded is None and _is_valid(self.after) and not _is_valid(self.before):
            return "registered"
        return "updated" if event in FINAL_EVENTS else event


def _is_valid(entry: CatalogEntry | None) -> bool:
    return entry is not None and entry.instance is not None


def recorded_reason(record: JournalRecord | None) -> Reason | None:
    """Returns the reason that the journal has for a change, or None if only the values tell it.

    That is the case for a put through etcd's API, which Consul transactions and imports also use.
    """
    if record is None or (record.op != DELETE and record.cause is not ChangeCause.REGISTRY):
        return None
    reason = reason_of(record)
    return reason if reason.code else None
