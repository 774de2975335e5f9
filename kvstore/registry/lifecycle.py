"""Pure functions that apply lifecycle events to an instance.

    register ─► (as reported) ─► missed heartbeats: DOWN ─► heartbeat: as reported again
                      │                      └─► grace period over, deregistered: key deleted
                      └─ self-preservation: stale, status unchanged

Each change carries a reason code and message. A function that changes nothing returns the same
object, so that nothing is written and no watcher is woken.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum
from typing import Any, Final

from kvstore.model.instances import ISSUERS, Instance, Reason, Status, ValidationError
from kvstore.model.limits import CHECKS_MAX, REASON_CHARS_MAX
from kvstore.store.statemachine import DELETE, ChangeCause, JournalRecord

EVENTS: Final[Mapping[str, str]] = {
    "registered": "registered",
    "updated": "updated",
    "missed_heartbeat": "unhealthy",
    "check_failed": "unhealthy",
    "confirmed": "unhealthy",
    "recovered": "recovered",
    "drained": "drained",
    "deregistered": "deregistered",
    "expired": "expired",
}
"""Maps reason codes to the event types that watchers receive. All other codes are updates."""


_CONFIRMED: Final = "no heartbeat, and an operator confirmed that it is gone"
CRITICAL_TOO_LONG: Final = "critical for longer than DeregisterCriticalServiceAfter"
_CRASHED: Final = re.compile(r" (exited with code (?!0|143)|was killed by (?!SIGTERM))")
"""Matches the reason with which an agent deregisters an application that crashed. Code 143
is the result of SIGTERM, as sent by `docker stop`."""
WRITTEN_BY_CLIENT: Final = Reason("updated", "written by a client")


class HeartbeatState(Enum):
    """An instance's heartbeat state as seen by the leader."""

    BEATING = "beating"
    SILENT = "silent"
    HELD = "held"
    """Heartbeats are missing, but self-preservation is holding the status."""
    CONFIRMED = "confirmed"
    """Heartbeats are missing, and an operator confirmed that the instance is gone."""


def event_of(reason: Reason) -> str:
    """Returns the event type that watchers receive for a reason."""
    return EVENTS.get(reason.code, "updated")


def is_failure(removal: Reason) -> bool:
    """Returns whether an instance was removed because it failed, rather than on purpose."""
    text = removal.text
    return removal.code == "expired" or text == CRITICAL_TOO_LONG or bool(_CRASHED.search(text))


def reason_of(record: JournalRecord) -> Reason:
    """Returns the reason for a journal record."""
    match record.cause:
        case ChangeCause.REGISTRY:
            return Reason.of_line(record.reason)
        case ChangeCause.LEASE_EXPIRED:
            return Reason("expired", "its lease expired")
        case ChangeCause.LEASE_REVOKED:
            return Reason("deregistered", "its lease was revoked")
    if record.op == DELETE:
        return Reason("deregistered", "deleted by a client")
    return WRITTEN_BY_CLIENT


def after_report(instance: Instance, status: Status, text: str, now_ms: int) -> Instance:
    """Applies a status reported by the instance."""
    if instance.reported is status:
        return instance
    code = "drained" if status is Status.DRAINING else "updated"
    return instance.changed(Reason(code, text), now_ms, reported=status)


def after_late_report(instance: Instance, status: Status, text: str, now_ms: int) -> Instance:
    """Applies both the status and the heartbeat of an instance that had missed one."""
    if status in (instance.reported, Status.DEGRADED):
        reason = Reason("recovered", text or "heartbeats resumed")
        return instance.changed(reason, now_ms, reported=status, silent=False)
    return after_report(instance._replace(silent=False), status, text, now_ms)


def after_check(
    instance: Instance, status: Status, output: Mapping[str, Any], now_ms: int
) -> Instance:
    """Applies a health check's status and stores its output.

    The output is stored only when the status changes.
    """
    if instance.reported is status:
        return instance
    healthy = status in (Status.UP, Status.DEGRADED)
    code = "recovered" if healthy else "check_failed"
    text = str(output.get("summary", ""))
    return instance.changed(Reason(code, text), now_ms, reported=status, check=dict(output))


_WORST_FIRST: Final = (Status.DOWN, Status.DEGRADED, Status.STARTING, Status.UNKNOWN, Status.UP)


