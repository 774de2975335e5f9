"""`kvstore check`: verifies a stopped member's data; `check perf` benchmarks a running cluster."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from kvstore.base.paths import exists
from kvstore.cli.exits import print_error
from kvstore.cli.options import ClientGroup

_EXIT_CORRUPT = 1
_EXIT_USAGE = 2


@click.group(
    cls=ClientGroup,
    modules=("kvstore.cli.commands.perf",),
    usage_exit_code=_EXIT_USAGE,
    invoke_without_command=True,
    no_args_is_help=True,
    examples=("kvstore check --data-dir=default.etcd", "kvstore check perf --load=m"),
)
@click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Path to the member's data directory.",
)
@click.option(
    "--wal-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Path to the WAL directory, if it is outside the data directory.",
)
@click.option("-q", "--quiet", is_flag=True, help="Print errors only.")
@click.pass_context
def check(ctx: click.Context, /, data_dir: Path | None, wal_dir: Path | None, quiet: bool) -> None:
    """Verify the checksums of a stopped member's WAL, snapshots and database.

    Exits with 0 if the data is intact, with 1 if it is corrupt (the output gives the location and
    the remedy), and with 2 on a usage error, if the member is running or if this user may not read
    its files. To benchmark a running cluster, use `check perf`.
    """
    if ctx.invoked_subcommand is not None:
        return
    if data_dir is None:
        raise click.UsageError(
            "Missing option '--data-dir' (to benchmark a cluster, use `check perf`)."
        )
    # Imported lazily so that --help does not load the storage library.
    from kvstore.server.backups import TABLES
    from kvstore.store.storage.access import check_access
    from kvstore.store.storage.check import check_data_dir
    from kvstore.store.storage.errors import DiskError
    from kvstore.store.storage.layout import DirectoryLock, Layout

    layout = Layout(data_dir, wal_dir)
    try:
        check_access(layout, writable=False)
        if not exists(layout.member):
            raise click.UsageError(f"{data_dir} is not a member's data directory")
        holder = DirectoryLock.holder(layout.lock_file)
        if holder is not None:
            raise click.UsageError(f"{data_dir} is in use by process {holder}; stop it first")
        report = check_data_dir(data_dir, wal_dir=wal_dir, tables=TABLES)
    except DiskError as error:
        print_error(f"cannot check {data_dir}: {error}")
        sys.exit(_EXIT_USAGE if error.needs_operator else _EXIT_CORRUPT)
    if not quiet:
        for note in report.notes:
            click.echo(note)
    for finding in report.problems:
        click.echo(f"{finding.location}: {finding.message}", err=True)
    if not report.clean:
        sys.exit(_EXIT_CORRUPT)
    if not quiet:
        click.echo("clean")
