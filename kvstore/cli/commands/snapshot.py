"""The `snapshot` commands for backup and restore."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from kvstore.base.parsing.go_values import parse_list
from kvstore.base.paths import exists
from kvstore.cli.backup_files import backup_source, revision_option, warn
from kvstore.cli.context import Session, takes_one_argument
from kvstore.cli.exits import IO, CliError, bad_args, describe_error, file_errors
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import CleanUpCommand, ClientGroup
from kvstore.server.urls import BadUrlError, check_advertised

if TYPE_CHECKING:
    from kvstore.cli.snapshot_members import Member

SOURCE: Final = backup_source()


@click.group(
    cls=ClientGroup,
    modules=("kvstore.cli.commands.snapshot_prefix",),
    examples=("kvstore snapshot save backup.db", "kvstore snapshot status backup.db -w table"),
)
def snapshot() -> None:
    """Save, inspect and restore backups of the cluster."""


@snapshot.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore --endpoints=10.0.0.1:2379 snapshot save backup.db",
        "kvstore --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 snapshot save backup.db",
    ),
)
@click.option(
    "--allow-stale",
    is_flag=True,
    help="Save the member's state even if it may lack acknowledged writes, as without a quorum.",
)
@takes_one_argument("FILE", "snapshot save expects one argument")
@click.pass_obj
def save(session: Session, /, file: str, allow_stale: bool, **options: Any) -> None:
    """Save a verified snapshot of one member to a file. The member keeps serving.

    The backup contains every write acknowledged before the command started. If the member cannot
    confirm that, the command fails. With several endpoints, it uses the first member that is up to
    date, and reports which. If FILE is -, write to standard output.
    """
    if len(session.endpoints) == 1:
        download = partial(_download, session, session.endpoints[0], allow_stale=allow_stale)
    else:
        with importing_grpc():
            from kvstore.cli.snapshot_members import choose_members

        members = choose_members(session, allow_stale=allow_stale)
        # Logins and a destination's own requests must avoid the other members too.
        session.endpoints = tuple(each.endpoint for each in members)
        download = partial(_download_from_any, session, members, allow_stale=allow_stale)
    if SOURCE.of(file, options).store(session, download):
        return
    to_stdout = file == "-" or _is_stdout(file)
    with file_errors("cannot save the backup"):
        warning = download(_stdout() if to_stdout else _target(file))
    if to_stdout:
        sys.stdout.buffer.flush()
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            os.fsync(sys.stdout.fileno())
    warn(*filter(None, [warning]))
    destination = "to standard output" if file == "-" else f"at {file}"
    click.echo(f"Snapshot saved {destination}", err=to_stdout)


def _download_from_any(
    session: Session, members: Sequence[Member], target: Path | BinaryIO, *, allow_stale: bool
) -> str:
    """Like `_download`, but continues with the next member if one fails."""
    from kvstore.client import DeadlineError, SnapshotCorruptError, UnavailableError

    member, *others = members
    header = member.status.header
    click.echo(
        f"Saving from member {header.member_id:x} at {member.endpoint}, which has reached revision "
        f"{header.revision}",
        err=True,
    )
    try:
        return _download(session, member.endpoint, target, allow_stale=allow_stale)
    except (CliError, DeadlineError, SnapshotCorruptError, UnavailableError) as error:
        # What was written to a pipe or a device cannot be taken back.
        can_restart = isinstance(target, Path) and (target.is_file() or not target.exists())
        if not (others and can_restart):
            raise
        warn(f"skipping {member.endpoint}: {describe_error(error)}")
    return _download_from_any(session, others, target, allow_stale=allow_stale)


def _download(
    session: Session, endpoint: str, target: Path | BinaryIO, *, allow_stale: bool
) -> str:
    """Writes a snapshot to the target. Returns the member's warning, if any."""
    from kvstore.cli.progress import progress_bar
    from kvstore.client import StaleSnapshotError

    try:
        with progress_bar("Saving", sizes=True) as update:
            return session.client.snapshot(
                target,
                endpoint=endpoint,
                progress=lambda received, remaining: update(received, received + remaining),
                allow_stale=allow_stale,
            ).warning
    except StaleSnapshotError as error:
        raise CliError(
            f"cannot save a backup of {endpoint}: {error.reason}; use another member, "
            "or add --allow-stale to save what this one has"
        ) from None


def _is_stdout(name: str) -> bool:
    """Returns whether a path such as /dev/stdout refers to this process's standard output."""
    try:
        return os.path.samestat(Path(name).stat(), os.fstat(sys.stdout.fileno()))
    except AttributeError, OSError, ValueError:
        return False


