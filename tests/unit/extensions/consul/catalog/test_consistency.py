"""Lookups on a member that has not applied a change which another member has reported."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.unit.extensions.consul.api import serving
from tests.unit.registry.cluster import lagging
from tests.unit.store.member.nodes import open_gap

NODE = {"Node": "host", "Address": "10.0.0.1"}
WEB = {**NODE, "Service": {"Service": "web"}, "Check": {"Name": "up", "ServiceID": "web"}}
LOOKUP = "health/service/web"
LOOKUPS = (
    *(f"catalog/{each}" for each in ("services", "service/web", "nodes", "node/host")),
    *(f"health/{each}" for each in ("service/web", "checks/web", "node/host", "state/any")),
)
with_and_without_the_fast_path = pytest.mark.parametrize("repeats", [0, 4])


async def members(api):
    """Registers a service, and returns the leader, a follower and a client of each."""
    leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
    await api.put("catalog/register", WEB)
    await follower.catalog.catch_up()
    return leader, follower, api(leader.member.config.name), api(follower.member.config.name)


async def look_up(api, times=1):
    return [await asyncio.gather(*map(api.get, LOOKUPS)) for _ in range(times)]


async def seconds_to_find(api, path=LOOKUP):
    began = asyncio.get_running_loop().time()
    assert await api.get(path)
    return asyncio.get_running_loop().time() - began


@with_and_without_the_fast_path
@on_loop
async def test_a_follower_catches_up_first(tmp_path, repeats):
    async with serving(tmp_path, "a", "b") as api:
        _, follower, ahead, behind = await members(api)
        await look_up(behind, repeats)
        async with lagging(follower):
            await ahead.put("catalog/deregister", NODE)
        assert await look_up(behind) == await look_up(ahead)


@with_and_without_the_fast_path
@pytest.mark.parametrize("is_deposed", [False, True])
@on_loop
async def test_a_leader_catches_up_first(tmp_path, repeats, is_deposed):
    async with serving(tmp_path, "a", "b") as api:
        leader, follower, behind, ahead = await members(api)
        await look_up(behind, repeats)
        if is_deposed:
            await leader.member.cluster.move_leader(follower.member.member_id, 10)
        async with lagging(leader):
            await ahead.put("catalog/deregister", NODE)
        assert await look_up(behind) == await look_up(ahead)


@with_and_without_the_fast_path
@on_loop
async def test_a_stalled_member_serves_only_stale_lookups(tmp_path, repeats):
    async with serving(tmp_path, "a", "b") as api:
        _, follower, ahead, behind = await members(api)
        await look_up(behind, repeats)
        async with lagging(follower):
            await ahead.put("catalog/deregister", NODE)
            for query in ("", "index=1"):
                assert (await behind.request("GET", f"{LOOKUP}?{query}")).status == 500
            for query in ("stale", "max_stale=1s", "cached") * (1 + repeats):
                assert await seconds_to_find(behind, f"{LOOKUP}?{query}") < 0.05


@with_and_without_the_fast_path
@pytest.mark.patches
@pytest.mark.parametrize("reload_s", [0.2, 5])
@on_loop
async def test_a_lookup_waits_for_a_reload(tmp_path, monkeypatch, repeats, reload_s):
    async with serving(tmp_path, "a", "b") as api:
        leader, _, behind, ahead = await members(api)
        await look_up(behind, repeats)
        source = leader.member.kv._source
        delayed = partial(asyncio.get_running_loop().call_later, reload_s, source.read)
        with monkeypatch.context() as context:
            context.setattr(source, "read", delayed)
            open_gap(leader.member)
        await ahead.put("catalog/deregister", NODE)
        assert await behind.get(LOOKUP) == []


@on_loop
async def test_a_leader_needs_one_read_round_for_a_burst_of_lookups(tmp_path):
    async with serving(tmp_path, "a", "b") as api:
        leader, _, client, _ = await members(api)
        await asyncio.sleep(1)
        rounds = runtime_of(leader.member).core.rounds
        # A lease also ends by the wall clock, which a busy host would advance meanwhile.
        rounds._wall_s = asyncio.get_running_loop().time
        before = rounds.started
        for _ in range(10):
            assert await client.get(LOOKUP)
        assert rounds.started == before + 1
