"""The `role` commands."""

from __future__ import annotations

from typing import Any

import click

from kvstore import client
from kvstore.cli.context import Session, as_bytes, takes_arguments, takes_one_argument
from kvstore.cli.exits import bad_args
from kvstore.cli.options import Decorator, TextGroup
from kvstore.cli.service_output.arguments import namespace_option, service_argument
from kvstore.client.registry.admin_operations import create_namespace

_prefix = click.option("--prefix", is_flag=True, help="Apply to all keys with the prefix KEY.")
_from_key = click.option(
    "--from-key",
    is_flag=True,
    help="Apply to all keys greater than or equal to KEY, in byte order.",
)


@click.group(
    cls=TextGroup,
    examples=(
        "kvstore role grant-namespace payment readwrite payment",
        "kvstore role grant-permission payment read /settings/ --prefix",
    ),
)
def role() -> None:
    """Manage roles, which grant read and write access to keys (RBAC)."""


def _name_argument(command: str) -> Decorator:
    return takes_one_argument("NAME", f"role {command} command requires role name as its argument")


@role.command(examples=("kvstore role add payment",))
@_name_argument("add")
@click.pass_obj
def add(session: Session, /, name: str) -> None:
    """Add a role with no permissions."""
    session.show_done(session.call(client.users.role_add(name)), f"Role {name} created")


@role.command(examples=("kvstore role delete payment",))
@_name_argument("delete")
@click.pass_obj
def delete(session: Session, /, name: str) -> None:
    """Delete a role and revoke it from all users."""
    session.show_done(session.call(client.users.role_delete(name)), f"Role {name} deleted")


@role.command(examples=("kvstore role get payment",))
@_name_argument("get")
@click.pass_obj
def get(session: Session, /, name: str) -> None:
    """Show a role's permissions."""
    session.printer.show("role", session.call(client.users.role_get(name)), name=name)


@role.command("list", examples=("kvstore role list",))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List all roles."""
    session.printer.show("roles", session.call(client.users.role_list()))


@role.command(
    "grant-permission",
    examples=(
        "kvstore role grant-permission payment read /settings",
        "kvstore role grant-permission payment readwrite /payment/ --prefix",
    ),
)
@_prefix
@_from_key
@takes_arguments(
    "NAME read|write|readwrite KEY [END]",
    "role grant command requires role name, permission type, and key [endkey] as its argument",
    at_least=3,
)
@click.pass_obj
def grant_permission(
    session: Session, /, name: str, kind: str, *keys: str, prefix: bool, from_key: bool
) -> None:
    """Grant a role access to a key, or to the range from KEY up to END."""
    if kind.lower() not in ("read", "write", "readwrite"):
        raise bad_args(f"invalid permission type: {kind}")
    call = client.users.role_grant_permission(
        name,
        as_bytes(keys[0]),
        read="read" in kind.lower(),
        write="write" in kind.lower(),
        **_range(keys, prefix, from_key),
    )
    session.show_done(session.call(call), f"Role {name} updated")


@role.command(
    "revoke-permission",
    examples=(
        "kvstore role revoke-permission payment /settings",
        "kvstore role revoke-permission payment /payment/ --prefix",
    ),
)
@_prefix
@_from_key
@takes_arguments(
    "NAME KEY [END]",
    "role revoke-permission command requires role name and key [endkey] as its argument",
    at_least=2,
)
@click.pass_obj
def revoke_permission(
    session: Session, /, name: str, *keys: str, prefix: bool, from_key: bool
) -> None:
    """Revoke a permission. The key range must match the one that was granted."""
    call = client.users.role_revoke_permission(
        name, as_bytes(keys[0]), **_range(keys, prefix, from_key)
    )
    response = session.call(call)
    session.printer.show(
        "revoked_permission",
        response,
        name=name,
        key=as_bytes(keys[0]),
        range_end=call.request.range_end,
    )


@role.command(
    "grant-namespace",
    examples=(
        "kvstore role grant-namespace payment readwrite payment",
        "kvstore role grant-namespace support read payment",
    ),
)
@click.argument("name")
@click.argument("kind", metavar="read|readwrite", type=click.Choice(["read", "readwrite"], False))
@click.argument("namespace")
@click.pass_obj
def grant_namespace(session: Session, /, name: str, kind: str, namespace: str) -> None:
    """Grant a role everything in a namespace. The role and the namespace are created if necessary.

    That is its services, settings, secrets, statistics and mesh resources, and the keys with the
    prefix /namespaces/NAMESPACE/.
    """
    session.reject_formats("table")  # before anything is changed
    call = client.users.role_grant_namespace(name, namespace, write=kind == "readwrite")
    response = session.call(call)
    is_new_namespace = session.call(create_namespace(namespace)).created
    access = "read" if kind == "read" else "read and write"
    prefix = response.key_prefix.decode()
    lines = (
        f"Role {name} created" if response.role_created else "",
        f"Namespace {namespace} created" if is_new_namespace else "",
        f"Role {name} can {access} namespace {namespace} and the keys with the prefix {prefix}",
    )
    session.show_done(response, "\n".join(filter(None, lines)))


@role.command("revoke-namespace", examples=("kvstore role revoke-namespace support payment",))
@click.argument("name")
@click.argument("namespace")
@click.pass_obj
def revoke_namespace(session: Session, /, name: str, namespace: str) -> None:
    """Revoke a namespace from a role."""
    response = session.call(client.users.role_revoke_namespace(name, namespace))
    session.show_done(response, f"Namespace {namespace} is revoked from role {name}")


@role.command("grant-service", examples=("kvstore role grant-service shop api -n payment",))
@click.argument("name")
@service_argument()
@namespace_option()
@click.pass_obj
def grant_service(session: Session, /, name: str, service: str, namespace: str) -> None:
    """Let a role look up, watch and call one service."""
    response = session.call(client.users.role_grant_service(name, service, namespace=namespace))
    session.show_done(response, f"Role {name} can call {service} in namespace {namespace}")


@role.command("revoke-service", examples=("kvstore role revoke-service shop api -n payment",))
@click.argument("name")
@service_argument()
@namespace_option()
@click.pass_obj
def revoke_service(session: Session, /, name: str, service: str, namespace: str) -> None:
    """Revoke a role's permission for one service."""
    response = session.call(client.users.role_revoke_service(name, service, namespace=namespace))
    session.show_done(response, f"Service {service} in {namespace} is revoked from role {name}")


def _range(keys: tuple[str, ...], prefix: bool, from_key: bool) -> dict[str, Any]:
    """Returns the keyword arguments for a range that starts at the first key."""
    if prefix and from_key:
        raise bad_args("--from-key and --prefix flags are mutually exclusive")
    if len(keys) > 1 and (prefix or from_key):
        flag = "--prefix" if prefix else "--from-key"
        raise bad_args(f"unexpected endkey argument with {flag} flag")
    end = as_bytes(keys[1]) if len(keys) > 1 else b""
    return {"prefix": prefix, "from_key": from_key, "range_end": end}
