"""The gRPC API of an in-process member with the extensions' services, and their context."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from typing import Any

from prometheus_client import CollectorRegistry

from kvstore.api.access import AccessApi
from kvstore.api.additions import Additions
from kvstore.api.context import ExtensionContext
from kvstore.api.member import MemberApi
from kvstore.api.registry import RegistryApi
from kvstore.api.serve import ServeApi
from kvstore.api.store import StoreApi
from kvstore.base.network.origins import OriginPolicy
from kvstore.extensions.config.service import ConfigService
from kvstore.extensions.doctor.service import DiagnosticsService
from kvstore.frontends.grpc.services import method_table
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.store.member.member import Member
from tests.support.in_process import consul_services, mesh_services, zookeeper_services


@dataclass(frozen=True, slots=True)
class ApiWithContext(GrpcApi):
    context: ExtensionContext = field(kw_only=True)


def context_of(
    node: Any,
    registry: Any = None,
    api: GrpcApi | None = None,
    *,
    datacenter: str = "dc1",
    host: str = "127.0.0.1",
    origin_policy: OriginPolicy | None = None,
    http_writes: bool = False,
    shared: Iterable[object] = (),
) -> ExtensionContext:
    """Returns a context for a member and its `RegistryService`, without which `context.registry`
    is None. Nothing starts what an extension adds to `context.serve`, except RPCs."""
    api = api or method_table.build_api(node, registry)
    for each in shared:
        api.parts.add(each)
    metrics = node.status.metrics.registry if isinstance(node, Member) else CollectorRegistry()
    return ExtensionContext(
        StoreApi(node),
        registry and RegistryApi(registry),
        AccessApi(node, api, http_writes=http_writes),
        ServeApi(node, api, Additions(), lambda _name, _kind: (), origin_policy or OriginPolicy()),
        MemberApi(node, metrics, api.parts, datacenter, host),
    )


def member_of(context: ExtensionContext) -> Member:
    """Returns the member behind a context."""
    return context.store._member


def build_api(node, registry=None, logins=None, vault=None, identity_config=None, **options):
    """`options` are passed to `context_of`."""
    core = method_table.build_api(node, registry, logins, vault)
    api = ApiWithContext(
        **{each.name: getattr(core, each.name) for each in fields(core)},
        context=context_of(node, registry, core, **options),
    )
    mesh_services.add(api, node, registry, identity_config)
    api.context.serve.rpcs(DiagnosticsService(api.context, {}))
    api.context.serve.rpcs(ConfigService(api.context, [b"/kvstore/"]))
    consul_services.add(api, node)
    zookeeper_services.add(api, node)
    return api
