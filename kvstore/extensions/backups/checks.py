"""The check of scheduled backups for `kvstore doctor`."""

from __future__ import annotations

from typing import Final

from kvstore.base.parsing.go_values import format_duration
from kvstore.extensions.doctor.findings import Check, Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation


def backups(cluster: ClusterObservation) -> Findings:
    """Reports scheduled backups that are late, failing, unreadable or not configured."""
    remedy = "Look for the cause in the members' logs, and check the destination."
    ages = []
    for member in cluster.responding:
        age_s = member.metrics.value("kvstore_backup_age_seconds")
        interval_s = member.metrics.value("kvstore_backup_interval_seconds")
        if age_s is not None and interval_s:
            ages.append((age_s, interval_s))
    if not ages:
        if all(each.has_diagnostics and each.metrics for each in cluster.responding):
            remedy = "Set --backup-destination. If another tool takes backups, use --skip backups."
            yield Finding("warning", "", "no scheduled backups are configured", remedy)
        else:
            yield Finding("unknown", "", "no member reports the age of a backup")
        return
    # A member that has found no backup reports its uptime, so the lowest age may not be a backup's.
    age_s, interval_s = max(ages)
    message = f"no backup has succeeded for {_duration(age_s)} (interval: {_duration(interval_s)})"
    failures = sum(
        each.metrics.value("kvstore_backup_failures_total") or 0 for each in cluster.responding
    )
    if age_s > 2 * interval_s:
        yield Finding("critical" if age_s > 4 * interval_s else "warning", "", message, remedy)
    elif {each.has_backup for each in cluster.responding} - {None} == {False}:
        yield Finding("warning", "", "no backup has succeeded yet", remedy)
    elif failures:
        message = f"{failures:.0f} backup attempts have failed since the members started"
        yield (
            Finding("warning", "", message, remedy)
            if age_s > interval_s
            else Finding("info", "", message)
        )
    else:
        yield Finding("info", "", f"no backup is overdue (interval: {_duration(interval_s)})")
    yield from _latest_backup(cluster)


def _latest_backup(cluster: ClusterObservation) -> Findings:
    """Reports whether the members can find and read the latest backup.

    If each member has its own directory, only one of them can.
    """
    checks = {each.name: each.backup for each in cluster.members if each.backup is not None}
    unchecked = [
        each
        for each in cluster.members
        if each.backup is None
        and (each.metrics.value("kvstore_backup_interval_seconds") or not each.has_diagnostics)
    ]
    expected = max(each.backup_revision for each in cluster.members)
    found = [(each.revision, each.name) for each in checks.values() if each.name]
    revision, name = max(found, default=(0, ""))
    readers = [each for each in checks.values() if each.name == name and not each.error]
    is_readable = bool(name and readers) and revision >= expected
    for member, check in checks.items():
        if check.error:
            yield Finding(
                "warning" if is_readable or not expected else "critical",
                member,
                f"cannot read the latest backup: {check.error}",
                "Check the member's backup destination, its credentials and its key file.",
            )
    if is_readable:
        part = "" if any(each.complete for each in readers) else "the start of "
        yield Finding("info", "", f"found and read {part}the latest backup, {name}")
    elif unchecked:
        for each in unchecked:
            source = "backup" if "backup" in each.errors else "diagnostics"
            yield not_checked(each, "the latest backup", source)
    elif revision < expected and not any(each.error for each in checks.values()):
        message = f"the latest backup (revision {expected}) is not in any member's destination"
        remedy = "Run `kvstore snapshot save` now, and find out what removed the backup."
        yield Finding("critical", "", message, remedy)


def _duration(seconds: float) -> str:
    return format_duration(seconds, "d", "h", "m", "s")


CHECKS: Final = {"backups": Check(backups, cluster_wide=True)}