def _stdout() -> BinaryIO:
    if sys.__stdout__ is None:
        raise bad_args("cannot write a backup: standard output is closed; specify a file")
    if sys.stdout.isatty():
        raise bad_args("cannot write a backup to a terminal; redirect standard output")
    if _shares_stderr():
        raise bad_args(
            "cannot write a backup to standard output: standard error has the same destination, "
            "and its messages would corrupt the backup; redirect standard error elsewhere"
        )
    return sys.stdout.buffer


def _shares_stderr() -> bool:
    """Whether standard output and error are one file or pipe, as with `2>&1` or under nohup."""
    try:
        output, errors = os.fstat(sys.stdout.fileno()), os.fstat(sys.stderr.fileno())
    except AttributeError, OSError, ValueError:
        return False
    return os.path.samestat(output, errors) and not stat.S_ISCHR(output.st_mode)


def _target(name: str) -> Path:
    target = Path(name)
    if not (exists(target.parent) and target.parent.is_dir()):
        raise CliError(f"could not open {target}.part: {target.parent} is not a directory", IO)
    if target.is_dir():
        raise CliError(f"{target} is a directory; specify a file path", IO)
    return target


@snapshot.command(
    cls=CleanUpCommand,
    examples=("kvstore snapshot status backup.db -w table",),
)
@takes_one_argument("BACKUP", "snapshot status requires exactly one argument")
@click.pass_obj
def status(session: Session, /, file: str, **options: Any) -> None:
    """Verify a backup and show its hash, revision, key count and size.

    BACKUP is a file, which may be compressed or in an archive. Use - for standard input.
    """
    # Server modules are imported lazily because most commands do not need them.
    from kvstore.server.backups import snapshot_status

    info = SOURCE.of(file, options).read(None, snapshot_status)
    session.printer.show("snapshot_status", info)
    warn(*info.warnings)


