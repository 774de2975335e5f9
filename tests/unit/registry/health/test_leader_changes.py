"""Tests that frequent leader changes neither keep a dead instance nor harm a live one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    RegistryCluster,
    beating,
    payment,
    register,
    registry_cluster,
)

TTL_S = 10


async def change_leaders(cluster: RegistryCluster, every_s: float, for_s: float) -> None:
    for _ in range(round(for_s / every_s)):
        await asyncio.sleep(every_s)
        leader, heir = await cluster.leader(), await cluster.follower()
        await leader.member.cluster.move_leader(heir.member.member_id, 5.0)


@pytest.mark.parametrize(("every_s", "grace_s"), [(3, 5), (7, 5), (7, 30 * 86_400)])
@on_loop
async def test_dead_instance_expires(tmp_path: Path, every_s: float, grace_s: int) -> None:
    async with registry_cluster(tmp_path, "a", "b", lease_checkpoints=True) as cluster:
        registry = await cluster.leader()
        seen, started = Observer(registry), asyncio.get_running_loop().time()
        live, _ = await register(
            registry.member, *(payment(n, ttl_s=TTL_S, grace_s=grace_s) for n in range(2))
        )
        async with beating(registry.member, [live], every_s=TTL_S / 3):
            await change_leaders(cluster, every_s, for_s=35)
        assert seen.events("payment-0") == ["registered"]
        assert TTL_S <= seen.when("unhealthy", "payment-1") - started <= 2 * every_s + 1.5 * TTL_S
        if grace_s < TTL_S:
            assert seen.when("expired", "payment-1") - started >= TTL_S + grace_s


@on_loop
async def test_held_instances_outlive_their_checkpoints(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", lease_checkpoints=True) as cluster:
        registry = await cluster.leader()
        await registry.service.set_settings(PAYMENT, {"enabled": True})
        await register(registry.member, *(payment(n, ttl_s=TTL_S) for n in range(3)))
        await change_leaders(cluster, every_s=7, for_s=35)
        entries = registry.catalog.entries(PAYMENT)
        assert [entry.valid_instance.stale for entry in entries] == [True] * 3
