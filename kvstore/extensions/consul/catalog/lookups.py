"""Service lookups, with blocking queries and cached responses.

A request with an index blocks until the index advances. A change wakes many identical requests
together, so the response is built and serialized for the first and cached for the rest (see
`kvstore.registry.response_cache`). Building a long list yields to the event loop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.memory import MEMORY
from kvstore.base.parsing import fast_json
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import (
    is_instance_visible,
    is_service_visible,
    is_visible,
    rules_of,
)
from kvstore.extensions.consul.catalog.change_index import Topic
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.catalog.service_rows import (
    ServiceQuery,
    ServiceRenderer,
    has_meta,
    has_tags,
    json_item,
    json_list,
    near_first,
    order_of,
)
from kvstore.extensions.consul.catalog.view import (
    ANY_CHANGE,
    USER_TOPICS,
    ConsulView,
    node_dependency,
    precedence,
    service_dependency,
    topic_of,
)
from kvstore.extensions.consul.http.consistency import may_be_stale
from kvstore.extensions.consul.http.filtering import Predicate
from kvstore.extensions.consul.http.request import ConsulRequest, agent_of
from kvstore.extensions.consul.http.response import ConsulResult, SharedBody, json_body
from kvstore.extensions.consul.http.row_filter import RowFilter
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.model.services import service_id_of
from kvstore.frontends.http.response import ReadBarrier
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait, WaitEnd
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance
from kvstore.model.routability import standby_rule
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.response_cache import (
    ANY_SERVICE,
    ANY_UNREPORTED,
    CacheSection,
    within_account,
)
from kvstore.store.statemachine.auth.permissions import UserPermissions

Row = dict[str, Any]
BuildValue = Callable[[], Awaitable[Any]]
"""Builds a response value: a list, an object, None or a finished body."""
_CONSISTENCY_PARAMS: Final = frozenset(("stale", "max_stale", "cached", "consistent"))
_NON_CACHE_KEY_PARAMS: Final = _CONSISTENCY_PARAMS | {"index", "wait", "token", "dc"}
"""Query parameters that do not affect the response body."""
EVERYTHING: Final = (ANY_SERVICE, ANY_CHANGE)
"""The cache dependencies of a response that may contain any instance or node."""


EntryWithNode = tuple[CatalogEntry, ConsulNode]


def requested_service(req: ConsulRequest) -> ServiceName:
    """Returns the service named in the request path. Raises `ApiError`."""
    req.require_name("service name")
    # A name with a trailing slash can be queried, but is unlikely to be registered.
    label = "" if req.name.endswith("/") else label_of(req.name)
    return ServiceName(DEFAULT_NAMESPACE, label)


def service_order(entry: CatalogEntry) -> tuple[str, tuple[Any, ...]]:
    """Returns the sort key for the services of a node."""
    return service_id_of(entry.valid_instance).lower(), precedence(entry)


def by_id(rows: Sequence[Row], id_field: str, service_field: str) -> dict[str, Row]:
    """Maps rows by ID. Other APIs allow several services to use one ID on a node, so each later row
    gets a key that also has its service's name."""
    ids = {row[id_field] for row in rows}
    found: dict[str, Row] = {}
    for position, row in enumerate(rows):
        if (key := row[id_field]) in found:
            key = f"{row[service_field]}:{key}"
            while key in found or key in ids:
                key = f"{key}:{position}"
        found[key] = row
    return found


async def rows_of[T](
    found: Iterable[T], row: Callable[[T], Row], predicate: RowFilter | None = None
) -> list[Row]:
    """Builds a row for each item and returns those that pass `predicate`. Yields to the event loop
    periodically."""
    return [
        each
        async for each in time_sliced(map(row, found))
        if predicate is None or await predicate.accepts(each)
    ]


def _node_meta(req: ConsulRequest) -> tuple[tuple[str, str], ...]:
    """Parses `?node-meta=key:value`. A key's last value applies."""
    if not req.has("node-meta"):
        return ()
    return tuple(dict(pair.partition(":")[::2] for pair in req.values("node-meta")).items())


# ---- responses -----------------------------------------------------------------------------------


async def serialize(value: Any, *, pretty: bool) -> SharedBody:
    """Serializes a response as JSON, yielding to the event loop between the items of a list."""
    if isinstance(value, SharedBody):
        return value
    if not isinstance(value, list):
        return SharedBody(json_body(value, pretty=pretty))
    items = [json_item(each, pretty=pretty) async for each in time_sliced(value)]
    return await joined(items, pretty=pretty)


