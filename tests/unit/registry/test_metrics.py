"""The catalog's gauges follow services through failure, expiry and recovery."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.agent.child_process import _describe_exit
from kvstore.model.instances import Status
from kvstore.registry import metrics
from kvstore.registry.lifecycle import CRITICAL_TOO_LONG
from kvstore.registry.metrics import CatalogCollector
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import deregister, payment, register, registry_cluster
from tests.unit.store.member.nodes import put


def gauge(collector: CatalogCollector, name: str) -> float:
    [family] = [each for each in collector.collect() if each.name == f"kvstore_{name}"]
    return family.samples[0].value


@on_loop
async def test_a_crashed_service_is_counted_after_the_catalog_drops_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, collector = registry.member, CatalogCollector(registry.catalog)
        await register(node, payment(1), payment(2, service="order"))
        assert (gauge(collector, "services"), gauge(collector, "services_unavailable")) == (2, 0)
        await until_async(lambda: gauge(collector, "services_unavailable") == 2)
        await until_async(lambda: gauge(collector, "services") == 0)
        assert gauge(collector, "services_lost") == 2

        # An orderly shutdown is not an outage, even if no scrape saw the instance.
        await register(node, payment(1))
        await deregister(node, payment(1).name)
        assert gauge(collector, "services_lost") == 1

        for reason, lost in (
            (f"app {_describe_exit(3)}", 2),
            (f"app {_describe_exit(0)}", 1),
            (f"app {_describe_exit(-9)}", 2),
            (f"app {_describe_exit(-15)}", 1),
            ("container app exited with code 143", 1),
            (CRITICAL_TOO_LONG, 2),
        ):
            await register(node, payment(1))
            await deregister(node, payment(1).name, reason)
            assert gauge(collector, "services_lost") == lost, reason

        monkeypatch.setattr(metrics, "LOST_SERVICE_S", 0.01)
        await asyncio.sleep(0.02)
        assert gauge(collector, "services_lost") == 0


@on_loop
async def test_scrapes_share_the_parsing_of_a_large_catalog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "SCRAPE_PARSES_MAX", 2)
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, collector = registry.member, CatalogCollector(registry.catalog)
        down = payment(1, ttl_s=600, reported=Status.DOWN)
        await register(node, down, payment(2, ttl_s=600))
        assert gauge(collector, "services_unavailable") == 0
        for number in range(3):
            await put(node, b"/kvstore/services/default/invalid-%d/1" % number, b"not JSON")
        for service in registry.catalog.services.values():
            if service.name.service.startswith("invalid"):
                service.entries["1"]._problem = None  # as after a restart
        assert [gauge(collector, "services_unavailable") for _ in range(3)] == [2, 3, 3]
