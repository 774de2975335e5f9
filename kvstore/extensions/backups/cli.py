"""Adds destinations, restores to a time and `snapshot list` to the `snapshot` commands."""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, Final

import click

from kvstore.base.timestamps import format_second
from kvstore.cli.backup_files import BackupFile, Candidate, open_local, warn
from kvstore.cli.context import Session, takes_one_argument
from kvstore.cli.exits import IO, CliError, bad_args, termination_interrupts
from kvstore.cli.go_format import size
from kvstore.cli.options import CleanUpCommand, Decorator, with_options
from kvstore.cli.rows import Rows
from kvstore.errors import EtcdError
from kvstore.extensions.backups.manifest import SUFFIX, Manifest, backup_name_of
from kvstore.extensions.backups.objects import (
    BackupError,
    MissingObjectError,
    as_file,
    is_url,
    read_chunks,
)
from kvstore.extensions.backups.selection import latest_of, of_one_cluster

if TYPE_CHECKING:
    from kvstore.extensions.backups.destination import Destination
    from kvstore.store.backup.history import Target


_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_LATER_BACKUPS: Final = 3
"""How many backups after a time to try. Another member may have the marks that the first lacks."""
_KEY_FLAG = "encryption-key-file"


def _cluster_id(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is not None and not re.fullmatch(r"[0-9a-fA-F]{1,16}", text):
        raise click.BadParameter(f"{text!r} is not a hexadecimal ID; see `kvstore snapshot list`")
    return None if text is None else int(text, 16)


_OPTIONS = {
    "to_time": click.option(
        "--to-time",
        metavar="TIME",
        help="Restore the keys as of this time, such as 2026-01-01T12:00:00Z.",
    ),
    "latest": click.option(
        "--latest", is_flag=True, help="Use the latest backup in the destination."
    ),
    "cluster_id": click.option(
        "--cluster-id", metavar="ID", callback=_cluster_id, help="Use only this cluster's backups."
    ),
    "lineage": click.option(
        "--lineage", default="", metavar="ID", help="Use only the backups with this lineage."
    ),
    "s3_endpoint": click.option(
        "--s3-endpoint",
        default="",
        metavar="URL",
        help="URL of an S3-compatible server.  [default: $AWS_ENDPOINT_URL, or Amazon S3]",
    ),
    "s3_sse": click.option(
        "--s3-sse",
        default="",
        metavar="ALGORITHM",
        help="Server-side encryption to request from S3: AES256, aws:kms or aws:kms:dsse.",
    ),
    "s3_sse_kms_key_id": click.option(
        "--s3-sse-kms-key-id", default="", metavar="ID", help="KMS key for --s3-sse=aws:kms."
    ),
    "encryption_key_file": click.option(
        f"--{_KEY_FLAG}", default="", metavar="FILE", help="File with the backup encryption keys."
    ),
}


_READING: Final = ("latest", "cluster_id", "lineage", "s3_endpoint", "encryption_key_file")
_BACKUP_HELP: Final = (
    "BACKUP can also be DESTINATION/NAME, or a destination with --latest. A destination is a "
    "directory or s3://BUCKET/PREFIX."
)
_TARGET_HELP: Final = (
    f"{_BACKUP_HELP} With --to-revision or --to-time, a destination is searched for a backup that "
    "covers that point."
)
_ADDITIONS: Final[Mapping[str | None, tuple[Sequence[str], str, str]]] = {
    "save": (
        ("s3_endpoint", "s3_sse", "s3_sse_kms_key_id", "encryption_key_file"),
        (
            "In place of FILE, specify a destination: a directory with a trailing slash, or "
            "s3://BUCKET/PREFIX. The backup is then compressed, optionally encrypted, and verified "
            "by reading it back."
        ),
        "s3://backups/prod --encryption-key-file=backup.keys",
    ),
    "status": (_READING, _BACKUP_HELP, "s3://backups/prod --latest"),
    "restore": (
        ("to_time", *_READING),
        _TARGET_HELP,
        "s3://backups/prod --latest --data-dir=new.etcd",
    ),
    "restore-prefix": (
        ("to_time", *_READING),
        _TARGET_HELP,
        "s3://bucket/prod --prefix=app/ --to-revision=1041",
    ),
}
"""The options, the paragraph of help and the example that each command gains."""


def backup_options(*names: str) -> Decorator:
    """Returns a decorator that adds the options with the given names."""
    return with_options(_OPTIONS[name] for name in names)


@contextmanager
def backup_errors() -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        raise CliError(str(error)) from None


@dataclass(frozen=True)
class BackupSource(BackupFile):
    """A location that can also be a destination or DESTINATION/NAME.

    The backups of `client`'s cluster take precedence, if there are any.
    """

    latest: bool = False
    cluster_id: int | None = None
    lineage: str = ""
    s3_endpoint: str = ""
    encryption_key_file: str = ""
    s3_sse: str = ""
    s3_sse_kms_key_id: str = ""

    target_options: ClassVar[str] = "--to-revision or --to-time"

    @classmethod
    def extend(cls, command: click.Command) -> None:
        if isinstance(command, click.Group):
            command.add_command(list_backups)
            return
        assert isinstance(command, CleanUpCommand)
        names, paragraph, example = _ADDITIONS[command.name]
        for name in names:
            _OPTIONS[name](command)
        if command.name == "save":
            (file,) = (each for each in command.params if isinstance(each, click.Argument))
            file.metavar = "FILE|DESTINATION"
        command.help = f"{inspect.cleandoc(command.help or '')}\n\n{paragraph}"
        command.examples += (f"kvstore snapshot {command.name} {example}",)

    @classmethod
    def target(cls, options: Mapping[str, Any]) -> Target | None:
        from kvstore.store.backup.history import Target

        revision, text = options["to_revision"], options["to_time"]
        if text is None:
            return super().target(options)
        if revision is not None:
            raise bad_args("--to-revision and --to-time cannot be set together")
        try:
            # A local or relative time could select another revision on each host, so the offset is
            # required. Subtracting from a time without one raises TypeError.
            elapsed = datetime.fromisoformat(re.sub(" ?UTC$", "Z", text.strip().upper())) - _EPOCH
            moment = _EPOCH + elapsed  # raises OverflowError outside the years 1 to 9999
            return Target(time_ms=(moment - _EPOCH) // timedelta(milliseconds=1))
        except OverflowError, TypeError, ValueError:
            raise bad_args(
                f"invalid --to-time {text!r:.60}; use a timestamp with a time zone, such as "
                "2026-01-01T12:00:00Z or 2026-01-01T13:00:00+01:00"
            ) from None

    def store(self, session: Session, download: Callable[[Path], str]) -> bool:
        from tempfile import TemporaryDirectory

        location = self.location
        if not (is_url(location) or location.endswith("/")):
            if self != BackupSource(location):
                raise bad_args(
                    "the --s3-* options and --encryption-key-file require a destination, but "
                    f"{location} is a file; specify DIRECTORY/ or s3://BUCKET/PREFIX"
                )
            if location != "-" and Path(location).is_dir():
                path = Path(location)
                raise CliError(
                    f"{path} is a directory; specify a file path, or {path}/ for a destination", IO
                )
            return False
        destination = self.destination()
        status = session.client.status(endpoint=session.endpoints[0])
        cluster_id = status.header.cluster_id
        # Before the download, so that the backup contains its lineage and is the cluster's last
        # state. A write would wait in vain without a leader, and cost a full store its history.
        may_create = bool(status.leader) and not status.errors
        lineage, lineage_warning = _lineage_of(session, may_create=may_create)
        with (
            termination_interrupts(),
            backup_errors(),
            TemporaryDirectory(prefix="kvstore-") as name,
        ):
            file, started = Path(name) / "snapshot.db", time.time()
            warning = download(file)
            manifest = destination.store(
                file, cluster_id=cluster_id, time=started, lineage=lineage, manual=True
            )
        warn(*filter(None, [warning, lineage_warning]))
        click.echo(f"Snapshot saved at {location.rstrip('/')}/{manifest.name}")
        return True

    def candidates(self, target: Target | None) -> Sequence[Candidate]:
        if target is None or not self.is_destination or self.latest:
            return [("", self.open())]
        with backup_errors():
            backups = of_one_cluster(*self._selection())
        covering = _candidates(backups, target)
        return [(f"backup {each.name}: ", self.open(each)) for each in covering]

    @property
    def is_destination(self) -> bool:
        """Whether the location is a whole destination rather than one backup."""
        if is_url(self.location):
            return not self._name
        return self.location != "-" and Path(self.location).is_dir()

    @property
    def _name(self) -> str:
        """The backup's name, if the location ends in that or in one of the backup's files."""
        last = self.location.rpartition("/")[2]
        return backup_name_of(last) or backup_name_of(last + SUFFIX)

    def destination(self) -> Destination:
        from kvstore.extensions.backups.destination import open_destination

        location = self.location
        if self._name and not self.is_destination:
            location = "".join(location.rpartition("/")[:2]) or "."
        with backup_errors():
            return open_destination(
                location,
                s3_endpoint=self.s3_endpoint,
                s3_sse=self.s3_sse,
                s3_sse_kms_key_id=self.s3_sse_kms_key_id,
                key_file=self.encryption_key_file,
                key_flag=_KEY_FLAG,
                warn=warn,
            )

    def _selection(self) -> tuple[list[Manifest], int | None, str, str]:
        """Lists the destination, and returns the arguments for the functions of `selection`."""
        backups, cluster_id = self.destination().backups(warn, strict=True), self.cluster_id
        if cluster_id is None and self.client is not None:
            own_id = self.client.member_list(linearizable=False).header.cluster_id
            if any(each.matches(own_id, self.lineage) for each in backups):
                cluster_id = own_id
        return backups, cluster_id, self.location, self.lineage

    @contextmanager
    def open(self, manifest: Manifest | None = None) -> Iterator[Path | BinaryIO]:
        """Yields the given backup, or the one that the options select, as a path or a stream.

        A stream is verified as it is read, so read all of it before using any of it.
        """
        with backup_errors():
            manifest = manifest or self._select()
            if manifest is None:
                with open_local(self.location) as source, self._decrypted(source) as decrypted:
                    yield decrypted
                return
            if self.encryption_key_file and not manifest.key_id:
                # Otherwise, write access to the destination would suffice to forge a backup.
                raise CliError(
                    f"cannot authenticate backup {manifest.name}: it is not encrypted; if that is "
                    f"expected, omit --{_KEY_FLAG}"
                )
            click.echo(f"Using backup {manifest.name} of {format_second(manifest.time)}", err=True)
            with self.destination().open(manifest) as stream:
                yield stream

    def _select(self) -> Manifest | None:
        """Returns the backup's manifest, or None for a local file."""
        if self.is_destination:
            if not self.latest:
                raise bad_args(
                    f"{self.location} is not a backup; add --latest, or append /NAME with a name "
                    "from `kvstore snapshot list`"
                )
            return latest_of(*self._selection())
        if self.latest or self.cluster_id is not None or self.lineage:
            raise bad_args(
                "--latest, --cluster-id and --lineage require a destination, but "
                f"{self.location} is not an existing directory or s3://BUCKET/PREFIX"
            )
        is_data_file = not self.location.endswith(SUFFIX) and Path(self.location).is_file()
        if self._name and not is_data_file:
            try:
                return self.destination().manifest(self._name)
            except MissingObjectError:
                raise CliError(
                    f"backup not found: {self.location}; see `kvstore snapshot list`", IO
                ) from None
        if self.s3_endpoint:
            raise bad_args(f"--s3-endpoint requires an s3:// location, not {self.location}")
        return None

    @contextmanager
    def _decrypted(self, source: Path | BinaryIO) -> Iterator[Path | BinaryIO]:
        """Decrypts a file that was copied out of a destination. It needs no manifest."""
        if not self.encryption_key_file:
            yield source
            return
        from kvstore.extensions.backups.encryption import Keyring

        keys = Keyring.read(self.encryption_key_file, _KEY_FLAG)
        with source.open("rb") if isinstance(source, Path) else source as file:
            yield as_file(keys.decrypt(read_chunks(file)))


def _lineage_of(session: Session, *, may_create: bool) -> tuple[str, str]:
    """Returns the cluster's lineage, and a warning after an error, which must not prevent a
    backup."""
    from kvstore.extensions.backups.lineage import fetch_lineage

    try:
        return fetch_lineage(session.client, session.endpoints[0], may_create=may_create), ""
    except EtcdError as error:
        return "", f"cannot record the cluster's lineage in the backup: {error.message}"


def _candidates(backups: Sequence[Manifest], target: Target) -> list[Manifest]:
    """Returns the backups to try. The oldest one after the target has the least compaction."""
    if not target.revision:
        backups = sorted(backups, key=lambda each: each.time)  # misdated ones last
        earlier = [each for each in backups if each.time * 1000 < target.time_ms]
        return [*backups[len(earlier) :][:_LATER_BACKUPS], *earlier[-1:]]
    revision = target.revision
    covering = [each for each in backups if each.compacted_revision <= revision <= each.revision]
    if covering:
        return [_of_current_history(covering, backups)]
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


def _of_current_history(covering: Sequence[Manifest], backups: Sequence[Manifest]) -> Manifest:
    """Returns one of the backups that cover a revision. Raises CliError if they may all be of a
    former cluster, or revisions fell later.

    A recreated cluster reuses revisions, and may keep its ID. Only a lineage shows that an older
    backup is of the same cluster as the newest.
    """
    newest = backups[-1]
    related = [
        each for each in covering if each is newest or (each.lineage == newest.lineage != "")
    ]
    if not related:
        raise CliError(
            f"cannot choose a backup: {covering[-1].name} covers the revision, but no lineage "
            f"shows that it is of the same cluster as the newest, {newest.name}; name the backup "
            "to use, as in DESTINATION/NAME"
        )
    chosen = related[-1] if related[-1].manual else related[0]
    for later in backups[backups.index(chosen) :]:
        if later.revision < chosen.revision:
            raise CliError(
                f"cannot choose a backup: {chosen.name} covers the revision, but the later "
                f"{later.name} ends at a lower one, so the cluster may have been recreated or lost "
                "writes; name the backup to use, as in DESTINATION/NAME"
            )
    return chosen


@click.command(
    "list", cls=CleanUpCommand, examples=("kvstore snapshot list s3://backups/prod -w table",)
)
@backup_options("cluster_id", "lineage", "s3_endpoint")
@takes_one_argument("DESTINATION", "snapshot list requires exactly one argument")
@click.pass_obj
def list_backups(session: Session, /, location: str, **options: Any) -> None:
    """List the backups in a directory or in s3://BUCKET/PREFIX, oldest first."""
    source = BackupSource.of(location, options)
    if not source.is_destination:
        raise CliError(
            f"cannot list {location}: not an existing directory or s3://BUCKET/PREFIX", IO
        )
    with backup_errors():
        backups = source.destination().backups(warn)
    matching = [each for each in backups if each.matches(source.cluster_id, source.lineage)]
    session.printer.show(
        "listing", (backup_rows(matching), {"backups": [each.fields() for each in matching]})
    )


def backup_rows(manifests: Sequence[Manifest]) -> Rows:
    """Returns the rows for the backups in a destination."""
    return ("Name", "Time", "Cluster ID", "Lineage", "Revision", "Size", "Key ID"), [
        [
            each.name,
            format_second(each.time),
            f"{each.cluster_id:x}",
            each.lineage,
            str(each.revision),
            size(each.size_bytes),
            each.key_id,
        ]
        for each in manifests
    ]
