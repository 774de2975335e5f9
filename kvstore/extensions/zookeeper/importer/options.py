"""The options with which commands reach a ZooKeeper ensemble, and `service import`'s source."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvstore.agent.importer.source import Source, SourceError
from kvstore.base.extras import missing_extra
from kvstore.base.parsing.text_files import read_text
from kvstore.cli.exits import BAD_CONNECTION, BAD_FEATURE, CliError, bad_args
from kvstore.cli.import_sources import SourceKind
from kvstore.cli.options import with_options
from kvstore.cli.passwords import split_user

if TYPE_CHECKING:
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.client.aio import AsyncClient
    from kvstore.extensions.zookeeper.importer.client import (
        Ensemble,
        ZooKeeperClient,
        ZooKeeperCredentials,
    )


_PATH: Final = re.compile(r"/|(/(?!\.\.?(/|$))[^/]+)+/?")
_CREDENTIAL_OPTIONS: Final = [
    click.option(
        "--source-sasl",
        is_flag=True,
        help="Log in to ZooKeeper as --source-user with SASL (DIGEST-MD5) instead of a digest.",
    ),
    click.option(
        "--source-digests",
        default="",
        metavar="FILE",
        help="ZooKeeper digest credentials, one NAME:PASSWORD per line.",
    ),
    click.option(
        "--source-cert",
        default="",
        metavar="FILE",
        help="Client certificate (PEM) for ZooKeeper. Turns on TLS.",
    ),
    click.option(
        "--source-key",
        default="",
        metavar="FILE",
        help="Private key (PEM) for --source-cert.",
    ),
]
credential_options: Final = with_options(_CREDENTIAL_OPTIONS)
"""Adds the options that only a ZooKeeper source has."""


class ZooKeeperSourceKind(SourceKind):
    """`--from zookeeper`."""

    name = "zookeeper"
    title = "ZooKeeper"
    examples = ("zk1:2181,zk2:2181 --follow",)
    help = (
        "For ZooKeeper, URL is a connection string: HOST:PORT,HOST:PORT[/CHROOT], and "
        "--source-cacert turns on TLS. To copy other nodes than instances, use "
        "`kvstore import-zookeeper`."
    )
    options = (
        click.option(
            "--services-path",
            default="",
            metavar="PATH",
            help="ZooKeeper path of Curator's and Spring Cloud's instances.  [default: /services]",
        ),
        click.option(
            "--dubbo-path",
            default="",
            metavar="PATH",
            help="ZooKeeper path of Dubbo's providers.  [default: /dubbo]",
        ),
        *_CREDENTIAL_OPTIONS,
    )
    exclusive = (
        "services_path",
        "dubbo_path",
        "source_sasl",
        "source_digests",
        "source_cert",
        "source_key",
    )

    def __init__(self, url: str, options: dict[str, Any]) -> None:
        from kvstore.extensions.zookeeper.model import DUBBO_PATH, SERVICES_PATH

        self._paths = options["services_path"] or SERVICES_PATH, options["dubbo_path"] or DUBBO_PATH
        for option, path in zip(("--services-path", "--dubbo-path"), self._paths, strict=True):
            if not _PATH.fullmatch(path):
                raise bad_args(f"invalid {option} {path!r}: expected a path such as /services")
        self._ensemble, self._credentials = parse_source(url, options)
        self._dry_run = options["dry_run"]
        self.origin = f"zookeeper {self._ensemble}"
        if self._paths != (SERVICES_PATH, DUBBO_PATH):
            # Imports of different paths must not remove each other's copies.
            self.origin += " " + " ".join(path.rstrip("/") or "/" for path in self._paths)

    @asynccontextmanager
    async def open(self, client: AsyncClient, reporter: ImportReporter) -> AsyncIterator[Source]:
        from kvstore.extensions.zookeeper.importer.instances import ZooKeeperSource
        from kvstore.extensions.zookeeper.importer.preflight import Preflight

        async with zookeeper_client(self._ensemble, self._credentials) as zookeeper:
            if self._dry_run:
                async with aclosing(Preflight(zookeeper)) as preflight:
                    await preflight.check_settings(client)
            yield ZooKeeperSource(zookeeper, *self._paths)


def parse_source(text: str, options: Mapping[str, Any]) -> tuple[Ensemble, ZooKeeperCredentials]:
    """Validates the connection string and the --source-* options."""
    from kvstore.extensions.zookeeper.importer.client import ZooKeeperCredentials, parse_ensemble

    try:
        ensemble = parse_ensemble(text)
    except ValueError as error:
        raise bad_args(f"invalid ZooKeeper connection string: {error}") from None
    digests = _read_digests(options["source_digests"]) if options["source_digests"] else []
    sasl = None
    if options["source_user"]:
        user, password = split_user(options["source_user"], None)
        if not user:
            raise bad_args("--source-user needs a name and a password: NAME:PASSWORD")
        if options["source_sasl"]:
            if not user.isascii():
                raise bad_args(
                    f"cannot use --source-sasl as {user!r}: use a user with an ASCII name"
                )
            sasl = user, password
        else:
            digests.append(f"{user}:{password}")
    elif options["source_sasl"]:
        raise bad_args("--source-sasl requires a user; set KVSTORE_SOURCE_USER=NAME:PASSWORD")
    files = [options[f"source_{name}"] for name in ("cacert", "cert", "key")]
    _check_tls(*files)
    return ensemble, ZooKeeperCredentials(tuple(digests), *files)._replace(sasl=sasl)


def _read_digests(file: str) -> list[str]:
    try:
        lines = read_text(Path(file)).split("\n")
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise bad_args(f"cannot read --source-digests {file}: {reason}") from None
    for number, line in enumerate(lines, 1):
        if line.strip() and ":" not in line:
            raise bad_args(f"--source-digests {file}, line {number}: expected NAME:PASSWORD")
    return [line for line in lines if line.strip()]


def _check_tls(cacert: str, cert: str, key: str) -> None:
    import ssl

    from kvstore.base.network.tls_contexts import new_context

    if key and not cert:
        raise bad_args("--source-key requires --source-cert")
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    option = f"--source-cacert {cacert}"
    try:
        if cacert:
            context.load_verify_locations(cacert)
        option = f"--source-cert {cert} and its key"
        if cert:
            context.load_cert_chain(cert, key or None, password="")
    except OSError as error:
        raise bad_args(f"cannot load {option}: {error.strerror}") from None


@asynccontextmanager
async def zookeeper_client(
    ensemble: Ensemble, credentials: ZooKeeperCredentials
) -> AsyncIterator[ZooKeeperClient]:
    """Provides a client, closes it afterwards, and converts its errors to CliError."""
    from kvstore.extensions.zookeeper.importer.client import ZooKeeperClient

    try:
        client = ZooKeeperClient(ensemble, credentials)
    except ImportError:
        raise CliError(missing_extra("a ZooKeeper import", "zookeeper"), BAD_FEATURE) from None
    try:
        yield client
    except SourceError as error:
        raise CliError(str(error), BAD_CONNECTION) from None
    finally:
        await client.close()
