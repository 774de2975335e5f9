"""Finds out what the prepared queries of Consul's clients ask for: `NAME.query.consul`.

Clients write them by Consul's HTTP API. A member follows their keys in the store, so it answers
from memory here, too.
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
    """The queries as this member knows them. Somebody has to `run` it."""

    def __init__(self, node: Node, catalog: Catalog, checks: Checks, host: str = "") -> None:
        """`host` is this machine's name, where clients are that ask from here."""
        self._node = node
        self._catalog = catalog
        self._checks = checks
        self._host = host or "127.0.0.1"
        self._queries: dict[bytes, Query] = {}
        self.version = 0
        """Changes with every query. It is 0 until they were read for the first time."""

    async def run(self) -> None:
        """Keeps up with the store until it is cancelled."""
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

    # ---- asking ----------------------------------------------------------------------------

    def meant(self, asked: Asked, client: str) -> Asked:
        """Returns the question with the service that its query asks for. If there is no such query,
        it has no service.

        `client` is the address of whoever asks.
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
