"""Reads the catalog, keys, queries and ACLs of a Consul cluster, for `service import`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

import click

from kvstore.cli.exits import bad_args
from kvstore.cli.import_sources import HttpSourceKind
from kvstore.model.fields import DEFAULT_NAMESPACE

if TYPE_CHECKING:
    from kvstore.agent.importer.http_client import SourceClient
    from kvstore.agent.importer.source import Source
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.client.aio import AsyncClient


class ConsulSourceKind(HttpSourceKind):
    """`--from consul`."""

    name = "consul"
    title = "Consul"
    examples = ("http://consul.example:8500 --dry-run", "http://consul.example:8500 --follow")
    help = (
        "For Consul, --source-token is an ACL token. CONSUL_HTTP_TOKEN also sets it. If it has "
        "acl:write and you are an administrator, policies, roles and tokens are imported too."
    )
    options = (
        click.option("--keys", is_flag=True, help="Also copy Consul's key-value store."),
        click.option(
            "--accept",
            multiple=True,
            metavar="NAME",
            help="Copy this item of Consul's although that changes who has access, or do without "
            "it if it cannot be copied. * matches any text. Repeatable.",
        ),
        click.option(
            "--consul-kv-prefix",
            "prefix",
            default="/consul/kv/",
            show_default=True,
            help="Destination prefix for --keys. Must match the members' --consul-kv-prefix.",
        ),
    )
    exclusive = ("keys", "accept")
    has_tokens = True
    variables: ClassVar[dict[str, str]] = {
        "source_token": "CONSUL_HTTP_TOKEN",
        "source_user": "CONSUL_HTTP_AUTH",
        "source_cacert": "CONSUL_CACERT",
    }

    def __init__(self, url: str, options: dict[str, Any]) -> None:
        if options["clean"] and options["keys"]:
            raise bad_args("--clean cannot be combined with --keys")
        super().__init__(url, options)

    async def source(
        self, http: SourceClient, client: AsyncClient, reporter: ImportReporter
    ) -> Source:
        from kvstore.extensions.consul.importer.acls import AclImporter
        from kvstore.extensions.consul.importer.catalog import ConsulSource, NodeImporter
        from kvstore.extensions.consul.importer.keys import KeyImporter
        from kvstore.extensions.consul.importer.preflight import Preflight

        options, dry_run = self._options, self._options["dry_run"]
        self._keys = KeyImporter(http, client, reporter, self.origin, options["prefix"], dry_run)
        copy_keys = self._keys.copy if options["keys"] and not options["follow"] else None
        if options["namespace"] != DEFAULT_NAMESPACE:
            # Consul's API does not serve this namespace, so nodes, ACLs and queries have no use.
            return ConsulSource(http, copy_keys, nodes=None)
        source = ConsulSource(
            http,
            AclImporter(http, client, reporter, dry_run=dry_run, follow=options["follow"]).copy,
            self._keys.copy_queries,
            copy_keys,
            nodes=NodeImporter(client, self.origin, dry_run=dry_run),
        )
        warn_of_keys = dry_run and not options["keys"]
        return Preflight(source, http, client, reporter, warn_of_keys=warn_of_keys)

    async def follow(self) -> None:
        if self._options["keys"]:
            await self._keys.follow()

    @staticmethod
    async def clean(client: AsyncClient, origin: str) -> None:
        from kvstore.extensions.consul.importer.catalog import NodeImporter

        await NodeImporter(client, origin).copy({})