@snapshot.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore snapshot restore backup.db --data-dir=new.etcd",
        "kvstore snapshot restore backup.db --name=n1 --data-dir=n1.etcd \\",
        "    --initial-cluster=n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380 \\",
        "    --initial-advertise-peer-urls=http://10.0.0.1:2380",
    ),
)
@click.option("--name", default="default", show_default=True, help="Name of the new member.")
@click.option(
    "--data-dir", default="", metavar="DIR", help="Data directory to create.  [default: NAME.etcd]"
)
@click.option(
    "--wal-dir",
    default="",
    metavar="DIR",
    help="WAL directory to create.  [default: inside the data directory]",
)
@click.option(
    "--initial-cluster",
    default="",
    metavar="NAME=URL,...",
    help="All members of the new cluster.  [default: only this member]",
)
@click.option(
    "--initial-cluster-token",
    default="etcd-cluster",
    show_default=True,
    help="Cluster token, identical on all members.",
)
@click.option(
    "--initial-advertise-peer-urls",
    default="http://localhost:2380",
    show_default=True,
    metavar="URLS",
    help="Peer URLs to advertise to the other members.",
)
@click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Skip the SHA-256 check, for a file copied from a data directory: a member's snapshot "
    "file (*.kvs), or etcd's member/snap/db.",
)
@click.option(
    "--continue-history",
    is_flag=True,
    help="Let revisions, watches and leases continue. Use this only if the backup is the final "
    "state of a stopped cluster, as in a migration.",
)
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Skip at least the N revisions that clients may have seen, as in etcd. Requires "
    "--mark-compacted.",
)
@click.option(
    "--mark-compacted",
    is_flag=True,
    help="Discard the backup's history, as in etcd. Requires --bump-revision.",
)
@click.option(
    "--without-users",
    is_flag=True,
    help="Omit users, roles and tokens, and disable authentication.",
)
@revision_option
@takes_one_argument("BACKUP", "snapshot restore requires exactly one argument")
@click.pass_obj
def restore(_session: Session, /, file: str, **options: Any) -> None:
    """Restore a backup into the data directory of a member of a new cluster.

    Keys, their history, leases and users are restored; member IDs are new. Restore every member
    from the same backup, changing only the flags that identify the member. Then start each with
    `kvstore serve` and the same flags. A cluster of one member needs only --data-dir.

    BACKUP is a kvstore or etcd snapshot file, which may be compressed or in an archive (gzip, zstd,
    bzip2, xz, zip, tar). Use - for standard input.

    With an earlier point such as --to-revision, later changes to keys are omitted. Users and roles
    are those of the backup.

    Clients may have seen changes that the backup lacks, so the new cluster starts a new history.
    Its revision jumps ahead, every watcher must reload, and the sessions in the backup end.
    """
    from kvstore.registry.restored_leases import keeps_lease
    from kvstore.server.backups import SESSION_DELAY_S
    from kvstore.server.backups import restore as restore_backup

    if bool(options["bump_revision"]) != options["mark_compacted"]:
        raise bad_args("--bump-revision and --mark-compacted must be set together")
    name = options["name"]
    urls = parse_list(options["initial_advertise_peer_urls"])
    cluster = _cluster(options["initial_cluster"]) or {name: urls}
    for url in (url for each in cluster.values() for url in each):
        try:
            check_advertised(url)
        except BadUrlError as error:
            raise bad_args(f"invalid peer URL: {error}") from None
    data_dir = Path(options["data_dir"] or f"{name}.etcd")
    target = SOURCE.target(options)
    if options["continue_history"] and (target is not None or options["bump_revision"]):
        raise bad_args(
            "--continue-history needs the whole backup at its own revision; remove it, or remove "
            f"{SOURCE.target_options if target is not None else '--bump-revision'}"
        )
    create = partial(
        restore_backup,
        name=name,
        data_dir=data_dir,
        wal_dir=Path(options["wal_dir"]) if options["wal_dir"] else None,
        initial_cluster=cluster,
        token=options["initial_cluster_token"],
        advertise_peer_urls=urls,
        check_hash=not options["skip_hash_check"],
        bump_revision=options["bump_revision"],
        users=not options["without_users"],
        target=target,
        continue_history=options["continue_history"],
        keeps_lease=keeps_lease,
    )
    with file_errors(f"cannot restore to {data_dir}"):
        result = SOURCE.of(file, options).read(target, create)
    warn(*result.warnings)
    if result.rewound_to:
        click.echo(f"Omitted the changes after revision {result.rewound_to}")
    click.echo(
        f"Restored revision {result.revision} to {result.data_dir}"
        f" as member {result.member_id:x} of the new cluster {result.cluster_id:x}"
    )
    if options.get("latest") and len(cluster) > 1:
        click.echo(
            "Check that every member prints the same cluster ID. If not, restore them all from the"
            " same DESTINATION/NAME instead of --latest.",
            err=True,
        )
    if not options["continue_history"]:
        click.echo(
            "The cluster will start a new history: its revision jumps ahead, watchers reload, and"
            f" sessions end. New leases and sessions wait for its first {SESSION_DELAY_S:g} s.",
            err=True,
        )


@snapshot.command(
    cls=CleanUpCommand,
    examples=("kvstore snapshot salvage --data-dir=/var/lib/kvstore/data salvaged.db",),
)
@click.option("--data-dir", required=True, metavar="DIR", help="Data directory of the member.")
@click.option("--wal-dir", default="", metavar="DIR", help="Its --wal-dir, if it has one.")
@takes_one_argument("FILE", "snapshot salvage requires exactly one argument")
def salvage(file: str, data_dir: str, wal_dir: str, **_options: Any) -> None:
    """Save a backup of what is intact in the files of a stopped, corrupt member.

    FILE must not exist, and the member's files are not changed. If acknowledged writes may be
    missing, the command still saves the backup, reports them and exits with status 1.
    """
    from kvstore.server import backups

    if file == "-":
        raise bad_args("cannot salvage to standard output; specify a file")
    try:
        with file_errors(f"cannot salvage {data_dir} to {file}"):
            target = _target(file)
            result = backups.salvage(Path(data_dir), Path(wal_dir) if wal_dir else None, target)
    except backups.StorageError as error:
        raise CliError(str(error), IO) from None
    warn(*(f"cannot use {each}" for each in result.skipped))
    click.echo(
        f"Saved revision {result.revision} at {target}, from {result.source} and "
        f"{result.entries} log entries, up to term {result.last[0]}, index {result.last[1]}"
    )
    if result.missing:
        raise CliError(f"the backup lacks {result.missing}; compare it with your latest backup")


def _cluster(text: str) -> dict[str, tuple[str, ...]]:
    members: dict[str, tuple[str, ...]] = {}
    for part in parse_list(text):
        name, mark, url = part.partition("=")
        if not (name and mark and url):
            raise bad_args(f"--initial-cluster: {part!r} is not NAME=URL")
        members[name] = (*members.get(name, ()), url)
    return members


for _command in (snapshot, save, status, restore):
    SOURCE.extend(_command)
