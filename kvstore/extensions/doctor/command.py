"""The `doctor` command."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import BinaryIO, Final

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import BAD_CONNECTION, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import DURATION, ClientCommand
from kvstore.extensions.doctor.checks import CHECKS, run_checks

_EXIT_CODES: Final = {"ok": 0, "unknown": 10, "warning": 11, "critical": 12}
"""Distinct from the codes that mean that the command itself failed."""


class _DoctorCommand(ClientCommand):
    cleans_up = True
    unsupported_formats = ("fields", "protobuf", "table")


@click.command(
    cls=_DoctorCommand,
    examples=(
        "kvstore doctor",
        "kvstore doctor --skip backups -w json",
        "kvstore doctor --bundle report.tar.gz",
    ),
)
@click.option(
    "--skip",
    multiple=True,
    metavar="CHECK",
    help=f"Checks to omit, repeated or separated by commas: {', '.join(CHECKS)}.",
)
@click.option(
    "--sample",
    type=DURATION,
    default="2s",
    show_default=True,
    help="Time to observe clients and latencies.",
)
@click.option(
    "--scan-timeout",
    type=DURATION,
    default="5s",
    show_default=True,
    help="Time limit for measuring key prefixes, and for reading the latest backup.",
)
@click.option(
    "--bundle",
    metavar="FILE",
    help="Also write a new .tar.gz archive for a bug report, without keys, values or secrets.",
)
@click.pass_obj
def doctor(
    session: Session,
    /,
    skip: tuple[str, ...],
    sample: float,
    scan_timeout: float,
    bundle: str | None,
) -> None:
    """Examine a running cluster and print findings with remedies.

    Exits with 0 if all checks pass, 10 if some could not be performed, 11 for warnings, 12 for
    critical findings, and 2 if no member responds.
    """
    with importing_grpc():
        from kvstore.extensions.doctor.collection import collect
    from kvstore.extensions.doctor.report import as_bundle, as_json, as_text, overall_status

    skipped = {name.strip() for names in skip for name in names.split(",")}
    if unknown := sorted(skipped - CHECKS.keys()):
        raise bad_args(f"--skip: unknown check {unknown[0]!r}; use {', '.join(CHECKS)}")
    for flag, seconds in (("--sample", sample), ("--scan-timeout", scan_timeout)):
        if not 0.001 <= seconds <= 60:
            raise bad_args(f"{flag} is {seconds:g}s, but must be from 1ms to 1m")
    with nullcontext() if bundle is None else _new_file(bundle) as file:
        scan_s, backup_s = (
            0 if each in skipped else scan_timeout for each in ("prefixes", "backups")
        )
        cluster = collect(session, sample, scan_s, backup_s, usage="usage" not in skipped)
        if file is not None:
            file.write(as_bundle(cluster, skipped))
    results = run_checks(cluster, skipped)
    click.echo(as_json(cluster, results) if session.output_format == "json" else as_text(results))
    if bundle is not None:
        click.echo(f"Wrote {bundle}. It contains member names and addresses.", err=True)
    if code := _EXIT_CODES[overall_status(results)] if cluster.responding else BAD_CONNECTION:
        raise SystemExit(code)


@contextmanager
def _new_file(path: str) -> Iterator[BinaryIO]:
    """Creates a file that only its owner can read, and removes it on failure."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            yield file
    except BaseException:
        os.unlink(path)
        raise
