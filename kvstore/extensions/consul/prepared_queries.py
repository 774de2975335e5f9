"""Handlers for `/v1/query`: storing and executing prepared queries.

Each query is a key under /kvstore/consul/queries/. A query that belongs to a session is attached to
the session's lease.
"""

from __future__ import annotations

import json
import logging
import random
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote
from uuid import uuid4

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer
from kvstore.extensions.consul.catalog.lookups import ServiceReader
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.http.body_fields import QUERY_SERVICE, STORED_QUERY_SERVICE
from kvstore.extensions.consul.http.consistency import confirm_read
from kvstore.extensions.consul.http.request import ConsulRequest, agent_of
from kvstore.extensions.consul.http.response import (
    DENIED,
    ConsulResult,
    bytes_of,
    json_body,
    leader_fields,
    server_error,
)
from kvstore.extensions.consul.model import prepared_queries as model
from kvstore.extensions.consul.model.keys import lease_of
from kvstore.extensions.consul.model.prepared_queries import (
    CLIENT_NODE_ALIASES,
    QUERIES,
    QUERIES_END,
    Query,
    QuerySelector,
    failover_order,
    find_query,
    render_template,
    stored_query,
    ttl_s_of,
)
from kvstore.extensions.consul.storage import read_values, unchanged_since, write
from kvstore.frontends.grpc.keys import delete_op, put_op
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import parse_body
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of
from kvstore.model.names import ValidationError
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.registry.write_path import ConflictError
from kvstore.store.statemachine.auth.acl import Access
from kvstore.store.statemachine.consul.records import SESSIONS

__all__ = ("QueryEndpoints", "Query", "find_query", "render_template", "read_query", "stored_query")

_LOG = logging.getLogger(__name__)
_ID_CHARS: Final = 36


