"""Keeps the index of plans and clients in sync with this member's applied state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from kvstore.doors.quotas.limits import READ_AT_ONCE
from kvstore.mesh.plans.book import Book
from kvstore.mesh.plans.names import CLIENTS_PREFIX, PLANS_PREFIX

if TYPE_CHECKING:
    from kvstore.registry.catalog import Catalog

__all__ = ("Following",)

_OURS = (CLIENTS_PREFIX, PLANS_PREFIX)


class Following:
    """Applies catalog changes to the index. A change is indexed before this member responds to the
    client that made it."""

    def __init__(self, catalog: Catalog, book: Book, told: Callable[[bytes], None]) -> None:
        """`told` is called with each changed key after the index has been updated."""
        self._catalog = catalog
        self._book = book
        self._told = told
        self._reading: asyncio.Task[None] | None = None
        self._again = False
        self._missed: dict[bytes, None] = {}
        """Keys that changed during a full reload."""
        catalog.gateway_followers.append(self._changed)

    async def read(self) -> None:
        """Reloads everything and waits until the index is up to date."""
        self._changed(None)
        assert self._reading is not None
        await asyncio.shield(self._reading)

    def _changed(self, keys: Sequence[bytes] | None) -> None:
        if keys is None:
            self._again = True
            if self._reading is None:
                self._reading = asyncio.get_running_loop().create_task(self._read())
            return
        ours = [key for key in keys if key.startswith(_OURS)]
        if self._reading is not None:
            self._missed.update(dict.fromkeys(ours))
        if ours:
            for key in self._take(self._book, ours):
                self._told(key)

    def _take(self, book: Book, changed: Iterable[bytes]) -> list[bytes]:
        """Updates these keys in the index. Returns them together with previously invalid keys,
        which are retried."""
        keys = list(changed)
        for key in keys:
            self._put(book, key)
        # A client may have been invalid because it shared an API key, and that conflict may now be
        # resolved.
        again = list(book.problems)
        for key in again:
            self._put(book, key)
        return keys + again

    def _put(self, book: Book, key: bytes) -> None:
        stored = self._catalog.gateway.get(key)
        book.put(key, stored.value if stored else None)

    async def _read(self) -> None:
        """Builds a new index in batches (about 10 µs per key), and replaces the current one only
        when it is complete."""
        while self._again:
            self._again = False
            self._missed.clear()
            fresh = Book()
            ours = [key for key in self._catalog.gateway if key.startswith(_OURS)]
            for count, key in enumerate(ours, 1):
                self._put(fresh, key)
                if count % READ_AT_ONCE == 0:
                    await asyncio.sleep(0)
            self._take(fresh, self._missed)
        known = {*self._book.keys(), *fresh.keys()}
        self._book.become(fresh)
        self._reading = None
        for key in known:
            self._told(key)

    async def close(self) -> None:
        """Unsubscribes from the catalog."""
        self._catalog.gateway_followers.remove(self._changed)
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
