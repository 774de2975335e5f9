"""The `user` commands, including `user token` for long-lived access tokens."""

from __future__ import annotations

import sys
from typing import Any

import click

from kvstore import client
from kvstore.base.parsing.go_values import format_duration
from kvstore.base.parsing.text_files import parse_credential
from kvstore.base.timestamps import format_second
from kvstore.cli.context import Session, takes_arguments, takes_one_argument
from kvstore.cli.exits import bad_args
from kvstore.cli.options import LONG_DURATION, ClientCommand, Decorator, TextGroup
from kvstore.cli.passwords import prompt_new_password, wipe
from kvstore.cli.printers import emit

_interactive = click.option(
    "--interactive/--no-interactive",
    default=True,
    help="Prompt for the password, or read it as one word from standard input.",
)


@click.group(
    cls=TextGroup,
    examples=("kvstore user add al", "kvstore user grant-role al payment"),
)
def user() -> None:
    """Manage users, their roles and their access tokens."""


def _name_argument(command: str) -> Decorator:
    return takes_one_argument("NAME", f"user {command} command requires user name as its argument")


def _new_password(name: str, interactive: bool) -> str:
    """Prompts for a new password, or reads it as one word from standard input."""
    if interactive:
        return prompt_new_password(name)
    stream = sys.stdin.buffer
    # A pipe or terminal may stay open after the line.
    text = parse_credential(stream.read() if stream.seekable() else stream.readline())
    password, _, rest = text.partition("\n")
    if not password.strip():
        raise bad_args("empty password")
    # etcdctl keeps the first word, so accepting the line would give a script another password.
    if password.split() != [password]:
        raise bad_args(
            "cannot read the password as one word, because the line contains white space; remove "
            "it, or omit --interactive=false and enter the password twice, also on standard input"
        )
    if rest:
        click.echo("Warning: the password is only the first line of standard input", err=True)
    return password


@user.command(
    examples=(
        "kvstore user add al",
        "kvstore user add al --interactive=false < password.txt",
        "kvstore user add al --no-password --role payment",
    )
)
@_interactive
@click.option(
    "--new-user-password",
    default="",
    metavar="TEXT",
    help="Password for the new user. Note that it is saved in the shell history.",
)
@click.option(
    "--no-password",
    is_flag=True,
    help="Create a user that can authenticate only with a client certificate or a token.",
)
@click.option("--role", "roles", multiple=True, metavar="NAME", help="Role to grant. Repeatable.")
@_name_argument("add")
@click.pass_obj
def add(
    session: Session,
    /,
    name: str,
    interactive: bool,
    new_user_password: str,
    no_password: bool,
    roles: tuple[str, ...],
) -> None:
    """Add a user, prompting for the password."""
    password: str | None = new_user_password
    wipe(new_user_password)
    if no_password:
        password = None
    elif not new_user_password:
        name, mark, password = name.partition(":")
        wipe(password)
        if not name:
            raise bad_args("empty user name is not allowed")
        if not mark:
            password = _new_password(name, interactive)
        elif not password:
            raise bad_args("empty password")
    for role in roles:
        if role != "root":  # which need not exist
            session.call(client.users.role_get(role))  # A mistyped name must create no user.
    response = session.call(client.users.user_add(name, password))
    for role in roles:
        response = session.call(client.users.user_grant_role(name, role))
    session.show_done(response, f"User {name} created")


@user.command(examples=("kvstore user delete al",))
@_name_argument("delete")
@click.pass_obj
def delete(session: Session, /, name: str) -> None:
    """Delete a user and invalidate its tokens immediately."""
    session.show_done(session.call(client.users.user_delete(name)), f"User {name} deleted")


@user.command(examples=("kvstore user get al", "kvstore user get al --detail"))
@click.option("--detail", is_flag=True, help="Also show the permissions of each role.")
@_name_argument("get")
@click.pass_obj
def get(session: Session, /, name: str, detail: bool) -> None:
    """Show a user's roles."""
    response = session.call(client.users.user_get(name))
    if not detail:
        session.printer.show("user", response, name=name)
        return
    emit((f"User: {name}",))
    for role in response.roles:
        role_response = session.call(client.users.role_get(role))
        emit(("",))
        session.printer.show("role", role_response, name=role)