class QueryEndpoints:
    """Endpoints under `/v1/query`."""

    def __init__(self, context: ExtensionContext, reader: ServiceReader) -> None:
        self._context = context
        self._member = context.member
        self._store = context.store
        self._authorizer = Authorizer(context)
        self._reader = reader
        self._parsed: tuple[int, dict[tuple[bytes, int], Query | None]] = 0, {}
        """A revision, and its queries by key and modify revision."""
        self.routes = {
            ("POST", "query"): self.create,
            ("GET", "query"): self.all,
            ("GET", "query/"): self.one,
            ("PUT", "query/"): self.update,
            ("DELETE", "query/"): self.delete,
        }

    # ---- writing -------------------------------------------------------------------------

    async def create(self, req: ConsulRequest) -> ConsulResult:
        """Stores a new query and returns its ID."""
        query = {"ID": str(uuid4()), **_validated_query(await req.object())}
        await self._save(query, is_new=True)
        return ConsulResult({"ID": query["ID"]})

    async def update(self, req: ConsulRequest) -> ConsulResult:
        """Replaces a query."""
        _check_id(req.name)
        query = {"ID": req.name, **_validated_query(await req.object())}
        _, readable_queries = await self._read(only_readable=True)
        _check_exists(req.name, readable_queries)
        await self._save(query, is_new=False)
        return ConsulResult(body=b"")

    async def delete(self, req: ConsulRequest) -> ConsulResult:
        """Removes a query."""
        _check_id(req.name)
        _, queries = await self._read()
        if self._authorizer.rules is not None:
            self._require_write(_check_exists(req.name, queries))
        deletion = delete_op(QUERIES + bytes_of(req.name))
        await write(self._store, TxnRequest(success=[deletion]))
        # Reported after the write, so that only an authorized client learns whether it existed.
        _check_exists(req.name, queries)
        return ConsulResult(body=b"")

    async def _save(self, query: Query, *, is_new: bool) -> None:
        """Stores a query unless its name is already taken."""
        self._require_write(query)
        lease = lease_of(query["Session"])
        put = put_op(QUERIES + query["ID"].encode(), json.dumps(query).encode(), lease)

        async def attempt() -> None:
            revision, queries = await self._read()
            if not is_new:
                self._require_write(_check_exists(query["ID"], queries))
            _check_name(query, queries)
            if query["Session"] and not await self._is_session(query["Session"]):
                raise _failed(f"invalid session {json.dumps(query['Session'])}")
            unchanged = unchanged_since(revision, QUERIES, QUERIES_END)
            if not await write(self._store, TxnRequest(compare=[unchanged], success=[put])):
                raise ConflictError

        await self._context.registry.run_write((QUERIES,), attempt)

    async def _is_session(self, id_: str) -> bool:
        _, (stored,) = await read_values(
            self._store, [SESSIONS + bytes_of(id_.lower())], stale=True
        )
        return stored is not None

    def _require_write(self, query: Query) -> None:
        """No rule covers a query without a name. It needs only the permission to execute it."""
        if _is_named(query):
            self._authorizer.require("query", query["Name"])
        else:
            self._authorizer.require("service", query["Service"]["Service"], Access.READ)

    def _is_listed(self, query: Query) -> bool:
        """Returns whether an ACL token may see a query without knowing its ID."""
        allows = self._authorizer.allows
        return allows("acl", "") or (
            _is_named(query) and allows("query", query["Name"], Access.READ)
        )

    async def _read(self, *, only_readable: bool = False) -> tuple[int, list[Query]]:
        """Like `_read_local`, once the member has caught up."""
        await self._store.linearize()
        return await self._read_local(only_readable=only_readable)

    async def _read_local(self, *, only_readable: bool) -> tuple[int, list[Query]]:
        """Returns all queries, or with `only_readable` those whose keys a user may read."""
        revision, parsed = self._parsed
        if revision != self._store.revision:
            request = RangeRequest(key=QUERIES, range_end=QUERIES_END)
            revision, (result,) = await self._store.ranges([request], linearizable=False)
            parsed = {
                (kv.key, kv.mod_revision): parsed.get((kv.key, kv.mod_revision)) or _parse(kv)
                async for kv in time_sliced(result.kvs)
            }
            self._parsed = revision, parsed
        user = self._context.access.current_permissions() if only_readable else None
        keys = None if user is None or user.rules else user.readable
        return revision, [
            each
            for (key, _), each in parsed.items()
            if each and (not keys or keys.covers(key, b""))
        ]

    async def _get(self, req: ConsulRequest) -> ConsulResult:
        _check_id(id_ := req.name)
        await confirm_read(self._context, req)
        revision, queries = await self._read_local(only_readable=True)
        for query in queries:
            if query["ID"] == id_:
                if _is_named(query) and not self._is_listed(query):
                    self._authorizer.check("query", query["Name"])
                return ConsulResult([_rendered(query)], revision)
        raise _not_found()

    # ---- reading and executing -----------------------------------------------------------

    async def all(self, req: ConsulRequest) -> ConsulResult:
        """Lists all queries."""
        await confirm_read(self._context, req)
        revision, queries = await self._read_local(only_readable=True)
        return ConsulResult(
            [_rendered(each) for each in queries if self._is_listed(each)], revision
        )

    async def one(self, req: ConsulRequest) -> ConsulResult:
        """Gets, executes or explains one query, depending on the path."""
        name_or_id, _, what = req.name.rpartition("/")
        build = {"execute": self._execute, "explain": self._explain}.get(what)
        if build is None or not name_or_id:
            return await self._get(req)
        await self._reader.catch_up(req)
        # Executing needs read access only to the service, and explaining to the query.
        revision, queries = await self._read_local(only_readable=what == "explain")
        req.permissions = self._reader.permissions()  # the read has caught up
        if any(each["ID"] == name_or_id and each["Template"]["Type"] for each in queries):
            raise server_error("prepared query templates can only be resolved by name, not by ID")
        query = find_query(queries, name_or_id)
        if query is None:
            raise _not_found()
        fields = {
            **await build(req, query),
            "Index": revision,
            **leader_fields(self._member),
        }
        return ConsulResult(fields, revision)

    async def _explain(self, _req: ConsulRequest, query: Query) -> dict[str, Any]:
        if not self._is_listed(query):
            raise ApiError(HTTPStatus.FORBIDDEN, DENIED)
        return {"Query": _rendered(query)}

    async def _execute(self, req: ConsulRequest, query: Query) -> dict[str, Any]:
        definition = query["Service"]
        if not definition["Service"]:  # a template's capture group was empty
            return self._result(query, [], self._reader.datacenter, 0)
        selector = QuerySelector(definition)
        service = ServiceName(DEFAULT_NAMESPACE, label_of(definition["Service"]))
        matches, text = partial(_matches, selector=selector), json_body(definition, pretty=False)
        rows = await self._reader.routable(req, service, matches, text)
        datacenter, failovers = self._reader.datacenter, 0
        if not rows:
            datacenters = self._member.shared(Datacenters)
            for remote in (
                failover_order(definition, datacenters.remotes, datacenters.nearest)
                if datacenters
                else ()
            ):
                failovers += 1
                rows = await _remote_rows(remote, req, definition["Service"], selector)
                if rows:
                    datacenter = remote.name
                    break
        random.shuffle(rows)
        near = req.text("near") or definition["Near"]
        if near in CLIENT_NODE_ALIASES:
            client = agent_of(req, self._member)
            rows.sort(
                key=lambda row: client not in (row["Node"]["Node"], row["Node"].get("Address"))
            )
        elif near:
            rows.sort(key=lambda row: str(row["Node"]["Node"]).lower() != near.lower())
        count = req.number("limit", "Invalid limit")
        return self._result(query, rows[:count] if count else rows, datacenter, failovers)

    @staticmethod
    def _result(
        query: Query, rows: list[dict[str, Any]], datacenter: str, failovers: int
    ) -> dict[str, Any]:
        return {
            "Service": query["Service"]["Service"],
            "Nodes": rows,
            "DNS": query["DNS"],
            "Datacenter": datacenter,
            "PeerName": "",
            "Failovers": failovers,
        }


