"""The `secret` commands, which manage values that are encrypted at rest."""

from __future__ import annotations

import sys

import click

from kvstore import client
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import ClientGroup
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.errors import Code
from kvstore.model.fields import DEFAULT_NAMESPACE

_namespace = namespace_option(None, "Namespace, whose secrets are named NAMESPACE/NAME.")


def _prefix(namespace: str | None) -> str:
    """Returns the start of the names of a namespace's secrets.

    The agent sets `KVSTORE_NAMESPACE=default` for applications that know nothing of namespaces, and
    that must not rename their secrets.
    """
    source = click.get_current_context().get_parameter_source("namespace")
    is_implied = namespace == DEFAULT_NAMESPACE and source is click.core.ParameterSource.ENVIRONMENT
    return f"{namespace}/" if namespace and not is_implied else ""


def _full_name(namespace: str | None, name: str) -> str:
    if not name:
        raise bad_args("the secret name is required")
    return _prefix(namespace) + name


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
@_namespace
@click.argument("name")
@click.pass_obj
def put(session: Session, /, name: str, namespace: str | None) -> None:
    """Store a secret read from standard input or a prompt.

    The value is not accepted as an argument, because other users could see it in the process list.
    """
    if sys.stdin.isatty():
        text = click.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True).encode()
    else:
        text = read_input()
    if not text:
        raise bad_args("the secret is empty")
    session.call(client.secrets.put(_full_name(namespace, name), text))
    emit(("OK",))


@secret.command(examples=("kvstore secret get tls-key > server.key",))
@_namespace
@click.argument("name")
@click.pass_obj
def get(session: Session, /, name: str, namespace: str | None) -> None:
    """Print a secret's raw value."""
    try:
        text: bytes = session.call(client.secrets.get(_full_name(namespace, name))).text
    except client.KvError as error:
        if not (_prefix(namespace) and error.code is Code.NOT_FOUND):
            raise
        raise CliError(
            f"secret {name!r} not found in namespace {namespace}; to read a secret by its full "
            "name, use -n '*'"
        ) from None
    click.echo(text, nl=sys.stdout.isatty())


@secret.command("list", examples=("kvstore secret list", "kvstore secret list -n shop -w json"))
@_namespace
@click.pass_obj
def list_(session: Session, /, namespace: str | None) -> None:
    """List the secrets that you may read, and the ID of the key that encrypts each."""
    prefix = _prefix(namespace)
    operation = client.secrets.secrets(prefix=prefix)
    found = operation.convert(session.call(operation))
    keys = {name.removeprefix(prefix): key for name, key in found.items()}
    if session.output_format == "json":
        from kvstore.cli.service_output.present import show_json

        show_json([{"name": name, "key": key} for name, key in keys.items()])
        return
    emit(f"{name}\t{key or 'not encrypted'}" for name, key in keys.items())


@secret.command(examples=("kvstore secret delete db-password",))
@_namespace
@click.argument("name")
@click.pass_obj
def delete(session: Session, /, name: str, namespace: str | None) -> None:
    """Delete a secret."""
    session.printer.show("del", session.call(client.secrets.delete(_full_name(namespace, name))))


@secret.command(examples=("kvstore secret reencrypt",))
@click.pass_obj
def reencrypt(session: Session, /) -> None:
    """Re-encrypt all secrets with the first key in the key file, to retire the other keys."""
    response = session.call(client.secrets.reencrypt())
    emit((f"{response.resealed} re-encrypted; all secrets now use key {response.newest_key}",))
