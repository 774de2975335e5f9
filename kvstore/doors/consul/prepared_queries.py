"""Handlers for `/v1/query`: storing and executing prepared queries.

Each query is a key under /kvstore/consul/queries/. A query that belongs to a session is attached to
the session's lease.
"""

from __future__ import annotations

import json
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote
from uuid import uuid4

from kvstore.doors.consul import limits
from kvstore.doors.consul.lookups import Reader, routable_rows
from kvstore.doors.consul.request import Ask, agent_of
from kvstore.doors.consul.response import Answer, bytes_of
from kvstore.doors.consul.rows import health_row
from kvstore.doors.consul.storage import read_ranges, readable, unchanged_since, write
from kvstore.doors.datacenters.remote import Remote
from kvstore.doors.grpc.keys import deleting, putting
from kvstore.doors.http.bodies import parsed
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.model import prepared_queries as model
from kvstore.model.consul_keys import lease_of
from kvstore.model.names import DEFAULT_NAMESPACE, Invalid, ServiceName
from kvstore.model.prepared_queries import (
    QUERIES,
    QUERIES_END,
    THE_CLIENT,
    Query,
    Wanted,
    chosen,
    filled,
    stored_query,
    successors,
    ttl_s_of,
)
from kvstore.model.written import label_of
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.registry.errors import CONTENDED

__all__ = ("Queries", "Query", "chosen", "filled", "read_query", "stored_query")

_LOG = logging.getLogger(__name__)
_ID_CHARS: Final = 36


class Queries:
    """Endpoints under `/v1/query`."""

    def __init__(self, surroundings: Surroundings, reader: Reader) -> None:
        self._surroundings = surroundings
        self._node = surroundings.node
        self._callers = surroundings.callers
        self._datacenter = surroundings.datacenter
        self._reader = reader
        self.routes = {
            ("POST", "query"): self.create,
            ("GET", "query"): self.all,
            ("GET", "query/"): self.one,
            ("PUT", "query/"): self.update,
            ("DELETE", "query/"): self.delete,
        }

    # ---- writing -------------------------------------------------------------------------

    async def create(self, ask: Ask) -> Answer:
        """Stores a new query and returns its ID."""
        query = {"ID": str(uuid4()), **_told(await ask.object())}
        await self._keep(query)
        return Answer({"ID": query["ID"]})

    async def update(self, ask: Ask) -> Answer:
        """Replaces a query."""
        await self._must_know(ask.name)
        await self._keep({"ID": ask.name, **_told(await ask.object())})
        return Answer(body=b"")

    async def delete(self, ask: Ask) -> Answer:
        """Removes a query, if it exists."""
        _check_id(ask.name)
        gone = deleting(QUERIES + bytes_of(ask.name))
        await write(self._node, TxnRequest(success=[gone]))
        return Answer(body=b"")

    async def _keep(self, query: Query) -> None:
        """Stores a query unless its name is already taken."""
        lease = lease_of(query["Session"])
        put = putting(QUERIES + query["ID"].encode(), json.dumps(query).encode(), lease)
        for _ in range(limits.CHANGE_ATTEMPTS):
            revision, queries = await self._read()
            name = query["Name"]
            others = [each for each in queries if each["ID"] != query["ID"]]
            if name and any(each["Name"] == name for each in others):
                raise _failed(f"name '{name}' aliases an existing query name")
            if query["Session"] and lease not in self._node.machine.leases:
                raise _failed(f"invalid session {json.dumps(query['Session'])}")
            unchanged = unchanged_since(revision, QUERIES, QUERIES_END)
            if await write(self._node, TxnRequest(compare=[unchanged], success=[put])):
                return
        raise CONTENDED

    async def _read(self, *, permitted: bool = False) -> tuple[int, list[Query]]:
        """Returns all queries, or with `permitted` those that the client may read."""
        wanted = RangeRequest(key=QUERIES, range_end=QUERIES_END)
        revision, (answer,) = await read_ranges(self._node, [wanted])
        found = readable(self._callers.rights(), answer.kvs) if permitted else answer.kvs
        told = []
        for kv in found:
            query = stored_query(kv.value)
            if query is not None:
                indexes = {"CreateIndex": kv.create_revision, "ModifyIndex": kv.mod_revision}
                told.append({**query, **indexes})
        return revision, told

    async def _must_know(self, id_: str) -> tuple[int, Query]:
        _check_id(id_)
        revision, queries = await self._read(permitted=True)
        for query in queries:
            if query["ID"] == id_:
                return revision, query
        raise _not_found()

    # ---- reading and executing -----------------------------------------------------------

    async def all(self, _ask: Ask) -> Answer:
        """Lists all queries."""
        revision, queries = await self._read(permitted=True)
        return Answer(queries, revision)

    async def one(self, ask: Ask) -> Answer:
        """Gets, executes or explains one query, depending on the path."""
        asked, _, what = ask.name.rpartition("/")
        make = {"execute": self._execute, "explain": self._explain}.get(what)
        if make is None or not asked:
            revision, query = await self._must_know(ask.name)
            return Answer([query], revision)
        return await self._about(ask, asked, make)

    async def _about(
        self, ask: Ask, asked: str, make: Callable[[Ask, Query], Awaitable[dict[str, Any]]]
    ) -> Answer:
        """Executes or explains a query. Executing needs read access only to the service; explaining
        needs read access to the query."""
        revision, queries = await self._read(permitted=make == self._explain)
        query = chosen(queries, asked)
        if query is None:
            raise _not_found()
        told = {**await make(ask, query), "Index": revision, "LastContact": 0, "KnownLeader": True}
        return Answer(told, revision)

    async def _explain(self, _ask: Ask, query: Query) -> dict[str, Any]:
        return {"Query": query}

    async def _execute(self, ask: Ask, query: Query) -> dict[str, Any]:
        wanted = query["Service"]
        asked = Wanted(wanted)
        service = ServiceName(DEFAULT_NAMESPACE, label_of(wanted["Service"]))
        found = await self._reader.of_service(ask, service)
        rows = await routable_rows(
            found, lambda each: health_row(*each, self._datacenter), lambda row: _suits(row, asked)
        )
        datacenter, failovers = self._datacenter, 0
        if not rows:
            there = self._surroundings.datacenters
            for remote in successors(wanted, there.remotes, there.nearest) if there else ():
                failovers += 1
                rows = await _rows_there(remote, ask, wanted["Service"], asked)
                if rows:
                    datacenter = remote.name
                    break
        random.shuffle(rows)
        near = ask.text("near") or wanted["Near"]
        if near:
            near = agent_of(ask, self._surroundings) if near in THE_CLIENT else near
            rows.sort(key=lambda row: row["Node"]["Node"] != near)
        count = ask.number("limit", "Invalid limit")
        return {
            "Service": wanted["Service"],
            "Nodes": rows[:count] if count else rows,
            "DNS": query["DNS"],
            "Datacenter": datacenter,
            "PeerName": "",
            "Failovers": failovers,
        }


