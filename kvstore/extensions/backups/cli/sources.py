"""Resolves the backup that a command names: a file, standard input, or one in a destination."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from kvstore.base.sanitize import escape_unprintable
from kvstore.cli.exits import IO, CliError, bad_args
from kvstore.extensions.backups.errors import BackupError, MissingObjectError
from kvstore.extensions.backups.manifest import SUFFIX, Manifest, backup_name_of
from kvstore.extensions.backups.objects import as_file, is_url, read_chunks
from kvstore.extensions.backups.selection import latest_of, of_one_cluster

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.extensions.backups.destination import Destination


_Command = TypeVar("_Command", bound=Callable[..., Any])
_KEY_FLAG = "encryption-key-file"


def _cluster_id(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is not None and not re.fullmatch(r"[0-9a-fA-F]{1,16}", text):
        raise click.BadParameter(f"{text!r} is not a hexadecimal ID; see `kvstore snapshot list`")
    return None if text is None else int(text, 16)


_OPTIONS = {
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


def backup_options(*names: str) -> Callable[[_Command], _Command]:
    """Returns a decorator that adds the options for the given fields of `BackupSource`."""

    def decorate(command: _Command) -> _Command:
        for name in reversed(names):
            command = _OPTIONS[name](command)
        return command

    return decorate


def source_options(command: _Command) -> _Command:
    """Adds the options that select and read a backup to a command."""
    names = ("latest", "cluster_id", "lineage", "s3_endpoint", "encryption_key_file")
    return backup_options(*names)(command)


@contextmanager
def backup_errors() -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        raise CliError(str(error)) from None


def warn(warning: str) -> None:
    click.echo(f"Warning: {escape_unprintable(warning)}", err=True)


def format_time(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"


@dataclass(frozen=True, slots=True)
class BackupSource:
    """A command's argument with the options that locate a backup. Methods raise CliError."""

    location: str
    """A file, -, a destination, or DESTINATION/NAME."""
    latest: bool = False
    cluster_id: int | None = None
    lineage: str = ""
    s3_endpoint: str = ""
    encryption_key_file: str = ""
    s3_sse: str = ""
    s3_sse_kms_key_id: str = ""
    client: Client | None = None
    """The cluster that the command changes, whose own backups take precedence."""

    @classmethod
    def of(cls, location: str, options: Mapping[str, Any]) -> BackupSource:
        names = {field.name for field in fields(cls)} & options.keys()
        return cls(location, **{name: options[name] for name in names})

    def preferring(self, client: Client) -> BackupSource:
        """Returns a source that selects the backups of the client's cluster, if there are any."""
        return replace(self, client=client)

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
            )

    def backups(self) -> list[Manifest]:
        """Returns the selected cluster's backups in the destination, oldest first."""
        with backup_errors():
            return of_one_cluster(*self._selection())

    def _selection(self) -> tuple[list[Manifest], int | None, str, str]:
        """Lists the destination, and returns the arguments for the functions of `selection`."""
        backups, cluster_id = self.destination().backups(warn), self.cluster_id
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
                with _local(self.location) as source, self._decrypted(source) as decrypted:
                    yield decrypted
                return
            if self.encryption_key_file and not manifest.key_id:
                # Otherwise, write access to the destination would suffice to forge a backup.
                raise CliError(
                    f"cannot authenticate backup {manifest.name}: it is not encrypted; if that is "
                    f"expected, omit --{_KEY_FLAG}"
                )
            click.echo(f"Using backup {manifest.name} of {format_time(manifest.time)}", err=True)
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


@contextmanager
def _local(name: str) -> Iterator[Path | BinaryIO]:
    """Yields a regular file as a path, and standard input or a pipe as a stream."""
    path = Path(name)
    if name == "-":
        if sys.stdin is None:
            raise bad_args("cannot read a backup: standard input is closed; specify a file")
        if sys.stdin.isatty():
            raise bad_args("cannot read a backup from a terminal; redirect standard input")
        yield sys.stdin.buffer
    elif path.is_file():
        yield path
    elif path.is_fifo():
        with path.open("rb") as pipe:
            yield pipe
    else:
        raise CliError(f"file not found: {name}", IO)
