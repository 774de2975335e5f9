"""Conversions between registry values and kvstore.registry.v1 messages.

Each instance is encoded once and cached in its entry. Responses and watch events are assembled from
the cached bytes for any number of clients.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from kvstore.base.timestamps import rfc3339
from kvstore.frontends.grpc.encoding import length_delimited, serialize
from kvstore.model import fields
from kvstore.model.checks.spec import BadCheckError, check_from_json
from kvstore.model.checks.spec import to_json as check_to_json
from kvstore.model.instances import (
    FIELDS,
    ROUTABLE,
    Instance,
    Reason,
    Status,
    ValidationError,
    results_of,
)
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX, DEFAULT_GRACE_S, TAGS_MAX
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName, new_instance_name
from kvstore.model.routability import StandbyRule
from kvstore.model.times import milliseconds
from kvstore.pb import registry_pb2 as pb
from kvstore.registry import limits
from kvstore.registry.catalog import CatalogEntry, SelfPreservationRecord
from kvstore.registry.catalog_entries import FINAL_EVENTS
from kvstore.registry.health.self_preservation import SelfPreservationSettings
from kvstore.registry.history import HistoryEvent
from kvstore.registry.lookups import Summary
from kvstore.registry.selection import HealthFilter, Selection
from kvstore.registry.watch.events import FeedEvent
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Scope
from kvstore.registry.watch.subscribers import AckResult

_NUMBERS: Final[Mapping[Status, int]] = {status: pb.Status.Value(status.name) for status in Status}
_STATUSES: Final[Mapping[int, Status]] = {number: status for status, number in _NUMBERS.items()}

# ---- requests ------------------------------------------------------------------------------


def service_name(message: Any) -> ServiceName:
    """Returns the ServiceName in a message. The service may be empty."""
    return ServiceName(message.namespace or DEFAULT_NAMESPACE, message.service)


def instance_name(message: Any) -> InstanceName:
    """Returns the InstanceName in a message. The service and ID may be empty."""
    return new_instance_name(message.namespace or DEFAULT_NAMESPACE, message.service, message.id)


def scope_of(message: Any) -> Scope:
    """Returns the scope of a watch: a service, a namespace or all namespaces."""
    if not message.service:
        return message.namespace or DEFAULT_NAMESPACE
    if message.namespace == ALL_NAMESPACES:
        raise ValidationError("cannot watch a service across all namespaces; specify a namespace")
    return service_name(message)


def status_of(number: int, field_name: str) -> Status:
    """Converts a status enum value. Raises ValidationError."""
    status = _STATUSES.get(number)
    if status is None:
        raise ValidationError(
            f"{field_name}: status is required and must be one of {', '.join(Status)}"
        )
    return status


def selection_of(message: Any) -> Selection:
    """Converts a Selection message. Raises ValidationError."""
    try:
        health = HealthFilter(message.health)
    except ValueError:
        raise ValidationError(
            f"invalid selection.health {message.health}: must be 0, 1 or 2"
        ) from None
    return Selection(
        health,
        tuple(sorted([*set(message.tags)][: TAGS_MAX + 1])),  # enough to match no instance
        message.version,
        message.prefer_zone,
        message.only_preferred,
        message.unknown_is_healthy,
        message.include_standby,
    )


def instance_of(message: Any) -> Instance:
    """Converts the Instance message of a registration, ignoring output-only fields. Raises
    Invalid."""
    # Slices are lists. Iterating over a repeated field itself is slower, because it ends with an
    # exception, and so is converting a map with `dict`.
    name, metadata = instance_name(message.name), message.metadata
    ports: dict[str, int] = {}
    for port in message.ports[:]:
        if port.name in ports:
            raise ValidationError(f"duplicate port name {port.name!r}")
        ports[port.name] = port.number
    reported = status_of(message.reported, "reported") if message.reported else Status.UP
    try:
        checks = tuple([check_from_json(_check_json(check)) for check in message.checks[:]])
    except BadCheckError as error:
        raise ValidationError(str(error)) from None
    return Instance(
        namespace=name.namespace,
        service=name.service,
        id=name.id,
        address=message.address,
        ports=ports,
        zone=message.zone,
        region=message.region,
        version=message.version,
        weight=message.weight if message.HasField("weight") else 1,
        tags=tuple(message.tags[:]),
        metadata={key: metadata[key] for key in metadata} if metadata else {},
        reported=reported,
        ttl_s=message.ttl_s,
        grace_s=message.grace_s if message.HasField("grace_s") else DEFAULT_GRACE_S,
        drain_s=message.drain_s if message.HasField("drain_s") else None,
        checks=checks,
        extra=_extra(message.extra) if message.extra else {},
    )


def _extra(text: str) -> dict[str, Any]:
    """Parses the `extra` JSON object of an instance. Raises ValidationError."""
    try:
        extra = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"extra is not valid JSON: {error}") from None
    if not isinstance(extra, dict):
        raise ValidationError("extra must be a JSON object")
    reserved = extra.keys() & FIELDS
    if reserved:
        raise ValidationError(
            f"extra must not contain {min(reserved)!r}, which is a standard field"
        )
    return extra


def result_of(message: Any) -> dict[str, Any]:
    """Returns a check result without its status."""
    if not message.name:
        raise ValidationError("check: name is required")
    output = message.output.encode()[:CHECK_OUTPUT_BYTES_MAX].decode(errors="ignore")
    return {
        "name": message.name,
        "output": output,
        "checked_at": rfc3339(message.checked_at_ms),
    }


def self_preservation_settings(message: Any) -> dict[str, Any]:
    """Returns the settings present in a message, in their stored form."""
    fields = {
        "guard_enabled": "enabled",
        "guard_percent": "percent",
        "guard_at_least": "at_least",
        "guard_window_s": "window_s",
        "guard_hold_s": "hold_s",
    }
    return {
        ours: getattr(message, theirs)
        for theirs, ours in fields.items()
        if message.HasField(theirs)
    }


def _check_json(message: Any) -> dict[str, Any]:
    """Converts a check message to its stored JSON form."""
    kind = message.WhichOneof("kind")
    if kind is None:
        raise ValidationError("a check must set exactly one of http, tcp or grpc")
    probe = getattr(message, kind)
    return fields.check_to_json(message, kind, probe, message.interval_ms, message.timeout_ms)


# ---- responses -----------------------------------------------------------------------------


def instance_message(entry: CatalogEntry) -> Any:
    """Returns an Instance message. If the stored value is invalid, it has only a name and
    revisions."""
    message = pb.Instance()
    message.lease = entry.lease
    message.mod_revision = entry.revision
    message.create_revision = entry.created
    if entry.instance is None:
        _set_name(message.name, entry.name)
    else:
        fill_instance(message, entry.instance)
    return message


def _set_name(message: Any, name: tuple[str, str, str]) -> None:
    message.namespace, message.service, message.id = name


def fill_instance(message: Any, instance: Instance) -> None:
    """Copies an instance into an Instance message, except for the lease and revisions, which belong
    to the entry."""
    _set_name(message.name, instance[:3])
    message.address = instance.address
    message.zone = instance.zone
    message.region = instance.region
    message.version = instance.version
    message.silent = instance.silent
    message.stale = instance.stale
    for name, number in instance.ports.items():
        message.ports.add(name=name, number=number)
    message.weight = instance.weight
    if instance.tags:
        message.tags.extend(instance.tags)
    if instance.metadata:
        metadata = message.metadata
        for key, value in instance.metadata.items():  # `update` is implemented in Python.
            metadata[key] = value
    status = instance.status
    message.status = _NUMBERS[status]
    message.routable = status in ROUTABLE
    message.reported = _NUMBERS[instance.reported]
    if instance.override is not None:
        message.override = _NUMBERS[instance.override]
    message.ttl_s = instance.ttl_s
    message.grace_s = instance.grace_s
    if instance.drain_s is not None:
        message.drain_s = instance.drain_s
    message.registered_at_ms = instance.registered_ms
    message.changed_at_ms = instance.changed_ms
    reason = message.reason
    reason.code, reason.text = instance.reason
    for result in results_of(instance.check):
        message.check_results.add(
            name=result.name,
            status=None if result.status is None else _NUMBERS[result.status],
            output=result.output,
            checked_at_ms=_time_ms(result.checked_at),
        )
    for check in instance.checks:
        message.checks.add(**check_to_json(check))
    message.lasting = not (instance.lease or instance.ttl_s)
    if instance.extra:
        message.extra = json.dumps(dict(instance.extra), ensure_ascii=False)


def _time_ms(text: Any) -> int:
    try:
        return milliseconds(str(text))
    except ValidationError:
        return 0


def _encoded_instance(entry: CatalogEntry) -> bytes:
    if entry.encoded is None:
        entry.encoded = serialize(instance_message(entry))
    return entry.encoded


def unselected_field(names: Sequence[InstanceName]) -> bytes:
    """Encodes the field `unselected` of a WatchResponse."""
    response = pb.WatchResponse(unselected=[pb.InstanceName(**name._asdict()) for name in names])
    encoded: bytes = response.SerializeToString()
    return encoded


async def in_slices(encode: Callable[[Any], bytes], items: Sequence[Any]) -> bytes:
    """Encodes a repeated field, yielding to the event loop between slices of its items."""
    size = limits.READING_SLICE_INSTANCES
    parts = [encode(items[:size])]
    for first in range(size, len(items), size):
        await asyncio.sleep(0)
        parts.append(encode(items[first : first + size]))
    return b"".join(parts)


async def encode_entries(
    entries: Sequence[CatalogEntry], field: int = 2, standby: StandbyRule | None = None
) -> bytes:
    """Like `encoded_instances`, in slices. An instance that is not cached takes about 25 µs."""
    return await in_slices(lambda some: encoded_instances(field, some, standby), entries)


def encoded_instances(
    field: int, entries: Iterable[CatalogEntry], standby: StandbyRule | None = None
) -> bytes:
    """Encodes a repeated field of instances. Those that `standby` excludes are marked as not
    routable."""
    if standby is None or not any(standby):
        return b"".join([length_delimited(field, _encoded_instance(entry)) for entry in entries])
    return b"".join(
        length_delimited(
            field,
            _encoded_instance(entry)
            + (_NOT_ROUTABLE if standby.excludes(entry.valid_instance) else b""),
        )
        for entry in entries
    )


_NOT_ROUTABLE: Final = bytes((pb.Instance.ROUTABLE_FIELD_NUMBER << 3, 0))
"""Appended to a cached message, this overrides its `routable`: the last value of a field wins."""


def _reason(reason: Reason) -> Any:
    return pb.Reason(code=reason.code, text=reason.text)


def event_field(field: int, event: FeedEvent) -> bytes:
    """Encodes an InstanceEvent as the given field."""
    message = pb.InstanceEvent(
        event=event.event, reason=_reason(event.reason), revision=event.revision, left=event.left
    )
    body = serialize(message) + length_delimited(4, _encoded_instance(event.entry))
    return length_delimited(field, body)


def past_event(record: HistoryEvent) -> Any:
    """Returns the InstanceEvent message for a history event."""
    event = pb.InstanceEvent(
        event=record.event,
        reason=_reason(record.reason),
        revision=record.revision,
        left=record.event in FINAL_EVENTS,
        time_ms=record.time_ms,
    )
    if record.instance is None:
        _set_name(event.instance.name, record.name)
    else:
        fill_instance(event.instance, record.instance)
        event.instance.lease = record.instance.lease
    event.instance.mod_revision = record.revision
    return event


def self_preservation_message(note: SelfPreservationRecord | None) -> Any:
    """Returns the message for a self-preservation record, or None if there is none."""
    if note is None:
        return None
    state = note.fields
    return pb.SelfPreservationState(
        since_ms=_time_ms(state.get("since")),
        until_ms=_time_ms(state.get("until")),
        held=_count(state.get("silent")),
        total=_count(state.get("of")),
        state=str(state.get("state", "")).encode(errors="replace").decode(),
    )


def _count(value: Any) -> int:
    return value if type(value) is int and 0 <= value < 1 << 32 else 0


def invalid_entry_messages(invalid_keys: Mapping[bytes, str]) -> list[Any]:
    """Returns messages for invalid keys under the registry's prefix, each with the reason."""
    return [
        pb.InvalidEntry(key=key.decode("utf-8", "backslashreplace"), problem=problem)
        for key, problem in sorted(invalid_keys.items())
    ]


