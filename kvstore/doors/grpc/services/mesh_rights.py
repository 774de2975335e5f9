"""Finds out which documents and services a user may know. The rights are those for the keys.

Documents are the keys below `/kvstore/mesh/`, and instances those below `/kvstore/services/`. A
question about everything is answered as if the rest did not exist.
"""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.doors.grpc.documents import Documents
from kvstore.errors import Code, EtcdError
from kvstore.mesh.envoy.world import Service, World, is_in_mesh
from kvstore.mesh.kinds import kind_of
from kvstore.mesh.model import LATER_KINDS, AnyDocument, Kind
from kvstore.mesh.names import MESH_PREFIX, DocumentName, Scope, document_key, document_of_key
from kvstore.mesh.policies import Policies
from kvstore.mesh.workloads import ServiceView, identity_of, service_view
from kvstore.model.instances import Instance
from kvstore.model.names import Invalid, ServiceName, service_prefix
from kvstore.registry.catalog import Catalog
from kvstore.registry.rights import may_read
from kvstore.store.node.users import Asker, Users

__all__ = (
    "Keys",
    "Readable",
    "keys_of",
    "keys_of_service",
    "no_document",
    "permit_reading",
    "readable_by",
    "title_of",
)

_READ_AT_ONCE: Final = 200
"""How many instances are read between two turns of the event loop. That takes 5 ms if nobody has
read them yet."""

_SIMILAR: Final = 0.8
"""How similar two keys must be. Whole keys have much in common in any case."""
Keys = Sequence[tuple[bytes, bytes]]
"""Each item is a key and a range end, as in etcd's requests."""


def keys_of(kind: Kind | None, namespace: str, name: str) -> Keys:
    """Returns the keys of documents. Each argument may be empty and then does not matter. Without
    a kind, the caller must filter `LATER_KINDS` by permission."""
    if not (kind or namespace or name):
        return [_below(MESH_PREFIX)]
    kinds = [kind] if kind else [each for each in Kind if each not in LATER_KINDS]
    if name and namespace:
        return [(document_key(each, DocumentName(namespace, name)), b"") for each in kinds]
    inner = f"{namespace}/" if namespace else ""
    return [_below(MESH_PREFIX + f"{each.lower()}/{inner}".encode()) for each in kinds]


def keys_of_service(service: ServiceName) -> Keys:
    """Returns the keys of a service's instances."""
    return [_below(service_prefix(service))]


def _below(prefix: bytes) -> tuple[bytes, bytes]:
    return prefix, prefix[:-1] + bytes((prefix[-1] + 1,))


def permit_reading(users: Users, asker: Asker | None, keys: Iterable[tuple[bytes, bytes]]) -> None:
    """Raises unless the user may read all these keys, by the rights that this member knows."""
    for key, range_end in keys:
        users.permit_range(asker, key, range_end)


def title_of(key: bytes) -> str:
    """Returns a title such as `VirtualService shop/payment`. Raises Invalid for another key."""
    kind, name = document_of_key(key)
    return f"{kind_of(kind)} {name}"


def no_document(
    users: Users, asker: Asker | None, catalog: Catalog, key: bytes, title: str = ""
) -> EtcdError:
    """Returns the error for a document that does not exist, with the one that was probably
    meant."""
    kind, _ = document_of_key(key)
    alike = {}
    for each in users.readable(asker, catalog.documents.by_key):
        if each.startswith(MESH_PREFIX + f"{kind}/".encode()):
            with suppress(Invalid):  # other clients may have put any key there
                alike[each.decode(errors="replace")] = title_of(each)
    near = difflib.get_close_matches(key.decode(), alike, 1, _SIMILAR)
    hint = f"; did you mean {alike[near[0]]}?" if near else ""
    return EtcdError(Code.NOT_FOUND, f"mesh: there is no {title or title_of(key)}{hint}")


class _Then(NamedTuple):
    """A service as it was at one moment."""

    found: tuple[Instance, ...]

    def instances(self) -> Iterator[Instance]:
        return iter(self.found)


class Readable(NamedTuple):
    """Everything that a user may read, at one moment. A thread may work with it."""

    documents: Sequence[AnyDocument]
    policies: Policies | None
    """The policies of these documents. None if they have yet to be put together."""
    services: Mapping[ServiceName, Service]
    unread: int
    """How many documents the user may not read."""
    domain: str
    vacant: frozenset[ServiceName] = frozenset()
    """The services that have had instances, and have none now."""

    def world(self) -> World:
        """Returns the world as proxies see it. This takes a while."""
        policies = self.policies or Policies(self.documents, Scope(domain=self.domain))
        return World(policies, self.services, self.domain, self.vacant)

    def views(self) -> Iterator[ServiceView]:
        """Returns all services. This takes a while."""
        for name, service in self.services.items():
            instances = list(service.instances())
            identity = identity_of(name, self.domain)
            yield service_view(
                name, instances, {each.id: identity for each in instances if is_in_mesh(each)}
            )


async def readable_by(
    catalog: Catalog, documents: Documents, users: Users, asker: Asker | None
) -> Readable:
    """Collects everything that a user may read."""
    await catalog.vacant.load()
    edition = await documents.edition()
    auth = users.state
    rights = auth.rights(asker) if auth.enabled else None
    services: dict[ServiceName, Service] = {}
    count = 0
    for service in list(catalog.services.values()):
        if may_read(rights, service.name):
            services[service.name] = _Then(tuple(service.instances()))
            count += len(service.entries)
            if count > _READ_AT_ONCE:
                await asyncio.sleep(0)
                count = 0
    vacant = frozenset(name for name in catalog.vacant.names if may_read(rights, name))
    found = edition.policies.documents
    if rights is None:
        return Readable(found, edition.policies, services, 0, documents.domain, vacant)
    readable = set(users.readable(asker, (each.key for each in found)))
    told = [each for each in found if each.key in readable]
    return Readable(told, None, services, len(found) - len(told), documents.domain, vacant)
