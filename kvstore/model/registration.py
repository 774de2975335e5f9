"""Merges a registration with the stored instance of the same ID."""

from __future__ import annotations

from kvstore.base.extension import instance_rules
from kvstore.model.instances import REGISTERED, Instance, Reason, Status, replaced


def after_register(requested: Instance, before: Instance | None, now_ms: int) -> Instance:
    """Returns the instance to store when `requested` is registered over `before`, if any.

    Registering again preserves the original registration time and any operator override, and serves
    as a heartbeat. Registering as STARTING discards earlier check results, which belong to a
    previous run.
    """
    if before is None:
        return replaced(
            requested,
            reason=REGISTERED,
            changed_ms=now_ms,
            registered_ms=now_ms,
            silent=False,
            stale=False,
            override=None,
        )
    for rules in instance_rules(requested.extra):
        requested = rules.merge(requested, before)
    # Results of server-side checks are retained while the checks are unchanged. Other results
    # become obsolete when the reported status changes. Results included in the registration replace
    # both.
    checked = (
        requested.check is None and bool(requested.checks) and requested.checks == before.checks
    )
    is_unchanged = (
        requested.reported is before.reported and requested.reported is not Status.STARTING
    )
    keeps_results = requested.check is None and (checked or is_unchanged)
    merged = replaced(
        requested,
        reported=before.reported if checked else requested.reported,
        registered_ms=before.registered_ms,
        changed_ms=before.changed_ms,
        reason=before.reason,
        override=before.override,
        check=before.check if keeps_results else requested.check,
        silent=False,
        stale=False,
    )
    # Compare the main port separately. It is the first of the ports, and `==` ignores their order.
    if merged == before and merged.port == before.port:
        return before
    if before.silent or before.stale:
        return merged.changed(Reason("recovered", "registered again"), now_ms)
    # While the instance stays drained or unhealthy, keep the reason that explains it.
    explains = merged.status is before.status and merged.status not in (Status.UP, Status.STARTING)
    text = before.reason.text if explains else ""
    return merged.changed(Reason("updated", text or "registered again"), now_ms)