async def joined(items: Sequence[bytes], *, pretty: bool) -> SharedBody:
    """Returns a list of serialized items as a body."""
    if sum(map(len, items)) > limits.JOINED_INLINE_BYTES_MAX:  # such a join releases the GIL
        return SharedBody(await asyncio.to_thread(json_list, items, pretty=pretty))
    return SharedBody(json_list(items, pretty=pretty))


def _sized(body: SharedBody) -> tuple[SharedBody, int]:
    """Returns a body with its estimated memory, allowing for its compressed form."""
    return body, len(body.raw) * 9 // 8


class ServiceReader:
    """Instance lookup and response caching shared by all service endpoints."""

    def __init__(self, context: ExtensionContext, view: ConsulView) -> None:
        self._member = context.member
        self._store = context.store
        self._access = context.access
        self.datacenter = context.member.datacenter
        self.view = view
        self._registry = context.registry
        self._cache: CacheSection[SharedBody] = self._registry.responses.section("consul")
        self.by_node: CacheSection[bytes] = self._registry.responses.section("consul_nodes")
        """Serialized rows that depend on one node. A change leaves those of all others valid."""
        self._selections: CacheSection[list[Row]] = self._registry.responses.section("consul_rows")
        self._renderer = ServiceRenderer(self._registry, view, context.member.datacenter)

    # ---- lookups -------------------------------------------------------------------------

    async def of_service(
        self,
        req: ConsulRequest,
        service: ServiceName,
        tags: Iterable[str] = (),
        *,
        on_hidden_nodes: bool = False,
    ) -> list[EntryWithNode]:
        """Returns the instances that have all `tags` and match `?node-meta`, with their nodes.

        As in Consul, they are ordered by node and then by ID, ignoring case.
        """
        catalog_service = self._registry.service(service)
        rules = rules_of(req.permissions)
        if catalog_service is None or not (rules or may_read(req.permissions, service)):
            return []
        required = frozenset(tag.lower() for tag in tags)
        node_meta = _node_meta(req)
        chosen = []
        async for entry in time_sliced(list(catalog_service.entries.values())):
            if entry.instance is None or not has_tags(entry.instance, required):
                continue
            node = self.view.node_or_default(node_of(entry.instance))
            if has_meta(node, node_meta) and (
                is_instance_visible(rules, entry.instance)
                or (on_hidden_nodes and is_service_visible(req.permissions, entry.instance))
            ):
                chosen.append((order_of(entry.instance, node), (entry, node)))
        chosen.sort(key=itemgetter(0))
        return self.near_first(req, [each for _, each in chosen], lambda each: each[1].name)

    async def routable(
        self, req: ConsulRequest, service: ServiceName, predicate: Predicate, definition: bytes
    ) -> list[Row]:
        """Returns the matching health rows, without instances on standby. Do not modify them.
        `definition` identifies the predicate."""
        rules = rules_of(req.permissions)
        if not (rules or may_read(req.permissions, service)):
            return []
        query = ServiceQuery(
            "health", service, frozenset(), _node_meta(req), "", False, "", False, rules
        )

        async def select() -> tuple[list[Row], int]:
            found = [
                each
                async for each in time_sliced(self._renderer.matches(query))
                if each is not None and predicate(fast_json.loads(each[0].text))
            ]
            rule = standby_rule([instance for _, instance in found])
            rows = [row for row, instance in found if not rule.excludes(instance)]
            size = limits.PARSED_ROW_FACTOR * sum([len(row.text) for row in rows])
            return [fast_json.loads(row.text) async for row in time_sliced(rows)], size

        depends_on = self.service_dependencies(service)
        size = self._registry.size_of(service)
        return list(await self._selections.load((query, definition), depends_on, select, size))

    def near_first[T](
        self, req: ConsulRequest, items: list[T], node: Callable[[T], str]
    ) -> list[T]:
        """Moves the items on the `?near` node to the front."""
        return near_first(self._near(req), items, node)

    def _near(self, req: ConsulRequest) -> str:
        near = req.text("near")
        return agent_of(req, self._member) if near == "_agent" else near

    async def node_names(self, req: ConsulRequest, *, only_failing: bool = False) -> list[str]:
        """Returns the names of the matching nodes that are visible to the client."""
        names, node_meta = self.view.node_names(only_failing=only_failing), _node_meta(req)
        if req.permissions is not None or node_meta:
            names = [
                name
                async for name in time_sliced(names)
                if has_meta(self.view.node_or_default(name), node_meta)
                and self.is_node_visible(req, name)
            ]
        return self.near_first(req, names, str)

    def is_node_visible(self, req: ConsulRequest, name: str) -> bool:
        """A user may read the nodes that have a service which the user may read."""
        if req.permissions is None or req.permissions.rules is not None:
            return is_visible(req.permissions, "node", name)
        return any(may_read(req.permissions, each.name.of) for each in self.view.on_node(name))

    def visible_instances(self, req: ConsulRequest, service: ServiceName) -> list[Instance]:
        """Returns a service's instances whose names the client may read, on any node."""
        found = self._registry.service(service)
        instances = [each.instance for each in found.entries.values()] if found else []
        return [each for each in instances if each and is_service_visible(req.permissions, each)]

    def on_node(self, req: ConsulRequest, name: str) -> list[CatalogEntry]:
        """Returns the services of a node that the client may read, ordered by ID."""
        entries = sorted(self.view.on_node(name), key=service_order)
        return [
            each for each in entries if is_service_visible(req.permissions, each.valid_instance)
        ]

    # ---- responses -----------------------------------------------------------------------

    async def ready(self, req: ConsulRequest) -> None:
        """Prepares a read of `/v1/agent/`, which as in Consul needs no leader by default."""
        if req.has("consistent"):
            await self._registry.catch_up()
        await self._settle(req)

    async def catch_up(self, req: ConsulRequest) -> None:
        """Waits until the view is as current as a lookup's consistency mode demands. Raises
        EtcdError."""
        if not self._skips_leader(req)():
            await self._registry.catch_up()
        await self._settle(req)

    async def _settle(self, req: ConsulRequest) -> None:
        """Waits for the view, and updates the request's permissions to match."""
        await self.view.settle()
        req.permissions = self.permissions()

    def permissions(self) -> UserPermissions | None:
        """Returns the client's permissions, or None if they hide nothing in the catalog. All such
        clients share cached responses."""
        rules = rules_of(permissions := self._access.current_permissions())
        return None if rules is not None and rules.reads_catalog else permissions

    def _is_confirmed(self) -> bool:
        """Returns whether the catalog is known to be current without a read round."""
        return self._member.has_leader_lease() and self._registry.revision >= self._store.revision

    def _skips_leader(self, req: ConsulRequest) -> Callable[[], bool]:
        """Returns a function that tells whether a lookup in this request's consistency mode may
        read the catalog without catching up."""
        if req.max_stale_s:
            return partial(may_be_stale, self._member, req.max_stale_s)
        return (lambda: False) if req.has("consistent") else self._is_confirmed

    async def _index_or_wait(self, req: ConsulRequest, topic: Topic) -> int | Wait:
        """Returns the topic's index, or the wait for a change if the client's index is current."""
        change_index, request = self.view.change_index, req.request
        if req.index and request.may_wait:
            await self.view.settle()
            if change_index.index(topic) <= req.index:
                changed = partial(change_index.subscribe, topic, req.index)
                return req.wait(changed, is_shared=req.text("near") != "_agent")
        # Catching up follows the wait, so that it also covers the queries that have joined it.
        # A member that is shutting down releases them without a leader.
        if request.wait_end is WaitEnd.SHUTDOWN:
            await self._settle(req)
        else:
            await self.catch_up(req)
        if request.wait_end is not None and not req.is_still_authorized:
            await req.authenticate(self._access)
            await self._settle(req)
        return change_index.index(topic)

    async def blocking_query(
        self,
        req: ConsulRequest,
        topic: Topic,
        build: BuildValue,
        depends_on: Callable[[], Sequence[Hashable]] = lambda: EVERYTHING,
        source_bytes: Callable[[], int] | None = None,
    ) -> ConsulResult | Wait:
        """Returns the response for a topic, or a wait if the client's index is current.

        `depends_on` returns the cache dependencies of what `build` reads, and `source_bytes` the
        size of the instances that it shows. By default, it summarizes the whole catalog.
        """
        if req.permissions is not None and req.permissions.rules is None:
            topic = USER_TOPICS.get(topic, topic)
        index = await self._index_or_wait(req, topic)
        if isinstance(index, Wait):
            return index
        query = req.request.query
        key = (
            req.request.line.encoded_path,
            rules_of(req.permissions) or req.permissions,
            self._near(req),
            *((name, text) for name, text in query.items() if name not in _NON_CACHE_KEY_PARAMS),
        )

        async def build_body() -> tuple[SharedBody, int]:
            return _sized(await serialize(await build(), pretty=req.has("pretty")))

        body = self._cache.get(key)
        if body is None:
            size = source_bytes() if source_bytes else self.summary_bytes()
            body = await self._cache.load(key, depends_on(), build_body, size)
        return self._result(req, topic, index, body, self._cache.validator(key, body))

    def _result(
        self,
        req: ConsulRequest,
        topic: Topic,
        index: int,
        body: SharedBody,
        is_cached: Callable[[], bool],
    ) -> ConsulResult:
        """Returns a result that the server may cache until its body or index changes."""
        # With ?near=_agent, the response depends on the client's address.
        if not req.request.is_repeated or req.text("near") == "_agent":
            return ConsulResult(body=body, index=index)

        def is_current() -> bool:
            return (
                self.view.try_settle()
                and self.view.change_index.index(topic) == index
                and is_cached()
            )

        result = ConsulResult(body=body, index=index, is_current=is_current)
        if req.max_stale_s < math.inf:
            result.barrier = ReadBarrier(self._registry.catch_up, self._skips_leader(req))
        return result

    @staticmethod
    def service_dependencies(service: ServiceName) -> Sequence[Hashable]:
        """Returns the cache dependencies of a service's instances and their nodes."""
        return service, service_dependency(service.service)

    def service_bytes(self, service: ServiceName | None) -> int:
        """Returns the stored size of a service's instances, or of all instances."""
        return self._registry.size_bytes if service is None else self._registry.size_of(service)

    def node_bytes(self, name: str) -> int:
        """Returns the stored size of a node's instances."""
        return sum([len(entry.value) for entry in self.view.on_node(name)])

    def summary_bytes(self) -> int:
        """Estimates the part of all instances that a list of names or of failures shows."""
        return self._registry.size_bytes // limits.SUMMARY_DIVISOR

    def node_dependencies(self, name: str) -> Sequence[Hashable]:
        """Returns the cache dependencies of a node and its instances."""
        return node_dependency(name), ANY_UNREPORTED

    # ---- the instances of one service ----------------------------------------------------

    async def service_query(
        self,
        req: ConsulRequest,
        endpoint: str,
        predicate: RowFilter | None,
        *,
        passing: bool = False,
    ) -> ConsulResult | Wait:
        """Like `blocking_query`, for the "health" or "catalog" rows of the requested service."""
        service = requested_service(req)
        query = ServiceQuery(
            endpoint,
            service,
            frozenset(tag.lower() for tag in req.values("tag")),
            _node_meta(req),
            req.text("filter"),
            passing,
            self._near(req),
            req.has("pretty"),
        )
        topic = topic_of(endpoint, service.service)
        index = await self._index_or_wait(req, topic)
        if isinstance(index, Wait):
            return index
        if (rules := rules_of(req.permissions)) is not None:
            query = query._replace(rules=rules)
        elif not may_read(req.permissions, service):
            empty = SharedBody(json_list((), pretty=query.pretty))
            return self._result(req, topic, index, empty, lambda: True)
        # Filters vary without bound, so a filtered body is cached once its request is repeated.
        caches = predicate is None or req.request.is_repeated or req.index > 0
        body = self._cache.get(query) or await self._render(query, predicate, caches=caches)
        return self._result(req, topic, index, body, self._cache.validator(query, body))

    async def _render(
        self, query: ServiceQuery, predicate: RowFilter | None, *, caches: bool
    ) -> SharedBody:
        """Builds and caches a body. For the compact rows of a small service, it does not yield to
        the event loop."""
        renderer, depends_on = self._renderer, self.service_dependencies(query.service)
        service = self._registry.service(query.service)
        is_simple = predicate is None and not query.pretty
        if service is None or (
            is_simple
            and len(service.entries) <= limits.INLINE_RENDER_INSTANCES_MAX
            and MEMORY.responses.admits(0, service.size_bytes)
        ):
            body, size = _sized(SharedBody(renderer.body(query, renderer.matches(query))))
            if caches and service is not None:  # lookups of arbitrary names must not fill the cache
                self._cache.put(query, body, size, depends_on)
            return body

        async def build() -> tuple[SharedBody, int]:
            # Parsing a row is several times faster than building it, and retains no memory.
            matches = [
                each
                async for each in time_sliced(renderer.matches(query))
                if each is not None
                and (predicate is None or await predicate.accepts(fast_json.loads(each[0].text)))
            ]
            return _sized(SharedBody(renderer.body(query, matches)))

        if caches:
            return await self._cache.load(query, depends_on, build, service.size_bytes)
        return (await within_account(build, service.size_bytes))[0]
