"""Keeps the index of plans and clients in sync with this member's applied state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from typing import Final

from kvstore.base.async_interface import cancel_and_wait, shielded
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import CLIENTS_PREFIX, GATEWAY_PREFIX, PLANS_PREFIX
from kvstore.registry.interface import Catalog

LOAD_BATCH_SIZE: Final = 200
"""Plans and clients loaded per event loop iteration."""


_PREFIXES = (CLIENTS_PREFIX, PLANS_PREFIX)


class PlanIndexSync:
    """Applies catalog changes to the index. A change is indexed before this member responds to the
    client that made it."""

    def __init__(
        self, catalog: Catalog, index: PlanIndex, on_change: Callable[[bytes], None]
    ) -> None:
        """`on_change` is called with each changed key after the index has been updated."""
        self._catalog = catalog
        self._index = index
        self._on_change = on_change
        self._reload_task: asyncio.Task[None] | None = None
        self._reload_requested = False
        self._missed: dict[bytes, None] = {}
        """Keys that changed during a full reload."""
        catalog.subscribe_table(GATEWAY_PREFIX, self._changed)

    async def read(self) -> None:
        """Reloads everything and waits until the index is up to date."""
        self._changed(None)
        assert self._reload_task is not None
        await shielded(self._reload_task)

    def _changed(self, keys: Iterable[bytes] | None) -> None:
        if keys is None:
            self._reload_requested = True
            if self._reload_task is None:
                self._reload_task = asyncio.get_running_loop().create_task(self._read())
            return
        relevant = [key for key in keys if key.startswith(_PREFIXES)]
        if self._reload_task is not None:
            self._missed.update(dict.fromkeys(relevant))
        if relevant:
            for key in self._update(self._index, relevant):
                self._on_change(key)

    def _update(self, index: PlanIndex, keys: Collection[bytes]) -> list[bytes]:
        """Updates these keys in the index. Returns them together with previously invalid keys,
        which are retried."""
        for key in keys:
            self._put(index, key)
        # A client may have been invalid because it shared an API key, and that conflict may now be
        # resolved.
        retried = list(index.problems)
        for key in retried:
            self._put(index, key)
        return [*keys, *retried]

    def _put(self, index: PlanIndex, key: bytes) -> None:
        stored = self._catalog.table(GATEWAY_PREFIX).by_key.get(key)
        index.put(key, stored.value if stored else None)

    async def _read(self) -> None:
        """Builds a new index in batches (about 10 µs per key), and replaces the current one only
        when it is complete."""
        while self._reload_requested:
            self._reload_requested = False
            self._missed.clear()
            fresh = PlanIndex()
            relevant = [
                key
                for key in self._catalog.table(GATEWAY_PREFIX).by_key
                if key.startswith(_PREFIXES)
            ]
            for count, key in enumerate(relevant, 1):
                self._put(fresh, key)
                if count % LOAD_BATCH_SIZE == 0 or key.startswith(PLANS_PREFIX):  # may be large
                    await asyncio.sleep(0)
            self._update(fresh, self._missed)
        all_keys = {*self._index.keys(), *fresh.keys()}
        self._index.replace_with(fresh)
        self._reload_task = None
        for key in all_keys:
            self._on_change(key)

    async def close(self) -> None:
        """Unsubscribes from the catalog."""
        self._catalog.unsubscribe_table(GATEWAY_PREFIX, self._changed)
        await cancel_and_wait(self._reload_task)
