"""`service import`: copies instances from Consul, Eureka or ZooKeeper, once or continuously."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import BAD_CONNECTION, CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import ServiceCommand
from kvstore.cli.passwords import wipe
from kvstore.cli.service_output.present import now_ms, print_notes
from kvstore.extensions.zookeeper.importer.options import (
    credential_options,
    parse_source,
    zookeeper_client,
)

if TYPE_CHECKING:
    from kvstore.agent.importer.http_client import SourceClient, SourceCredentials
    from kvstore.agent.importer.importer import Importer
    from kvstore.agent.importer.source import Source
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.extensions.zookeeper.importer.client import Ensemble, ZooKeeperCredentials


_CONSUL_VARIABLES: Mapping[str, str] = {
    "source_token": "CONSUL_HTTP_TOKEN",
    "source_user": "CONSUL_HTTP_AUTH",
    "source_cacert": "CONSUL_CACERT",
}
"""Consul's environment variables, used as fallbacks and only for a Consul source."""
_PATH = re.compile(r"/|(/(?!\.\.?(/|$))[^/]+)+/?")
_ZOOKEEPER_OPTIONS = ("services_path", "dubbo_path", "source_digests", "source_cert", "source_key")


@service.command(
    "import",
    cls=ServiceCommand,
    examples=(
        "kvstore service import --from consul http://consul.example:8500 --dry-run",
        "kvstore service import --from consul http://consul.example:8500 --follow",
        "kvstore service import --from eureka http://eureka.example:8761/eureka --follow",
        "kvstore service import --from zookeeper zk1:2181,zk2:2181 --follow",
        "kvstore service import --clean",
    ),
)
@click.option(
    "--from",
    "kind",
    type=click.Choice(("consul", "eureka", "zookeeper")),
    help="Type of the source registry.",
)
@click.option(
    "--follow", is_flag=True, help="Keep synchronizing until interrupted, for a gradual migration."
)
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.option("--keys", is_flag=True, help="Also copy Consul's key-value store (once).")
@click.option(
    "--consul-kv-prefix",
    "prefix",
    default="/consul/kv/",
    show_default=True,
    help="Destination prefix for --keys. Must match the members' --consul-kv-prefix.",
)
@click.option(
    "--services-path",
    default="",
    metavar="PATH",
    help="ZooKeeper path of Curator's and Spring Cloud's instances.  [default: /services]",
)
@click.option(
    "--dubbo-path",
    default="",
    metavar="PATH",
    help="ZooKeeper path of Dubbo's providers.  [default: /dubbo]",
)
@click.option(
    "--clean",
    is_flag=True,
    help="Remove the instances imported from URL, or all imported instances if URL is omitted.",
)
@click.option(
    "--source-token",
    default="",
    envvar="KVSTORE_SOURCE_TOKEN",
    metavar="TOKEN",
    help="Consul ACL token. Prefer setting CONSUL_HTTP_TOKEN.",
)
@click.option(
    "--source-user",
    default="",
    envvar="KVSTORE_SOURCE_USER",
    metavar="NAME:PASSWORD",
    help="Basic authentication or digest credentials. Prefer setting KVSTORE_SOURCE_USER.",
)
@click.option(
    "--source-cacert",
    default="",
    envvar="KVSTORE_SOURCE_CACERT",
    metavar="FILE",
    help="CA bundle for verifying the source. For ZooKeeper, turns on TLS.  "
    "[default: the system's CAs]",
)
@credential_options
@click.argument("url", default="")
@click.pass_obj
def import_(session: Session, /, url: str, kind: str | None, **options: Any) -> None:
    """Import service instances from the Consul, Eureka or ZooKeeper server at URL.

    For ZooKeeper, URL is a connection string: HOST:PORT,HOST:PORT[/CHROOT]. To copy other nodes
    than instances, use `kvstore import-zookeeper`.

    Imported instances need no heartbeats. With --follow, they are updated and removed along with
    the originals. When an application registers directly, its registration replaces the imported
    copy. Other instances are never modified, and running the import again only applies the
    differences.
    """
    _check(url, kind, options)
    with importing_grpc():
        from kvstore.agent.importer.http_client import SourceCredentials, split_url

    if kind == "zookeeper":
        asyncio.run(_run_zookeeper(session, *parse_source(url, options), options))
        return
    origin = user = ""
    if url:
        try:
            base_url, user = split_url(url, "/eureka" if kind == "eureka" else "")
        except ValueError as error:
            raise bad_args(f"invalid URL: {error}") from None
        origin = f"{kind} {base_url}"
    options["source_user"] = options["source_user"] or user
    if kind == "consul":
        for name, variable in _CONSUL_VARIABLES.items():
            options[name] = options[name] or os.environ.get(variable, "")
    access = SourceCredentials(
        options["source_token"], options["source_user"], options["source_cacert"]
    )
    for secret in (access.token, access.user.partition(":")[2]):
        wipe(secret)
    asyncio.run(_run(session, origin, access, options))


