"""`service import`: copies instances from another registry, once or continuously."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click

from kvstore.agent.importer.source import Source, SourceError
from kvstore.agent.waits import run_until_stopped
from kvstore.base.extension import declared
from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import BAD_CONNECTION, CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.import_sources import SourceKind
from kvstore.cli.options import ServiceCommand, enumerated, with_options
from kvstore.cli.passwords import wipe
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.present import now_ms, print_notes
from kvstore.model.names import DEFAULT_NAMESPACE, check_label

if TYPE_CHECKING:
    from kvstore.agent.importer.importer import Importer
    from kvstore.cli.service_output.import_report import ImportReporter


_KINDS: Final[Mapping[str, Any]] = {each.name: each for each in declared("import_source")}
"""The subclasses of `SourceKind`, by name."""
_TITLES: Final = enumerated([each.title for each in _KINDS.values()], "or") or "registry"
_HELP: Final = (
    f"Import service instances from the {_TITLES} server at URL.",
    *(each.help for each in _KINDS.values() if each.help),
    (
        "Imported instances need no heartbeats. With --follow, they are updated and removed along "
        "with the originals. When an application registers directly, its registration replaces the "
        "imported copy. Other instances are never modified, and running the import again only "
        "applies the differences."
    ),
)


@service.command(
    "import",
    cls=ServiceCommand,
    help="\n\n".join(_HELP),
    examples=(
        *(
            f"kvstore service import --from {name} {example}"
            for name, each in _KINDS.items()
            for example in each.examples
        ),
        "kvstore service import --clean",
    ),
)
@click.option(
    "--from", "kind", type=click.Choice(list(_KINDS)), help="Type of the source registry."
)
@namespace_option(help_text="Namespace to import the instances into.")
@click.option(
    "--follow", is_flag=True, help="Keep synchronizing until interrupted, for a gradual migration."
)
@click.option(
    "--dry-run", is_flag=True, help="Show the changes and what will not carry over; write nothing."
)
@with_options(option for each in _KINDS.values() for option in each.options)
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
    help="Access token for the source. Prefer setting KVSTORE_SOURCE_TOKEN.",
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
    help="CA bundle for verifying the source.  [default: the system's CAs]",
)
@click.argument("url", default="")
@click.pass_obj
def import_(session: Session, /, url: str, kind: str | None, **options: Any) -> None:
    _check(url, kind, options)
    with importing_grpc():
        source = _KINDS[kind](url, options) if kind else None
    for secret in (options["source_token"], options["source_user"].partition(":")[2]):
        wipe(secret)
    asyncio.run(_run(session, source, options))


def _check(url: str, kind: str | None, options: dict[str, Any]) -> None:
    """Rejects invalid flag combinations."""
    forms = enumerated([f"--from {name} URL" for name in _KINDS], "or") or "an extension"
    check_label(options["namespace"], "namespace")
    if bool(url) != bool(kind):
        raise bad_args(f"--from and URL must be specified together; use {forms}")
    if options["clean"] and options["follow"]:
        raise bad_args("--clean cannot be combined with --follow")
    if not (url or options["clean"]):
        raise bad_args(f"no source specified; use {forms}")
    if options["follow"] and options["dry_run"]:
        raise bad_args("--dry-run cannot be combined with --follow")
    if options["source_token"] and kind and not _KINDS[kind].has_tokens:
        raise bad_args(f"{_KINDS[kind].title} does not support tokens; use --source-user")
    for other in _KINDS.values():
        for name in other.exclusive:
            if options[name] and kind != other.name:
                raise bad_args(f"--{name.replace('_', '-')} requires --from {other.name}")


async def _run(session: Session, kind: SourceKind | None, options: dict[str, Any]) -> None:
    with importing_grpc():
        from kvstore.agent.importer.importer import Importer
    from kvstore.cli.service_output.import_report import ImportReporter

    dry_run, namespace = options["dry_run"], options["namespace"]
    reporter = ImportReporter(
        session.output_format, dry_run=dry_run, accepted=options.get("accept", ())
    )
    async with session.connect_async() as client:
        importer = Importer(client, kind.origin if kind else "", now_ms, namespace)
        if kind is None or options["clean"]:
            reporter.report(await importer.clean(dry_run=dry_run), totals=True)
            # Only an import into the default namespace copies more than instances.
            for each in () if dry_run or namespace != DEFAULT_NAMESPACE else _KINDS.values():
                await each.clean(client, kind.origin if kind else "")
            return
        if namespace != DEFAULT_NAMESPACE:
            await client.registry.list_services(namespace=namespace)  # fails if it does not exist
        try:
            async with kind.open(client, reporter) as source:
                if options["follow"]:
                    await _follow(importer, kind, source, reporter)
                else:
                    plan = await importer.copy(await source.read(), dry_run=dry_run)
                    reporter.report(plan, totals=True)
        except SourceError as error:
            raise CliError(str(error), BAD_CONNECTION) from None
    reporter.check_left_out()


async def _follow(
    importer: Importer, kind: SourceKind, source: Source, reporter: ImportReporter
) -> None:
    """Synchronizes until SIGINT or SIGTERM, then reports how many imported instances remain."""

    async def sync() -> None:
        await asyncio.gather(
            importer.sync(source, lambda plan: reporter.report(plan, totals=False), print_notes),
            kind.follow(),
        )

    await run_until_stopped(sync())
    remaining = await importer.remaining()
    if remaining:
        print_notes(
            f"{remaining} imported instances remain; run this command again to resume, or remove "
            "them with `kvstore service import --clean`"
        )
        return
    reporter.check_left_out()
    if reporter.last_plan is None:
        print_notes("the source has not been read; run this command again to resume")
    elif skipped := reporter.last_plan.skipped:
        print_notes(f"{len(skipped)} instances were left out; do not stop the source yet")
    else:
        print_notes("migration complete: no imported instances remain")
