"""The `gateway key` commands, which manage API keys."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from kvstore import client
from kvstore.cli.commands.gateway.group import call_newer, gateway, silent
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import bad_args
from kvstore.cli.options import DURATION, ServiceGroup
from kvstore.cli.passwords import ask, wipe
from kvstore.cli.services.present import now_ms, remark, tell
from kvstore.cli.services.times import age, moment
from kvstore.cli.services.views import View
from kvstore.mesh.plans.records import client_shape

__all__ = ("key",)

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
        answer = call_newer(session, client.gateway.import_key(name, plan, _read_key(source)))
        said = f"Imported the key of {answer.client} with plan {answer.plan}"
        tell(session, {"client": answer.client, "plan": answer.plan}, said)
    else:
        answer = session.call(client.gateway.create_key(name, plan))
        _show_key(session, answer)
    remark(*silent(answer.silent_members))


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
    answer = session.call(client.gateway.rotate_key(name, overlap_s=overlap))
    _show_key(session, answer, until=moment(answer.until_ms))
    if session.form != "json":
        ends = f"at {moment(answer.until_ms)[:19]}Z" if overlap else "now"
        remark(f"previous keys expire {ends}")
    remark(*silent(answer.silent_members))


@key.command("list", examples=("kvstore gateway key list", "kvstore gateway key list -w json"))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List API clients and their usage plans."""
    answer = session.call(client.gateway.clients())
    now = now_ms()
    rows: list[Any] = [
        [
            each.name,
            each.plan,
            str(len(each.keys)),
            age(each.keys[-1].created_ms, now) if each.keys else "",
        ]
        for each in answer.clients
    ]
    view = View(("client", "plan", "keys", "newest key age"), rows)
    shapes = [client_shape(each) for each in answer.clients]
    tell(session, shapes, view, *([] if rows else ["no API keys found"]))
    remark(*(f"invalid client {name}: {why}" for name, why in sorted(answer.problems.items())))


@key.command(examples=("kvstore gateway key change alice --plan silver",))
@click.argument("name", metavar="CLIENT")
@_plan
@click.pass_obj
def change(session: Session, /, name: str, plan: str) -> None:
    """Change a client's usage plan. Its keys remain valid."""
    answer = session.call(client.gateway.change_plan(name, plan))
    tell(session, {"client": name, "plan": plan}, f"{name} now uses plan {plan}")
    remark(*silent(answer.silent_members))


@key.command(examples=("kvstore gateway key revoke alice",))
@click.argument("name", metavar="CLIENT")
@click.pass_obj
def revoke(session: Session, /, name: str) -> None:
    """Revoke all API keys of a client, immediately and on all members."""
    answer = session.call(client.gateway.revoke_key(name))
    tell(session, {"revoked": name}, f"Revoked the keys of {name}")
    remark(*silent(answer.silent_members))


def _read_key(source: str) -> str:
    """Reads an API key from a file or standard input. If `source` is not a file it may be the key
    itself, so it is kept out of error messages and the process list."""
    from kvstore.base.documents import BadDocument, decoded

    if source == "-" and sys.stdin.isatty():
        return ask("API key: ")
    if source != "-" and not os.path.exists(source):
        wipe(source)
        raise bad_args("--key-from: file not found; pass the path of a file that contains the key")
    try:
        return decoded(read_input() if source == "-" else Path(source).read_bytes())
    except BadDocument as error:
        raise bad_args(f"cannot read the key: {error}") from None


def _show_key(session: Session, answer: Any, **more: str) -> None:
    tell(
        session,
        {"client": answer.client, "plan": answer.plan, "key": answer.key, **more},
        answer.key,
        f"API key for {answer.client}; send it in the x-api-key header. It will not be shown again",
    )
