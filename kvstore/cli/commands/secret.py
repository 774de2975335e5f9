"""The `secret` commands, which manage values that are encrypted at rest."""

from __future__ import annotations

import sys

import click

from kvstore import client
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import bad_args
from kvstore.cli.options import ClientGroup
from kvstore.cli.printers import emit


@click.group(
    cls=ClientGroup,
    examples=("kvstore secret put db-password", "kvstore secret get db-password"),
)
def secret() -> None:
    """Store passwords, tokens and private keys encrypted at rest.

    Only members can decrypt secrets. They must run with --secrets-key-file.
    """


@secret.command(
    examples=(
        "kvstore secret put db-password            # prompts for the value",
        "kvstore secret put tls-key < server.key",
    )
)
@click.argument("name")
@click.pass_obj
def put(session: Session, /, name: str) -> None:
    """Store a secret read from standard input or a prompt.

    The value is not accepted as an argument, because other users could see it in the process list.
    """
    if sys.stdin.isatty():
        text = click.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True).encode()
    else:
        text = read_input()
    if not text:
        raise bad_args("the secret is empty")
    session.call(client.secrets.put(name, text))
    emit(("OK",))


@secret.command(examples=("kvstore secret get tls-key > server.key",))
@click.argument("name")
@click.pass_obj
def get(session: Session, /, name: str) -> None:
    """Print a secret's raw value."""
    text: bytes = session.call(client.secrets.get(name)).text
    click.echo(text, nl=sys.stdout.isatty())


@secret.command("list", examples=("kvstore secret list", "kvstore secret list -w json"))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List secrets and the ID of the key that encrypts each."""
    response = session.call(client.secrets.secrets())
    if session.output_format == "json":
        from kvstore.cli.service_output.present import show_json

        show_json([{"name": each.name, "key": each.key} for each in response.secrets])
        return
    emit(f"{each.name}\t{each.key or 'not encrypted'}" for each in response.secrets)


@secret.command(examples=("kvstore secret delete db-password",))
@click.argument("name")
@click.pass_obj
def delete(session: Session, /, name: str) -> None:
    """Delete a secret."""
    session.printer.show("del", session.call(client.secrets.delete(name)))


@secret.command(examples=("kvstore secret reencrypt",))
@click.pass_obj
def reencrypt(session: Session, /) -> None:
    """Re-encrypt all secrets with the newest key, so that older keys can be retired."""
    response = session.call(client.secrets.reencrypt())
    emit((f"{response.resealed} re-encrypted; all secrets now use key {response.newest_key}",))
