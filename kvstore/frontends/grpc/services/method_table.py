"""Builds the method table with all services of a member."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from kvstore.extensions.doctor.service import DiagnosticsService
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.gateway import GatewayService
from kvstore.extensions.mesh.services.identity import IdentityService
from kvstore.extensions.mesh.services.identity_store import AuthorityStore
from kvstore.extensions.mesh.services.mesh import MeshApi
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.extensions.zookeeper.import_service import ZooKeeperService
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.authorization import RULES
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.logins import PasswordLogin
from kvstore.frontends.grpc.member_barrier import MemberBarrier
from kvstore.frontends.grpc.metrics import GrpcCollector
from kvstore.frontends.grpc.raft_position import serve_position
from kvstore.frontends.grpc.services.auth import AuthService
from kvstore.frontends.grpc.services.cluster import ClusterService
from kvstore.frontends.grpc.services.election import ElectionService
from kvstore.frontends.grpc.services.health import HealthService
from kvstore.frontends.grpc.services.kv import KVService
from kvstore.frontends.grpc.services.lease import LeaseService
from kvstore.frontends.grpc.services.lock import LockService
from kvstore.frontends.grpc.services.maintenance import MaintenanceService
from kvstore.frontends.grpc.services.reflection import ReflectionService
from kvstore.frontends.grpc.services.registry import RegistryApi
from kvstore.frontends.grpc.services.secrets import SecretService
from kvstore.frontends.grpc.services.tokens import TokenService
from kvstore.frontends.grpc.services.watch import WatchService
from kvstore.registry.service import RegistryService
from kvstore.security.settings import IdentityConfig, LoginConfig
from kvstore.store.node.node import Node

if TYPE_CHECKING:
    from kvstore.security.secret_encryption import SecretCipher

__all__ = ("GrpcApi", "MeshComponents", "build_api")


@dataclass(frozen=True, slots=True)
class GrpcApi:
    """The parts of the gRPC API that the daemon and other front ends use."""

    table: MethodTable
    """All methods, for the gRPC server and the JSON API."""
    health: HealthService
    """The daemon updates it when the member stops serving."""
    collector: GrpcCollector
    """The daemon adds it to the metrics registry."""
    authenticator: Authenticator
    """The daemon starts it before accepting clients."""
    interceptors: Interceptors
    """Used by front ends that register their own methods, such as ext_authz."""
    mesh: MeshComponents | None
    """None if the registry is disabled."""
    members: MemberBarrier | None
    """Used by the quota service. None if the registry is disabled."""
    diagnostics: DiagnosticsService
    """The daemon passes the server flags to it."""
    zookeeper: ZooKeeperService
    """The ZooKeeper front end enables it."""


class MeshComponents(NamedTuple):
    """Mesh components shared by several front ends."""

    config: MeshConfigSource
    proxies: ProxyCollector


def build_api(
    node: Node,
    registry: RegistryService | None = None,
    logins: LoginConfig | None = None,
    vault: SecretCipher | None = None,
    identity_config: IdentityConfig | None = None,
) -> GrpcApi:
    """Creates all services of a node, including the registry's if there is one.

    `logins` configures authentication and defaults to etcd's behavior. `vault` decrypts stored
    secrets; without it, secrets and service identities are unavailable. Raises BadKeyError if the
    token signing key is unusable.
    """
    table = MethodTable(RULES)
    config = logins or LoginConfig()
    identity_config = identity_config or IdentityConfig()
    interceptors = Interceptors(node, config)
    health = HealthService(node, interceptors)
    authorities = AuthorityStore(node, vault)
    diagnostics = DiagnosticsService(node, interceptors, table)
    zookeeper = ZooKeeperService(node, interceptors)
    mesh = members = None
    if registry is not None:
        members = MemberBarrier(node)
        serve_position(node)
        mesh = MeshComponents(
            MeshConfigSource(registry.catalog, identity_config.domain), ProxyCollector(node)
        )
    for service in (
        KVService(node, interceptors),
        WatchService(node, interceptors),
        LeaseService(node, interceptors),
        ClusterService(node, interceptors),
        MaintenanceService(node, interceptors),
        AuthService(
            node, interceptors, PasswordLogin(node, interceptors.authenticator, config), members
        ),
        TokenService(node, interceptors),
        SecretService(node, interceptors, vault, authorities),
        IdentityService(node, interceptors, authorities, identity_config),
        LockService(node, interceptors),
        ElectionService(node, interceptors),
        health,
        diagnostics,
        zookeeper,
        *(() if registry is None else (RegistryApi(registry, interceptors),)),
        *(() if registry is None or mesh is None else (MeshApi(registry, interceptors, *mesh),)),
        *(() if members is None else (GatewayService(node, interceptors, members),)),
        ReflectionService(),
    ):
        service.register(table)
    table.authenticate = interceptors.authenticator.authenticate
    node.enable_early_responses(table.flush_responses)
    return GrpcApi(
        table,
        health,
        GrpcCollector(table, interceptors),
        interceptors.authenticator,
        interceptors,
        mesh,
        members,
        diagnostics,
        zookeeper,
    )
