"""`gateway apply`: applies usage plans and API clients from files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore import client
from kvstore.base.parsing.text_files import read_credential
from kvstore.cli.context import Session
from kvstore.cli.exits import INVALID_INPUT, CliError, bad_args
from kvstore.cli.options import ServiceCommand
from kvstore.cli.service_output.present import print_notes, print_result
from kvstore.extensions.mesh.cli.arguments import files_option, read_files
from kvstore.extensions.mesh.cli.gateway.group import (
    gateway,
    unacknowledged_warning,
)
from kvstore.extensions.mesh.cli.gateway.plan import describe_plan
from kvstore.extensions.mesh.quotas.records import plan_json

if TYPE_CHECKING:
    from kvstore.extensions.mesh.quotas.file import KeyReader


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
    from kvstore.base.parsing.strict_yaml import DocumentError
    from kvstore.extensions.mesh.quotas.file import read_callers

    if not files:
        raise bad_args("no input files; use -f FILE, -f DIR, or -f - for standard input")
    try:
        manifests = [
            read_callers(content, name, _reader(Path(name).parent))
            for name, content in read_files(files).items()
        ]
    except DocumentError as error:
        raise CliError(f"nothing was applied: {error}", INVALID_INPUT) from None
    plans = [each for file in manifests for each in file.plans]
    clients = [each for file in manifests for each in file.clients]
    if not plans and not clients:
        raise CliError("nothing was applied: the input contains no plans or clients", INVALID_INPUT)
    response = session.call(client.gateway.apply(plans, clients, dry_run=dry_run))
    print_result(
        session, _to_json(response), "\n".join(_lines(response, "would be " if dry_run else ""))
    )
    print_notes(*unacknowledged_warning(response.silent_members))


def _reader(folder: Path) -> KeyReader:
    """Returns a reader for keys stored in other files or in environment variables. Relative paths
    are resolved against `folder`."""

    def read(source: str, name: str) -> str:
        if source == "env":
            if name not in os.environ:
                raise ValueError(f"environment variable {name} is not set")
            return os.environ[name]
        try:
            return read_credential(folder / name)
        except OSError as error:
            raise ValueError(f"{folder / name}: {error.strerror}") from None

    return read


def _to_json(response: Any) -> dict[str, Any]:
    plans = [{**plan_json(each.plan), "outcome": _outcome(each)} for each in response.plans]
    clients = [
        {
            "client": each.name,
            "plan": each.plan,
            "outcome": _outcome(each),
            "new_keys": each.new_keys,
            "ended_keys": each.ended_keys,
        }
        for each in response.clients
    ]
    return {"plans": plans, "clients": clients}


def _outcome(applied: Any) -> str:
    from kvstore.pb import gateway_pb2 as pb

    return str(pb.Outcome.Name(applied.outcome)).lower()


def _lines(response: Any, verb_prefix: str) -> Iterator[str]:
    """Yields one line per plan and client that describes its outcome."""
    for each in response.plans:
        outcome = _outcome(each)
        if outcome == "unchanged":
            yield f"plan {each.plan.name} unchanged"
            continue
        before = f" (was: {describe_plan(each.before)})" if outcome == "changed" else ""
        yield f"plan {each.plan.name} {verb_prefix}{outcome}: {describe_plan(each.plan)}{before}"
    for each in response.clients:
        outcome = _outcome(each)
        if outcome == "unchanged":
            yield f"client {each.name} unchanged"
            continue
        changes = [f"plan {each.plan}"] if each.plan != each.plan_before else []
        changes += [
            f"{count} {'key' if count == 1 else 'keys'} {action}"
            for count, action in ((each.new_keys, "added"), (each.ended_keys, "revoked"))
            if count
        ]
        yield (
            f"client {each.name} {verb_prefix}{outcome}: "
            f"{', '.join(changes) or 'its keys no longer expire'}"
        )
