"""Handlers for `/v1/health/`: services with their checks, and checks by node, service or state."""

from __future__ import annotations

from typing import Any

from kvstore.extensions.consul.filtering import CHECKS, HEALTH_SERVICE, Predicate, read_filter
from kvstore.extensions.consul.lookups import ServiceReader, requested_service
from kvstore.extensions.consul.request import ConsulRequest
from kvstore.extensions.consul.response import ConsulResult
from kvstore.extensions.consul.rows import node_checks, service_checks, sorted_checks
from kvstore.extensions.consul.view import ANY_STATE, topic_of
from kvstore.frontends.http.time_slicing import time_sliced

Rows = list[dict[str, Any]]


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

    async def _service(self, req: ConsulRequest) -> ConsulResult:
        predicate = read_filter(req.text("filter"), HEALTH_SERVICE)
        return await self._reader.service_query(
            req, "health", predicate, passing=req.flag("passing")
        )

    async def _checks(self, req: ConsulRequest) -> ConsulResult:
        predicate = read_filter(req.text("filter"), CHECKS)
        service = requested_service(req)

        async def build() -> Rows:
            rows: Rows = []
            async for entry, node in time_sliced(await self._reader.of_service(req, service)):
                rows += _filtered(predicate, service_checks(entry, node.name))
            return self._reader.near_first(req, sorted_checks(rows), _node_of)

        return await self._reader.blocking_query(
            req,
            topic_of("checks", service.service),
            build,
            lambda: self._reader.service_dependencies(service),
        )

    async def _node(self, req: ConsulRequest) -> ConsulResult:
        req.require_name("node name")
        predicate = read_filter(req.text("filter"), CHECKS)

        async def build() -> Rows:
            return _filtered(predicate, await self._of_node(req, req.name))

        return await self._reader.blocking_query(
            req, topic_of("node", req.name), build, lambda: self._reader.node_dependencies(req.name)
        )

    async def _of_node(self, req: ConsulRequest, name: str) -> Rows:
        """Returns all checks on a node that the client may read."""
        node = self._view.node(name)
        entries = self._reader.on_node(req, name)
        if node is None or not self._reader.is_node_visible(req, name):
            return []
        rows = node_checks(node)
        for entry in entries:
            rows += service_checks(entry, name)
        return sorted_checks(rows)

    async def _state(self, req: ConsulRequest) -> ConsulResult:
        req.require_name("check state")
        predicate = read_filter(req.text("filter"), CHECKS)

        async def build() -> Rows:
            rows: Rows = []
            async for node in time_sliced(await self._reader.nodes(req)):
                found = await self._of_node(req, node.name)
                found = [row for row in found if req.name in (ANY_STATE, row["Status"])]
                rows += _filtered(predicate, found)
            return rows

        return await self._reader.blocking_query(req, topic_of("state", req.name), build)

    async def _none(self, req: ConsulRequest) -> ConsulResult:
        async def build() -> Rows:
            return []

        return await self._reader.blocking_query(req, "nothing", build, tuple)


def _node_of(check: dict[str, Any]) -> str:
    return str(check["Node"])


def _filtered(predicate: Predicate | None, rows: Rows) -> Rows:
    """Returns the checks that match the filter."""
    return rows if predicate is None else [row for row in rows if predicate(row)]
