"""The mesh and the gateway as a component of the server.

Every member serves their RPCs, but imports most of their code only when a client needs it.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from kvstore.api.context import Component, ExtensionContext
from kvstore.api.dns_names import DnsNames
from kvstore.base.async_import import load
from kvstore.base.parsing.go_values import format_duration
from kvstore.extensions.mesh.ext_authz.service import QuotaService
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.gateway import GatewayService
from kvstore.extensions.mesh.services.identity import IdentityConfig, IdentityService
from kvstore.extensions.mesh.services.identity_store import AuthorityStore
from kvstore.extensions.mesh.services.mesh import MeshApi
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.extensions.mesh.services.retention import delete_old_records
from kvstore.extensions.mesh.xds.service import DiscoveryService
from kvstore.server.settings import Settings, reject_if

_MESH_DOMAIN: Final = re.compile(r"[a-z0-9]([a-z0-9._-]{0,253}[a-z0-9])?")
"""The syntax of a SPIFFE trust domain."""
_TTL_MIN_S: Final = 60.0
_TTL_MAX_S: Final = 90 * 86_400.0
"""Limits on the lifetime of workload certificates."""


def configure_mesh(settings: Settings, _notes: list[str]) -> Component:
    """Returns the component, which is always enabled. Raises UsageError."""
    return partial(_running, build_identity_config(settings))


def build_identity_config(settings: Settings) -> IdentityConfig:
    """Validates the workload identity flags. Raises UsageError."""
    domain = settings.text("mesh-domain")
    reject_if(
        not _MESH_DOMAIN.fullmatch(domain),
        f"{settings.origin('mesh-domain')} is {domain!r:.300}, but must be a lowercase domain name",
    )
    ttl_s = settings.seconds("mesh-certificate-ttl")
    reject_if(
        not _TTL_MIN_S <= ttl_s <= _TTL_MAX_S,
        f"{settings.origin('mesh-certificate-ttl')} must be from {format_duration(_TTL_MIN_S)} "
        f"to {format_duration(_TTL_MAX_S)}",
    )
    return IdentityConfig(domain, ttl_s)


def add_identity_service(context: ExtensionContext, identities: IdentityConfig) -> None:
    """Serves the RPCs for workload certificates."""
    authorities = AuthorityStore(context.store, context.access.cipher)
    context.access.add_encrypted_store(authorities)
    context.serve.rpcs(IdentityService(context, authorities, identities))


class ProxyServices(NamedTuple):
    """The services that Envoy and proxyless gRPC clients call."""

    discovery: DiscoveryService
    quotas: QuotaService


def add_admin_services(context: ExtensionContext, domain: str) -> ProxyServices:
    """Serves the RPCs for resources and API keys. Returns the services on which they report, and
    which the caller registers."""
    config = MeshConfigSource(context.registry, domain)
    discovery = DiscoveryService(context, config)
    quotas = QuotaService(context)
    proxies = context.member.share(ProxyCollector(context.member, discovery))
    context.serve.rpcs(MeshApi(context, config, proxies))
    context.serve.rpcs(GatewayService(context, quotas.write_usage))
    return ProxyServices(discovery, quotas)


@asynccontextmanager
async def _running(identities: IdentityConfig, context: ExtensionContext) -> AsyncIterator[None]:
    add_identity_service(context, replace(identities, users_authorities=context.access.trusted_cas))
    discovery, quotas = add_admin_services(context, identities.domain)
    discovery.register()
    quotas.register()
    context.member.metrics.register(quotas)
    context.member.metrics.register(discovery)
    context.serve.on_shutdown(discovery.close)
    context.serve.dns_names(partial(_serving_names, context))
    cleanup = partial(delete_old_records, context.store, context.member)
    try:
        async with context.member.cleaning_up("mesh cleanup", cleanup):
            yield
    finally:
        await quotas.close()


@asynccontextmanager
async def _serving_names(context: ExtensionContext, names: DnsNames) -> AsyncIterator[None]:
    await load("kvstore.extensions.mesh.dns")
    from kvstore.extensions.mesh.dns import add_names

    add_names(names, context.registry)
    yield
