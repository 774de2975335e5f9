"""Lists cost what they return, and their caches never hide a change."""

from __future__ import annotations

import random

import pytest

from kvstore.api.store import StoreApi
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog import health
from kvstore.extensions.consul.kv import store as kv_store
from kvstore.extensions.consul.model.keys import prefix_end
from kvstore.extensions.consul.storage import write
from kvstore.frontends.grpc.keys import put_op
from kvstore.model.names import SERVICES_PREFIX
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.acl.test_acl import client_with, rules, secured
from tests.unit.extensions.consul.api import json_of, serving

STATES = ("passing", "warning", "critical")


async def set_check(api, node, service, status):
    check = {"CheckID": f"check-{service}", "ServiceID": service, "Status": status}
    body = {"Node": node, "Address": "10.0.0.1", "Check": check}
    await api.put(
        "catalog/register", {**body, "Service": {"Service": service} if service else None}
    )


@pytest.mark.parametrize("changes", [20, pytest.param(100, marks=pytest.mark.nightly)])
@on_loop
async def test_lists_follow_random_changes(changes: int, tmp_path):
    rng, expected = random.Random(1), {}
    async with serving(tmp_path) as api:
        for _ in range(changes):
            node, service = rng.choice("abc"), rng.choice(("", "x", "y"))
            if rng.random() < 0.75:
                expected[node, service] = rng.choice(STATES)
                await set_check(api, node, service, expected[node, service])
            else:
                await api.put("catalog/deregister", {"Node": node, "ServiceID": service})
                for each in [service] if service else ["", "x", "y"]:
                    expected.pop((node, each), None)
            assert await api.get("catalog/nodes") == await api.get("catalog/nodes?pretty")
            for state in (*STATES, "any"):
                rows = await api.get(f"health/state/{state}{rng.choice(('', '?pretty'))}")
                assert [((row["Node"], row["ServiceID"]), row["Status"]) for row in rows] == [
                    each for each in sorted(expected.items()) if state in ("any", each[1])
                ]


@pytest.mark.patches
@on_loop
async def test_only_changed_nodes_are_rendered(tmp_path, monkeypatch):
    rendered, render = [], health.service_checks
    monkeypatch.setattr(health, "service_checks", lambda *of: rendered.append(of[1]) or render(*of))
    async with serving(tmp_path) as api:
        for node in "abc":
            for service in "xy":
                await set_check(api, node, service, "passing")
        await api.get("health/state/any")
        await set_check(api, "b", "x", "critical")
        for state, expected in (("critical", ["b"]), ("any", ["b", "b"])):
            rendered.clear()
            await api.get(f"health/state/{state}")
            assert rendered == expected


@pytest.mark.patches
@pytest.mark.parametrize("index_bytes", [0, limits.INDEX_BYTES_MAX])
@on_loop
async def test_folders_are_listed_by_their_first_readable_key(tmp_path, monkeypatch, index_bytes):
    monkeypatch.delattr(kv_store, "read_pages")  # which would visit every key
    monkeypatch.setattr(limits, "INDEX_BYTES_MAX", index_bytes)
    async with secured(tmp_path) as root:
        keys = ["a", "a/1", "a/2", "a0", "b/1", "b/2/x", "c/1", "d"]
        await root.put("txn", [{"KV": {"Verb": "set", "Key": each}} for each in keys])
        app = await client_with(root, "app", rules("key_prefix b/2 read", "key d read"))
        assert await root.get("kv/?keys&separator=/") == ["a", "a/", "a0", "b/", "c/", "d"]
        assert await root.get("kv/b/?keys&separator=/") == ["b/1", "b/2/"]
        assert await app.get("kv/?keys&separator=/") == ["b/", "d"]


@pytest.mark.integration
@on_loop
async def test_cached_reads_see_writes_through_other_members(tmp_path):
    async with serving(tmp_path, "a", "b", "c") as api:
        session = json_of(await api.request("PUT", "session/create"))["ID"]
        writes = [
            "kv/k?flags=1",
            "kv/other",
            f"kv/k?acquire={session}",
            f"session/destroy/{session}",
        ]
        for number, target in enumerate(writes):
            await api("abc"[number % 3]).put(target)
            for member in "abc":
                for path in ("kv/k", "kv/?recurse", "session/list") * 2:
                    assert await api(member).get(path) == await api(Connection="close").get(path)
        assert all(each.site.served >= 12 for each in api.opened.servers.values())


@on_loop
async def test_lists_show_the_index_of_a_write_that_changes_nothing(tmp_path):
    async with serving(tmp_path) as api:
        await api.register("web", Check={"TTL": "1h"})
        store = StoreApi((await api.opened.world.leader()).member)
        request = RangeRequest(key=SERVICES_PREFIX, range_end=prefix_end(SERVICES_PREFIX))
        (kv,) = (await store.range(request)).kvs
        for _ in range(2):
            await write(store, TxnRequest(success=[put_op(kv.key, kv.value, kv.lease)]))
            (check,) = await api.get("health/checks/web")
            assert check["ModifyIndex"] > kv.mod_revision
            assert check in await api.get("health/state/any")
            assert check in await api.get(f"health/node/{check['Node']}")
            assert check in (await api.get("agent/checks")).values()


@on_loop
async def test_cached_keys_are_denied_after_the_token_is_deleted(tmp_path):
    async with secured(tmp_path) as root:
        await root.put("kv/k", b"secret")
        app = await client_with(root, "app", rules("key_prefix k read"))
        paths = ("kv/k", "kv/k?stale", "kv/k?recurse", "kv/k?keys&consistent")
        for path in paths * 2:
            assert await app.get(path)
        await root.request("DELETE", f"acl/token/{(await app.get('acl/token/self'))['AccessorID']}")
        assert [(await app.request("GET", path)).status for path in paths] == [403] * len(paths)


@pytest.mark.parametrize("service", ["", "x"])
@pytest.mark.parametrize("status", ["passing", "critical"])
@on_loop
async def test_node_metadata_advances_only_the_lists_with_the_node(tmp_path, service, status):
    async with serving(tmp_path) as api:
        await set_check(api, "a", service, status)
        path = "health/state/critical?node-meta=rack:1"
        before = await api.index(path)
        body = {"Node": "a", "Address": "10.0.0.1", "NodeMeta": {"rack": "1"}}
        await api.put("catalog/register", body)
        assert (
            (await api.index(path) > before) == bool(await api.get(path)) == (status != "passing")
        )


@pytest.mark.patches
@on_loop
async def test_a_filtered_body_is_cached_only_once_it_is_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.frontends.http.cached_responses.ADMITTED_UNSEEN", 0)
    async with serving(tmp_path) as api:
        await api.register("web", Port=80)
        cache = (await api.opened.world.leader()).catalog.responses.section("consul")
        for port in range(70, 90):
            path = f"health/service/web?filter=Service.Port=={port}"
            assert len(await api.get(path)) == (port == 80)
        assert len(cache) == 0
        assert await api.get(path) == []
        assert len(cache) == 1
