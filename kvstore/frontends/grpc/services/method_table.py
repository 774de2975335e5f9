"""Builds the method table with the core's services of a member."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.authorization import RULES
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.member_barrier import MemberBarrier
from kvstore.frontends.grpc.metrics import GrpcCollector
from kvstore.frontends.grpc.raft_position import serve_position
from kvstore.frontends.grpc.services.auth import AuthService, PasswordLogin
from kvstore.frontends.grpc.services.cluster import ClusterService
from kvstore.frontends.grpc.services.election import ElectionService
from kvstore.frontends.grpc.services.health import HealthService
from kvstore.frontends.grpc.services.kv import KVService
from kvstore.frontends.grpc.services.lease import LeaseService
from kvstore.frontends.grpc.services.lease_owners import LeaseOwnerService
from kvstore.frontends.grpc.services.lock import LockService
from kvstore.frontends.grpc.services.maintenance import MaintenanceService
from kvstore.frontends.grpc.services.quotas import QuotaService
from kvstore.frontends.grpc.services.reflection import ReflectionService
from kvstore.frontends.grpc.services.registry import RegistryGrpcService
from kvstore.frontends.grpc.services.roles import RoleService
from kvstore.frontends.grpc.services.secrets import SecretService
from kvstore.frontends.grpc.services.tokens import TokenService
from kvstore.frontends.grpc.services.watch import WatchService
from kvstore.registry.service import RegistryService
from kvstore.security.settings import LoginConfig
from kvstore.store.member.member import Member

if TYPE_CHECKING:
    from kvstore.security.secret_encryption import SecretCipher


class _Service(Protocol):
    def register(self, table: MethodTable) -> None: ...


class Parts:
    """The objects that extensions share with their contributions, by class."""

    def __init__(self, *parts: object) -> None:
        self._by_class = {type(each): each for each in parts}

    def add[T](self, part: T) -> T:
        self._by_class[type(part)] = part
        return part

    def get[T](self, kind: type[T]) -> T | None:
        """Returns the object of this class, or None if the extension that adds it is off."""
        part = self._by_class.get(kind)
        return part if isinstance(part, kind) else None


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
    """Extensions register their own methods with these."""
    secrets: SecretService
    """Extensions add what they encrypt with the same keys."""
    parts: Parts = field(default_factory=Parts)


def _registry_services(registry: RegistryService, interceptors: Interceptors) -> list[_Service]:
    return [
        RegistryGrpcService(registry, interceptors),
        QuotaService(registry, interceptors),
        LeaseOwnerService(registry, interceptors),
    ]


def build_api(
    member: Member,
    registry: RegistryService | None = None,
    logins: LoginConfig | None = None,
    cipher: SecretCipher | None = None,
) -> GrpcApi:
    """Creates the core's services of a member, including the registry's if there is one.

    `logins` configures authentication and defaults to etcd's behavior. `cipher` decrypts stored
    secrets; without it, secrets are unavailable. Raises BadKeyError if the
    token signing key is unusable.
    """
    config = logins or LoginConfig()
    interceptors = Interceptors(member, config)
    table = MethodTable(RULES, interceptors.authenticator.authenticate)
    table.waiting |= {
        "/v3lockpb.Lock/Lock",
        "/v3electionpb.Election/Campaign",
        "/kvstore.registry.v1.Registry/Deregister",
        "/kvstore.registry.v1.Registry/Drain",
    }
    health = HealthService(member, interceptors)
    secrets = SecretService(member, interceptors, cipher)
    members = None
    if registry is not None:
        members = MemberBarrier(member)
        serve_position(member)
    services: tuple[_Service, ...] = (
        KVService(member, interceptors),
        WatchService(member, interceptors),
        LeaseService(member, interceptors),
        ClusterService(member, interceptors),
        MaintenanceService(member, interceptors),
        AuthService(
            member, interceptors, PasswordLogin(member, interceptors.authenticator, config), members
        ),
        RoleService(member, interceptors, members),
        TokenService(member, interceptors),
        secrets,
        LockService(member, interceptors),
        ElectionService(member, interceptors),
        health,
        *(() if registry is None else _registry_services(registry, interceptors)),
        ReflectionService(interceptors.authenticator),
    )
    for service in services:
        service.register(table)
    return GrpcApi(
        table,
        health,
        GrpcCollector(table, interceptors),
        interceptors.authenticator,
        interceptors,
        secrets,
    )
