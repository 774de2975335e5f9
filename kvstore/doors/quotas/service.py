"""Serves Envoy's external authorization API, which gateways call for each external request.

The implementation is imported once API keys exist, or on the first request from a gateway or
another member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from kvstore.base.loading import load
from kvstore.doors.grpc.call import Call, UnaryAnswer
from kvstore.doors.grpc.delayed_calls import forwarded
from kvstore.doors.grpc.services.registration import Api
from kvstore.doors.quotas.limits import CLOSE_S
from kvstore.registry.service import RegistryService

if TYPE_CHECKING:
    from kvstore.doors.quotas.office import Office

__all__ = ("LimitsCollector", "LimitsService")

_LOG = logging.getLogger(__name__)

_CHECK: Final = "/envoy.service.auth.v3.Authorization/Check"
_GRANTS: Final = "gateway_grants"


class LimitsService:
    """Handles Check requests from gateways and grant requests from other members."""

    def __init__(self, registry: RegistryService, api: Api) -> None:
        self._node = registry.node
        self._catalog = registry.catalog
        self._guard = api.guard
        self._table = api.table
        self._office: Office | None = None
        self._opening = asyncio.Lock()
        self._getting_ready: asyncio.Task[Office] | None = None
        self.collector = LimitsCollector()
        self._identities = api.identities
        self._node.answer(_GRANTS, self._grant)
        assert api.members is not None
        api.members.write_usage = self._write_usage

    def register(self) -> None:
        """Registers the Check method."""
        self._guard.unary(self._table, _CHECK, self._check)
        self._catalog.gateway_followers.append(self._changed)
        self._changed(None)

    def _changed(self, _keys: Sequence[bytes] | None) -> None:
        """Preloads the implementation once keys exist. Gateways time out after 0.5 s, and the
        import can take that long on a busy host."""
        if self._getting_ready is None and self._catalog.gateway:
            self._getting_ready = asyncio.get_running_loop().create_task(self.office())

    def _check(self, call: Call) -> UnaryAnswer:
        """Handles a Check request. Any authenticated user may call it, because the request must
        include an API key."""
        if self._identities.auth.enabled:
            self._guard.identify(call.asker)
        if self._office is None:
            return self._first(call)
        return self._office.gate.check(call)

    async def _first(self, call: Call) -> bytes:
        office = await self.office()
        return await forwarded(office.gate.check, call)

    async def office(self) -> Office:
        """Returns the quota components, creating them on first use."""
        await load("kvstore.doors.quotas.office")
        from kvstore.doors.quotas.office import Office

        # Wait for the catalog, so that an existing client is not reported as unknown.
        await self._catalog.wait_ready()
        async with self._opening:
            if self._office is None:
                office = Office(self._node, self._catalog)
                await office.open()
                self._office = self.collector.office = office
        return self._office

    async def _grant(self, question: Any) -> Any:
        return await (await self.office()).granting.answer(question)

    async def _write_usage(self) -> None:
        if self._office is not None:
            await self._office.counting.write()

    async def close(self) -> None:
        """Shuts down the service. Call it before the member stops."""
        if self._getting_ready is not None:
            self._getting_ready.cancel()
        if self._office is not None:
            office, self._office = self._office, None
            try:
                async with asyncio.timeout(CLOSE_S):
                    await office.close()
            except TimeoutError:
                _LOG.info("cannot persist the final usage counters: no leader")


# ---- metrics -------------------------------------------------------------------------------------


class LimitsCollector(Collector):
    """Exports the quota metrics once the service has been loaded."""

    def __init__(self) -> None:
        self.office: Office | None = None

    def collect(self) -> Iterator[Metric]:
        if self.office is None:
            return
        gate = self.office.gate
        # /metrics is unauthenticated, so requests are labeled by plan. `kvstore gateway usage`
        # reports them by client.
        calls = CounterMetricFamily(
            "kvstore_gateway_calls",
            "Total gateway requests checked by this member, by plan and result.",
            labels=["plan", "answer"],
        )
        counts = gate.answers()
        counts["", "no_key"] = gate.no_key
        counts["", "unknown_key"] = gate.unknown_key
        for labels, count in counts.items():
            calls.add_metric(labels, count)
        yield calls
        yield CounterMetricFamily(
            "kvstore_gateway_grant_questions",
            "Total quota grant requests sent by this member to the leader.",
            value=self.office.buying.questions,
        )
        yield CounterMetricFamily(
            "kvstore_gateway_quota_entries",
            "Total log entries written by this member, as the leader, to persist quotas.",
            value=self.office.granting.entries,
        )
        yield GaugeMetricFamily(
            "kvstore_gateway_without_leader",
            "1 if this member cannot reach a leader and admits requests only from its local "
            "allowance.",
            value=gate.is_away,
        )
