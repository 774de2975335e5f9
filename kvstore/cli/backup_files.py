"""Resolves the backup that a `snapshot` command names: a file, a pipe or standard input.

An extension's `backup_source` replaces `BackupFile` with a subclass that knows other locations.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, fields
from multiprocessing.connection import wait
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, Final, Self

import click

from kvstore.base.extension import declared
from kvstore.base.paths import exists
from kvstore.base.sanitize import escape_unprintable
from kvstore.cli.context import Session
from kvstore.cli.exits import IO, CliError, bad_args, file_errors, termination_interrupts

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.server.backups import Target

Candidate = tuple[str, AbstractContextManager[Path | BinaryIO]]
"""The start of messages about a backup, and the means to open it."""

revision_option: Final = click.option(
    "--to-revision",
    type=click.IntRange(min=1),
    metavar="N",
    help="Restore the keys as of this revision.",
)


@dataclass(frozen=True)
class BackupFile:
    """A command's argument, with the options that locate a backup. Methods raise CliError."""

    location: str
    client: Client | None = None
    """The cluster that the command changes."""

    target_options: ClassVar[str] = "--to-revision"
    """The options that `target` reads, for messages."""

    @classmethod
    def extend(cls, command: click.Command) -> None:
        """Adds options, help and examples to a command, or commands to the `snapshot` group."""

    @classmethod
    def of(cls, location: str, options: Mapping[str, Any], client: Client | None = None) -> Self:
        """Takes the other fields from the options of the same names."""
        names = {field.name for field in fields(cls)} & options.keys()
        return cls(location, client, **{name: options[name] for name in names})

    @classmethod
    def target(cls, options: Mapping[str, Any]) -> Target | None:
        """Returns the point that the options select, or None for the whole backup."""
        from kvstore.server.backups import Target

        return None if options["to_revision"] is None else Target(revision=options["to_revision"])

    def store(self, session: Session, download: Callable[[Path], str]) -> bool:
        """Saves a backup, or returns False if the location is a file, which the caller then writes.

        `download` writes a snapshot, and returns the member's warning.
        """
        return False

    def read[T](self, target: Target | None, read: Callable[[Path | BinaryIO], T]) -> T:
        """Calls `read` with the selected backup, or else with one that covers `target`.

        `read` raises TargetError, without side effects, for a backup that does not cover it.
        """
        from kvstore.server.backups import RestoreError, TargetError

        reasons = []
        for label, opened in self.candidates(target):
            try:
                with termination_interrupts(), opened as backup:
                    return read(backup)
            except TargetError as error:
                reasons.append(f"{label}{error}")
            except RestoreError as error:
                raise CliError(str(error)) from None
        raise CliError(f"cannot restore to {target}: {'; '.join(reasons)}")

    def candidates(self, target: Target | None) -> Sequence[Candidate]:
        """Returns the backups that `read` tries, in order."""
        return [("", open_local(self.location))]


def backup_source() -> type[BackupFile]:
    """Returns the class that resolves a backup's location in this installation."""
    return next(iter(declared("backup_source")), BackupFile)


def warn(*warnings: str) -> None:
    for warning in warnings:
        click.echo(f"Warning: {escape_unprintable(warning)}", err=True)


class _Pipe(io.FileIO):
    """Lets signal handlers run while the writer stalls.

    A blocking read misses a signal that arrives just before it, or together with data.
    """

    def read(self, size: int | None = -1, /) -> bytes:
        while not wait([self.fileno()], timeout=0.2):
            pass
        return super().read(size)


@contextmanager
def open_local(name: str) -> Iterator[Path | BinaryIO]:
    """Yields a regular file as a path, and standard input or a pipe as a stream."""
    path = Path(name)
    if name == "-":
        if sys.__stdin__ is None:
            raise bad_args("cannot read a backup: standard input is closed; specify a file")
        if sys.stdin.isatty():
            raise bad_args("cannot read a backup from a terminal; redirect standard input")
        yield sys.stdin.buffer if sys.stdin.seekable() else _Pipe(sys.stdin.fileno(), closefd=False)
        return
    with file_errors("cannot read the backup"):
        if not exists(path):
            raise CliError(f"file not found: {name}", IO)
        source = _Pipe(path) if path.is_fifo() else path.open("rb")
    with source:
        if not (path.is_file() or path.is_fifo()):
            raise CliError(f"cannot read the backup: {name} is neither a file nor a pipe", IO)
        yield path if path.is_file() else source
