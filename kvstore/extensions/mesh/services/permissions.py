"""Determines which mesh resources and services a user may read, based on key permissions.

Resources are stored under `/kvstore/mesh/` and instances under `/kvstore/services/`. Unfiltered
queries behave as if unreadable keys did not exist.
"""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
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
from kvstore.extensions.mesh.resources.model import LATER_KINDS, AnyResource, Kind
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import MESH_PREFIX, ValidationError, service_prefix
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.principal import Principal

_READ_BATCH_SIZE: Final = 200
"""Instances decoded per event loop iteration. This takes 5 ms if none is cached."""

_SIMILARITY_CUTOFF: Final = 0.8
"""Similarity threshold for suggestions. It is high because full keys share a long prefix."""
KeyRanges = Sequence[tuple[bytes, bytes]]
"""(key, range_end) pairs, as in etcd requests."""


def keys_of(kind: Kind | None, namespace: str, name: str) -> KeyRanges:
    """Returns the key ranges of the matching resources. An empty argument matches everything.

    Without a kind, the caller must filter `LATER_KINDS` by permission.
    """
    if not (kind or namespace or name):
        return [_prefix_range(MESH_PREFIX)]
    kinds = [kind] if kind else [each for each in Kind if each not in LATER_KINDS]
    if name and namespace:
        return [(resource_key(each, ResourceName(namespace, name)), b"") for each in kinds]
    inner = f"{namespace}/" if namespace else ""
    return [_prefix_range(MESH_PREFIX + f"{each.lower()}/{inner}".encode()) for each in kinds]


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


class ReadableSnapshot(NamedTuple):
    """A snapshot of everything that a user may read. Safe to use from a thread."""

    resources: Sequence[AnyResource]
    policies: Policies | None
    """The policies built from these resources, or None if they have not been built yet."""
    services: Mapping[ServiceName, RegisteredService]
    unread: int
    """Number of resources that the user may not read."""
    domain: str
    vacant: frozenset[ServiceName] = frozenset()
    """Services that once had instances and now have none."""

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


async def readable_by(
    registry: RegistryApi, config: MeshConfigSource, access: AccessApi, principal: Principal | None
) -> ReadableSnapshot:
    """Returns a snapshot of everything that a user may read."""
    all_vacant = await registry.vacant_services()
    snapshot = await config.snapshot()
    permissions = access.permissions(principal)
    services: dict[ServiceName, RegisteredService] = {}
    count = 0
    for service in list(registry.services.values()):
        if may_read(permissions, service.name):
            services[service.name] = _ServiceSnapshot(tuple(service.instances()))
            count += len(service.entries)
            if count > _READ_BATCH_SIZE:
                await asyncio.sleep(0)
                count = 0
    vacant = frozenset(name for name in all_vacant if may_read(permissions, name))
    resources = snapshot.policies.resources
    if permissions is None:
        return ReadableSnapshot(resources, snapshot.policies, services, 0, config.domain, vacant)
    readable = set(access.readable(principal, (each.key for each in resources)))
    visible = [each for each in resources if each.key in readable]
    return ReadableSnapshot(
        visible, None, services, len(resources) - len(visible), config.domain, vacant
    )
