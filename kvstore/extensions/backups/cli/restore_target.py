"""The options that choose a revision or a time, and the search for a backup that covers it."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, TypeVar

import click

from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.signals import termination_interrupts
from kvstore.extensions.backups.cli.sources import BackupSource
from kvstore.extensions.backups.manifest import Manifest

if TYPE_CHECKING:
    from kvstore.server.backups import Target


T = TypeVar("T")
_Command = TypeVar("_Command", bound=Callable[..., Any])

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_LATER_BACKUPS: Final = 3
"""How many backups after a time to try. Another member may have the marks that the first lacks."""


def target_options(command: _Command) -> _Command:
    """Adds --to-revision and --to-time to a command."""
    command = click.option(
        "--to-time",
        metavar="TIME",
        help="Restore the keys as of this time, such as 2026-01-01T12:00:00Z.",
    )(command)
    return click.option(
        "--to-revision",
        type=click.IntRange(min=1),
        metavar="N",
        help="Restore the keys as of this revision.",
    )(command)


def target_of(options: Mapping[str, Any]) -> Target | None:
    """Returns the point that the options select, or None for the whole backup."""
    from kvstore.server.backups import Target

    revision, text = options["to_revision"], options["to_time"]
    if text is None:
        return None if revision is None else Target(revision=revision)
    if revision is not None:
        raise bad_args("--to-revision and --to-time cannot be set together")
    try:
        # A local or relative time could select another revision on each host, so the offset is
        # required. Subtracting from a time without one raises TypeError.
        elapsed = datetime.fromisoformat(re.sub(" ?UTC$", "Z", text.strip().upper())) - _EPOCH
        time = _EPOCH + elapsed  # raises OverflowError outside the years 1 to 9999
        return Target(time_ms=(time - _EPOCH) // timedelta(milliseconds=1))
    except (OverflowError, TypeError, ValueError):
        raise bad_args(
            f"invalid --to-time {text!r:.60}; use a timestamp with a time zone, such as "
            "2026-01-01T12:00:00Z or 2026-01-01T13:00:00+01:00"
        ) from None


def read_backup(
    source: BackupSource, target: Target | None, read: Callable[[Path | BinaryIO], T]
) -> T:
    """Calls `read` with the selected backup or, given a destination, one that covers `target`.

    `read` raises TargetError, without side effects, for a backup that does not cover it.
    """
    from kvstore.server.backups import RestoreError, TargetError

    candidates: Sequence[Manifest | None] = [None]
    if target is not None and source.is_destination and not source.latest:
        candidates = _candidates(source.backups(), target)
    reasons = []
    for manifest in candidates:
        try:
            with termination_interrupts(), source.open(manifest) as backup:
                return read(backup)
        except TargetError as error:
            reasons.append(f"backup {manifest.name}: {error}" if manifest else str(error))
        except RestoreError as error:
            raise CliError(str(error)) from None
    raise CliError(f"cannot restore to {target}: {'; '.join(reasons)}")


def _candidates(backups: Sequence[Manifest], target: Target) -> list[Manifest]:
    """Returns the backups to try. The oldest one after the target has the least compaction."""
    if not target.revision:
        backups = sorted(backups, key=lambda each: each.time)  # misdated ones last
        earlier = [each for each in backups if each.time * 1000 < target.time_ms]
        return [*backups[len(earlier) :][:_LATER_BACKUPS], *earlier[-1:]]
    revision = target.revision
    covering = [each for each in backups if each.compacted_revision <= revision <= each.revision]
    if covering:
        return covering[:1]
    before = [each.revision for each in backups if each.revision < revision]
    after = [each.compacted_revision for each in backups if each.compacted_revision > revision]
    points = [
        f"revision {each}" for each in (max(before, default=0), min(after, default=0)) if each
    ]
    nearest = f"points are {' and '.join(points)}" if points[1:] else f"point is {points[0]}"
    advice = "" if after else "; if the cluster is running, save a new backup"
    raise CliError(
        f"cannot restore to {target}: no backup covers it; the nearest {nearest}{advice}"
    )
