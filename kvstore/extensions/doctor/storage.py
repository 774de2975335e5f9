"""Checks of disks, revisions, quota, fragmentation and compaction."""

from __future__ import annotations

from typing import Final

from kvstore.base.disk_size import required_disk_bytes
from kvstore.cli.divergence import divergences
from kvstore.cli.go_format import size
from kvstore.extensions.doctor.findings import Finding, Findings, Severity, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation, latency
from kvstore.store.statemachine.quota import WHEN_FULL_PERCENT

_SLOW_FSYNC_S: Final = 0.016
"""The first histogram bound above the recommended 10 ms."""
_SLOW_FSYNCS_MIN: Final = 3
_LOW_DISK_BYTES: Final = 1024**3
_FULL_DISK_BYTES: Final = 256 * 1024**2
"""Below this, a member is fenced, or rejects new data if the quorum needs it."""
_QUOTA_WARNING: Final = 0.8
_QUOTA_CRITICAL: Final = 0.95
_FRAGMENTED_BYTES: Final = 100 * 1000**2
_UNCOMPACTED_REVISIONS: Final = 10_000
_RETAINED_REVISIONS: Final = 1_000_000
_BY_SIZE: Final = "Start every member with kvstore 2.0 or later and the default compaction by size"
_RECLAIM: Final = (
    f"{_BY_SIZE}, or run `kvstore compaction` and `kvstore defrag`, or raise --quota-backend-bytes."
)
_DELETE: Final = "Delete keys (see the `prefixes` check), or raise --quota-backend-bytes."


def _history_percent(member: MemberObservation) -> int:
    """Returns the setting of compaction by size. If it is not 0, the quota counts bytes in use."""
    flags = member.flags or {}
    return int(flags.get("auto-compaction-quota-percent", 0))


def disks(cluster: ClusterObservation) -> Findings:
    """Reports slow, stalled and full disks."""
    for member in cluster.responding:
        name, metrics = member.name, member.metrics
        missing = metrics.value("kvstore_disk_missing_bytes")
        # A member may use all of a disk that is large enough, and frees its own files in time.
        free = None if missing == 0 else metrics.value("kvstore_disk_free_bytes")
        if metrics.value("kvstore_disk_stalled"):
            yield Finding("critical", name, "the disk is stalled", "Repair or replace the disk.")
        elif metrics.value("kvstore_member_fenced") or (
            free is not None and free < _FULL_DISK_BYTES
        ):
            remedy = "Free disk space. The member resumes by itself."
            yield Finding("critical", name, "the disk is full, so it rejects requests", remedy)
        elif free is not None and free < _LOW_DISK_BYTES:
            message = f"only {size(int(free))} of disk space is free"
            remedy = "Free disk space, or enlarge the volume."
            if member.quota_bytes is not None and member.quota_bytes > 0:
                remedy += f" The quota needs {size(required_disk_bytes(member.quota_bytes))}."
            yield Finding("warning", name, message, remedy)
        if repairs := sum(metrics.by("kvstore_repairs_total", "kind").values()):
            message = f"corrupt files were repaired {repairs:.0f} times"
            remedy = "Check the disk. Then delete member/repairs and restart to reset the count."
            yield Finding("warning", name, message, remedy)
        times = latency(member, "etcd_disk_wal_fsync_duration_seconds")
        if times is None:
            yield not_checked(member, "the fsync times", "metrics")
        elif (slow_s := times.exceeded_by(0.01, _SLOW_FSYNCS_MIN)) >= _SLOW_FSYNC_S:
            message = f"over 1% of fsyncs take more than {slow_s * 1000:.0f} ms ({times.period})"
            yield Finding("warning", name, message, "Put --data-dir or --wal-dir on its own SSD.")


def revisions(cluster: ClusterObservation) -> Findings:
    """Reports members that have applied the same entries with different results."""
    for problem in divergences({each.name: each.applied for each in cluster.responding}):
        remedy = "Replace the member that differs from the majority with `kvstore member replace`."
        yield Finding("critical", "", problem, remedy)


