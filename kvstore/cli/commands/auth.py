"""The `auth` commands."""

from __future__ import annotations

import click

from kvstore import client
from kvstore.cli.context import Session, takes_arguments
from kvstore.cli.options import ClientGroup
from kvstore.errors import ROLE_EXISTS, ROOT_ROLE_MISSING, EtcdError


@click.group(
    cls=ClientGroup,
    examples=("kvstore user add root", "kvstore auth enable", "kvstore --user=root auth status"),
)
def auth() -> None:
    """Enable, disable or show the status of authentication."""


@auth.command(examples=("kvstore auth enable",))
@takes_arguments("", "auth enable command does not accept any arguments", at_most=0)
@click.pass_obj
def enable(session: Session, /) -> None:
    """Enable authentication for all clients.

    The user `root` must exist. It is granted the role `root` if it does not have it yet.
    """
    try:
        session.call(client.users.auth_enable())
    except EtcdError as error:
        if error != ROOT_ROLE_MISSING:
            raise
        try:
            session.call(client.users.role_add("root"))
        except EtcdError as add_error:
            if add_error != ROLE_EXISTS:
                raise
        session.call(client.users.user_grant_role("root", "root"))
        session.call(client.users.auth_enable())
    click.echo("Authentication Enabled")


@auth.command(examples=("kvstore --user=root auth disable",))
@takes_arguments("", "auth disable command does not accept any arguments", at_most=0)
@click.pass_obj
def disable(session: Session, /) -> None:
    """Disable authentication, giving all clients full access. Users and roles are preserved."""
    session.call(client.users.auth_disable())
    click.echo("Authentication Disabled")


@auth.command(examples=("kvstore auth status",))
@takes_arguments("", "auth status command does not accept any arguments", at_most=0)
@click.pass_obj
def status(session: Session, /) -> None:
    """Show whether authentication is enabled."""
    session.printer.show("auth_status", session.call(client.users.auth_status()))
