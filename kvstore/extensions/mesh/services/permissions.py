"""Determines which mesh resources and services a user may read, based on key permissions.

Resources are stored under `/kvstore/mesh/` and instances under `/kvstore/services/`. Lists
omit unreadable keys, and `redaction` keeps their content out of warnings and explanations.
"""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from kvstore.api.access import AccessApi
from kvstore.api.registry import RegistryApi
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.envoy.push_context import PushContext, RegisteredService, is_in_mesh
from kvstore.extensions.mesh.manifests.kinds import kind_of
from kvstore.extensions.mesh.names import (
    ResourceName,
    Scope,
    identity_of,
    resource_key,
    resource_of_key,
)
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import ServiceView, service_view
from kvstore.extensions.mesh.resources.model import AnyResource, Kind
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import MESH_PREFIX, ValidationError, service_prefix
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.principal import Principal

_READ_BATCH_SIZE: Final = 200
"""Instances decoded per event loop iteration."""

_SIMILARITY_CUTOFF: Final = 0.8
"""Similarity threshold for suggestions. It is high because full keys share a long prefix."""
KeyRanges = Sequence[tuple[bytes, bytes]]
"""(key, range_end) pairs, as in etcd requests."""


def permit_listing(
    access: AccessApi, principal: Principal | None, kind: Kind | None, namespace: str
) -> None:
    """Raises if a user may list no resources of a kind, or of any kind, in a namespace. Call it for
    an empty result, which would otherwise suggest that the namespace has none."""
    permissions = access.permissions(principal)
    if permissions is None or not namespace:
        return
    kinds = [kind] if kind else list(Kind)
    ranges = [_prefix_range(resource_key(each, ResourceName(namespace, ""))) for each in kinds]
    if not any(permissions.readable.covers(*each) for each in ranges):
        permissions.read(*ranges[0])


def keys_of_service(service: ServiceName) -> KeyRanges:
    """Returns the keys of a service's instances."""
    return [_prefix_range(service_prefix(service))]


def _prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    return prefix, prefix[:-1] + bytes((prefix[-1] + 1,))


def permit_reading(
    access: AccessApi, principal: Principal | None, keys: Iterable[tuple[bytes, bytes]]
) -> None:
    """Raises unless the user may read all of these keys, according to this member's authentication
    state."""
    for key, range_end in keys:
        access.permit_read(principal, key, range_end)


def title_of(key: bytes) -> str:
    """Returns a title such as `VirtualService shop/payment`. Raises ValidationError if the key is
    not a resource key."""
    kind, name = resource_of_key(key)
    return f"{kind_of(kind)} {name}"


def resource_not_found(
    access: AccessApi,
    principal: Principal | None,
    registry: RegistryApi,
    key: bytes,
    title: str = "",
) -> EtcdError:
    """Returns the error for a missing resource, suggesting a similar name."""
    kind, _ = resource_of_key(key)
    candidates = {}
    for each in access.readable(principal, registry.table(MESH_PREFIX).by_key):
        if each.startswith(MESH_PREFIX + f"{kind}/".encode()):
            with suppress(ValidationError):  # clients can write arbitrary keys under the prefix
                candidates[each.decode(errors="replace")] = title_of(each)
    near = difflib.get_close_matches(key.decode(), candidates, 1, _SIMILARITY_CUTOFF)
    hint = f"; did you mean {candidates[near[0]]}?" if near else ""
    return EtcdError(Code.NOT_FOUND, f"mesh: {title or title_of(key)} not found{hint}")


class _ServiceSnapshot(NamedTuple):
    """An immutable snapshot of a service's instances."""

    items: tuple[Instance, ...]

    def instances(self) -> Iterator[Instance]:
        return iter(self.items)


class MeshState(NamedTuple):
    """A snapshot of resources and services. Safe to use from a thread."""

    resources: Sequence[AnyResource]
    policies: Policies | None
    """The policies built from these resources, or None if they have not been built yet."""
    services: Mapping[ServiceName, RegisteredService]
    domain: str
    vacant: frozenset[ServiceName] = frozenset()
    """Services that once had instances and now have none."""
    may_read: Callable[[ServiceName], bool] | None = None
    """Selects the services about which warnings may tell anything. None selects all."""

    def push_context(self) -> PushContext:
        """Builds the push context that proxies are configured from. This is slow."""
        policies = self.policies or Policies(self.resources, Scope(domain=self.domain))
        return PushContext(policies, self.services, self.domain, self.vacant)

    def views(self) -> Iterator[ServiceView]:
        """Yields a view of every service. This is slow."""
        for name, service in self.services.items():
            instances = list(service.instances())
            identity = identity_of(name, self.domain)
            yield service_view(
                name, instances, {each.id: identity for each in instances if is_in_mesh(each)}
            )


class UserView(NamedTuple):
    """The state that proxies are configured from, and the part of it that a user may read."""

    actual: MeshState
    readable: MeshState
    """The same object as `actual` if the user may read everything."""

    @property
    def unread(self) -> int:
        """The number of resources that the user may not read."""
        return len(self.actual.resources) - len(self.readable.resources)


async def view_of(
    registry: RegistryApi, config: MeshConfigSource, access: AccessApi, principal: Principal | None
) -> UserView:
    """Returns the current state as a user sees it."""
    vacant = frozenset(await registry.vacant_services())
    policies = (await config.snapshot()).policies
    services: dict[ServiceName, RegisteredService] = {}
    count = 0
    for service in list(registry.services.values()):
        services[service.name] = _ServiceSnapshot(tuple(service.instances()))
        count += len(service.entries)
        if count > _READ_BATCH_SIZE:
            await asyncio.sleep(0)
            count = 0
    actual = MeshState(policies.resources, policies, services, config.domain, vacant)
    permissions = access.permissions(principal)
    if permissions is None:
        return UserView(actual, actual)
    readable = MeshState(
        [each for each in actual.resources if permissions.readable.covers(each.key, b"")],
        None,
        {name: each for name, each in services.items() if may_read(permissions, name)},
        config.domain,
        frozenset(name for name in vacant if may_read(permissions, name)),
    )
    return UserView(actual._replace(may_read=partial(may_read, permissions)), readable)