def quota(cluster: ClusterObservation) -> Findings:
    """Reports alarms, and databases that are close to their quota."""
    known = [each.alarms for each in cluster.responding if each.alarms is not None]
    if not known:
        yield Finding("unknown", "", "cannot read the alarms, which needs a quorum and a login")
    remedies = {
        "NOSPACE": f"{_DELETE} If the alarm does not then clear itself, run `kvstore alarm disarm`."
        if all(map(_history_percent, cluster.responding))
        else f"{_RECLAIM} Then run `kvstore alarm disarm`.",
        "CORRUPT": "Start any members that are down. If the alarm stays, find the corrupt member "
        "with `kvstore endpoint hashkv --cluster`, and replace it.",
    }
    for alarm in sorted({alarm for alarms in known for alarm in alarms}):
        message = f"the {alarm} alarm is active, so writes are rejected"
        yield Finding("critical", "", message, remedies.get(alarm, ""))
    for member in cluster.responding:
        percent = _history_percent(member)
        used = member.db_in_use_bytes if percent else member.db_bytes
        # Above 50 percent, history leaves less of the quota free by design.
        margin = min(1.0, (100 - percent) / 50)
        if (charged := member.metrics.value("kvstore_quota_charged_bytes")) is not None:
            used, margin = int(charged), 1.0
        elif percent == WHEN_FULL_PERCENT:
            used = None  # The size says nothing, because the history may fill the quota.
        if used is None or member.quota_bytes is None:
            yield not_checked(member, "the quota", "metrics")
        elif (share := used / member.quota_bytes) >= 1 - margin * (1 - _QUOTA_WARNING):
            severity: Severity = (
                "critical" if share >= 1 - margin * (1 - _QUOTA_CRITICAL) else "warning"
            )
            message = f"the database uses {share:.0%} of its quota of {size(member.quota_bytes)}"
            yield Finding(severity, member.name, message, _DELETE if percent else _RECLAIM)


def fragmentation(cluster: ClusterObservation) -> Findings:
    """Reports databases that are mostly free space, if that space is worth reclaiming."""
    for member in cluster.responding:
        if not member.db_bytes or not member.db_in_use_bytes:
            yield not_checked(member, "the database size", "metrics")
            continue
        free = member.db_bytes - member.db_in_use_bytes
        worthwhile = min(_FRAGMENTED_BYTES, (member.quota_bytes or 4 * _FRAGMENTED_BYTES) // 4)
        if free > member.db_in_use_bytes and free >= worthwhile:
            message = f"{size(free)} of the database's {size(member.db_bytes)} is free space"
            remedy = f"Run `kvstore defrag --endpoints {member.endpoint}`, one member at a time."
            if (member.flags or {}).get("auto-defrag") == "true":
                yield Finding("info", member.name, f"{message}, which it reuses or reclaims itself")
            else:
                yield Finding("warning", member.name, message, remedy)


def compaction(cluster: ClusterObservation) -> Findings:
    """Reports a history that grows without limit."""
    flags = (each.flags or {} for each in cluster.responding)
    if any(each.get("auto-compaction-quota-percent", "0") != "0" for each in flags):
        return  # Compaction by size also runs on followers.
    remedy = f"{_BY_SIZE}, with or without --auto-compaction-retention."
    enabled = {
        each.name: bool(each.flags.get("auto-compaction-retention", "0").strip("0.hms"))
        for each in cluster.responding
        if each.flags is not None
    }
    if any(enabled.values()):
        for name in (name for name, on in enabled.items() if not on):
            message = "has no automatic compaction, so compaction stops while it is the leader"
            yield Finding("warning", name, message, remedy)
        return
    states = [
        (each.revision, int(compacted))
        for each in cluster.responding
        if each.revision is not None
        and (compacted := each.metrics.value("etcd_debugging_mvcc_compact_revision")) is not None
    ]
    if not states:
        yield not_checked(cluster.responding[0], "the compacted revision", "metrics")
        return
    revision, compacted = max(states)
    if compacted <= 0 and revision > _UNCOMPACTED_REVISIONS:
        yield Finding("warning", "", f"none of {revision:,} revisions has been compacted", remedy)
    elif revision - compacted > _RETAINED_REVISIONS:
        message = (
            f"{revision - int(compacted):,} revisions have accumulated since the last compaction"
        )
        yield Finding("warning", "", message, remedy)
    elif enabled:
        yield Finding(
            "info", "", f"the history is small ({revision - max(compacted, 0):,} revisions)"
        )
