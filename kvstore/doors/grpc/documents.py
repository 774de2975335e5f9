"""This member's view of the mesh configuration, for the front ends that watch it.

The resources come from the catalog and are parsed on first use, so a member that serves no mesh
never imports the mesh code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.base.loading import load
from kvstore.mesh.names import DOMAIN, Scope
from kvstore.registry.catalog import Catalog

if TYPE_CHECKING:
    from kvstore.mesh.book import Book, Edition

__all__ = ("Documents",)

_READ_AT_ONCE: Final = 3
"""Number of resources parsed per event loop iteration. Each takes about a millisecond."""
_BOUND_AT_ONCE: Final = 200
"""Maximum number of resources linked on the event loop (3 ms). Larger sets are linked in a
thread."""


class Documents:
    """Lazily parsed mesh configuration of one member."""

    def __init__(self, catalog: Catalog, domain: str = DOMAIN) -> None:
        self.domain = domain
        """The suffix of fully qualified service names, which is also the trust domain of their
        identities."""
        self._catalog = catalog
        self._book: Book | None = None
        self._edition: Edition | None = None
        self._reading: asyncio.Task[None] | None = None

    def follow(self, told: Callable[[], None]) -> None:
        """Registers `told` to be called whenever the configuration may have changed. It must only
        schedule work."""
        self._catalog.document_followers.append(told)

    async def edition(self) -> Edition:
        """Returns the current configuration snapshot. The same object is returned until something
        changes."""
        await self._catalog.wait_ready()
        wanted = self._catalog.documents.revision
        while self._edition is None or self._edition.revision < wanted:
            if self._reading is None:
                self._reading = asyncio.create_task(self._read())
            # Shielded because other callers await the same task.
            await asyncio.shield(self._reading)
        return self._edition

    async def _read(self) -> None:
        try:
            await load("kvstore.mesh.book")
            from kvstore.mesh.book import Book

            self._book = book = self._book or Book(Scope(domain=self.domain))
            stored = self._catalog.documents
            revision = stored.revision
            for count, _ in enumerate(book.read(dict(stored.by_key)), 1):
                if count % _READ_AT_ONCE == 0:
                    await asyncio.sleep(0)
            if len(book) > _BOUND_AT_ONCE:
                self._edition = await asyncio.to_thread(book.edition, revision)
            else:
                self._edition = book.edition(revision)
        finally:
            self._reading = None
