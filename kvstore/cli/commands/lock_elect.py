"""The `lock` and `elect` commands."""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import Any

import click

from kvstore import client
from kvstore.cli.context import Session, as_bytes
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.leased_command import run_while_held
from kvstore.cli.options import CleanUpCommand
from kvstore.cli.signals import termination_interrupts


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
@click.argument("args", nargs=-1, metavar="LOCKNAME [COMMAND...]", type=click.UNPROCESSED)
@click.pass_obj
def lock(session: Session, /, args: tuple[str, ...], ttl: int) -> None:
    """Acquire a distributed lock and hold it until interrupted, or until COMMAND exits.

    COMMAND receives the lock's key and revision in ETCD_LOCK_KEY and ETCD_LOCK_REV (also
    KVSTORE_LOCK_KEY and KVSTORE_LOCK_REV), and a fencing token that increases with each holder in
    KVSTORE_LOCK_TOKEN. Signals are forwarded to it. If the lock is lost, COMMAND gets SIGTERM, and
    SIGKILL 5 seconds later.
    """
    if not args:
        raise bad_args("lock takes a lock name argument and an optional command to execute")
    session.reject_formats("table")
    name, *command = args
    code = 0
    with termination_interrupts():
        held = session.client.lock(as_bytes(name), ttl=ttl).acquire()
        try:
            response = _own_key(session, held.key, "lock lost on init")
            if command:
                environment = _environment(held.key, response.header.revision, held.token)
                exit_code = run_while_held(command, environment, held.lease)
                if exit_code is None:
                    raise CliError(f"lost the lock {name}; {command[0]} was terminated")
                code = exit_code
            else:
                session.printer.show("get", response)
                held.lease.wait_lost()
                raise CliError("session expired")
        except KeyboardInterrupt:
            return
        finally:
            if not held.lost:
                held.release()
    if code:
        raise CliError(f"exit status {code}", code)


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
@click.argument("args", nargs=-1, metavar="ELECTION [PROPOSAL]", type=click.UNPROCESSED)
@click.pass_obj
def elect(session: Session, /, args: tuple[str, ...], listen: bool, ttl: int) -> None:
    """Campaign with PROPOSAL and lead until interrupted, or observe an election."""
    if not 1 <= len(args) <= 2:
        raise bad_args("elect takes one election name argument and an optional proposal argument")
    session.reject_formats("table")
    name = as_bytes(args[0])
    with termination_interrupts():
        if listen:
            _observe(session, name)
            return
        if len(args) == 1:
            raise bad_args("no proposal argument but -l not set")
        leadership = session.client.election(name).campaign(as_bytes(args[1]), ttl=ttl)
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
