"""The `gateway key` commands, which manage API keys."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from kvstore import client
from kvstore.base.parsing.text_files import parse_credential, read_credential
from kvstore.base.timestamps import format_time
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import bad_args
from kvstore.cli.options import DURATION, ServiceGroup
from kvstore.cli.passwords import prompt_password, wipe
from kvstore.cli.service_output.present import now_ms, print_notes, print_result
from kvstore.cli.service_output.times import age
from kvstore.cli.service_output.views import TableView
from kvstore.extensions.mesh.cli.gateway.group import (
    gateway,
    unacknowledged_warning,
)
from kvstore.extensions.mesh.quotas.records import client_json

_plan = click.option(
    "--plan", required=True, metavar="NAME", help="Usage plan to assign to the client."
)


@gateway.group(
    cls=ServiceGroup,
    examples=(
        "kvstore gateway key create alice --plan gold",
        "kvstore gateway key rotate alice",
    ),
)
def key() -> None:
    """Manage API keys, which clients send in the x-api-key header."""


@key.command(
    examples=(
        "kvstore gateway key create alice --plan gold > alice.key",
        "kvstore gateway key create alice --plan gold --key-from old.key",
        "kvstore gateway key create alice --plan gold -w json",
    )
)
@click.argument("name", metavar="CLIENT")
@_plan
@click.option(
    "--key-from",
    "source",
    metavar="FILE|-",
    help="Import an existing key from FILE, or from standard input if FILE is -.",
)
@click.pass_obj
def create(session: Session, /, name: str, plan: str, source: str | None) -> None:
    """Create a client and print its first API key.

    The key is printed only once. The cluster stores only its SHA-256 hash.
    """
    if source is not None:
        response = session.call(client.gateway.import_key(name, plan, _read_key(source)))
        message = f"Imported the key of {response.client} with plan {response.plan}"
        print_result(session, {"client": response.client, "plan": response.plan}, message)
    else:
        response = session.call(client.gateway.create_key(name, plan))
        _show_key(session, response)
    print_notes(*unacknowledged_warning(response.silent_members))


@key.command(
    examples=(
        "kvstore gateway key rotate alice > alice.key",
        "kvstore gateway key rotate alice --overlap 0s",
    )
)
@click.argument("name", metavar="CLIENT")
@click.option(
    "--overlap",
    type=DURATION,
    default="24h",
    show_default=True,
    help="How long the client's previous keys remain valid.",
)
@click.pass_obj
def rotate(session: Session, /, name: str, overlap: float) -> None:
    """Create a new API key for a client. Previous keys remain valid for --overlap."""
    response = session.call(client.gateway.rotate_key(name, overlap_s=overlap))
    _show_key(session, response, until=format_time(response.until_ms))
    if session.output_format != "json":
        expiry = f"at {format_time(response.until_ms)[:19]}Z" if overlap else "now"
        print_notes(f"previous keys expire {expiry}")
    print_notes(*unacknowledged_warning(response.silent_members))


@key.command("list", examples=("kvstore gateway key list", "kvstore gateway key list -w json"))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List API clients and their usage plans."""
    response = session.call(client.gateway.clients())
    now = now_ms()
    rows: list[Any] = [
        [
            each.name,
            each.plan,
            str(len(each.keys)),
            age(each.keys[-1].created_ms, now) if each.keys else "",
        ]
        for each in response.clients
    ]
    view = TableView(("client", "plan", "keys", "newest key age"), rows)
    json_rows = [client_json(each) for each in response.clients]
    print_result(session, json_rows, view, *([] if rows else ["no API keys found"]))
    print_notes(
        *(f"invalid client {name}: {reason}" for name, reason in sorted(response.problems.items()))
    )


@key.command(examples=("kvstore gateway key change alice --plan silver",))
@click.argument("name", metavar="CLIENT")
@_plan
@click.pass_obj
def change(session: Session, /, name: str, plan: str) -> None:
    """Change a client's usage plan. Its keys remain valid."""
    response = session.call(client.gateway.change_plan(name, plan))
    print_result(session, {"client": name, "plan": plan}, f"{name} now uses plan {plan}")
    print_notes(*unacknowledged_warning(response.silent_members))


@key.command(examples=("kvstore gateway key revoke alice",))
@click.argument("name", metavar="CLIENT")
@click.pass_obj
def revoke(session: Session, /, name: str) -> None:
    """Revoke all API keys of a client, immediately and on all members."""
    response = session.call(client.gateway.revoke_key(name))
    print_result(session, {"revoked": name}, f"Revoked the keys of {name}")
    print_notes(*unacknowledged_warning(response.silent_members))


def _read_key(source: str) -> str:
    """Reads an API key from a file or standard input. If `source` is not a file it may be the key
    itself, so it is kept out of error messages and the process list."""
    if source == "-" and sys.stdin.isatty():
        return prompt_password("API key: ")
    if source != "-" and not os.path.exists(source):
        wipe(source)
        raise bad_args("--key-from: file not found; pass the path of a file that contains the key")
    return parse_credential(read_input()) if source == "-" else read_credential(Path(source))


def _show_key(session: Session, response: Any, **extra_fields: str) -> None:
    print_result(
        session,
        {"client": response.client, "plan": response.plan, "key": response.key, **extra_fields},
        response.key,
        f"API key for {response.client}; send it in the x-api-key header. It will not be shown "
        "again",
    )
