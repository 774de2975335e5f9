"""Converts between the registry's protobuf messages and the client's value types.

`details`, `results` and `values` are imported on first access; see `instances`.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from kvstore.client import lazy
from kvstore.client.registry.instances import (
    Instance,
    Reason,
    RegistryHeader,
    Selection,
    check_to_json,
)
from kvstore.model.fields import FIELDS, InstanceName, Kind, ServiceName, Status
from kvstore.pb import registry_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client.registry import details, results, values
    from kvstore.client.registry.results import (
        AckSummary,
        HeartbeatResult,
        PastEvent,
        ServiceSummary,
        Update,
    )
    from kvstore.client.registry.values import (
        Check,
        CheckResult,
        InstanceEvent,
        InvalidEntry,
        SelfPreservationState,
        Settings,
    )
else:
    details = lazy.LazyModule("kvstore.client.registry.details")
    results = lazy.LazyModule("kvstore.client.registry.results")
    values = lazy.LazyModule("kvstore.client.registry.values")

__all__ = (
    "acknowledged",
    "check_result_to_pb",
    "event",
    "guard",
    "header",
    "heartbeat_result",
    "instance",
    "instance_name",
    "instance_name_to_pb",
    "instance_to_pb",
    "milliseconds",
    "past_event",
    "selection_to_pb",
    "service_name_to_pb",
    "settings",
    "settings_to_pb",
    "status",
    "status_to_pb",
    "invalid_entry",
    "summary",
    "update",
)

_STATUSES: Final = {pb.Status.Value(each): each for each in Status}
_REGISTERED: Final = tuple(
    each.name
    for each in FIELDS
    if each.flag and each.kind not in (Kind.NAME, Kind.PORTS, Kind.CHECKS)
)
"""The registration fields that need no conversion."""
_registered_values: Final = attrgetter(*_REGISTERED)


def status(number: int) -> Status:
    """Converts a protobuf status. Unrecognized values become UNKNOWN."""
    return _STATUSES.get(number, Status.UNKNOWN)


def status_to_pb(value: Status) -> Any:
    """Returns the protobuf value of a status."""
    return pb.Status.Value(value.value)


def milliseconds(seconds: float) -> int:
    """Converts seconds to whole milliseconds."""
    return round(seconds * 1000)


def header(message: Any) -> RegistryHeader:
    """Converts a Header message."""
    return RegistryHeader(
        message.cluster_id, message.member_id, message.revision, message.no_leader
    )


def instance_name(message: Any) -> InstanceName:
    """Converts an InstanceName message."""
    return InstanceName(message.namespace, message.service, message.id)


def instance_name_to_pb(namespace: str, service: str, id: str) -> Any:
    return pb.InstanceName(namespace=namespace, service=service, id=id)


def service_name_to_pb(namespace: str, service: str) -> Any:
    return pb.ServiceName(namespace=namespace, service=service)


def instance(message: Any) -> Instance:
    """Converts an Instance message."""
    name = message.name
    return Instance(
        namespace=name.namespace,
        service=name.service,
        id=name.id,
        address=message.address,
        zone=message.zone,
        region=message.region,
        version=message.version,
        silent=message.silent,
        stale=message.stale,
        ports={port.name: port.number for port in message.ports},
        weight=message.weight if message.HasField("weight") else 1,
        tags=tuple(message.tags),
        metadata=dict(message.metadata),
        routable=message.routable,
        ttl_s=message.ttl_s,
        registered_at_ms=message.registered_at_ms,
        changed_at_ms=message.changed_at_ms,
        lease=message.lease,
        create_revision=message.create_revision,
        mod_revision=message.mod_revision,
        status=status(message.status),
        reported=status(message.reported),
        override=status(message.override) if message.override else None,
        grace_s=message.grace_s if message.HasField("grace_s") else None,
        drain_s=message.drain_s if message.HasField("drain_s") else None,
        reason=_reason(message.reason),
        check_results=tuple(map(_check_result, message.check_results)),
        checks=tuple(map(_check, message.checks)),
    )


def instance_to_pb(value: Instance) -> Any:
    """Builds the message for a registration, omitting the fields that the server sets."""
    return pb.Instance(
        name=instance_name_to_pb(value.namespace, value.service, value.id),
        ports=[{"name": name, "number": number} for name, number in value.ports.items()],
        checks=map(check_to_json, value.checks),
        **dict(zip(_REGISTERED, _registered_values(value), strict=True)),
    )


def _reason(message: Any) -> Reason:
    return Reason(message.code, message.text)


def _check_result(message: Any) -> CheckResult:
    return details.CheckResult(
        message.name, status(message.status), message.output, message.checked_at_ms
    )


def check_result_to_pb(value: CheckResult) -> Any:
    return pb.CheckResult(
        name=value.name,
        status=status_to_pb(value.status),
        output=value.output,
        checked_at_ms=value.checked_at_ms,
    )


def _check(message: Any) -> Check:
    kind = message.WhichOneof("kind") or "tcp"
    interval_s, timeout_s = message.interval_ms / 1000, message.timeout_ms / 1000
    return details.check_of(message, kind, getattr(message, kind), interval_s, timeout_s)


def selection_to_pb(value: Selection) -> Any:
    return pb.Selection(
        health=value.health.value,
        tags=value.tags,
        version=value.version,
        prefer_zone=value.prefer_zone,
        only_preferred=value.only_preferred,
        unknown_is_healthy=value.unknown_is_healthy,
        include_standby=value.include_standby,
    )


def event(message: Any) -> InstanceEvent:
    """Converts an InstanceEvent message."""
    return values.InstanceEvent(
        message.event,
        _reason(message.reason),
        message.revision,
        instance(message.instance),
        message.left,
        message.time_ms,
    )


def past_event(message: Any) -> PastEvent:
    """Converts a PastEvent message."""
    return results.PastEvent(message.time_ms, event(message.event))


def guard(holder: Any) -> SelfPreservationState | None:
    """Converts a message's optional self-preservation state."""
    if not holder.HasField("guard"):
        return None
    message = holder.guard
    return details.SelfPreservationState(
        message.since_ms, message.until_ms, message.held, message.total, message.state
    )


