"""Validates the `--backup-*` flags and builds the component that takes scheduled backups."""

from __future__ import annotations

from os.path import abspath
from pathlib import Path

from kvstore.api.context import Component, ExtensionContext
from kvstore.extensions.backups.flags import BACKUP_FLAGS
from kvstore.server.settings import Settings, UsageError, reject_if


def configure_backups(settings: Settings, _notes: list[str]) -> Component | None:
    """Returns the component, or None without a destination. Raises UsageError."""
    if not settings.text("backup-destination"):
        for flag in BACKUP_FLAGS:
            reject_if(
                settings.values[flag.name] != flag.default_value,
                f"{settings.origin(flag.name)} requires --backup-destination",
            )
        return None
    from kvstore.extensions.backups.job import BackupJobs, BackupSettings
    from kvstore.extensions.backups.mark_recorder import recording_marks
    from kvstore.extensions.backups.member_report import ScheduledBackups
    from kvstore.extensions.backups.scheduler import Scheduler

    backups = BackupSettings(
        settings.text("backup-destination"),
        settings.seconds("backup-interval"),
        settings.int("backup-retain-count"),
        settings.seconds("backup-retain-age"),
        settings.seconds("backup-timeout"),
        settings.text("backup-encryption-key-file"),
        settings.text("backup-s3-endpoint"),
        settings.text("backup-s3-sse"),
        settings.text("backup-s3-sse-kms-key-id"),
    )
    for name, value, minimum, unit in (
        ("backup-interval", backups.interval_s, 1, "s"),
        ("backup-timeout", backups.timeout_s, 1, "s"),
        ("backup-retain-count", backups.retain_count, 0, ""),
        ("backup-retain-age", backups.retain_age_s, 0, "s"),
    ):
        reject_if(
            value < minimum,
            f"{settings.origin(name)} is {value:g}{unit}; it must be at least {minimum}{unit}",
        )
    _check_destination(settings)

    def component(context: ExtensionContext) -> None:
        jobs = BackupJobs(context, backups)
        scheduler = Scheduler(context.member, jobs, backups.interval_s)
        context.member.metrics.register(scheduler)
        context.member.share(ScheduledBackups(scheduler.status, jobs.check))
        context.serve.while_serving(recording_marks(context.store, context.member))
        context.serve.while_serving(scheduler.running())

    return component


def _check_destination(settings: Settings) -> None:
    """Checks the flags and the key file. An unreachable destination must not prevent a start."""
    from kvstore.extensions.backups.destination import open_destination
    from kvstore.extensions.backups.objects import BackupError, is_url

    location, origin = settings.text("backup-destination"), settings.origin("backup-destination")
    try:
        open_destination(
            location,
            s3_endpoint=settings.text("backup-s3-endpoint"),
            s3_sse=settings.text("backup-s3-sse"),
            s3_sse_kms_key_id=settings.text("backup-s3-sse-kms-key-id"),
            key_file=settings.text("backup-encryption-key-file"),
        )
    except BackupError as error:
        raise UsageError(f"cannot schedule backups: {error}") from None
    # Symbolic links are not resolved, because a network file system may hang.
    reject_if(
        not is_url(location)
        and Path(abspath(location)).is_relative_to(abspath(settings.data_dir())),
        f"{origin} is {location}, which is inside the data directory and would be lost with it; "
        "choose a directory on another disk",
    )
