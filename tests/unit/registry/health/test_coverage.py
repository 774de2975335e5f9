"""Tests which instances self-preservation covers, and that it makes none routable again."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.timestamps import rfc3339
from kvstore.model.instances import Instance, Status, encode
from kvstore.model.names import instance_key, self_preservation_key, settings_key
from kvstore.model.routability import routable
from kvstore.registry.catalog import Delta
from kvstore.registry.registry import Registry
from kvstore.store.statemachine import BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    beat,
    beating,
    payment,
    register,
    registry_cluster,
)
from tests.unit.store.member.nodes import put


def eureka(number: int, **fields: Any) -> Instance:
    return payment(number, extra={"eureka": {}}, **fields)


def numbers(registry: Registry, **fields: Any) -> set[int]:
    """Returns the numbers of the instances whose fields have these values."""
    return {
        int(entry.name.id.rpartition("-")[2])
        for entry in registry.catalog.entries(PAYMENT)
        if all(getattr(entry.instance, name) == value for name, value in fields.items())
    }


class Traffic:
    """Records which instances are routable after every change."""

    def __init__(self, registry: Registry) -> None:
        self._catalog = registry.catalog
        self.now: set[str] = set()
        self.returned: set[str] = set()
        """The instances that became routable after they had stopped being so."""
        self._lost: set[str] = set()
        self._update(())
        registry.catalog.follow("test", self._update, service=PAYMENT, events_only=True).start()

    def _update(self, _deltas: Sequence[Delta]) -> None:
        instances = [entry.valid_instance for entry in self._catalog.entries(PAYMENT)]
        now = {each.id for each in routable([each for each in instances if each.routable])}
        self.returned |= now & self._lost
        self._lost |= self.now - now
        self.now = now


@pytest.mark.parametrize(
    ("stored", "held"),
    [
        (None, {0, 1, 2}),
        ({"percent": 50}, {0, 1, 2}),
        ({"enabled": True}, {0, 1, 2, 3, 4, 5}),
        ({"enabled": False}, set()),
    ],
)
@on_loop
async def test_only_eurekas_instances_are_covered_unless_the_service_chooses(
    tmp_path: Path, stored: dict[str, Any] | None, held: set[int]
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        if stored is not None:
            await put(
                registry.member, settings_key(PAYMENT), json.dumps({"guard": stored}).encode()
            )
        await register(registry.member, *map(eureka, range(3)), *map(payment, range(3, 6)))
        await asyncio.sleep(1.1)
        assert numbers(registry, status=Status.UP) == held
        await asyncio.sleep(1)
        assert numbers(registry) == numbers(registry, stale=True) == held
        record = registry.catalog.self_preservation.get(PAYMENT)
        assert (record.fields["of"] if record else 0) == len(held)


@on_loop
async def test_other_instances_do_not_count_toward_the_threshold(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await register(registry.member, *map(eureka, range(2)), *map(payment, range(2, 9)))
        await asyncio.sleep(2.1)
        assert not numbers(registry)


@pytest.mark.parametrize(("settings", "left"), [({"enabled": False}, set()), ({}, {0, 1, 2})])
@on_loop
async def test_opting_out_releases_held_instances(
    tmp_path: Path, settings: dict[str, Any], left: set[int]
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await registry.service.set_settings(PAYMENT, {"enabled": True})
        await register(registry.member, *map(eureka, range(3)), *map(payment, range(3, 6)))
        await asyncio.sleep(5)
        assert len(numbers(registry, stale=True)) == 6
        await registry.service.set_settings(PAYMENT, settings)
        await asyncio.sleep(0.3)
        assert numbers(registry, status=Status.UP) == left
        await asyncio.sleep(1)
        assert numbers(registry) == left
        assert (PAYMENT in registry.catalog.self_preservation) == bool(left)


@on_loop
async def test_new_leader_ends_a_hold_that_the_service_did_not_choose(tmp_path: Path) -> None:
    """A leader of version 1.1.0 holds the instances of every API."""
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        old, heir = await cluster.leader(), await cluster.follower()
        await register(old.member, *map(payment, range(3)))
        await old.stop()
        now_ms = old.member.wall_ms()
        record = {"since": rfc3339(now_ms), "until": rfc3339(now_ms + 600_000), "state": "holding"}
        values = {self_preservation_key(PAYMENT): json.dumps(record).encode()} | {
            instance_key(entry.name): encode(entry.valid_instance._replace(stale=True))
            for entry in old.catalog.entries(PAYMENT)
        }
        await old.member.kv.write_batch_async(
            [BatchItem(key, -1, BatchAction.PUT_KEEP, value) for key, value in values.items()]
        )
        await old.member.cluster.move_leader(heir.member.member_id, 5.0)
        await asyncio.sleep(0.3)
        assert numbers(heir, status=Status.DOWN) == {0, 1, 2}
        assert not heir.catalog.self_preservation
        await until_async(lambda: not numbers(heir))


@on_loop
async def test_down_instances_stay_down_until_their_heartbeat(tmp_path: Path) -> None:
    """They still count, so the hold outlasts their grace period and a leader change."""
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        old, heir = await cluster.leader(), await cluster.follower()
        leases = []
        for number in range(3):
            leases += await register(old.member, eureka(number, ttl_s=5, grace_s=3))
            await asyncio.sleep(1)
        seen = Observer(heir)
        await asyncio.sleep(10)
        await old.member.cluster.move_leader(heir.member.member_id, 5.0)
        await asyncio.sleep(10)
        assert seen.events() == ["unhealthy", "unhealthy", "updated"]
        assert numbers(heir, status=Status.DOWN) == {0, 1}
        assert numbers(heir, stale=True) == {2}
        await beat(heir.member, leases[:1])
        await until_async(lambda: numbers(heir, status=Status.UP) == {0})


@on_loop
async def test_held_instances_that_are_not_needed_do_not_return_when_more_fail(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        leases = await register(registry.member, *map(eureka, range(10)))
        traffic = Traffic(registry)
        async with beating(registry.member, leases[4:]):
            await asyncio.sleep(3)
            assert numbers(registry, status=Status.DOWN) == {0, 1, 2, 3}
            assert len(traffic.now) == 6
        await asyncio.sleep(3)
        assert not traffic.returned
        assert numbers(registry, status=Status.DOWN) == {0, 1, 2, 3}
        assert traffic.now == {f"payment-{number}" for number in range(4, 10)}


@pytest.mark.parametrize("way", ["drain", "deregister", "crash"])
@on_loop
async def test_held_instances_never_take_over_from_live_ones(tmp_path: Path, way: str) -> None:
    """The instance that leaves is not covered, so nothing delays its removal."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        leases = await register(registry.member, *map(eureka, range(5)), payment(5))
        traffic = Traffic(registry)
        async with beating(registry.member, leases[3:5]):
            async with beating(registry.member, leases[5:]):
                await asyncio.sleep(3)
                if way == "drain":
                    await registry.service.drain(PAYMENT, "payment-5")
                elif way == "deregister":
                    await registry.service.deregister(payment(5).name)
            await asyncio.sleep(3)
            assert not traffic.returned
            assert traffic.now == {"payment-3", "payment-4"}
            assert numbers(registry) == {0, 1, 2, 3, 4}