async def _rows_there(
    remote: Remote, ask: Ask, service: str, wanted: Wanted
) -> list[dict[str, Any]]:
    """Returns the matching instances in a remote datacenter, or none if it is unreachable or denies
    the request."""
    headers = {"X-Consul-Token": ask.token} if ask.token else {}
    try:
        name = quote(service, safe="")
        async with remote.ask(
            "GET", f"/v1/health/service/{name}?dc={remote.name}", headers
        ) as connection:
            status, _ = await connection.head()
            body = await connection.body(limits.BODY_BYTES_MAX)
        rows = await parsed(body, json.loads) if status == HTTPStatus.OK else None
        return [row for row in rows or () if _suits(row, wanted)]
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        _LOG.info("prepared query skipped datacenter %s: %s", remote.name, error)
        return []


def _suits(row: dict[str, Any], wanted: Wanted) -> bool:
    """Returns whether a `health/service` row matches the query."""
    service, node = row["Service"], row["Node"]
    return (
        all(wanted.takes_state(each["Status"], each["CheckID"]) for each in row["Checks"])
        and wanted.takes_tags(service["Tags"] or ())
        and wanted.takes_meta(service.get("Meta"))
        and wanted.takes_node_meta(node.get("Meta"))
    )


def _told(body: Mapping[str, Any]) -> Query:
    """Parses and validates a query for storage. Raises `Refusal`."""
    query = read_query(body)
    ttl = query["DNS"]["TTL"]
    if ttl and ttl_s_of(query) is None:
        text = f"Invalid prepared query: Bad DNS TTL '{ttl:.100}': expected a duration such as 10s"
        raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, text)
    return query


def read_query(told: Mapping[str, Any]) -> Query:
    """Parses a query definition and fills in defaults. Raises `Refusal`."""
    try:
        return model.read_query(told)
    except model.Malformed as error:
        raise Refusal(HTTPStatus.BAD_REQUEST, f"Request decode failed: {error}") from None
    except Invalid as error:
        text = f"Invalid prepared query: {error}"
        raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, text) from None


def _check_id(id_: str) -> None:
    if len(id_) != _ID_CHARS:
        raise _failed("Invalid prepared query ID: UUID must be 36 characters")


def _not_found() -> Refusal:
    return Refusal(HTTPStatus.NOT_FOUND, "Query not found")


def _failed(why: str) -> Refusal:
    return Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, f"raft apply failed: {why}")
