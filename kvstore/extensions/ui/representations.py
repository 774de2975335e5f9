"""JSON representations of registry values, matching the CLI's `-w json` output."""

from __future__ import annotations

from typing import Any

from kvstore.base.timestamps import format_time
from kvstore.model.fields import ServiceName, Status
from kvstore.model.instances import Instance, results_of, to_json
from kvstore.registry.catalog_entries import CatalogEntry, SelfPreservationRecord
from kvstore.registry.explanations import Explanation
from kvstore.registry.history import HistoryEvent


def entry(stored: CatalogEntry) -> dict[str, Any]:
    """Returns the JSON representation of a stored instance."""
    return instance(stored.valid_instance._replace(lease=stored.lease), stored.revision)


def instance(value: Instance, revision: int = 0) -> dict[str, Any]:
    """Returns the JSON representation of a current or past instance."""
    fields = to_json(value._replace(extra={}, check=None))
    results = {
        each.name: {**each._asdict(), "status": str(each.status or Status.UNKNOWN)}
        for each in results_of(value.check)
    }
    if results:
        fields["check"] = {"results": results}
    return {**fields, "revision": revision, "routable": value.routable}


def history_event(event: HistoryEvent) -> dict[str, Any]:
    """Returns the JSON representation of a history event. An undecodable instance is reduced to its
    name."""
    value = event.instance
    return {
        "time": format_time(event.time_ms),
        "event": event.event,
        "reason": event.reason._asdict(),
        "revision": event.revision,
        "instance": event.name._asdict() if value is None else instance(value, event.revision),
    }


def self_preservation(name: ServiceName, note: SelfPreservationRecord) -> dict[str, Any]:
    """Returns the JSON representation of a service's self-preservation state."""
    fields = note.fields
    return {
        "namespace": name.namespace,
        "service": name.service,
        "state": str(fields.get("state", "")),
        "held": _count(fields.get("silent")),
        "total": _count(fields.get("of")),
        "since": str(fields.get("since", "")),
        "until": str(fields.get("until", "")),
    }


def _count(value: Any) -> int:
    return value if type(value) is int else 0


def explanation(result: Explanation) -> dict[str, Any]:
    """Returns the JSON explanation of why an instance is or is not routable."""
    return {
        "routable": result.routable,
        "verdict": result.verdict,
        "findings": [each._asdict() for each in result.findings],
    }
