"""The Consul API and the remote datacenters as a component of the server."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.async_import import load
from kvstore.errors import Code, EtcdError
from kvstore.extensions.consul.federation.credentials import UnusableFileError
from kvstore.extensions.consul.federation.datacenters import (
    NEAREST,
    Datacenters,
    DatacentersSettings,
    check_files,
)
from kvstore.extensions.consul.flags import ConsulSettings
from kvstore.extensions.consul.kv.orphans import delete_orphaned_notes
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.pb import consul_pb2 as pb
from kvstore.registry.authorization import PRINCIPAL
from kvstore.server.exits import usage_errors
from kvstore.server.settings import Settings, UsageError, parse_setting, reject_if
from kvstore.server.urls import check_advertised

if TYPE_CHECKING:
    from kvstore.extensions.consul.acl.store import AclStore
    from kvstore.frontends.http.application import Application

_RESERVED_PREFIX: Final = "/kvstore/"
"""The key prefix reserved for the cluster's internal data."""
_REMOTE_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
_URLS: Final = "remote-datacenter"
_TOKENS: Final = "remote-datacenter-token-file"
_FAILOVER: Final = "failover-datacenters"


def configure_api(settings: Settings, notes: list[str]) -> Component:
    """Validates the flags and the files that they name. Raises UsageError."""
    consul = build_consul_settings(settings)
    remotes = build_datacenters(settings, settings.text("datacenter"))
    has_api, has_dns = bool(settings.list("listen-consul")), bool(settings.list("listen-dns"))
    notes += unused_flag_warnings(remotes, consul=has_api, dns=has_dns)
    if remotes is not None:
        try:
            check_files(remotes)  # before the member starts, which can take hours
        except UnusableFileError as error:
            raise UsageError(str(error)) from None
    return partial(_running, consul, has_api, remotes)


@asynccontextmanager
async def _running(
    consul: ConsulSettings,
    has_api: bool,
    remotes: DatacentersSettings | None,
    context: ExtensionContext,
) -> AsyncIterator[None]:
    context.member.share(consul)
    context.serve.rpcs(ConsulService(context))
    if has_api:
        context.serve.http_api("consul", partial(_open_application, context))

    async def cleanup() -> None:
        await delete_expired_tokens(context)
        await delete_orphaned_notes(context.store, consul.kv_prefix)

    async with (
        context.member.cleaning_up("consul cleanup", cleanup),
        AsyncExitStack() as connections,
    ):
        if remotes is not None:
            datacenters = Datacenters(remotes, context.member.task_scope("datacenters"))
            connections.push_async_callback(datacenters.close)
            # They close before the API does, which would otherwise wait for forwarded requests.
            context.serve.while_serving(connections)
            with usage_errors(UnusableFileError):
                await datacenters.open()
            context.member.metrics.register(context.member.share(datacenters))
        yield


async def _open_application(context: ExtensionContext) -> Application:
    await load("kvstore.extensions.consul.app")
    from kvstore.extensions.consul.app import make_app

    return make_app(context)


async def delete_expired_tokens(context: ExtensionContext) -> None:
    """Runs on every member with Consul flags, because the leader may have none."""
    if context.access.enabled and any(context.access.state.acl.shards):
        await load("kvstore.extensions.consul.acl.store")
        from kvstore.extensions.consul.acl.store import AclStore

        await AclStore(context).delete_expired(await context.member.earliest_wall_ms())


class ConsulService(RpcService):
    """Implements kvstore.consul.v1.Consul."""

    path = "/kvstore.consul.v1.Consul/"
    error_prefix = "consul"

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._acl_store: AclStore | None = None

    @rpc("ImportAcl")
    async def import_acl(self, request: pb.ImportAclRequest, call: Call) -> pb.ImportAclResponse:
        """Lists the ACL records of one kind, or writes one that comes from a Consul cluster."""
        context = self._context
        await context.store.linearize()
        if not context.access.enabled:
            text = (
                "authentication is disabled, so all requests are allowed; run `kvstore auth enable`"
            )
            raise EtcdError(Code.FAILED_PRECONDITION, text)
        if (permissions := context.access.permissions(call.principal)) is not None:
            raise permissions.admin_denial()  # authentication was enabled after the request arrived
        await load("kvstore.extensions.consul.acl.store")
        from kvstore.extensions.consul.acl.store import AclStore

        PRINCIPAL.set(call.principal)
        self._acl_store = self._acl_store or AclStore(context)
        records = await self._acl_store.serve_import(request.kind, request.id, request.record)
        return pb.ImportAclResponse(records=records, datacenter=context.member.datacenter)


