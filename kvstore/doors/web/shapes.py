"""JSON representations of registry values, matching the CLI's `-w json` output."""

from __future__ import annotations

from typing import Any

from kvstore.model.instances import Instance, Status, results_of, to_json
from kvstore.model.names import ServiceName
from kvstore.model.times import rfc3339
from kvstore.registry.catalog import Entry, GuardNote
from kvstore.registry.explanations import Explanation
from kvstore.registry.history import What

__all__ = ("entry", "explanation", "guard", "instance", "moment", "past")


def moment(unix_ms: int) -> str:
    """Formats a timestamp as RFC 3339. Returns "" for 0, which means unknown."""
    return rfc3339(unix_ms) if unix_ms else ""


def entry(found: Entry) -> dict[str, Any]:
    """Returns the JSON representation of a stored instance."""
    return instance(found.known, found.revision, found.lease)


def instance(known: Instance, revision: int = 0, lease: int = 0) -> dict[str, Any]:
    """Returns the JSON representation of a current or past instance."""
    told = to_json(known._replace(extra={}, check=None, lease=lease))
    results = {
        each.name: {**each._asdict(), "status": str(each.status or Status.UNKNOWN)}
        for each in results_of(known.check)
    }
    if results:
        told["check"] = {"results": results}
    return {**told, "revision": revision, "routable": known.routable}


def past(what: What) -> dict[str, Any]:
    """Returns the JSON representation of a history event. An undecodable instance is reduced to its
    name."""
    known = what.instance
    return {
        "time": moment(what.time_ms),
        "event": what.event,
        "reason": what.reason._asdict(),
        "revision": what.revision,
        "instance": what.name._asdict() if known is None else instance(known, what.revision),
    }


def guard(name: ServiceName, note: GuardNote) -> dict[str, Any]:
    """Returns the JSON representation of a service's self-preservation state."""
    told = note.told
    return {
        "namespace": name.namespace,
        "service": name.service,
        "state": str(told.get("state", "")),
        "held": _count(told.get("silent")),
        "total": _count(told.get("of")),
        "since": str(told.get("since", "")),
        "until": str(told.get("until", "")),
    }


def _count(told: Any) -> int:
    return told if type(told) is int else 0


def explanation(found: Explanation) -> dict[str, Any]:
    """Returns the JSON explanation of why an instance is or is not routable."""
    return {
        "routable": found.routable,
        "verdict": found.verdict,
        "findings": [each._asdict() for each in found.findings],
    }
