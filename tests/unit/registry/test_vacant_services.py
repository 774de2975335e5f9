"""Tests that services without instances stay known while the journal has records of them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.model.names import ServiceName
from kvstore.registry import vacant_services
from kvstore.registry.vacant_services import VacantServices
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import PAYMENT, deregister, payment, register, registry_cluster


@on_loop
async def test_a_running_and_a_restarted_member_agree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vacant_services, "_PAGE_RECORDS", 1)
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, running = registry.member, registry.catalog.vacant
        await running.load()
        for instance in (payment(1), payment(2, service="order"), payment(3, service="cart")):
            await register(node, instance)
            await deregister(node, instance.name)
        await register(node, payment(3, service="cart", ttl_s=600))
        expected = {PAYMENT, ServiceName(PAYMENT.namespace, "order")}
        assert set(running.names) == expected

        restarted = VacantServices(node, registry.catalog)
        notified: list[ServiceName] = []
        restarted.listeners.append(notified.extend)
        await restarted.load()
        await until_async(lambda: set(notified) == expected)
        assert set(restarted.names) == expected

        notified.clear()
        node.machine.config = replace(node.machine.config, journal_max_records=1)
        for number in range(4, 10):
            await register(node, payment(number, service="cart", ttl_s=600))
        assert set(notified) == expected
        assert not running.names
        assert not restarted.names


@on_loop
async def test_expiring_a_service_does_not_visit_the_other_former_services(tmp_path):
    class CountingScans(dict):
        def items(self):
            scans.append(len(self))
            return super().items()

    scans = []
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, vacant = registry.member, registry.catalog.vacant
        node.machine.config = replace(node.machine.config, journal_max_records=20)
        vacant._revisions = CountingScans()
        await vacant.load()

        async def come_and_go(service):
            await register(node, instance := payment(1, service=service, ttl_s=600))
            await deregister(node, instance.name)

        for number in range(30):
            await come_and_go(f"job-{number}")
        assert {each.service for each in vacant.names} == {f"job-{n}" for n in range(20, 30)}
        assert not scans

        node.machine.config = replace(node.machine.config, journal_max_records=1000)
        for _ in range(30):
            await come_and_go("flapping")
        assert len(vacant._heap) <= 2 * len(vacant.names) == 22


@on_loop
async def test_listeners_learn_of_a_removal_that_was_buffered(tmp_path: Path) -> None:
    """They may have received the removal earlier, and taken the service for an unknown one."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        member, catalog = registry.member, registry.catalog
        await register(member, instance := payment(1, ttl_s=600))
        jobs, notified = [], []
        slow_catalog = SimpleNamespace(
            services=catalog.services,
            revision=catalog.revision,
            follow=partial(catalog.follow, run=jobs.append),
        )
        vacant = VacantServices(member, slow_catalog)
        vacant.listeners.append(notified.extend)
        await vacant.load()
        await deregister(member, instance.name)
        assert not vacant.names
        list(jobs.pop())
        assert set(notified) == set(vacant.names) == {PAYMENT}
