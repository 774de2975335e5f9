"""Handlers for `/v1/health/`: services with their checks, and checks by node, service or state."""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import Final

from kvstore.extensions.consul.acl.access import is_service_visible, rules_of
from kvstore.extensions.consul.catalog.lookups import (
    EVERYTHING,
    ServiceReader,
    joined,
    requested_service,
    rows_of,
    service_order,
)
from kvstore.extensions.consul.catalog.rows import Row, node_checks, service_checks, sorted_checks
from kvstore.extensions.consul.catalog.service_rows import json_item, json_items
from kvstore.extensions.consul.catalog.view import ANY_STATE, FAILING, topic_of
from kvstore.extensions.consul.http.filtering import CHECKS, HEALTH_SERVICE
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, SharedBody
from kvstore.extensions.consul.http.row_filter import RowFilter, filter_of
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait
from kvstore.registry.response_cache import ANY_UNREPORTED

_HEALTHY_TOO: Final = (ANY_STATE, "passing")


class HealthEndpoints:
    """Endpoints under `/v1/health/`."""

    def __init__(self, reader: ServiceReader) -> None:
        self._view = reader.view
        self._reader = reader
        self.routes = {
            ("GET", "health/service/"): self._service,
            ("GET", "health/checks/"): self._checks,
            ("GET", "health/node/"): self._node,
            ("GET", "health/state/"): self._state,
            # Consul Connect is not supported, so these lists are always empty.
            ("GET", "health/connect/"): self._none,
            ("GET", "health/ingress/"): self._none,
            ("GET", "catalog/connect/"): self._none,
        }

    async def _service(self, req: ConsulRequest) -> ConsulResult | Wait:
        predicate = await filter_of(req, HEALTH_SERVICE)
        return await self._reader.service_query(
            req, "health", predicate, passing=req.flag("passing")
        )

    async def _checks(self, req: ConsulRequest) -> ConsulResult | Wait:
        predicate = await filter_of(req, CHECKS)
        service = requested_service(req)

        async def build() -> list[Row]:
            rows: list[Row] = []
            async for entry, node in time_sliced(await self._reader.of_service(req, service)):
                rows += service_checks(entry, node.name)
            rows = await rows_of(rows, dict, predicate) if predicate else rows
            return self._reader.near_first(req, sorted_checks(rows), itemgetter("Node"))

        return await self._reader.blocking_query(
            req,
            topic_of("checks", service.service),
            build,
            lambda: self._reader.service_dependencies(service),
            partial(self._reader.service_bytes, service),
        )

    async def _node(self, req: ConsulRequest) -> ConsulResult | Wait:
        req.require_name("node name")
        predicate = await filter_of(req, CHECKS)

        async def build() -> SharedBody:
            is_visible = self._reader.is_node_visible(req, req.name)
            return await self._list(req, [req.name] if is_visible else [], ANY_STATE, predicate)

        return await self._reader.blocking_query(
            req,
            topic_of("node", req.name),
            build,
            lambda: self._reader.node_dependencies(req.name),
            partial(self._reader.node_bytes, req.name),
        )

    async def _state(self, req: ConsulRequest) -> ConsulResult | Wait:
        state = req.require_name("check state")
        predicate = await filter_of(req, CHECKS)

        async def build() -> SharedBody:
            nodes = await self._reader.node_names(req, only_failing=state not in _HEALTHY_TOO)
            return await self._list(req, nodes, state, predicate)

        depends_on = EVERYTHING if state in _HEALTHY_TOO else (FAILING, ANY_UNREPORTED)
        return await self._reader.blocking_query(
            req,
            topic_of("state", state),
            build,
            lambda: depends_on,
            partial(self._reader.service_bytes, None) if state in _HEALTHY_TOO else None,
        )

    async def _list(
        self, req: ConsulRequest, nodes: list[str], state: str, predicate: RowFilter | None
    ) -> SharedBody:
        """Lists the checks on some nodes. Only the nodes that have changed are rendered."""
        cache, pretty = self._reader.by_node, req.has("pretty")
        query = state, req.text("filter"), pretty, rules_of(req.permissions) or req.permissions

        async def render(name: str) -> tuple[bytes, int]:
            node = self._view.node(name)
            rows = node_checks(node) if node is not None else []
            entries = self._view.on_node(name, only_failing=state not in _HEALTHY_TOO)
            async for entry in time_sliced(sorted(entries, key=service_order)):
                if is_service_visible(req.permissions, entry.valid_instance):
                    rows += service_checks(entry, name)
            items = [
                json_item(row, pretty=pretty)
                async for row in time_sliced(sorted_checks(rows))
                if state in (ANY_STATE, row["Status"])
                and (predicate is None or await predicate.accepts(row))
            ]
            return (text := json_items(items, pretty=pretty)), len(text)

        parts = []
        async for name in time_sliced(nodes):
            if (part := cache.get(key := (name, query))) is None:
                depends_on = self._reader.node_dependencies(name)
                part = await cache.load(key, depends_on, partial(render, name))
            if part:
                parts.append(part)
        return await joined(parts, pretty=pretty)

    async def _none(self, req: ConsulRequest) -> ConsulResult | Wait:
        async def build() -> list[Row]:
            return []

        return await self._reader.blocking_query(req, "nothing", build, tuple, lambda: 0)
