"""`gateway apply`: applies usage plans and API clients from files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore import client
from kvstore.cli.commands.gateway.group import call_newer, gateway, silent
from kvstore.cli.commands.gateway.plan import calls_of
from kvstore.cli.context import Session
from kvstore.cli.exits import INVALID_INPUT, CliError, bad_args
from kvstore.cli.mesh.arguments import files_option, read_files
from kvstore.cli.options import ServiceCommand
from kvstore.cli.services.present import remark, tell
from kvstore.mesh.plans.records import plan_shape

if TYPE_CHECKING:
    from kvstore.mesh.plans.file import KeyReader

__all__ = ("apply",)


@gateway.command(
    cls=ServiceCommand,
    examples=(
        "kvstore gateway apply -f callers.yaml --dry-run",
        "kvstore gateway apply -f callers.yaml",
    ),
)
@files_option("Usage plans and API clients to apply.")
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.pass_obj
def apply(session: Session, /, files: tuple[str, ...], dry_run: bool) -> None:
    """Apply usage plans and API clients from files, atomically.

    Plans and clients that the files do not mention are left unchanged.
    """
    from kvstore.base.documents import BadDocument
    from kvstore.mesh.plans.file import read_callers

    if not files:
        raise bad_args("no input files; use -f FILE, -f DIR, or -f - for standard input")
    try:
        found = [
            read_callers(content, name, _reader(Path(name).parent))
            for name, content in read_files(files).items()
        ]
    except BadDocument as error:
        raise CliError(f"nothing was applied: {error}", INVALID_INPUT) from None
    plans = [each for file in found for each in file.plans]
    clients = [each for file in found for each in file.clients]
    if not plans and not clients:
        raise CliError("nothing was applied: the input contains no plans or clients", INVALID_INPUT)
    answer = call_newer(session, client.gateway.apply(plans, clients, dry_run=dry_run))
    tell(session, _shape(answer), "\n".join(_lines(answer, "would be " if dry_run else "")))
    remark(*silent(answer.silent_members))


def _reader(folder: Path) -> KeyReader:
    """Returns a reader for keys stored in other files or in environment variables. Relative paths
    are resolved against `folder`."""
    from kvstore.base.documents import decoded

    def read(where: str, name: str) -> str:
        if where == "env":
            if name not in os.environ:
                raise ValueError(f"environment variable {name} is not set")
            return os.environ[name]
        try:
            return decoded((folder / name).read_bytes())
        except OSError as error:
            raise ValueError(f"{folder / name}: {error.strerror}") from None

    return read


def _shape(answer: Any) -> dict[str, Any]:
    plans = [{**plan_shape(each.plan), "outcome": _word(each)} for each in answer.plans]
    clients = [
        {
            "client": each.name,
            "plan": each.plan,
            "outcome": _word(each),
            "new_keys": each.new_keys,
            "ended_keys": each.ended_keys,
        }
        for each in answer.clients
    ]
    return {"plans": plans, "clients": clients}


def _word(applied: Any) -> str:
    from kvstore.pb import gateway_pb2 as pb

    return str(pb.Outcome.Name(applied.outcome)).lower()


def _lines(answer: Any, would: str) -> Iterator[str]:
    """Yields one line per plan and client that describes its outcome."""
    for each in answer.plans:
        word = _word(each)
        if word == "unchanged":
            yield f"plan {each.plan.name} unchanged"
            continue
        before = f" (was: {calls_of(each.before)})" if word == "changed" else ""
        yield f"plan {each.plan.name} {would}{word}: {calls_of(each.plan)}{before}"
    for each in answer.clients:
        word = _word(each)
        if word == "unchanged":
            yield f"client {each.name} unchanged"
            continue
        changes = [f"plan {each.plan}"] if each.plan != each.plan_before else []
        changes += [
            f"{count} {'key' if count == 1 else 'keys'} {what}"
            for count, what in ((each.new_keys, "added"), (each.ended_keys, "revoked"))
            if count
        ]
        yield (
            f"client {each.name} {would}{word}: {', '.join(changes) or 'its keys no longer expire'}"
        )
