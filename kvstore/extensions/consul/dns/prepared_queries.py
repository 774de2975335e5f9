"""Resolves Consul prepared queries: `NAME.query.consul`.

Clients create them through the Consul HTTP API. Each member watches their keys, so these names are
also served from memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvstore.extensions.consul.dns.query_execution import QueryExecution
from kvstore.extensions.consul.model.prepared_queries import (
    CLIENT_NODE_ALIASES,
    QUERIES,
    QUERIES_END,
    Query,
    find_query,
    stored_query,
)
from kvstore.frontends.dns.names import ParsedName
from kvstore.frontends.http.cross_origin import address_of
from kvstore.frontends.http.key_cache import sync_keys
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.foreign_names import label_of
from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    NODES_PREFIX,
    ServiceName,
)
from kvstore.pb.kv_pb2 import Event
from kvstore.registry.catalog import Catalog
from kvstore.store.node.node import Node


class PreparedQueries:
    """One member's copy of the prepared queries. It is DNS's `QuerySource`. The caller must start
    `run`."""

    def __init__(self, node: Node, catalog: Catalog, host: str = "") -> None:
        """`host` is the node name used for clients on this host."""
        self._node = node
        self._catalog = catalog
        self._host = host or "127.0.0.1"
        self._queries: dict[bytes, Query] = {}
        self.version = 0
        """Incremented whenever a prepared query changes. 0 until the initial load."""

    async def run(self) -> None:
        """Watches the store until canceled."""
        await sync_keys(self._node, QUERIES, QUERIES_END, self._loaded, self._changed)

    async def _loaded(self, kvs: Sequence[Any], _revision: int) -> None:
        found: dict[bytes, Query] = {}
        async for kv in time_sliced(kvs):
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

    def current_version(self) -> int:
        return self.version

    def resolve(self, parsed: ParsedName, client: str) -> ParsedName | None:
        """Returns `parsed` with the service that its prepared query selects, if there is one."""
        if not self.version:
            return None
        query = find_query(self._queries.values(), parsed.detail)
        if query is None:
            return parsed
        definition = query["Service"]
        near = definition["Near"]
        if near in CLIENT_NODE_ALIASES:
            address = address_of(client)
            near = self._host if address is None or address.is_loopback else str(address)
        service_name = definition["Service"]
        if not service_name:  # a template's capture group was empty
            return parsed
        return parsed._replace(
            service=ServiceName(DEFAULT_NAMESPACE, label_of(service_name)),
            original_name=service_name,
            query=QueryExecution(query, near, self._catalog.table(NODES_PREFIX).by_name),
        )
