"""Prometheus metrics of the service catalog.

They are totals without labels: `/metrics` needs no authentication, so it must not reveal service
names, and clients must not be able to add series.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.metrics import by_label
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import Catalog, Delta
from kvstore.registry.lifecycle import is_failure
from kvstore.registry.limits import LOST_SERVICE_S, LOST_SERVICES_MAX, SCRAPE_PARSES_MAX

_LOG = logging.getLogger(__name__)


class CatalogCollector(Collector):
    """Counts services by health. Exports nothing until the catalog is ready."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._now = asyncio.get_running_loop().time
        self._lost: dict[ServiceName, float] = {}
        """When each service lost its last instance to a failure, oldest first. The catalog drops
        such a service, which would otherwise end its alert while the outage continues."""
        catalog.follow("lost services", self._record_losses, events_only=True).start()

    def collect(self) -> Iterator[Metric]:
        """Yields the catalog's gauges."""
        catalog = self._catalog
        if not catalog.ready:
            return
        for name, text, value in (
            ("kvstore_services", "Services that have an instance.", len(catalog.services)),
            ("kvstore_service_instances", "Registered instances.", catalog.instances),
            (
                "kvstore_services_unavailable",
                "Services that have instances, none of which is routable.",
                self._count_unavailable(),
            ),
            (
                "kvstore_services_lost",
                "Services without instances whose last instance failed within the last hour.",
                self._count_lost(),
            ),
            (
                "kvstore_services_in_self_preservation",
                "Services for which self-preservation is active.",
                len(catalog.self_preservation),
            ),
        ):
            yield GaugeMetricFamily(name, text, value=value)
        yield from self._cache_metrics()

    def _cache_metrics(self) -> Iterator[Metric]:
        cache = self._catalog.responses
        yield by_label(
            CounterMetricFamily,
            "kvstore_response_cache_hits",
            "Reads served from the response cache.",
            "api",
            {name: section.hits for name, section in cache.sections.items()},
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_response_cache_misses",
            "Responses that had to be built.",
            "api",
            {name: section.misses for name, section in cache.sections.items()},
        )
        yield CounterMetricFamily(
            "kvstore_response_cache_evictions",
            "Valid responses removed because the response cache was full.",
            value=cache.evictions,
        )
        yield GaugeMetricFamily(
            "kvstore_response_cache_bytes",
            "Estimated size of the response cache.",
            value=cache.size,
        )

    def _count_unavailable(self) -> int:
        """Services that would exceed the parsing limit are left to the following scrapes."""
        count = parses = 0
        for service in self._catalog.services.values():
            for entry in service.entries.values():
                if not entry.is_parsed and (parses := parses + 1) > SCRAPE_PARSES_MAX:
                    break
                instance = entry.instance
                if instance is not None and instance.routable:
                    break
            else:
                count += 1
        return count

    def _count_lost(self) -> int:
        since, services = self._now() - LOST_SERVICE_S, self._catalog.services
        self._lost = {
            name: at for name, at in self._lost.items() if at > since and name not in services
        }
        return len(self._lost)

    def _record_losses(self, deltas: Sequence[Delta]) -> None:
        last_removals = {
            delta.name.of: delta
            for delta in deltas
            if delta.after is None and delta.name.of not in self._catalog.services
        }
        for name, delta in last_removals.items():
            self._lost.pop(name, None)
            if is_failure(delta.reason):
                _LOG.info("service %s lost its last instance: %s", name, delta.reason.text)
                self._lost[name] = self._now()
                if len(self._lost) > LOST_SERVICES_MAX:
                    del self._lost[next(iter(self._lost))]