@user.command("list", examples=("kvstore user list",))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List all users."""
    session.printer.show("users", session.call(client.users.user_list()))


@user.command(
    examples=("kvstore user passwd al", "kvstore user passwd al --interactive=false < new.txt")
)
@_interactive
@_name_argument("passwd")
@click.pass_obj
def passwd(session: Session, /, name: str, interactive: bool) -> None:
    """Change a user's password and invalidate its login sessions immediately."""
    password = _new_password(name, interactive)
    session.show_done(session.call(client.users.user_passwd(name, password)), "Password updated")


@user.command("grant-role", examples=("kvstore user grant-role al payment",))
@takes_arguments(
    "NAME ROLE",
    "user grant command requires user name and role name as its argument",
    at_least=2,
    at_most=2,
)
@click.pass_obj
def grant_role(session: Session, /, name: str, role: str) -> None:
    """Grant a role to a user."""
    response = session.call(client.users.user_grant_role(name, role))
    session.show_done(response, f"Role {role} is granted to user {name}")


@user.command("revoke-role", examples=("kvstore user revoke-role al payment",))
@takes_arguments(
    "NAME ROLE",
    "user revoke-role requires user name and role name as its argument",
    at_least=2,
    at_most=2,
)
@click.pass_obj
def revoke_role(session: Session, /, name: str, role: str) -> None:
    """Revoke a role from a user."""
    response = session.call(client.users.user_revoke_role(name, role))
    session.show_done(response, f"Role {role} is revoked from user {name}")


@user.group(
    cls=TextGroup,
    examples=("kvstore user token create prometheus > prometheus.token",),
)
def token() -> None:
    """Manage long-lived access tokens for applications."""


@token.command(
    examples=(
        "kvstore user token create prometheus > prometheus.token",
        "kvstore user token create proxy-2 proxy --ttl 90d",
    )
)
@click.option(
    "--ttl",
    type=LONG_DURATION,
    help="Lifetime of the token, such as 12h or 90d. By default, it is valid until it is revoked.",
)
@takes_arguments(
    "TOKEN [USER]",
    "user token create requires a token name and an optional user name",
    at_least=1,
    at_most=2,
)
@click.pass_obj
def create(session: Session, /, name: str, user_name: str = "", *, ttl: float | None) -> None:
    """Create a token named TOKEN with the permissions of USER (default: the user named TOKEN).

    The secret is printed only once. The cluster stores only its hash.
    """
    if ttl == 0:
        raise bad_args("--ttl must be positive; omit it for a token that does not expire")
    session.reject_formats("table")  # before a secret is created that cannot be shown
    response = session.call(client.users.token_create(name, user_name, ttl=ttl or 0))
    _show_secret(session, response, f"To revoke it: kvstore user token revoke {name}")


@token.command(
    examples=(
        "kvstore user token rotate > new.token",
        "kvstore user token rotate prometheus --grace 0s",
    )
)
@click.option(
    "--grace",
    type=LONG_DURATION,
    default="1h",
    show_default=True,
    help="Time for which the former secret stays valid. Use 0s if it has leaked.",
)
@takes_arguments("[TOKEN]", "user token rotate accepts at most one token name", at_most=1)
@click.pass_obj
def rotate(session: Session, /, name: str = "", *, grace: float) -> None:
    """Print a new secret for TOKEN (default: the token in use), and restart its lifetime.

    Users can rotate their own tokens.
    """
    session.reject_formats("table")
    response = session.call(client.users.token_rotate(name, grace=grace))
    former = f"expires within {format_duration(grace)}" if grace else "is no longer valid"
    _show_secret(session, response, f"The former secret {former}.")


def _show_secret(session: Session, response: Any, advice: str) -> None:
    session.printer.show("token", response)
    if session.output_format == "simple" and session.on_terminal:
        if response.expires_ms:
            advice = f"It expires at {format_second(response.expires_ms / 1000)}. {advice}"
        click.echo(
            f"Save this token; it will not be shown again. Pass it in KVSTORE_TOKEN. {advice}",
            err=True,
        )


@token.command("list", cls=ClientCommand, examples=("kvstore user token list",))
@click.pass_obj
def tokens(session: Session, /) -> None:
    """List tokens with their users and expiry. Users see their own, and administrators all."""
    session.printer.show("tokens", session.call(client.users.token_list()))


@token.command(examples=("kvstore user token revoke prometheus",))
@takes_one_argument("TOKEN", "user token revoke requires a token name")
@click.pass_obj
def revoke(session: Session, /, name: str) -> None:
    """Revoke a token immediately."""
    session.show_done(session.call(client.users.token_revoke(name)), f"Token {name} revoked")
