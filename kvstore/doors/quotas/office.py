"""Assembles the components of the quota service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.doors.quotas.buying import Buying
from kvstore.doors.quotas.counting import Counting
from kvstore.doors.quotas.gate import Gate
from kvstore.doors.quotas.granting import Granting
from kvstore.doors.quotas.plan_book import Following
from kvstore.mesh.plans.book import Book
from kvstore.mesh.plans.names import CLIENTS_PREFIX

if TYPE_CHECKING:
    from kvstore.registry.catalog import Catalog
    from kvstore.store.node.node import Node

__all__ = ("Office",)


class Office:
    """The quota components of one member."""

    def __init__(self, node: Node, catalog: Catalog) -> None:
        book = Book()
        self.gate = Gate(node, book, lambda account: self.buying.buy(account))
        self.buying: Buying = Buying(node, self.gate)
        self.granting = Granting(node, catalog, book)
        self.counting = Counting(node, self.gate)
        self._following = Following(catalog, book, self._changed)

    async def open(self) -> None:
        """Waits until all clients and plans are loaded."""
        await self._following.read()

    def _changed(self, key: bytes) -> None:
        self.gate.changed(key)
        client = key.removeprefix(CLIENTS_PREFIX).decode(errors="replace")
        if key.startswith(CLIENTS_PREFIX) and client not in self.gate.book.clients:
            self.granting.forget(client)

    async def close(self) -> None:
        """Returns unused allowance and persists the usage counters."""
        await self._following.close()
        await self.buying.close()
        await self.counting.close()
        await self.granting.close()
