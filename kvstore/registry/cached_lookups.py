"""Caches a front end's serialization of a lookup (see `kvstore.registry.response_cache`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import fields
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.model.names import ServiceName
from kvstore.registry.lookups import LookupResult
from kvstore.registry.response_cache import CacheSection
from kvstore.registry.selection import Selection
from kvstore.registry.service import RegistryService

_fields_of: Final = attrgetter(*(each.name for each in fields(Selection)))
"""Returns a selection as a tuple, which the cache can measure."""


class Serialized(NamedTuple):
    """A serialized lookup result."""

    revision: int
    """The store revision that the result reflects."""
    data: bytes
    is_current: Callable[[], bool]
    """Returns whether the same lookup would still return `data`, without waiting."""


class CachedLookups:
    """Looks up instances and serializes them in one format."""

    def __init__(
        self,
        registry: RegistryService,
        api: str,
        serialize: Callable[[LookupResult], Awaitable[bytes]],
    ) -> None:
        """`api` names the cache section. `serialize` must not use the result's `revision`, which
        advances with every write to the store."""
        self._registry = registry
        self._serialize = serialize
        self._cache: CacheSection[tuple[int, bytes]] = registry.catalog.responses.section(api)

    async def get(
        self, service: ServiceName, selection: Selection, *, linearizable: bool = False
    ) -> Serialized:
        """Like `RegistryService.instances`. The caller must check permissions."""
        registry, catalog = self._registry, self._registry.catalog
        if linearizable:
            await registry.prepare_read(service, linearizable=True)
        if not catalog.ready or catalog.service(service) is None:
            # The result, or the error, depends on namespaces and on the removal of other services.
            result = await registry.instances(service, selection)
            return Serialized(result.revision, await self._serialize(result), lambda: False)

        async def build() -> tuple[tuple[int, bytes], int]:
            result = await registry.instances(service, selection)
            data = await self._serialize(result)
            return (result.revision, data), len(data)

        key, revision = (self, service, _fields_of(selection)), catalog.revision
        cached = self._cache.get(key) or await self._cache.load(
            key, (service,), build, catalog.size_of(service)
        )
        return Serialized(max(revision, cached[0]), cached[1], self._cache.validator(key, cached))
