"""Merges a registration with the stored instance of the same ID."""

from __future__ import annotations

from kvstore.model.instances import REGISTERED, Instance, Reason, Status

__all__ = ("after_register",)


def after_register(wanted: Instance, before: Instance | None, now_ms: int) -> Instance:
    """`wanted` takes the place of `before`, if there was one under this id.

    An instance that registers again keeps the time of its first registration and an operator's
    override, and counts as heard. One that is STARTING begins anew: what kept an earlier run of it
    from being UP says nothing about this one.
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
    # Results of the cluster's own checks stay as long as the checks are the same. Results of other
    # checks are out of date when the instance says something else. Results that come with the
    # registration replace both.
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
    # While the instance stays drained or unhealthy, the text that explains it still holds.
    explains = again.status is before.status and again.status not in (Status.UP, Status.STARTING)
    text = before.reason.text if explains else ""
    return again.changed(Reason("updated", text or "registered again"), now_ms)
