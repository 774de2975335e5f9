"""Merges a registration with the stored instance of the same ID."""

from __future__ import annotations

from kvstore.model.instances import REGISTERED, Instance, Reason, Status

__all__ = ("after_register",)


def after_register(wanted: Instance, before: Instance | None, now_ms: int) -> Instance:
    """Returns the instance to store when `wanted` is registered over `before`, if any.

    Registering again preserves the original registration time and any operator override, and serves
    as a heartbeat. Registering as STARTING discards earlier check results, which belong to a
    previous run.
    """
    if before is None:
        return wanted._replace(
            reason=REGISTERED,
            changed_ms=now_ms,
            registered_ms=now_ms,
            silent=False,
            stale=False,
            override=None,
        )
    # Results of server-side checks are retained while the checks are unchanged. Other results
    # become obsolete when the reported status changes. Results included in the registration replace
    # both.
    checked = wanted.check is None and bool(wanted.checks) and wanted.checks == before.checks
    goes_on = wanted.reported is before.reported and wanted.reported is not Status.STARTING
    keeps_results = wanted.check is None and (checked or goes_on)
    again = wanted._replace(
        reported=before.reported if checked else wanted.reported,
        registered_ms=before.registered_ms,
        changed_ms=before.changed_ms,
        reason=before.reason,
        override=before.override,
        check=before.check if keeps_results else wanted.check,
        silent=False,
        stale=False,
    )
    if again == before:
        return before
    if before.silent or before.stale:
        return again.changed(Reason("recovered", "registered again"), now_ms)
    # While the instance stays drained or unhealthy, keep the reason that explains it.
    explains = again.status is before.status and again.status not in (Status.UP, Status.STARTING)
    text = before.reason.text if explains else ""
    return again.changed(Reason("updated", text or "registered again"), now_ms)
