"""This member's view of the mesh configuration, for the front ends that watch it.

The resources come from the catalog and are parsed on first use, so a member that serves no mesh
never imports the mesh code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.api.registry import RegistryApi
from kvstore.base.async_import import load
from kvstore.base.tasks import shielded
from kvstore.extensions.mesh.names import DOMAIN, Scope
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX, USAGE_PREFIX
from kvstore.model.names import ADDRESSES_PREFIX, MESH_PREFIX, service_of_key
from kvstore.registry.catalog_tables import TableSpec
from kvstore.store.member.indexes.indexer import Indexer
from kvstore.store.member.indexes.key_change import KeyChange

if TYPE_CHECKING:
    from kvstore.extensions.mesh.config_cache import ConfigCache, ConfigSnapshot


TABLES: Final = (
    TableSpec(MESH_PREFIX),
    TableSpec(GATEWAY_PREFIX, excluded=USAGE_PREFIX),
    TableSpec(ADDRESSES_PREFIX, name_of=lambda key: service_of_key(key, ADDRESSES_PREFIX)),
)
"""The mesh's tables in the catalog: resources; plans, clients and quotas; sidecar addresses."""
_PARSE_BATCH_SIZE: Final = 3
"""Number of resources parsed per event loop iteration."""
_LINK_INLINE_MAX: Final = 200
"""Maximum number of resources linked on the event loop. Larger sets are linked in a thread."""


class MeshConfigSource:
    """Lazily parsed mesh configuration of one member."""

    def __init__(self, registry: RegistryApi, domain: str = DOMAIN) -> None:
        self.domain = domain
        """The suffix of fully qualified service names, which is also the trust domain of their
        identities."""
        self._registry = registry
        self._cache: ConfigCache | None = None
        self._snapshot: ConfigSnapshot | None = None
        self._load_task: asyncio.Task[None] | None = None

    def follow(self, name: str, on_change: Callable[[], None]) -> Indexer[KeyChange]:
        """Returns an indexer that calls `on_change` when `snapshot` has a new revision. The caller
        must start it, and `on_change` must only schedule work."""
        return self._registry.follow_table(
            name, MESH_PREFIX, lambda _changes: on_change(), on_gap=on_change
        )

    async def snapshot(self) -> ConfigSnapshot:
        """Returns the current configuration snapshot. The same object is returned until something
        changes."""
        await self._registry.wait_ready()
        min_revision = self._registry.table(MESH_PREFIX).revision
        while self._snapshot is None or self._snapshot.revision < min_revision:
            if self._load_task is None:
                self._load_task = asyncio.create_task(self._load())
            # Shielded because other callers await the same task.
            await shielded(self._load_task)
        return self._snapshot

    async def _load(self) -> None:
        try:
            await load("kvstore.extensions.mesh.config_cache")
            from kvstore.extensions.mesh.config_cache import ConfigCache

            self._cache = cache = self._cache or ConfigCache(Scope(domain=self.domain))
            stored = self._registry.table(MESH_PREFIX)
            revision = stored.revision
            for count, _ in enumerate(cache.read(dict(stored.by_key)), 1):
                if count % _PARSE_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
            if len(cache) > _LINK_INLINE_MAX:
                self._snapshot = await asyncio.to_thread(cache.snapshot, revision)
            else:
                self._snapshot = cache.snapshot(revision)
        finally:
            self._load_task = None
