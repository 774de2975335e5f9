"""The `lease` commands."""

from __future__ import annotations

import math
import time
from itertools import batched

import click

from kvstore import client
from kvstore.cli.context import (
    Session,
    parse_int,
    parse_lease,
    single_argument,
    takes_arguments,
    takes_one_argument,
    wrap_etcd_errors,
)
from kvstore.cli.exits import BAD_CONNECTION, CliError, bad_args
from kvstore.cli.go_format import to_json
from kvstore.cli.options import TextGroup
from kvstore.cli.printers import emit
from kvstore.errors import LEASE_NOT_FOUND

_RENEWALS_PER_TTL = 3
_MIN_INTERVAL_S = 0.5
_NEEDS_ID = "lease revoke command needs 1 argument"


@click.group(cls=TextGroup, examples=("kvstore lease grant 60", "kvstore lease list"))
def lease() -> None:
    """Manage leases. Keys attached to a lease are deleted when it expires or is revoked."""


@lease.command(examples=("kvstore lease grant 60",))
@takes_one_argument(
    "TTL", "lease grant command needs TTL argument", lambda text: parse_int(text, "TTL")
)
@click.pass_obj
def grant(session: Session, /, ttl: int) -> None:
    """Create a lease with a time to live of TTL seconds."""
    with wrap_etcd_errors("failed to grant lease"):
        response = session.call(client.operations.lease_grant(ttl))
    session.printer.show("grant", response)


_owner = click.option("--owner", metavar="USER", help="Select the leases that this user granted.")
_unused = click.option("--unused", is_flag=True, help="Select the leases that have no keys.")


@lease.command(
    examples=("kvstore lease revoke 694d5765fc71500b", "kvstore lease revoke --owner job --unused")
)
@_owner
@_unused
@takes_arguments("[ID]", _NEEDS_ID, at_most=1)
@click.pass_obj
def revoke(session: Session, /, *ids: str, owner: str | None, unused: bool) -> None:
    """Revoke a lease and delete its keys, or all leases that --owner and --unused select."""
    if owner is not None or unused:
        if ids:
            raise bad_args("cannot combine a lease ID with --owner or --unused")
        _revoke_selected(session, owner, unused)
        return
    lease_id = parse_lease(single_argument(ids, _NEEDS_ID))
    with wrap_etcd_errors("failed to revoke lease"):
        response = session.call(client.operations.lease_revoke(lease_id))
    session.printer.show("revoke", response, lease_id=lease_id)


def _revoke_selected(session: Session, owner: str | None, unused: bool) -> None:
    session.reject_formats("fields", "protobuf")
    leases = session.client.call(client.quotas.leases(owner=owner, only_unused=unused))
    revoked = 0
    for ids in batched((each.id for each in leases), client.quotas.REVOCATIONS_MAX, strict=False):
        revoked += session.client.call(client.quotas.revoke_leases(ids, only_unused=unused))
    if session.output_format == "json":
        emit((to_json({"revoked": revoked}),))
    else:
        emit((f"revoked {revoked} leases",))


@lease.command(
    examples=(
        "kvstore lease timetolive 694d5765fc71500b",
        "kvstore lease timetolive 694d5765fc71500b --keys",
    )
)
@click.option("--keys", is_flag=True, help="Also list the keys attached to the lease.")
@takes_one_argument("ID", "lease timetolive command needs lease ID as argument", parse_lease)
@click.pass_obj
def timetolive(session: Session, /, lease_id: int, keys: bool) -> None:
    """Show a lease's remaining time to live."""
    response = session.call(client.operations.lease_time_to_live(lease_id, keys=keys))
    session.printer.show("time_to_live", response, keys=keys)


@lease.command("list", examples=("kvstore lease list", "kvstore lease list --owner job --unused"))
@_owner
@_unused
@click.pass_obj
def list_(session: Session, /, owner: str | None, unused: bool) -> None:
    """List all active leases, or those that --owner and --unused select, with their owners.

    A user that may not read the keys of all leases sees those of the users that share its roles.
    """
    if owner is None and not unused:
        try:
            session.printer.show("leases", session.call(client.operations.leases()))
            return
        except client.PermissionDeniedError as denial:
            try:
                response = session.call(client.quotas.leases())
            except client.NotSupportedError:
                raise denial from None
    else:
        response = session.call(client.quotas.leases(owner=owner, only_unused=unused))
    session.printer.show("owned_leases", response)


@lease.command(
    "keep-alive",
    examples=(
        "kvstore lease keep-alive 694d5765fc71500b",
        "kvstore lease keep-alive 694d5765fc71500b --once",
    ),
)
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@takes_one_argument("ID", "lease keep-alive command needs lease ID as argument", parse_lease)
@click.pass_obj
def keep_alive(session: Session, /, lease_id: int, once: bool) -> None:
    """Renew a lease until interrupted, or until it expires or is revoked."""
    # This command runs indefinitely, so a command timeout of 0 means no limit.
    timeout_s = session.timeout_s or math.inf
    expires = -math.inf
    while True:
        try:
            response = session.call(
                client.operations.keep_alive_once(lease_id), timeout_s=timeout_s
            )
        except client.KvError as error:
            if not error.retryable or time.monotonic() >= expires:
                raise
            time.sleep(_MIN_INTERVAL_S)
            continue
        expires = time.monotonic() + response.TTL
        if response.TTL > 0:
            session.printer.show("keep_alive", response)
        elif once:
            raise CliError(LEASE_NOT_FOUND.message, BAD_CONNECTION)
        else:
            click.echo(f"lease {lease_id:016x} expired or revoked.")
            return
        if once:
            return
        time.sleep(max(response.TTL / _RENEWALS_PER_TTL, _MIN_INTERVAL_S))