def summary_message(summary: Summary) -> Any:
    """Returns a ServiceSummary message."""
    return pb.ServiceSummary(
        name=pb.ServiceName(namespace=summary.name.namespace, service=summary.name.service),
        instances=summary.instances,
        routable=summary.routable,
        stale=summary.stale,
        by_status=summary.by_status,
        tags=summary.tags,
        versions=summary.versions,
        service_revision=summary.revision,
        guard=self_preservation_message(summary.self_preservation),
    )


def encoded_summaries(summaries: Sequence[Summary]) -> bytes:
    """Encodes the services of a ListServicesResponse."""
    for each in summaries:
        each.encoded = each.encoded or length_delimited(2, serialize(summary_message(each)))
    return b"".join([each.encoded for each in summaries])


def acknowledged_message(acknowledged: AckResult | None) -> Any:
    """Returns the AckSummary message, or None if the request did not wait."""
    if acknowledged is None:
        return None
    return pb.AckSummary(
        complete=acknowledged.complete,
        acknowledged=acknowledged.acknowledged,
        laggards=[
            pb.Subscriber(
                id=each.id,
                member_id=each.member_id,
                member_name=each.member_name,
                acked_revision=each.acked_revision,
            )
            for each in acknowledged.laggards
        ],
        silent_members=acknowledged.silent_members,
        cannot_acknowledge=acknowledged.cannot_acknowledge,
        waited_ms=acknowledged.waited_ms,
    )


def settings_message(settings: SelfPreservationSettings) -> Any:
    """Returns a Settings message with all thresholds. `guard_enabled` is set if it was chosen."""
    message = pb.Settings(
        guard_percent=settings.percent,
        guard_at_least=settings.at_least,
        guard_window_s=int(settings.window_s),
        guard_hold_s=int(settings.hold_s),
    )
    if settings.enabled is not None:
        message.guard_enabled = settings.enabled
    return message