def _check(url: str, kind: str | None, options: dict[str, Any]) -> None:
    """Rejects invalid flag combinations."""
    if bool(url) != bool(kind):
        raise bad_args("--from and URL must be specified together, such as --from consul URL")
    if options["clean"] and (options["follow"] or options["keys"]):
        raise bad_args("--clean cannot be combined with --follow or --keys")
    if not (url or options["clean"]):
        raise bad_args(
            "no source specified; use --from consul URL, --from eureka URL or --from zookeeper URL"
        )
    if options["follow"] and options["dry_run"]:
        raise bad_args("--dry-run cannot be combined with --follow")
    if options["source_token"] and kind in ("eureka", "zookeeper"):
        source = "Eureka" if kind == "eureka" else "ZooKeeper"
        raise bad_args(f"{source} does not support tokens; use --source-user")
    for name in _ZOOKEEPER_OPTIONS:
        option, value = "--" + name.replace("_", "-"), options[name]
        if value and kind != "zookeeper":
            raise bad_args(f"{option} requires --from zookeeper")
        if value and name.endswith("_path") and not _PATH.fullmatch(value):
            raise bad_args(f"invalid {option} {value!r}: expected a path such as /services")
    if options["keys"] and kind != "consul":
        raise bad_args("--keys requires --from consul")


async def _run(
    session: Session, origin: str, access: SourceCredentials, options: dict[str, Any]
) -> None:
    from kvstore.agent.importer.http_client import SourceClient
    from kvstore.agent.importer.importer import Importer
    from kvstore.agent.importer.source import SourceError
    from kvstore.cli.service_output.import_report import ImportReporter

    reporter = ImportReporter(session.output_format, dry_run=options["dry_run"])
    async with session.connect_async() as client:
        importer = Importer(client, origin, now_ms)
        if options["clean"]:
            reporter.report(await importer.clean(dry_run=options["dry_run"]), totals=True)
            return
        kind, _, base_url = origin.partition(" ")
        try:
            http = SourceClient(base_url, access)
        except OSError as error:
            raise bad_args(f"--source-cacert {access.cacert}: {error.strerror}") from None
        try:
            if options["keys"]:
                from kvstore.extensions.consul.importer.keys import copy_keys

                keys = await copy_keys(client, http, options["prefix"], dry_run=options["dry_run"])
                reporter.report_keys(keys)
            await _import(importer, _source(kind, http), reporter, options)
        except SourceError as error:
            raise CliError(str(error), BAD_CONNECTION) from None
        finally:
            await http.close()


async def _run_zookeeper(
    session: Session, ensemble: Ensemble, credentials: ZooKeeperCredentials, options: dict[str, Any]
) -> None:
    from kvstore.agent.importer.importer import Importer
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.extensions.zookeeper.importer.instances import ZooKeeperSource
    from kvstore.extensions.zookeeper.model import DUBBO_PATH, SERVICES_PATH

    reporter = ImportReporter(session.output_format, dry_run=options["dry_run"])
    paths = options["services_path"] or SERVICES_PATH, options["dubbo_path"] or DUBBO_PATH
    origin = f"zookeeper {ensemble}"
    if paths != (SERVICES_PATH, DUBBO_PATH):
        # Imports of different paths must not remove each other's copies.
        origin += " " + " ".join(path.rstrip("/") or "/" for path in paths)
    async with session.connect_async() as client:
        importer = Importer(client, origin, now_ms)
        if options["clean"]:
            reporter.report(await importer.clean(dry_run=options["dry_run"]), totals=True)
            return
        async with zookeeper_client(ensemble, credentials) as zookeeper:
            await _import(importer, ZooKeeperSource(zookeeper, *paths), reporter, options)


async def _import(
    importer: Importer, source: Source, reporter: ImportReporter, options: dict[str, Any]
) -> None:
    if options["follow"]:
        await _follow(importer, source, reporter)
    else:
        plan = await importer.copy(await source.read(), dry_run=options["dry_run"])
        reporter.report(plan, totals=True)


def _source(kind: str, http: SourceClient) -> Source:
    if kind == "consul":
        from kvstore.extensions.consul.importer.catalog import ConsulSource

        return ConsulSource(http)
    from kvstore.extensions.eureka.importer import EurekaSource

    return EurekaSource(http, asyncio.get_running_loop().time)


async def _follow(importer: Importer, source: Source, reporter: ImportReporter) -> None:
    """Synchronizes until SIGINT or SIGTERM, then reports how many imported instances remain."""
    task = asyncio.create_task(
        importer.sync(source, lambda plan: reporter.report(plan, totals=False), print_notes)
    )
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
    remaining = await importer.remaining()
    if remaining:
        print_notes(
            f"{remaining} imported instances remain; run this command again to resume, or remove "
            "them with `kvstore service import --clean`"
        )
    else:
        print_notes("migration complete: no imported instances remain")
