"""The `endpoint`, `defrag`, `alarm` and `move-leader` commands."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, TypeVar

import click

from kvstore import client
from kvstore.cli.context import Session, only, parse_member
from kvstore.cli.exits import ERROR, CliError, bad_args, explained
from kvstore.cli.options import ClientCommand, ClientGroup, TextGroup
from kvstore.errors import EtcdError

__all__ = (
    "alarm",
    "defrag",
    "disarm",
    "endpoint",
    "hashkv",
    "health",
    "list_",
    "move_leader",
    "status",
)

T = TypeVar("T")

_PARALLEL = 16
"""Maximum number of endpoints queried concurrently."""

_cluster = click.option(
    "--cluster", is_flag=True, help="Use all endpoints from the cluster's member list."
)


@click.group(
    cls=ClientGroup,
    examples=("kvstore endpoint health --cluster", "kvstore endpoint status -w table"),
)
def endpoint() -> None:
    """Query the health, status or hash of individual members."""


@endpoint.command(examples=("kvstore endpoint health", "kvstore endpoint health --cluster"))
@_cluster
@click.pass_obj
def health(session: Session, /, cluster: bool) -> None:
    """Check that members serve linearizable reads and have no active alarms."""

    def ask(where: str) -> Any:
        found = session.client.health(where, timeout=session.timeout_s)
        if found.error:
            reason = explained(client.KvError(found.error), short=True)
            found = replace(found, endpoint=where, healthy=False, error=reason)
        return found

    found = _each(session, cluster, ask)
    session.printer.show("health", found)
    sick = [each for each in found if not each.healthy]
    if session.form == "simple":
        for each in sick:
            click.echo(
                f"{each.endpoint} is unhealthy: failed to commit proposal: {each.error}", err=True
            )
    if sick:
        raise CliError("unhealthy cluster")


@endpoint.command(examples=("kvstore endpoint status --cluster -w table",))
@_cluster
@click.pass_obj
def status(session: Session, /, cluster: bool) -> None:
    """Show each member's version, database size and Raft status."""
    _ask_and_show(
        session,
        cluster,
        "status",
        "Failed to get the status of endpoint",
        lambda address: session.call(client.operations.status(endpoint=address)),
    )


@endpoint.command(examples=("kvstore endpoint hashkv --cluster", "kvstore endpoint hashkv --rev 9"))
@_cluster
@click.option("--rev", default=0, help="Maximum revision to hash (0 for the latest).")
@click.pass_obj
def hashkv(session: Session, /, cluster: bool, rev: int) -> None:
    """Show the hash of each member's key-value history, to check consistency."""
    _ask_and_show(
        session,
        cluster,
        "hash",
        "Failed to get the hash of endpoint",
        lambda address: session.call(client.operations.hash_kv(revision=rev, endpoint=address)),
    )


def _ask_and_show(
    session: Session, cluster: bool, kind: str, trouble: str, ask: Callable[[str], Any]
) -> None:
    """Queries the endpoints and prints the responses. Failed endpoints are reported on stderr and
    make the command fail."""

    def attempt(where: str) -> Any:
        try:
            return where, ask(where), None
        except EtcdError as error:
            return where, None, error

    answers = _each(session, cluster, attempt)
    for where, _, error in answers:
        if error is not None:
            click.echo(f"{trouble} {where} ({explained(error, short=True)})", err=True)
    session.printer.show(kind, [(where, found) for where, found, error in answers if not error])
    errors = [error for _, _, error in answers if error is not None]
    if errors:
        raise CliError(explained(errors[-1], short=True))


def _each(session: Session, cluster: bool, ask: Callable[[str], T]) -> list[T]:
    endpoints = session.member_endpoints() if cluster else session.endpoints
    if not endpoints:
        raise CliError("no member has a client URL")
    if len(endpoints) == 1:
        return [ask(endpoints[0])]
    session.client  # noqa: B018 - made here, before threads would each make one
    with ThreadPoolExecutor(min(len(endpoints), _PARALLEL)) as pool:
        return list(pool.map(ask, endpoints))


@click.command(cls=ClientCommand, examples=("kvstore defrag", "kvstore defrag --cluster"))
@_cluster
@click.pass_obj
def defrag(session: Session, /, cluster: bool) -> None:
    """Defragment the database to return free space to the file system.

    A member cannot serve requests during defragmentation, so members are processed one at a time.
    """
    failed = False
    for where in session.member_endpoints() if cluster else session.endpoints:
        try:
            session.call(client.operations.defragment(endpoint=where))
        except EtcdError as error:
            failed = True
            reason = explained(error, short=True)
            click.echo(f"Failed to defragment etcd member[{where}] ({reason})", err=True)
        else:
            click.echo(f"Finished defragmenting etcd member[{where}]")
    if failed:
        raise SystemExit(ERROR)


@click.group(cls=TextGroup, examples=("kvstore alarm list", "kvstore alarm disarm"))
def alarm() -> None:
    """List and disarm alarms, which make the cluster reject writes."""


@alarm.command("list", examples=("kvstore alarm list",))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List active alarms."""
    session.printer.show("alarms", session.call(client.operations.alarms()))


@alarm.command(examples=("kvstore alarm disarm",))
@click.pass_obj
def disarm(session: Session, /) -> None:
    """Disarm all alarms and print those that were active."""
    from kvstore.pb import rpc_pb2 as pb

    cleared = pb.AlarmResponse()
    for each in session.call(client.operations.alarms()).alarms:
        answer = session.call(
            client.operations.alarm(each.memberID, client.AlarmType(each.alarm), active=False)
        )
        cleared.alarms.extend(answer.alarms)
    session.printer.show("alarms", cleared)


@click.command("move-leader", cls=ClientCommand, examples=("kvstore move-leader 8211f1d0f64f3269",))
@click.argument("args", nargs=-1, metavar="MEMBER_ID", type=click.UNPROCESSED)
@click.pass_obj
def move_leader(session: Session, /, args: tuple[str, ...]) -> None:
    """Transfer leadership to another member. --endpoints must include the leader."""
    target = parse_member(only(args, "move-leader command needs 1 argument"))
    trouble: EtcdError | None = None
    for where in session.endpoints:
        try:
            found = session.call(client.operations.status(endpoint=where))
        except EtcdError as error:
            trouble = error
            continue
        if found.leader == found.header.member_id:
            session.call(client.operations.move_leader_at(where, target))
            session.show_moved(found.leader, target)
            return
    if trouble is not None:
        raise trouble
    raise bad_args(f"no leader endpoint given at [{' '.join(session.endpoints)}]")
