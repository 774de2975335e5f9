"""The `endpoint`, `defrag`, `alarm` and `move-leader` commands."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from kvstore import client
from kvstore.cli.context import Session, parse_member, takes_one_argument
from kvstore.cli.divergence import AppliedState, applied_state, divergences
from kvstore.cli.exits import ERROR, CliError, bad_args, describe_error
from kvstore.cli.options import ClientCommand, ClientGroup, TextGroup
from kvstore.errors import EtcdError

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

    def query(address: str) -> Any:
        result = session.client.health(address, timeout=session.timeout_s)
        if result.error:
            reason = describe_error(client.KvError(result.error), short=True)
            result = replace(result, endpoint=address, healthy=False, error=reason)
        return result

    results = _for_each_endpoint(session, cluster, query)
    session.printer.show("health", results)
    unhealthy = [each for each in results if not each.healthy]
    if session.output_format == "simple":
        for each in unhealthy:
            click.echo(
                f"{each.endpoint} is unhealthy: failed to commit proposal: {each.error}", err=True
            )
    if unhealthy:
        raise CliError("unhealthy cluster")


@endpoint.command(examples=("kvstore endpoint status --cluster -w table",))
@_cluster
@click.pass_obj
def status(session: Session, /, cluster: bool) -> None:
    """Show each member's version, database size and Raft status."""
    _query_and_print(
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
    """Show the hash of each member's key-value history, to check consistency.

    Fails if members that have applied the same log entries have different revisions.
    """
    _query_and_print(
        session,
        cluster,
        "hash",
        "Failed to get the hash of endpoint",
        lambda address: session.call(client.operations.hash_kv(revision=rev, endpoint=address)),
    )

    def state_of(address: str) -> tuple[str, AppliedState | None]:
        def read_status() -> Any:
            return session.call(client.operations.status(endpoint=address))

        try:
            return address, applied_state(read_status(), read_status)
        except EtcdError as error:
            click.echo(f"Failed to get the status of endpoint {address} ({error})", err=True)
            return address, None

    for problem in divergences(dict(_for_each_endpoint(session, cluster, state_of))):
        raise CliError(f"{problem}; replace the member that differs from the majority")


def _query_and_print(
    session: Session, cluster: bool, kind: str, error_prefix: str, query: Callable[[str], Any]
) -> None:
    """Queries the endpoints and prints the responses. Failed endpoints are reported on stderr and
    make the command fail."""

    def attempt(address: str) -> Any:
        try:
            return address, query(address), None
        except EtcdError as error:
            return address, None, error

    results = _for_each_endpoint(session, cluster, attempt)
    for address, _, error in results:
        if error is not None:
            click.echo(f"{error_prefix} {address} ({describe_error(error, short=True)})", err=True)
    session.printer.show(
        kind, [(address, response) for address, response, error in results if not error]
    )
    errors = [error for _, _, error in results if error is not None]
    if errors:
        raise CliError(describe_error(errors[-1], short=True))


def _for_each_endpoint[T](session: Session, cluster: bool, query: Callable[[str], T]) -> list[T]:
    endpoints = session.member_endpoints() if cluster else session.endpoints
    if not endpoints:
        raise CliError("no member has a client URL")
    if len(endpoints) == 1:
        return [query(endpoints[0])]
    session.client  # noqa: B018 - made here, before threads would each make one
    with ThreadPoolExecutor(min(len(endpoints), _PARALLEL)) as pool:
        return list(pool.map(query, endpoints))


@click.command(
    cls=ClientCommand,
    examples=("kvstore defrag", "kvstore defrag --cluster", "kvstore defrag --data-dir=n1.etcd"),
)
@_cluster
@click.option("--data-dir", metavar="DIR", help="Defragment the files of a stopped member instead.")
@click.pass_obj
def defrag(session: Session, /, cluster: bool, data_dir: str | None) -> None:
    """Defragment the database to return free space to the file system.

    A member cannot serve requests during defragmentation, so members are processed one at a time.
    """
    if data_dir is not None:
        if cluster or not data_dir:
            raise bad_args("`--data-dir` needs a directory, and cannot be set with `--cluster`")
        _defragment_directory(Path(data_dir))
        return
    failed = False
    for address in session.member_endpoints() if cluster else session.endpoints:
        try:
            session.call(client.operations.defragment(endpoint=address))
        except EtcdError as error:
            failed = True
            reason = describe_error(error, short=True)
            click.echo(f"Failed to defragment etcd member[{address}] ({reason})", err=True)
        else:
            click.echo(f"Finished defragmenting etcd member[{address}]")
    if failed:
        raise SystemExit(ERROR)


def _defragment_directory(data_dir: Path) -> None:
    from kvstore.server.backups import StorageError, defragment

    try:
        before_bytes, after_bytes = defragment(data_dir)
    except StorageError as error:
        raise CliError(f"cannot defragment {data_dir}: {error}") from None
    click.echo(f"Finished defragmenting {data_dir} from {before_bytes} to {after_bytes} bytes")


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
        response = session.call(
            client.operations.alarm(each.memberID, client.AlarmType(each.alarm), active=False)
        )
        cleared.alarms.extend(response.alarms)
    session.printer.show("alarms", cleared)


@click.command("move-leader", cls=ClientCommand, examples=("kvstore move-leader 8211f1d0f64f3269",))
@takes_one_argument("MEMBER_ID", "move-leader command needs 1 argument", parse_member)
@click.pass_obj
def move_leader(session: Session, /, target: int) -> None:
    """Transfer leadership to another member. --endpoints must include the leader."""
    from kvstore.pb import rpc_pb2 as pb

    last_error: EtcdError | None = None
    for address in session.endpoints:
        try:
            response = session.call(client.operations.status(endpoint=address))
        except EtcdError as error:
            last_error = error
            continue
        if response.leader == response.header.member_id:
            session.call(client.operations.move_leader_at(address, target))
            session.printer.show(
                "move_leader", pb.MoveLeaderResponse(), old=response.leader, new=target
            )
            return
    if last_error is not None:
        raise last_error
    raise bad_args(f"no leader endpoint given at [{' '.join(session.endpoints)}]")
