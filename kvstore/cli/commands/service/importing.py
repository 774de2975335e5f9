"""`service import`: copies instances from Consul or Eureka, once or continuously."""

from __future__ import annotations

import asyncio
import os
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

if TYPE_CHECKING:
    from kvstore.agent.importer.http_client import SourceClient, SourceCredentials
    from kvstore.agent.importer.importer import Importer
    from kvstore.agent.importer.source import Source
    from kvstore.cli.service_output.import_report import ImportReporter

__all__ = ("import_",)

_CONSUL_VARIABLES: Mapping[str, str] = {
    "source_token": "CONSUL_HTTP_TOKEN",
    "source_user": "CONSUL_HTTP_AUTH",
    "source_cacert": "CONSUL_CACERT",
}
"""Consul's environment variables, used as fallbacks and only for a Consul source."""


@service.command(
    "import",
    cls=ServiceCommand,
    examples=(
        "kvstore service import --from consul http://consul.example:8500 --dry-run",
        "kvstore service import --from consul http://consul.example:8500 --follow",
        "kvstore service import --from eureka http://eureka.example:8761/eureka --follow",
        "kvstore service import --clean",
    ),
)
@click.option(
    "--from", "kind", type=click.Choice(("consul", "eureka")), help="Type of the source registry."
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
    help="Basic authentication credentials for the source. Prefer setting KVSTORE_SOURCE_USER.",
)
@click.option(
    "--source-cacert",
    default="",
    envvar="KVSTORE_SOURCE_CACERT",
    metavar="FILE",
    help="CA bundle for verifying the source.  [default: the system's CAs]",
)
@click.argument("url", default="")
@click.pass_obj
def import_(session: Session, /, url: str, kind: str | None, **options: Any) -> None:
    """Import service instances from the Consul or Eureka server at URL.

    Imported instances need no heartbeats. With --follow, they are updated and removed along with
    the originals. When an application registers directly, its registration replaces the imported
    copy. Other instances are never modified, and running the import again only applies the
    differences.
    """
    _check(url, kind, options)
    with importing_grpc():
        from kvstore.agent.importer.http_client import SourceCredentials, split_url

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
        raise bad_args("no source specified; use --from consul URL or --from eureka URL")
    if options["follow"] and options["dry_run"]:
        raise bad_args("--dry-run cannot be combined with --follow")
    if options["source_token"] and kind == "eureka":
        raise bad_args("Eureka does not support tokens; use --source-user")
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
                from kvstore.agent.importer.keys import copy_keys

                keys = await copy_keys(client, http, options["prefix"], dry_run=options["dry_run"])
                reporter.report_keys(keys)
            source = _source(kind, http)
            if options["follow"]:
                await _follow(importer, source, reporter)
            else:
                plan = await importer.copy(await source.read(), dry_run=options["dry_run"])
                reporter.report(plan, totals=True)
        except SourceError as error:
            raise CliError(str(error), BAD_CONNECTION) from None
        finally:
            await http.close()


def _source(kind: str, http: SourceClient) -> Source:
    if kind == "consul":
        from kvstore.agent.importer.consul import ConsulSource

        return ConsulSource(http)
    from kvstore.agent.importer.eureka import EurekaSource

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
