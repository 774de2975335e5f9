"""`import-zookeeper`: copies a ZooKeeper tree into the cluster, for a migration."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.parsing.go_values import parse_duration
from kvstore.cli.context import Session
from kvstore.cli.exits import BAD_FEATURE, CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import ServiceCommand
from kvstore.extensions.zookeeper.importer.options import (
    credential_options,
    parse_source,
    zookeeper_client,
)

if TYPE_CHECKING:
    from kvstore.extensions.zookeeper.importer.client import Ensemble, ZooKeeperCredentials
    from kvstore.extensions.zookeeper.importer.tree import TreeOptions


_TTL_MAX_MS = 2**40 - 1


@click.command(
    "import-zookeeper",
    cls=ServiceCommand,
    examples=(
        "kvstore import-zookeeper zk1:2181,zk2:2181 --dry-run",
        "kvstore import-zookeeper zk1:2181/app --source-digests=digests.txt",
        "kvstore import-zookeeper zk1:2181 --overwrite --container='/locks/*' --ttl='/jobs/*=1h'",
    ),
)
@click.option(
    "--dry-run", is_flag=True, help="Show the changes and what will not carry over; write nothing."
)
@click.option(
    "--accept",
    multiple=True,
    metavar="PATH",
    help="Copy this node although that changes who has access, or do without it if it cannot be "
    "copied. * matches any text, including slashes. Repeatable.",
)
@click.option(
    "--overwrite", is_flag=True, help="Replace the data and ACL of existing nodes that differ."
)
@click.option(
    "--raise-revision",
    is_flag=True,
    help="Raise the cluster's revision above ZooKeeper's zxids first. This cannot be undone.",
)
@click.option(
    "--exclude", multiple=True, metavar="PATTERN", help="Skip matching subtrees. Repeatable."
)
@click.option(
    "--container",
    multiple=True,
    metavar="PATTERN",
    help="Copy matching nodes as containers. Repeatable.",
)
@click.option(
    "--ttl",
    multiple=True,
    metavar="PATTERN=DURATION",
    help="Copy matching nodes as TTL nodes. Repeatable.",
)
@click.option(
    "--source-user",
    default="",
    envvar="KVSTORE_SOURCE_USER",
    metavar="NAME[:PASSWORD]",
    help="ZooKeeper digest or SASL credentials. Prefer setting KVSTORE_SOURCE_USER.",
)
@click.option(
    "--source-cacert",
    default="",
    envvar="KVSTORE_SOURCE_CACERT",
    metavar="FILE",
    help="CA bundle (PEM) for verifying ZooKeeper. Turns on TLS.",
)
@credential_options
@click.argument("servers")
@click.pass_obj
def import_zookeeper(session: Session, /, servers: str, **options: Any) -> None:
    """Copy the nodes of the ZooKeeper ensemble at SERVERS, with their ACLs and sequence counters.

    SERVERS is a connection string: HOST:PORT,HOST:PORT[/CHROOT]. With a chroot, only that subtree
    and its ancestors are copied, to the same paths. Ephemeral nodes are skipped, nothing is
    deleted, and running the command again only applies the differences. It exits with status 1 if
    a node could not be copied, or was left out because its copy would change who has access.

    ZooKeeper does not reveal which nodes are containers or have a TTL, so they become persistent
    unless --container or --ttl matches. A PATTERN is a full path, including the chroot, in which *
    matches within one segment.
    """
    with importing_grpc():
        from kvstore.extensions.zookeeper.importer.tree import TreeOptions

    ttls_ms = [_parse_ttl(text) for text in options["ttl"]]
    for pattern in (*options["exclude"], *options["container"], *dict(ttls_ms)):
        if not pattern.startswith("/") or pattern.endswith("/"):
            raise bad_args(f"invalid pattern {pattern!r}: expected a path such as /locks/*")
    tree = TreeOptions(
        options["overwrite"],
        options["dry_run"],
        options["exclude"],
        options["container"],
        ttls_ms,
        options["raise_revision"],
    )
    asyncio.run(_run(session, *parse_source(servers, options), tree, options["accept"]))


def _parse_ttl(text: str) -> tuple[str, int]:
    pattern, _, duration = text.rpartition("=")
    try:
        ttl_ms = round(parse_duration(duration) * 1000)
    except ValueError:
        ttl_ms = 0
    if not 0 < ttl_ms <= _TTL_MAX_MS:
        raise bad_args(f"invalid --ttl {text!r}: expected PATTERN=DURATION, such as /jobs/*=1h")
    return pattern, ttl_ms


async def _run(
    session: Session,
    ensemble: Ensemble,
    credentials: ZooKeeperCredentials,
    options: TreeOptions,
    accepted: tuple[str, ...],
) -> None:
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.cli.service_output.present import print_notes
    from kvstore.client import NotSupportedError
    from kvstore.extensions.zookeeper.importer.preflight import Preflight
    from kvstore.extensions.zookeeper.importer.tree import INCOMPLETE, TreeCopier

    reporter = ImportReporter(session.output_format, dry_run=options.dry_run, accepted=accepted)
    counts, failed = Counter[str](), Counter[str]()

    def report(outcome: str, path: str, reason: str) -> None:
        counts[outcome] += 1
        failed[outcome] += outcome in INCOMPLETE and not reporter.accepts(path)
        if outcome != "unchanged":
            reporter.report_node(outcome, path, reason)

    async with (
        zookeeper_client(ensemble, credentials) as source,
        session.connect_async() as client,
        aclosing(Preflight(source)) as preflight,
    ):
        copier = TreeCopier(source, client, options, report, preflight, reporter.accepts)
        try:
            await copier.run()
        except NotSupportedError as error:
            raise CliError(
                f"cannot import through {error.endpoint or 'this member'}: it does not serve "
                "ZooKeeper's API; set --endpoints to members that run with --listen-zookeeper",
                BAD_FEATURE,
            ) from None
        finally:
            if copier.raised_to:
                verb = "would be" if options.dry_run else "is now"
                print_notes(
                    f"the revision {verb} at least {copier.raised_to} (zxid {copier.raised_to:#x})"
                )
            if counts:
                reporter.report_totals(counts)
    for pattern in sorted(copier.unused_patterns):
        print_notes(f"warning: the pattern {pattern} matched no node")
    if count := failed.total():
        remedy = "; use --overwrite to replace those that differ" if failed["differs"] else ""
        raise CliError(f"the copy is incomplete: {count} of the nodes were not copied{remedy}")