def heartbeat_result(message: Any) -> HeartbeatResult:
    """Converts a HeartbeatResponse message."""
    return results.HeartbeatResult(header(message.header), tuple(message.ttl_s))


def invalid_entry(message: Any) -> InvalidEntry:
    """Converts the report of an invalid registry key."""
    return details.InvalidEntry(message.key, message.problem)


def summary(message: Any) -> ServiceSummary:
    """Converts a ServiceSummary message."""
    return results.ServiceSummary(
        ServiceName(message.name.namespace, message.name.service),
        message.instances,
        message.routable,
        message.stale,
        dict(message.by_status),
        tuple(message.tags),
        tuple(message.versions),
        message.service_revision,
        guard(message),
    )


def acknowledged(holder: Any) -> AckSummary | None:
    """Converts a message's optional acknowledgment summary."""
    if not holder.HasField("acknowledged"):
        return None
    message = holder.acknowledged
    return results.AckSummary(
        complete=message.complete,
        acknowledged=message.acknowledged,
        laggards=tuple(
            results.Subscriber(each.id, each.member_id, each.member_name, each.acked_revision)
            for each in message.laggards
        ),
        silent_members=tuple(message.silent_members),
        cannot_acknowledge=dict(message.cannot_acknowledge),
        waited_s=message.waited_ms / 1000,
    )


def update(message: Any, endpoint: str = "") -> Update:
    """Converts a WatchResponse message that was received from `endpoint`."""
    unselected = tuple(map(instance_name, message.unselected))
    return results.Update(
        header=header(message.header),
        revision=message.revision,
        is_snapshot=message.is_snapshot,
        snapshot=tuple(map(instance, message.snapshot)),
        events=tuple(map(event, message.events)),
        is_progress=message.is_progress,
        guard=guard(message),
        endpoint=endpoint,
        unselected=unselected if message.has_unknown_removals else None,
        is_filtered=message.is_filtered,
    )


def settings(message: Any) -> Settings:
    """Converts a Settings message."""
    return values.Settings(
        **{
            name: getattr(message, name) if message.HasField(name) else None
            for name in values.Settings.__dataclass_fields__
        }
    )


def settings_to_pb(value: Settings) -> Any:
    fields = {name: getattr(value, name) for name in values.Settings.__dataclass_fields__}
    return pb.Settings(**fields)
