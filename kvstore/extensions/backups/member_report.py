"""What a member tells `kvstore doctor` about its scheduled backups."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from kvstore.api.member import MemberApi
from kvstore.extensions.backups.schedule import MemberStatus
from kvstore.pb import diagnostics_pb2 as pb


class ScheduledBackups(NamedTuple):
    """What the component shares. Members without backups do not import the jobs."""

    status: Callable[[], MemberStatus]
    check: Callable[[float], Awaitable[dict[str, Any]]]
    """Reads the latest backup for some seconds, and returns the fields of a `BackupCheck`."""


async def add_to_report(
    member: MemberApi, request: pb.ReportRequest, response: pb.ReportResponse
) -> None:
    """Adds the last backup that the member knows of, and the result of reading it."""
    backups = member.shared(ScheduledBackups)
    if backups is None:
        return
    if request.metrics:
        last = backups.status().last
        response.has_backup = last is not None
        response.backup_revision = 0 if last is None else last.revision
    if request.backup_ms:
        response.backup.CopyFrom(pb.BackupCheck(**await backups.check(request.backup_ms / 1000)))