@on_loop
async def test_stale_instances_do_not_return_after_others_have_replaced_them(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await register(registry.member, *map(eureka, range(3)))
        traffic = Traffic(registry)
        await asyncio.sleep(3)
        assert numbers(registry, stale=True) == {0, 1, 2}
        await register(registry.member, payment(3, weight=3))
        await asyncio.sleep(3)
        assert not traffic.returned
        assert numbers(registry, status=Status.DOWN) == numbers(registry) == {0, 1, 2}


@pytest.mark.parametrize("count", [5, 8, 20])
@on_loop
async def test_outage_of_all_instances_keeps_the_held_ones_routable(
    tmp_path: Path, count: int
) -> None:
    """Their last heartbeats are spread over a third of the TTL, so they miss them one by one."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        for number in range(count):
            await register(registry.member, eureka(number, ttl_s=9, grace_s=4))
            await asyncio.sleep(3 / count)
        traffic = Traffic(registry)
        await asyncio.sleep(15)
        down = len(numbers(registry, status=Status.DOWN))
        assert 0 < down <= max(2, 30 * count // 100)
        assert not traffic.returned
        assert numbers(registry, stale=True) == set(range(down, count))
        assert len(traffic.now) == count - down


@pytest.mark.parametrize("recovers", [False, True])
@on_loop
async def test_deadlines_that_are_close_together_count_as_one(
    tmp_path: Path, recovers: bool
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        for number in range(3):
            await asyncio.sleep(0.1)
            leases = await register(registry.member, eureka(number, ttl_s=2, grace_s=9))
        await asyncio.sleep(1.95)
        assert not numbers(registry, status=Status.DOWN)
        if recovers:
            await beat(registry.member, leases)
        await asyncio.sleep(0.5)
        assert numbers(registry, status=Status.DOWN) == ({0, 1} if recovers else set())
        assert numbers(registry, stale=True) == (set() if recovers else {0, 1, 2})


@on_loop
async def test_single_covered_instance_is_marked_down_at_its_deadline(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        leases = await register(registry.member, *(eureka(number, ttl_s=2) for number in range(4)))
        async with beating(registry.member, leases[1:]):
            await asyncio.sleep(2.025)
            assert numbers(registry, status=Status.DOWN) == {0}
