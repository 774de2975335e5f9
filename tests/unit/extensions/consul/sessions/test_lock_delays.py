"""Tests that a lock delay is neither lost nor longer than it should be."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.api.store import StoreApi
from kvstore.extensions.consul.model.keys import lease_of
from kvstore.extensions.consul.sessions.lock_delays import LockDelays
from kvstore.store.statemachine import write_txn
from kvstore.store.statemachine.consul.records import DELAYS
from kvstore.store.statemachine.features import LOCK_DELAYS
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.acl.test_acl import node_of
from tests.unit.extensions.consul.api import json_of, serving
from tests.unit.extensions.mesh.services.test_retention import keys
from tests.unit.registry.cluster import lagging


async def session(api, **fields):
    return json_of(await api.request("PUT", "session/create", fields))["ID"]


async def acquire(api, key, holder):
    return json_of(await api.request("PUT", f"kv/{key}?acquire={holder}"))


@pytest.mark.parametrize("end", ["destroy", "revoke", "expiry", "check"])
@on_loop
async def test_delay_survives_a_restart_and_ends_under_a_wrong_clock(tmp_path, end):
    check = {"Node": "n", "Address": "10.0.0.1", "Check": {"Name": "up", "Status": "passing"}}
    async with serving(tmp_path) as api:
        await api.put("catalog/register", check)
        fields = {"Node": "n", "NodeChecks": ["up"], "TTL": "10s", "Behavior": "delete"}
        holder, waiter = await session(api, LockDelay="5s", **fields), await session(api)
        assert await acquire(api, "lock", holder)
        if end == "destroy":
            await api.put(f"session/destroy/{holder}")
        elif end == "revoke":
            await StoreApi(node_of(api)).revoke(lease_of(holder), None)
        elif end == "check":
            await api.put("catalog/deregister", {"Node": "n", "CheckID": "up"})
        await until_async(lambda: len(node_of(api).machine.lost_locks), timeout_s=30)
    async with serving(tmp_path) as api:
        node = node_of(api)
        node.wall_ms = lambda: 1 << 42 if end in ("destroy", "expiry") else 1
        await asyncio.sleep(3)
        assert not await acquire(api, "lock", waiter)
        await asyncio.sleep(5)
        assert await keys(node, DELAYS) == set()
        assert list(node.machine.leases) == [lease_of(waiter)]
        assert await acquire(api, "lock", waiter)


@on_loop
async def test_delay_is_not_rounded_up_and_is_not_stored_if_zero(tmp_path):
    async with serving(tmp_path) as api:
        waiter = await session(api, Name='"LockDelay":9')
        for key, delay in (("none", 0), ("short", "200ms")):
            holder = await session(api, Name='"LockDelay":9000000000', LockDelay=delay)
            assert await acquire(api, key, holder)
            await api.put(f"session/destroy/{holder}")
        assert await keys(node_of(api), DELAYS) == {DELAYS + b"short"}
        assert [await acquire(api, key, waiter) for key in ("none", "short")] == [True, False]
        await asyncio.sleep(0.3)
        assert await acquire(api, "short", waiter)


@pytest.mark.patches
@on_loop
async def test_locks_that_were_granted_without_the_feature_keep_their_delays(tmp_path, monkeypatch):
    monkeypatch.setattr(write_txn, "CHANGES_MAX", 0)  # Every watch falls behind.
    enable = LockDelays.enable
    monkeypatch.setattr(LockDelays, "enable", lambda _self: asyncio.sleep(0))
    async with serving(tmp_path) as api:
        node = node_of(api)
        first, second, waiter = [await session(api, LockDelay="8s") for _ in range(3)]
        assert await acquire(api, "a", first)
        assert await acquire(api, "b", second)
        await api.put(f"session/destroy/{first}")
        assert not await acquire(api, "a", waiter)
        assert await keys(node, DELAYS) == set()

        monkeypatch.setattr(LockDelays, "enable", enable)
        await until_async(lambda: LOCK_DELAYS in node.machine.features)
        await api.put(f"session/destroy/{second}")
        assert await keys(node, DELAYS) == {DELAYS + b"b"}
        assert [await acquire(api, key, waiter) for key in "ab"] == [False, False]
        await asyncio.sleep(8.1)
        assert [await acquire(api, key, waiter) for key in "ab"] == [True, True]


@on_loop
async def test_lagging_member_neither_misses_nor_repeats_a_delay(tmp_path, monkeypatch):
    async with serving(tmp_path, "a", "b") as api:
        leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
        ahead, behind = api(leader.member.config.name), api(follower.member.config.name)
        fields = {"LockDelay": "2s", "Behavior": "delete"}
        first, second, waiter = [await session(ahead, **fields) for _ in range(3)]
        assert await acquire(ahead, "over", first)
        async with lagging(follower):
            await ahead.put(f"session/destroy/{first}")
            await asyncio.sleep(3)
        assert await acquire(behind, "over", waiter)

        # The lock is taken and lost while another acquisition is on its way to the leader.
        held, write = [], follower.member.write
        monkeypatch.setattr(follower.member, "write", lambda *request: held.append(request))
        slow = asyncio.create_task(acquire(behind, "raced", waiter))
        await until_async(lambda: held)
        monkeypatch.undo()
        assert await acquire(ahead, "raced", second)
        await ahead.put(f"session/destroy/{second}")
        write(*held[0])
        assert not await slow
