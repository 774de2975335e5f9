"""Serves Envoy's external authorization API, which gateways call for each external request.

The implementation is imported once API keys exist, or on the first request from a gateway or
another member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from kvstore.api.context import ExtensionContext
from kvstore.base.async_import import load
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX
from kvstore.frontends.grpc.call import Call, UnaryResult
from kvstore.frontends.grpc.delayed_calls import await_handler

if TYPE_CHECKING:
    from kvstore.extensions.mesh.ext_authz.components import QuotaComponents

CLOSE_S: Final = 1.0
"""Time allowed during shutdown to return allowance and persist usage."""


_LOG = logging.getLogger(__name__)

_CHECK: Final = "/envoy.service.auth.v3.Authorization/Check"
_GRANTS: Final = "gateway_grants"


class QuotaService(Collector):
    """Handles Check requests from gateways and grant requests from other members."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._serve = context.serve
        self._registry = context.registry
        self._access = context.access
        self._member = context.member
        self._components: QuotaComponents | None = None
        self._opening = asyncio.Lock()
        self._preload_task: asyncio.Task[None] | None = None

    def register(self) -> None:
        """Serves the Check method and the grant requests."""
        self._serve.unary_rpc(_CHECK, self._check)
        self._member.serve_peers(_GRANTS, self._grant)
        self._registry.follow_table("gateway preload", GATEWAY_PREFIX, self._preload).start()

    def _preload(self, _changes: object) -> None:
        """Preloads the implementation once keys exist. Gateways time out after 0.5 s, and the
        import can take that long on a busy host."""
        if self._preload_task is None:
            self._preload_task = self._member.start_task("gateway preload", self.components)

    def _check(self, call: Call) -> UnaryResult:
        """Handles a Check request. Any authenticated user may call it, because the request must
        include an API key. An outdated JWT is accepted while its user exists, or a change to any
        user would interrupt the gateways' traffic."""
        access = self._access
        if (stale := access.staleness_error) is not None:
            raise stale
        if access.enabled:
            access.require_user(call.principal)
            permissions = access.state.watch_permissions(call.principal)
            if permissions is not None and not permissions.valid:
                raise permissions.error
        if self._components is None:
            return self._load_and_check(call)
        return self._components.authorizer.check(call)

    async def _load_and_check(self, call: Call) -> bytes:
        components = await self.components()
        return await await_handler(components.authorizer.check, call)

    async def components(self) -> QuotaComponents:
        """Returns the quota components, creating them on first use."""
        await load("kvstore.extensions.mesh.ext_authz.components")
        from kvstore.extensions.mesh.ext_authz.components import QuotaComponents

        # Wait for the catalog, so that an existing client is not reported as unknown.
        await self._registry.wait_ready()
        async with self._opening:
            if self._components is None:
                components = QuotaComponents(self._context)
                await components.open()
                self._components = components
        return self._components

    async def _grant(self, request: Any) -> Any:
        return await (await self.components()).grant_server.handle(request)

    async def write_usage(self) -> None:
        """Persists this member's usage counters, if it has any."""
        if self._components is not None:
            await self._components.usage_recorder.write()

    async def close(self) -> None:
        """Shuts down the service. Call it before the member stops."""
        if self._preload_task is not None:
            self._preload_task.cancel()
        if self._components is not None:
            components, self._components = self._components, None
            try:
                async with asyncio.timeout(CLOSE_S):
                    await components.close()
            except TimeoutError:
                _LOG.info("cannot persist the final usage counters: no leader")

    def collect(self) -> Iterator[Metric]:
        """Yields the quota metrics once the implementation has been loaded."""
        if self._components is None:
            return
        authorizer = self._components.authorizer
        # /metrics is unauthenticated, so requests are labeled by plan. `kvstore gateway usage`
        # reports them by client.
        calls = CounterMetricFamily(
            "kvstore_gateway_requests",
            "Total gateway requests checked by this member, by plan and result.",
            labels=["plan", "answer"],
        )
        counts = authorizer.results()
        counts["", "no_key"] = authorizer.no_key
        counts["", "unknown_key"] = authorizer.unknown_key
        for labels, count in counts.items():
            calls.add_metric(labels, count)
        yield calls
        yield CounterMetricFamily(
            "kvstore_gateway_grant_requests",
            "Total quota grant requests sent by this member to the leader.",
            value=self._components.grant_client.request_count,
        )
        yield CounterMetricFamily(
            "kvstore_gateway_quota_entries",
            "Total log entries written by this member, as the leader, to persist quotas.",
            value=self._components.grant_server.entries,
        )
        yield GaugeMetricFamily(
            "kvstore_gateway_without_leader",
            "1 if this member cannot reach a leader and admits requests only from its local "
            "allowance.",
            value=authorizer.has_no_leader,
        )
