"""The `member` commands, which manage cluster membership."""

from __future__ import annotations

import click

from kvstore import client
from kvstore.cli.context import Session, parse_member, takes_one_argument
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.go_format import quoted
from kvstore.cli.options import ClientGroup
from kvstore.cli.printers import emit

_SCHEMES = ("http://", "https://", "unix://", "unixs://")
_member_id = takes_one_argument("ID", "member ID is not provided", parse_member)


@click.group(
    cls=ClientGroup,
    examples=(
        "kvstore member list -w table",
        "kvstore member add node4 --peer-urls=http://10.0.0.4:2380 --learner",
    ),
)
def member() -> None:
    """Manage cluster membership."""


@member.command("list", examples=("kvstore member list", "kvstore member list -w table"))
@click.option(
    "--consistency",
    default="l",
    show_default=True,
    help="Read consistency: l (linearizable) or s (serializable: served locally, may be stale).",
)
@click.pass_obj
def list_(session: Session, /, consistency: str) -> None:
    """List the members of the cluster."""
    if consistency not in ("l", "s"):
        raise bad_args(f'unknown consistency flag "{consistency}"')
    response = session.call(client.operations.member_list(linearizable=consistency == "l"))
    session.printer.show("members", response)


@member.command(
    examples=(
        "kvstore member add node4 --peer-urls=http://10.0.0.4:2380",
        "kvstore member add node4 --peer-urls=http://10.0.0.4:2380 --learner",
    )
)
@click.option(
    "--peer-urls", default="", metavar="URLS", help="Comma-separated peer URLs of the new member."
)
@click.option("--learner", is_flag=True, help="Add the member as a non-voting learner.")
@click.argument("args", nargs=-1, metavar="NAME", type=click.UNPROCESSED)
@click.pass_obj
def add(session: Session, /, args: tuple[str, ...], peer_urls: str, learner: bool) -> None:
    """Add a member and print the settings needed to start it."""
    if not args:
        raise bad_args("member name not provided")
    if len(args) > 1:
        raise bad_args("too many arguments")
    urls = _urls(peer_urls)
    response = session.call(client.operations.member_add(urls, is_learner=learner))
    session.printer.show("member_add", response)
    if session.output_format != "simple":
        return
    name = args[0]
    cluster = ",".join(
        f"{name if each.ID == response.member.ID else each.name}={url}"
        for each in response.members
        for url in each.peerURLs
    )
    emit(
        (
            "",
            f"ETCD_NAME={quoted(name)}",
            f"ETCD_INITIAL_CLUSTER={quoted(cluster)}",
            f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quoted(peer_urls)}",
            'ETCD_INITIAL_CLUSTER_STATE="existing"',
        )
    )
    if session.on_terminal:
        click.echo(
            f"\nStart it with: kvstore serve --name={name} --initial-cluster={cluster}"
            f" --initial-advertise-peer-urls={peer_urls} --listen-peer-urls={peer_urls}"
            " --initial-cluster-state=existing",
            err=True,
        )


@member.command(
    examples=(
        "kvstore member replace 8211f1d0f64f3269",
        "kvstore member replace 8211f1d0f64f3269 --name=node4 --peer-urls=http://10.0.0.4:2380",
    )
)
@click.option(
    "--name", default="", help="Name of the new member.  [default: the old member's name]"
)
@click.option(
    "--peer-urls",
    default="",
    metavar="URLS",
    help="Peer URLs of the new member.  [default: the old member's URLs]",
)
@click.option(
    "--learner", is_flag=True, help="The old member was a learner and has already been removed."
)
@click.option(
    "--running",
    is_flag=True,
    help="Replace the old member even if it is still running; it then shuts down.",
)
@_member_id
@click.pass_obj
def replace(
    session: Session,
    /,
    member_id: int,
    name: str,
    peer_urls: str,
    learner: bool,
    running: bool,
) -> None:
    """Replace a member that lost its data, and print how to start the new one.

    If interrupted, run the command again to resume.
    """
    from kvstore.cli.member_replacement import replace as replace_member

    urls = _urls(peer_urls) if peer_urls else []
    session.reject_formats("table", "fields", "protobuf")
    result = replace_member(session, member_id, name, urls, learner=learner, running=running)
    session.printer.show("member_replace", result)


def _urls(text: str) -> list[str]:
    if not text:
        raise bad_args("member peer urls not provided")
    urls = text.split(",")
    for url in urls:
        if not url.startswith(_SCHEMES):
            raise CliError(f"URL scheme must be http, https, unix, or unixs: {url}")
    return urls


@member.command(examples=("kvstore member remove 8211f1d0f64f3269",))
@_member_id
@click.pass_obj
def remove(session: Session, /, member_id: int) -> None:
    """Permanently remove a member from the cluster."""
    response = session.call(client.operations.member_remove(member_id))
    session.printer.show("member_remove", response, member_id=member_id)


@member.command(
    examples=("kvstore member update 8211f1d0f64f3269 --peer-urls=http://10.0.0.9:2380",)
)
@click.option("--peer-urls", default="", metavar="URLS", help="New comma-separated peer URLs.")
@_member_id
@click.pass_obj
def update(session: Session, /, member_id: int, peer_urls: str) -> None:
    """Update a member's peer URLs."""
    response = session.call(client.operations.member_update(member_id, _urls(peer_urls)))
    session.printer.show("member_update", response, member_id=member_id)


@member.command(examples=("kvstore member promote 8211f1d0f64f3269",))
@_member_id
@click.pass_obj
def promote(session: Session, /, member_id: int) -> None:
    """Promote a learner that has caught up to a voting member."""
    response = session.call(client.operations.member_promote(member_id))
    session.printer.show("member_promote", response, member_id=member_id)
