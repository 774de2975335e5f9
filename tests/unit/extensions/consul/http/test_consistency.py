"""Reads on a member without a leader. The expected results are those of Consul."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import json_of, serving

NODE = {"Node": "host", "Address": "10.0.0.1"}
WEB = {**NODE, "Service": {"Service": "web"}}
LOOKUP = "health/service/web"
BLOCKING = (LOOKUP, "catalog/services", "kv/key", "kv/?recurse", "session/list", "event/list")
READS = (
    *BLOCKING,
    *(f"catalog/{each}" for each in ("service/web", "nodes", "node/host", "node-services/host")),
    *(f"health/{each}" for each in ("checks/web", "node/host", "state/any", "connect/web")),
    *("query", "query/web/execute", "query/web/explain", "snapshot", "operator/raft/configuration"),
)
WITHOUT_A_LEADER = (
    *(f"agent/{each}" for each in ("self", "members", "services", "checks")),
    *("status/leader", "status/peers", "catalog/datacenters", "coordinate/datacenters"),
    *(f"{each}?cached" for each in (LOOKUP, "catalog/service/web")),
    *(f"{each}?max_stale=1h" for each in (LOOKUP, "kv/key")),
)
NO_LEADER = (500, "No cluster leader")
either_role = pytest.mark.parametrize("role", ["leader", "follower"])


def with_query(path, query):
    return f"{path}{'&' if '?' in path else '?'}{query}"


def now():
    return asyncio.get_running_loop().time()


async def prepare(api, role):
    """Stores some data. Returns a member, a client of it, and a client of another member."""
    world = api.opened.world
    await api.put("catalog/register", WEB)
    await api.put("kv/key", b"1")
    await api.request("POST", "query", {"Name": "web", "Service": {"Service": "web"}})
    member = await getattr(world, role)()
    await asyncio.sleep(0.5)
    name = member.member.config.name
    return member.member, api(name), api(min({"a", "b", "c"} - {name}))


async def results(api, paths):
    responses = await asyncio.gather(*(api.request("GET", each) for each in paths))
    return [(each.status, each.text) if each.status != 200 else 200 for each in responses]


@either_role
@on_loop
async def test_a_member_that_is_cut_off_serves_only_stale_reads(tmp_path, role):
    async with serving(tmp_path, "a", "b", "c") as api:
        node, alone, other = await prepare(api, role)
        strict = [*READS, f"{LOOKUP}?index=1", f"{LOOKUP}?max_stale=0s", "kv/key?cached"]
        bounded = [
            f"{each}?{mode}max_stale=1s" for each in (LOOKUP, "kv/key") for mode in ("", "stale&")
        ]
        lenient = [*(with_query(each, "stale") for each in READS), *WITHOUT_A_LEADER]
        for paths in (strict, bounded, lenient) * 2:  # the fast path records the responses
            assert await results(alone, paths) == [200] * len(paths)
        api.opened.world.nodes.network.isolate(node.member_id)
        await asyncio.sleep(0.2)
        for paths in (strict, bounded):
            assert await results(alone, paths) == [NO_LEADER] * len(paths)
        await other.put("catalog/deregister", NODE)
        began = now()
        assert await results(alone, lenient) == [200] * len(lenient)
        read = [{"KV": {"Verb": "get", "Key": "key"}}]
        assert json_of(await alone.request("PUT", "txn?stale", read))["KnownLeader"] is False
        assert now() - began < 1
        assert (await alone.request("PUT", "txn", read)).status == 500


@either_role
@on_loop
async def test_a_stale_read_reports_the_time_without_a_leader(tmp_path, role):
    async def last_contact_s():
        response = await alone.request("GET", f"{LOOKUP}?stale")
        return int(response.headers["x-consul-lastcontact"]) / 1000

    async with serving(tmp_path, "a", "b", "c") as api:
        node, alone, _ = await prepare(api, role)
        assert await last_contact_s() == 0
        api.opened.world.nodes.network.isolate(node.member_id)
        await asyncio.sleep(5)
        first_s = await last_contact_s()
        assert 2 < first_s < 6
        await asyncio.sleep(10)
        assert await last_contact_s() == pytest.approx(first_s + 10, abs=1)
        executed = await alone.get("query/web/execute?stale")
        assert executed["LastContact"] / 1e9 == pytest.approx(first_s + 10, abs=1)


@either_role
@pytest.mark.parametrize("wait", ["2s", "5m"])
@on_loop
async def test_blocking_queries_fail_when_their_member_is_cut_off(tmp_path, role, wait):
    async with serving(tmp_path, "a", "b", "c") as api:
        node, alone, _ = await prepare(api, role)
        paths = [
            with_query(each, f"index={await alone.index(each)}&wait={wait}") for each in BLOCKING
        ]
        paths += [paths[0]] * 5  # these share one wait
        blocked = asyncio.create_task(results(alone, paths))
        stale = asyncio.create_task(alone.get(f"{paths[0]}&stale"))
        await asyncio.sleep(0.5)
        api.opened.world.nodes.network.isolate(node.member_id)
        async with asyncio.timeout(3 * node.cluster.timing.request_s):
            assert await blocked == [NO_LEADER] * len(paths)
        if wait == "2s":
            assert await stale
        else:
            assert stale.cancel()


@on_loop
async def test_reads_outlast_an_election(tmp_path):
    async with serving(tmp_path, "a", "b", "c") as api:
        leader, _, client = await prepare(api, "leader")
        blocked = asyncio.create_task(client.get(f"{LOOKUP}?index={await client.index(LOOKUP)}"))
        await asyncio.sleep(0.5)
        api.opened.world.nodes.network.isolate(leader.member_id)
        assert await results(client, READS) == [200] * len(READS)
        await asyncio.sleep(2 * leader.cluster.timing.request_s)
        assert not blocked.done()
        await client.put("catalog/deregister", NODE)
        assert await blocked == []
