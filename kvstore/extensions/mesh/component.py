"""The mesh and the gateway as a component of the server.

Every member serves their RPCs, but imports most of their code only when a client needs it.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.api.dns_names import DnsNames
from kvstore.api.unconverted import Unconverted
from kvstore.base.async_import import load
from kvstore.base.parsing.go_values import format_duration
from kvstore.extensions.mesh.ext_authz.service import QuotaService
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.gateway import GatewayService
from kvstore.extensions.mesh.services.identity import IdentityConfig, IdentityService
from kvstore.extensions.mesh.services.identity_store import AuthorityStore
from kvstore.extensions.mesh.services.mesh import MeshApi, MeshComponents
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.extensions.mesh.services.retention import delete_old_records
from kvstore.extensions.mesh.xds.service import DiscoveryService
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.registry.service import RegistryService
from kvstore.server.settings import Settings, reject_if
from kvstore.store.member.member import Member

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


def add_services(
    api: GrpcApi, member: Member, registry: RegistryService | None, identities: IdentityConfig
) -> None:
    """Registers the RPCs for certificates and, with a registry, for resources and API keys."""
    table, interceptors = api.table, api.interceptors
    authorities = AuthorityStore(member, api.secrets.cipher)
    api.secrets.others.append(authorities)
    IdentityService(member, interceptors, authorities, identities).register(table)
    if registry is not None and api.members is not None:
        mesh = MeshComponents(
            MeshConfigSource(registry.catalog, identities.domain), ProxyCollector(member)
        )
        MeshApi(registry, interceptors, *api.parts.add(mesh)).register(table)
        api.parts.add(GatewayService(member, interceptors, api.members)).register(table)


@asynccontextmanager
async def _running(identities: IdentityConfig, context: ExtensionContext) -> AsyncIterator[None]:
    old = Unconverted(context)
    api, registry = old.api, old.registry
    identities = replace(identities, users_authorities=context.access.trusted_cas)
    add_services(api, old.member, registry, identities)
    discovery, quotas = DiscoveryService(registry, api), QuotaService(registry, api)
    discovery.register()
    quotas.register()
    context.member.metrics.register(quotas)
    context.member.metrics.register(discovery)
    context.serve.on_shutdown(discovery.close)
    context.serve.dns_names(partial(_serving_names, context))
    cleanup = partial(delete_old_records, old.member)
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