def after_result(
    instance: Instance, status: Status, result: Mapping[str, Any], text: str, now_ms: int
) -> Instance:
    """Applies the result of one of several checks: {"name", "output", "checked_at"}.

    The worst result becomes the reported status, unless the instance reported DRAINING or
    OUT_OF_SERVICE. As in `after_check`, new output alone is not stored, with two exceptions: a
    check that has never passed, whose output explains why, and the `ISSUERS` result, which consists
    only of output.
    """
    if status not in _WORST_FIRST:
        raise ValidationError(
            f"invalid check status {status}: expected one of {', '.join(sorted(_WORST_FIRST))}"
        )
    name = str(result.get("name", ""))
    before = (instance.check or {}).get("results", {})
    results: dict[str, Any] = dict(before) if isinstance(before, Mapping) else {}
    previous = results.get(name)
    if isinstance(previous, Mapping) and previous.get("status") == status:
        summary_changed = status is Status.STARTING and _summary(previous) != _summary(result)
        issuers_changed = name == ISSUERS and previous.get("output") != result.get("output")
        if not (summary_changed or issuers_changed):
            return instance
    results[name] = {**result, "status": str(status)}
    if len(results) > CHECKS_MAX:
        raise ValidationError(f"too many check results: {len(results)} (limit {CHECKS_MAX})")
    check = {"results": results}
    if instance.reported in (Status.DRAINING, Status.OUT_OF_SERVICE):
        reason = Reason("updated", text or f"check {name!r} reported {status}")
        return instance.changed(reason, now_ms, check=check)
    found = {str(each.get("status")) for each in results.values()}
    worst = next(each for each in _WORST_FIRST if each in found)
    if status is not worst:  # another result is the cause of the status
        cause = next(each for each in results.values() if str(each.get("status")) == worst)
        name, status = str(cause.get("name")), worst
        text = f"{name}: {_summary(cause)}"[:REASON_CHARS_MAX] if _summary(cause) else ""
    code = "updated"
    if worst is not instance.reported:
        code = "recovered" if worst is Status.UP else "check_failed"
    reason = Reason(code, text or f"check {name!r} reported {status}")
    return instance.changed(reason, now_ms, reported=worst, check=check)


def _summary(result: Mapping[str, Any]) -> str:
    return str(result.get("output", "")).partition("\n")[0]


def after_override(instance: Instance, status: Status | None, text: str, now_ms: int) -> Instance:
    """Applies an operator's status override, or clears it if `status` is None."""
    if instance.override is status:
        return instance
    if status is None:
        return instance.changed(Reason("released", text), now_ms, override=None)
    code = "drained" if status is Status.DRAINING else "overridden"
    return instance.changed(Reason(code, text), now_ms, override=status)


def after_heartbeat_state(instance: Instance, state: HeartbeatState, now_ms: int) -> Instance:
    """Applies the heartbeat state that the leader determined."""
    if state is HeartbeatState.BEATING:
        if not (instance.silent or instance.stale):
            return instance
        reason = Reason("recovered", "heartbeats resumed")
        return instance.changed(reason, now_ms, silent=False, stale=False)
    if state is HeartbeatState.HELD:
        if instance.stale or instance.silent:  # Only a heartbeat brings back one that is DOWN.
            return instance
        reason = Reason(
            "stale",
            f"no heartbeat for {instance.ttl_s} s; self-preservation is holding its status "
            "because too many instances of the service missed their heartbeats together",
        )
        return instance.changed(reason, now_ms, stale=True)
    if instance.silent:
        return instance
    if state is HeartbeatState.CONFIRMED:
        reason = Reason("confirmed", _CONFIRMED)
    else:
        reason = Reason("missed_heartbeat", f"no heartbeat for {instance.ttl_s} s")
    return instance.changed(reason, now_ms, silent=True, stale=False)


def deregistered(text: str = "") -> Reason:
    """Returns the reason for an explicit deregistration."""
    return Reason("deregistered", text)


def expired(instance: Instance, *, confirmed: bool = False) -> Reason:
    """Returns the reason for removing an instance that expired or was confirmed as gone.

    `confirmed` is needed if a later change has replaced that reason, or it was never stored.
    """
    if confirmed or (instance.silent and instance.reason.code == "confirmed"):
        return Reason("expired", _CONFIRMED)
    return Reason(
        "expired", f"no heartbeat for {instance.ttl_s} s and a grace period of {instance.grace_s} s"
    )