def build_consul_settings(settings: Settings) -> ConsulSettings:
    """Validates the flags of the API. Raises UsageError."""
    prefix = settings.text("consul-kv-prefix")
    reject_if(
        prefix.startswith(_RESERVED_PREFIX) or _RESERVED_PREFIX.startswith(prefix),
        f"{settings.origin('consul-kv-prefix')} is {prefix!r:.100}, which overlaps the reserved "
        f"prefix {_RESERVED_PREFIX}; choose another prefix, such as /consul/kv/",
    )
    return ConsulSettings(prefix.encode())


def build_datacenters(settings: Settings, own: str) -> DatacentersSettings | None:
    """Validates the remote datacenter flags, or returns None if unset. Raises UsageError."""
    urls: dict[str, tuple[str, ...]] = {}
    for name, url in _named_values(settings, _URLS, "dc2=https://consul.dc2.example:8501"):
        reject_if(
            name.lower() == own.lower(),
            f"{settings.origin(_URLS)} contains {name}, which is the local datacenter "
            "(--datacenter)",
        )
        _check_url(url, settings.origin(_URLS))
        reject_if(
            url in urls.get(name, ()), f"{settings.origin(_URLS)} contains {name}={url} twice"
        )
        urls[name] = (*urls.get(name, ()), url)
    reject_if(
        len({name.lower() for name in urls}) < len(urls),
        f"{settings.origin(_URLS)}: two names differ only in case, but DNS names are "
        "case-insensitive",
    )
    dns_name = settings.text("dns-consul-datacenter")
    reject_if(
        settings.text("dns-consul-domain") and dns_name.lower() in map(str.lower, urls),
        f"{settings.origin('dns-consul-datacenter')}: datacenter {dns_name!r} is configured as "
        "both local and remote",
    )
    tokens = dict(_named_values(settings, _TOKENS, "dc2=/etc/kvstore/dc2.token"))
    failover = settings.list(_FAILOVER)
    for flag, names in ((_TOKENS, tokens), (_FAILOVER, failover)):
        for name in names:
            reject_if(
                name not in urls and not (flag == _FAILOVER and failover == (NEAREST,) and urls),
                f"{settings.origin(flag)} contains {name!r:.80}, which is not defined in "
                "--remote-datacenter",
            )
    ca_file = settings.text("remote-datacenter-ca-file")
    if not urls:
        reject_if(
            ca_file,
            f"{settings.origin('remote-datacenter-ca-file')} is set without --remote-datacenter",
        )
        return None
    reject_if(
        len(set(failover)) < len(failover),
        f"{settings.origin(_FAILOVER)} contains a datacenter twice",
    )
    return DatacentersSettings(own, urls, failover, ca_file, tokens)


def unused_flag_warnings(
    remotes: DatacentersSettings | None, *, consul: bool, dns: bool
) -> Iterator[str]:
    """Yields warnings for datacenter flags that have no effect with the enabled APIs."""
    if remotes is None:
        return
    if not consul and not dns:
        yield "--remote-datacenter has no effect without --listen-consul or --listen-dns"
    elif remotes.failover and not dns:
        yield (
            "--failover-datacenters has no effect without --listen-dns, because it applies only "
            "to DNS"
        )


def _named_values(settings: Settings, flag: str, example: str) -> Iterator[tuple[str, str]]:
    """Parses a list of `name=value` items."""
    for text in settings.list(flag):
        name, equals, value = text.partition("=")
        reject_if(
            not equals or not value or not _REMOTE_NAME.fullmatch(name),
            f"{settings.origin(flag)}: invalid item {text!r:.200}; expected a value such as "
            f"{example}",
        )
        yield name, value


def _check_url(url: str, origin: str) -> None:
    reject_if(
        not url.startswith(("http://", "https://")),
        f"{origin}: {url!r:.200} must start with http:// or https://",
    )
    warning = parse_setting(origin, check_advertised, url)
    reject_if(warning, f"{origin}: {url} is not a reachable address")
