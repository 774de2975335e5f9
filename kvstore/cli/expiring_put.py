"""Writes a key on a lease of its own, for `put --ttl`."""

from __future__ import annotations

from typing import Any

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import describe_error
from kvstore.client import KvError, LeaseNotFoundError, Outcome, operations


def put_with_ttl(session: Session, key: bytes, ttl_s: int, arguments: dict[str, Any]) -> Any:
    """Returns the PutResponse. If the put is rejected, revokes the lease and raises KvError."""
    lease = session.call(operations.lease_grant(ttl_s))
    try:
        response = session.call(operations.put(key, **{**arguments, "lease": lease.ID}))
    except KvError as error:
        if error.outcome is Outcome.NOT_APPLIED:
            _revoke(session, lease)
        else:  # A revocation would delete the key if the put was applied.
            _warn(f"lease {lease.ID:016x} may hold the key, and expires in {lease.TTL} s")
        raise
    if ttl_s < lease.TTL:
        _warn(f"the TTL is {lease.TTL} s instead of {ttl_s} s, which is below the server's minimum")
    return response


def _revoke(session: Session, lease: Any) -> None:
    try:
        session.call(operations.lease_revoke(lease.ID).repeatable())
    except LeaseNotFoundError:
        pass
    except KvError as error:
        _warn(
            f"cannot revoke the unused lease {lease.ID:016x}: {describe_error(error, short=True)}; "
            f"it expires in {lease.TTL} s"
        )


def _warn(message: str) -> None:
    click.echo(f"Warning: {message}", err=True)
