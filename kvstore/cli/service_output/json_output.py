"""JSON output of the `service` commands. Scripts depend on these formats.

Instances are always encoded by `kvstore.client.registry.to_json`. Times are in RFC 3339 format.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from kvstore.base.timestamps import format_time
from kvstore.client.registry.instances import Instance, to_json
from kvstore.model.fields import ServiceName

if TYPE_CHECKING:
    from kvstore.client.registry.results import (
        AckSummary,
        DeregisterResult,
        DrainResult,
        Explanation,
        HistoryResult,
        ServiceSummary,
    )
    from kvstore.client.registry.values import InstanceEvent, SelfPreservationState, Settings


def instances(value: Iterable[Instance]) -> list[dict[str, Any]]:
    return [to_json(each) for each in value]


def event(instance_event: InstanceEvent, *, snapshot: bool = False) -> dict[str, Any]:
    """Encodes an event. `snapshot` marks it as part of a watch's initial state."""
    fields: dict[str, Any] = {
        "event": instance_event.event,
        "reason": {"code": instance_event.reason.code, "text": instance_event.reason.text},
        "revision": instance_event.revision,
        "instance": to_json(instance_event.instance),
    }
    if instance_event.left:
        fields["left"] = True
    if snapshot:
        fields["snapshot"] = True
    return fields


def self_preservation(name: ServiceName, held: SelfPreservationState) -> dict[str, Any]:
    """Encodes a service's self-preservation state."""
    return {
        "namespace": name.namespace,
        "service": name.service,
        "state": held.state,
        "held": held.held,
        "total": held.total,
        "since": format_time(held.since_ms),
        "until": format_time(held.until_ms),
    }


def summaries(value: Iterable[ServiceSummary]) -> list[dict[str, Any]]:
    """Encodes a list of service summaries."""
    return [
        {
            "namespace": each.name.namespace,
            "service": each.name.service,
            "instances": each.instances,
            "routable": each.routable,
            "stale": each.stale,
            "by_status": dict(sorted(each.by_status.items())),
            "tags": list(each.tags),
            "versions": list(each.versions),
            "revision": each.service_revision,
            "guard": None if each.guard is None else self_preservation(each.name, each.guard),
        }
        for each in value
    ]


def _acknowledged(value: AckSummary | None) -> dict[str, Any] | None:
    if value is None:
        return None
    return {
        "complete": value.complete,
        "acknowledged": value.acknowledged,
        "laggards": [
            {
                "subscriber": each.id,
                "member": f"{each.member_id:x}",
                "member_name": each.member_name,
                "acked_revision": each.acked_revision,
            }
            for each in value.laggards
        ],
        "silent_members": [f"{member:x}" for member in value.silent_members],
        "cannot_acknowledge": dict(value.cannot_acknowledge),
        "waited_s": value.waited_s,
    }


def deregistered(result: DeregisterResult) -> dict[str, Any]:
    """Encodes the result of a deregistration."""
    return {
        "existed": result.existed,
        "instance": None if result.last is None else to_json(result.last),
        "acknowledged": _acknowledged(result.acknowledged),
    }


def drained(result: DrainResult) -> dict[str, Any]:
    """Encodes the result of a drain."""
    return {
        "instances": instances(result.instances),
        "acknowledged": _acknowledged(result.acknowledged),
    }


def explanation(result: Explanation) -> dict[str, Any]:
    """Encodes the result of `service explain`."""
    return {
        "instance": None if result.instance is None else to_json(result.instance),
        "routable": result.routable,
        "verdict": result.verdict,
        "findings": [asdict(each) for each in result.findings],
        "recent": [{"time": format_time(each.time_ms), **event(each)} for each in result.recent],
    }


def history(result: HistoryResult, *, point_in_time: bool) -> Any:
    """Encodes the events, oldest first, or with `point_in_time` the instances at a point in
    time."""
    if not point_in_time:
        ordered = sorted(result.events, key=lambda each: each.event.revision)
        return [{"time": format_time(each.time_ms), **event(each.event)} for each in ordered]
    return {
        "revision": result.as_of_revision,
        "time": format_time(result.as_of_ms),
        "instances": instances(result.instances),
        "unknown": [each.id for each in result.unknown],
    }


def settings(value: Settings, *, stored: bool) -> dict[str, Any]:
    """Encodes a service's settings. Null stands for the server's default."""
    return {"stored": stored, **asdict(value)}
