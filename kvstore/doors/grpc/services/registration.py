"""Builds the method table with all services of a member."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from kvstore.doors.grpc.all_members import AllMembers
from kvstore.doors.grpc.call import MethodTable
from kvstore.doors.grpc.documents import Documents
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.identities import Identities
from kvstore.doors.grpc.logins import Logins
from kvstore.doors.grpc.metrics import GrpcCollector
from kvstore.doors.grpc.proxies import Proxies
from kvstore.doors.grpc.rules import RULES
from kvstore.doors.grpc.services.auth import AuthService
from kvstore.doors.grpc.services.cluster import ClusterService
from kvstore.doors.grpc.services.election import ElectionService
from kvstore.doors.grpc.services.gateway import GatewayService
from kvstore.doors.grpc.services.health import HealthService
from kvstore.doors.grpc.services.identity import IdentityService
from kvstore.doors.grpc.services.identity_store import AuthorityStore
from kvstore.doors.grpc.services.kv import KVService
from kvstore.doors.grpc.services.lease import LeaseService
from kvstore.doors.grpc.services.lock import LockService
from kvstore.doors.grpc.services.maintenance import MaintenanceService
from kvstore.doors.grpc.services.mesh import MeshApi
from kvstore.doors.grpc.services.reflection import ReflectionService
from kvstore.doors.grpc.services.registry import RegistryApi
from kvstore.doors.grpc.services.secrets import SecretService
from kvstore.doors.grpc.services.tokens import TokenService
from kvstore.doors.grpc.services.watch import WatchService
from kvstore.registry.service import RegistryService
from kvstore.security.settings import IdentityConfig, LoginConfig
from kvstore.store.node.node import Node

if TYPE_CHECKING:
    from kvstore.security.vault import Vault

__all__ = ("Api", "Mesh", "build_api")


@dataclass(frozen=True, slots=True)
class Api:
    """The parts of the gRPC API that the daemon and other front ends use."""

    table: MethodTable
    """All methods, for the gRPC server and the JSON API."""
    health: HealthService
    """The daemon updates it when the member stops serving."""
    collector: GrpcCollector
    """The daemon adds it to the metrics registry."""
    identities: Identities
    """The daemon starts it before accepting clients."""
    guard: Guard
    """Used by front ends that register their own methods, such as ext_authz."""
    mesh: Mesh | None
    """None if the registry is disabled."""
    members: AllMembers | None
    """Used by the quota service. None if the registry is disabled."""


class Mesh(NamedTuple):
    """Mesh components shared by several front ends."""

    documents: Documents
    proxies: Proxies


def build_api(
    node: Node,
    registry: RegistryService | None = None,
    logins: LoginConfig | None = None,
    vault: Vault | None = None,
    identities: IdentityConfig | None = None,
) -> Api:
    """Creates all services of a node, including the registry's if there is one.

    `logins` configures authentication and defaults to etcd's behavior. `vault` decrypts stored
    secrets; without it, secrets and service identities are unavailable. Raises BadKey if the token
    signing key is unusable.
    """
    table = MethodTable(RULES)
    config = logins or LoginConfig()
    identities = identities or IdentityConfig()
    guard = Guard(node, config)
    health = HealthService(node, guard)
    authorities = AuthorityStore(node, vault)
    mesh = members = None
    if registry is not None:
        members = AllMembers(node)
        mesh = Mesh(Documents(registry.catalog, identities.domain), Proxies(node))
    for service in (
        KVService(node, guard),
        WatchService(node, guard),
        LeaseService(node, guard),
        ClusterService(node, guard),
        MaintenanceService(node, guard),
        AuthService(node, guard, Logins(node, guard.identities, config)),
        TokenService(node, guard),
        SecretService(node, guard, vault, authorities),
        IdentityService(node, guard, authorities, identities),
        LockService(node, guard),
        ElectionService(node, guard),
        health,
        *(() if registry is None else (RegistryApi(registry, guard),)),
        *(() if registry is None or mesh is None else (MeshApi(registry, guard, *mesh),)),
        *(() if members is None else (GatewayService(node, guard, members),)),
        ReflectionService(),
    ):
        service.register(table)
    table.know = guard.identities.know
    node.answer_first(table.write_answers)
    return Api(table, health, GrpcCollector(table, guard), guard.identities, guard, mesh, members)
