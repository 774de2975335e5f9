"""The `lock` and `elect` commands."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from kvstore import client
from kvstore.cli.context import Session, as_bytes, takes_arguments
from kvstore.cli.exits import CliError, bad_args, termination_interrupts
from kvstore.cli.locked_command import run_while_held
from kvstore.cli.options import CleanUpCommand

if TYPE_CHECKING:
    from kvstore.client.blocking import Lease


@click.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore lock nightly-job                 # until Ctrl-C",
        "kvstore lock nightly-job -- ./backup.sh  # exits with the script's exit code",
        "kvstore lock --ttl=30 nightly-job -- ./backup.sh",
    ),
)
@click.option(
    "--ttl",
    default=10,
    show_default=True,
    help="Session TTL in seconds; the lock is released this long after its holder fails.",
)
@takes_arguments(
    "LOCKNAME [COMMAND...]",
    "lock takes a lock name argument and an optional command to execute",
    at_least=1,
)
@click.pass_obj
def lock(session: Session, /, name: str, *command: str, ttl: int) -> None:
    """Acquire a distributed lock and hold it until interrupted, or until COMMAND exits.

    COMMAND receives the lock's key and revision in ETCD_LOCK_KEY and ETCD_LOCK_REV (also
    KVSTORE_LOCK_KEY and KVSTORE_LOCK_REV), and a fencing token that increases with each holder in
    KVSTORE_LOCK_TOKEN. Signals are forwarded to it. After a signal, or if this process is killed or
    cannot renew its session, COMMAND and its descendants are stopped before the lock passes on.
    """
    session.reject_formats("table")
    code: int | None = None
    with termination_interrupts():
        held = session.client.lock(as_bytes(name), ttl=ttl).acquire()
        try:
            response = _own_key(session, held.key, "lock lost on init")
            if command:
                if held.lease.remaining_s() < held.lease.ttl_s / 2:  # as after a leader change
                    held.lease.refresh()
                environment = _environment(held.key, response.header.revision, held.token)
                with _watch_deletion(session, held.key, response.header.revision) as deleted:
                    code = run_while_held(command, environment, held.lease, deleted)
                if code is None:
                    raise CliError(f"lost the lock {name}; {command[0]} was terminated")
                if deleted.is_set() or not _is_alive(held.lease):
                    raise CliError(f"lost the lock {name}; {command[0]} exited with {code}")
            else:
                session.printer.show("get", response)
                held.lease.wait_lost()
                raise CliError("session expired")
        except KeyboardInterrupt:
            if command and code is None:  # the command has not run, so this is no success
                raise
        finally:
            if not held.lost:
                held.release()
    if code:
        raise CliError(f"exit status {code}", code)


@contextmanager
def _watch_deletion(session: Session, key: bytes, revision: int) -> Iterator[threading.Event]:
    """Yields an event that is set if the key is deleted after `revision`.

    A revocation passes the lock on at once, and the next renewal would reveal it seconds later.
    """
    deleted = threading.Event()

    def wait() -> None:
        # If the watch fails, the renewals still reveal the loss of the lease.
        with suppress(client.KvError):
            for _ in watch.events():
                deleted.set()

    with session.client.watch(
        key, start_revision=revision + 1, filters=[client.WatchFilter.NO_PUT]
    ) as watch:
        threading.Thread(target=wait, name="lock-key", daemon=True).start()
        yield deleted


def _is_alive(lease: Lease) -> bool:
    """Renews the lease, because a revocation since the last renewal would go unnoticed."""
    if not lease.lost:
        with suppress(client.KvError):
            lease.refresh()
    return not lease.lost


def _own_key(session: Session, key: bytes, error_message: str) -> Any:
    response = session.call(client.operations.range(key))
    if not response.kvs:
        raise CliError(error_message)
    return response


def _environment(key: bytes, revision: int, token: int) -> dict[bytes, bytes]:
    environment = {os.fsencode(name): os.fsencode(value) for name, value in os.environ.items()}
    for prefix in (b"ETCD_LOCK_", b"KVSTORE_LOCK_"):
        environment[prefix + b"KEY"] = key
        environment[prefix + b"REV"] = b"%d" % revision
    environment[b"KVSTORE_LOCK_TOKEN"] = b"%d" % token
    return environment


@click.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore elect leader node-1            # campaign until elected, lead until Ctrl-C",
        "kvstore elect leader -l                # print each new leader",
    ),
)
@click.option("-l", "--listen", is_flag=True, help="Observe the election without campaigning.")
@click.option(
    "--ttl",
    default=60,
    show_default=True,
    help="Session TTL in seconds; leadership is released this long after the leader fails.",
)
@takes_arguments(
    "ELECTION [PROPOSAL]",
    "elect takes one election name argument and an optional proposal argument",
    at_least=1,
    at_most=2,
)
@click.pass_obj
def elect(
    session: Session, /, election: str, proposal: str | None = None, *, listen: bool, ttl: int
) -> None:
    """Campaign with PROPOSAL and lead until interrupted, or observe an election."""
    session.reject_formats("table")
    name = as_bytes(election)
    with termination_interrupts():
        if listen:
            _observe(session, name)
            return
        if proposal is None:
            raise bad_args("no proposal argument but -l not set")
        leadership = session.client.election(name).campaign(as_bytes(proposal), ttl=ttl)
        try:
            session.printer.show(
                "get", _own_key(session, leadership.key, "leadership lost on init")
            )
            leadership.lease.wait_lost()
            raise CliError("elect: session expired")
        except KeyboardInterrupt:
            return
        finally:
            if not leadership.lost:
                leadership.resign()


def _observe(session: Session, name: bytes) -> None:
    from kvstore.pb import rpc_pb2 as pb

    try:
        for leader in session.client.election(name).observe():
            session.printer.show("get", pb.RangeResponse(count=1, kvs=[asdict(leader)]))
    except KeyboardInterrupt:
        return
    raise CliError("elect: observer lost")