def _parse(kv: Any) -> Query | None:
    query = stored_query(kv.value)
    return query and {**query, "CreateIndex": kv.create_revision, "ModifyIndex": kv.mod_revision}


def _rendered(query: Query) -> Query:
    """Omits the values of a stored query that clients cannot decode. They still select."""
    try:
        QUERY_SERVICE.read(query["Service"])
    except ApiError:
        return {**query, "Service": STORED_QUERY_SERVICE.read(query["Service"])}
    return query


async def _remote_rows(
    remote: RemoteDatacenter, req: ConsulRequest, service: str, selector: QuerySelector
) -> list[dict[str, Any]]:
    """Returns the matching instances in a remote datacenter, or none if it is unreachable or denies
    the request."""
    headers = {"X-Consul-Token": req.token} if req.token else {}
    try:
        name = quote(service, safe="")
        async with remote.request(
            "GET", f"/v1/health/service/{name}?dc={remote.name}", headers
        ) as connection:
            status, _ = await connection.head()
            body = await connection.body(limits.BODY_BYTES_MAX)
        rows = await parse_body(body, json.loads) if status == HTTPStatus.OK else None
        return [row for row in rows or () if _matches(row, selector)]
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        _LOG.info("prepared query skipped datacenter %s: %s", remote.name, error)
        return []


def _matches(row: dict[str, Any], selector: QuerySelector) -> bool:
    """Returns whether a `health/service` row matches the query."""
    service, node = row["Service"], row["Node"]
    return (
        all(selector.accepts_state(each["Status"], each["CheckID"]) for each in row["Checks"])
        and selector.accepts_tags(service["Tags"] or ())
        and selector.accepts_meta(service.get("Meta"))
        and selector.accepts_node_meta(node.get("Meta"))
    )


def _validated_query(body: Mapping[str, Any]) -> Query:
    """Parses and validates a query for storage. Raises `ApiError`."""
    query = read_query(body)
    QUERY_SERVICE.read(query["Service"])
    ttl = query["DNS"]["TTL"]
    if ttl and ttl_s_of(query) is None:
        raise server_error(
            f"Invalid prepared query: Bad DNS TTL '{ttl:.100}': expected a duration such as 10s"
        )
    failover = query["Service"]["Failover"]
    if failover["NearestN"] < 0:
        raise server_error(
            f"Invalid prepared query: Bad NearestN '{failover['NearestN']}', must be >= 0"
        )
    if failover["Targets"] and (failover["NearestN"] or failover["Datacenters"]):
        raise server_error(
            "Invalid prepared query: set either Targets, or NearestN and Datacenters"
        )
    return query


def _check_exists(id_: str, queries: list[Query]) -> Query:
    for each in queries:
        if each["ID"] == id_:
            return each
    raise server_error(f"Cannot modify non-existent prepared query: '{id_}'")


def _is_named(query: Query) -> bool:
    return bool(query["Name"] or query["Template"]["Type"])


def _check_name(query: Query, queries: list[Query]) -> None:
    """Raises `ApiError` if a lookup could not tell `query` from one of the stored `queries`."""
    name = query["Name"]
    for other in queries:
        if other["ID"] == name.lower():
            raise _failed(f"name '{name}' aliases an existing query ID")
        if other["ID"] == query["ID"] or other["Name"].lower() != name.lower():
            continue
        if name:
            raise _failed(f"name '{name}' aliases an existing query name")
        if query["Template"]["Type"] and other["Template"]["Type"]:
            raise _failed("a query template with an empty name already exists")


def read_query(fields: Mapping[str, Any]) -> Query:
    """Parses a query definition and fills in defaults. Raises `ApiError`."""
    try:
        return model.read_query(fields)
    except model.MalformedQueryError as error:
        raise ApiError(HTTPStatus.BAD_REQUEST, f"Request decode failed: {error}") from None
    except ValidationError as error:
        raise server_error(f"Invalid prepared query: {error}") from None


def _check_id(id_: str) -> None:
    if len(id_) != _ID_CHARS:
        raise _failed("Invalid prepared query ID: UUID must be 36 characters")


def _not_found() -> ApiError:
    return ApiError(HTTPStatus.NOT_FOUND, "Query not found")


def _failed(reason: str) -> ApiError:
    return server_error(f"raft apply failed: {reason}")
