"""Resolves Consul prepared queries: `NAME.query.consul`.

Clients create them through the Consul HTTP API. Each member watches their keys, so these names are
also served from memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvstore.doors.dns.names import Asked
from kvstore.doors.dns.query_execution import Checks, Prepared
from kvstore.doors.http.followed_keys import follow_keys
from kvstore.doors.http.foreign_pages import address_of
from kvstore.doors.http.turns import in_turns
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.prepared_queries import (
    QUERIES,
    QUERIES_END,
    THE_CLIENT,
    Query,
    chosen,
    stored_query,
)
from kvstore.model.written import label_of
from kvstore.pb.kv_pb2 import Event
from kvstore.registry.catalog import Catalog
from kvstore.store.node.node import Node

__all__ = ("PreparedQueries",)


class PreparedQueries:
    """One member's copy of the prepared queries. The caller must start `run`."""

    def __init__(self, node: Node, catalog: Catalog, checks: Checks, host: str = "") -> None:
        """`host` is the node name used for clients on this host."""
        self._node = node
        self._catalog = catalog
        self._checks = checks
        self._host = host or "127.0.0.1"
        self._queries: dict[bytes, Query] = {}
        self.version = 0
        """Incremented whenever a prepared query changes. 0 until the initial load."""

    async def run(self) -> None:
        """Watches the store until canceled."""
        await follow_keys(self._node, QUERIES, QUERIES_END, self._loaded, self._changed)

    async def _loaded(self, kvs: Sequence[Any], _revision: int) -> None:
        found: dict[bytes, Query] = {}
        async for kv in in_turns(kvs):
            query = stored_query(kv.value)
            if query is not None:
                found[kv.key] = query
        self._queries = found
        self.version += 1

    def _changed(self, event: Event) -> None:
        query = None if event.type == Event.DELETE else stored_query(event.kv.value)
        if query is None:
            self._queries.pop(event.kv.key, None)
        else:
            self._queries[event.kv.key] = query
        self.version += 1

    # ---- resolution ----------------------------------------------------------------------

    def meant(self, asked: Asked, client: str) -> Asked:
        """Returns `asked` with the service that its prepared query selects, or unchanged if the
        query does not exist.

        `client` is the client's address.
        """
        query = chosen(self._queries.values(), asked.detail)
        if query is None:
            return asked
        wanted = query["Service"]
        near = wanted["Near"]
        if near in THE_CLIENT:
            address = address_of(client)
            near = self._host if address is None or address.is_loopback else str(address)
        written = wanted["Service"]
        return asked._replace(
            service=ServiceName(DEFAULT_NAMESPACE, label_of(written)),
            written=written,
            query=Prepared(query, near, self._catalog.nodes, self._checks),
        )
