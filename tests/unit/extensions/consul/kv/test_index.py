"""The key index returns what the store does, while it loads, changes and overflows."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter

import pytest

from kvstore.base.memory import MEMORY
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.http.response import json_body
from kvstore.extensions.consul.kv import index as key_index
from kvstore.extensions.consul.kv.index import KeyIndex, SortedKeys
from kvstore.extensions.consul.storage import read_values, write
from kvstore.frontends.grpc.keys import delete_op, put_op
from kvstore.pb.rpc_pb2 import TxnRequest
from tests.support.event_loops import on_loop
from tests.support.memory import limit_share
from tests.support.sizes import sized
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.acl.test_acl import client_with, secured
from tests.unit.extensions.consul.api import json_of, serving


@pytest.mark.integration
@sized("count", 8_000, 20_000)
def test_sorted_keys_match_a_set(count):
    rng, keys = random.Random(1), SortedKeys()
    added = {b"/" + bytes(rng.choices(b"ab/\xff\0", k=rng.randrange(9))): 0 for _ in range(count)}
    for key in added:
        keys.add(key)
    assert len(keys._chunks) > 1
    for removed in (b"none", b"/a", b"/b", b"/"):
        for key in [each for each in added if each.startswith(removed)]:
            keys.remove(key)
            del added[key]
        for prefix in (b"/", b"/a", b"/b/", b"/\xff"):
            rests = sorted(each[len(prefix) :] for each in added if each.startswith(prefix))
            assert keys.under(prefix, b"", len(rests)) == [prefix + each for each in rests]
            assert keys.under(prefix, b"", len(rests) - 1) is None
            for separator in (b"/", b"ab", b"\xff"):
                expected = {prefix + b"".join(each.partition(separator)[:2]) for each in rests}
                assert keys.under(prefix, separator, len(rests)) == sorted(expected)


@pytest.mark.integration
@on_loop
async def test_changes_during_the_load_are_kept(tmp_path):
    rng, keys = random.Random(1), [b"/k/%04d" % each for each in range(3000)]
    async with serving(tmp_path) as api:
        context = api.opened.apis["a"].context
        store = context.store
        await write(store, TxnRequest(success=[put_op(each, bytes(300)) for each in keys]))
        await store.linearize()  # The response to a long write can precede its commit.
        index, writes = KeyIndex(context, b"/k/"), 0
        task = asyncio.create_task(index.run())
        while not index.ready:
            changed, deleted = rng.sample(keys, 2)
            await write(store, TxnRequest(success=[put_op(changed, b"new"), delete_op(deleted)]))
            writes += 1
        _, values = await read_values(store, keys)
        assert writes and index.values(keys) == values
        assert index.under(b"/k/") == [key for key, each in zip(keys, values, strict=True) if each]
        task.cancel()


@pytest.mark.patches
@on_loop
async def test_too_much_data_is_left_to_the_store(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "INDEX_BYTES_MAX", 2000)
    monkeypatch.setattr(limits, "INDEX_RETRY_S", 0.01)
    async with serving(tmp_path) as api:
        context = api.opened.apis["a"].context
        store = context.store
        index = KeyIndex(context, b"/k/")
        task = asyncio.create_task(index.run())
        await until_async(lambda: index.ready)
        await write(store, TxnRequest(success=[put_op(b"/k/a", bytes(2000)), put_op(b"/k/b", b"")]))
        assert (index.row(b"/k/b"), index.under(b"/k/")) == (None, None)
        assert await index.read([b"/k/b"]) == await read_values(store, [b"/k/b"])
        await write(store, TxnRequest(success=[delete_op(b"/k/a")]))
        await until_async(lambda: index.under(b"/k/") == [b"/k/b"])
        task.cancel()


@pytest.mark.parametrize("steps", [25, pytest.param(100, marks=pytest.mark.nightly)])
@on_loop
async def test_responses_equal_those_from_the_store(steps: int, tmp_path):
    rng, session = random.Random(1), ""
    async with serving(tmp_path) as api:
        await api.put("kv/first")
        for step in range(steps):
            if step % 20 == 0:
                await api.request("PUT", f"session/destroy/{session}")
                body = {"LockDelay": 0}
                session = json_of(await api.request("PUT", "session/create", body))["ID"]
            key = rng.choice(("a", "a/1", "b"))
            query = rng.choice(("", "flags=7", f"acquire={session}", f"release={session}"))
            value = bytes(rng.choice((0, 1, 2, 3, limits.INDEXED_PAIR_BYTES_MAX)))
            await api.request(rng.choice(("PUT", "PUT", "DELETE")), f"kv/{key}?{query}", value)
            stored = await api.get("kv/?recurse&pretty")  # which never uses the index
            assert await api.get("kv/?recurse") == stored
            assert await api.get("kv/?keys") == [each["Key"] for each in stored]
            response = await api.request("GET", f"kv/{key}")
            found = json_of(response) if response.status == 200 else []
            assert found == [e for e in stored if e["Key"] == key]


def test_values_that_orjson_rejects_are_serialized():
    assert json_body(["\ud800", 2**64], pretty=False) == b'["?",18446744073709551616]'


@pytest.mark.patches
@on_loop
async def test_long_key_lists_count_against_the_read_budget(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "JOINED_INLINE_BYTES_MAX", 1000)
    monkeypatch.setattr(limits, "INDEX_LISTED_KEYS_MAX", 0)
    limit_share(monkeypatch, MEMORY.responses, limits.RESULT_COPIES * 3000)
    async with serving(tmp_path) as api:
        for letter in "ab":
            await api.put(f"kv/{letter * 2000}")
        for _ in range(3):
            assert await api.get("kv/a?keys") == ["a" * 2000]
            assert "result is too large" in (await api.rejected("kv/?keys", method="GET"))[1]


@on_loop
async def test_a_large_tree_is_read_at_one_revision(tmp_path):
    async with serving(tmp_path) as api:
        store = api.opened.apis["a"].context.store
        keys = [b"/consul/kv/%03d" % each for each in range(150)]
        await write(store, TxnRequest(success=[put_op(each, bytes(8000)) for each in keys]))

        async def change_both_ends():
            while True:
                await write(
                    store, TxnRequest(success=[put_op(keys[0], b""), put_op(keys[-1], b"")])
                )

        writers = [asyncio.create_task(change_both_ends()) for _ in range(2)]
        for _ in range(4):
            first, *_, last = await api.get("kv/?recurse")
            assert first["ModifyIndex"] == last["ModifyIndex"]
        for each in writers:
            each.cancel()


@pytest.mark.patches
@on_loop
async def test_a_tree_that_keeps_changing_is_rendered_in_slices(tmp_path, monkeypatch):
    loop, rows_by_slice, ended = asyncio.get_running_loop(), Counter(), []

    def counted(value, *, pretty):
        rows_by_slice[len(ended)] += 1
        loop.call_soon(ended.append, None)
        time.sleep(0.001)  # lets writes commit during the read
        return json_body(value, pretty=pretty)

    async with serving(tmp_path) as api:
        store = api.opened.apis["a"].context.store
        puts = TxnRequest(success=[put_op(b"/consul/kv/%03d" % each, b"") for each in range(30)])
        monkeypatch.setattr(key_index, "json_body", counted)
        monkeypatch.setattr(limits, "PAGE_BYTES", 100)  # two rows
        while not rows_by_slice:  # until the index is loaded
            await write(store, puts)
            await api.get("kv/000")
        for _ in range(2):
            await write(store, puts)
            read = asyncio.create_task(api.get("kv/?recurse"))
            while not read.done():
                await write(store, puts)
            assert list(Counter(each["ModifyIndex"] for each in await read).values()) == [30]
        assert max(rows_by_slice.values()) <= 4


@on_loop
async def test_repeated_renewals_need_the_permission(tmp_path):
    async with secured(tmp_path) as root:
        owner = await client_with(root, "owner", 'session_prefix "" { policy = "write" }')
        other = await client_with(root, "other", 'session_prefix "" { policy = "read" }')
        path = "session/renew/" + json_of(await owner.request("PUT", "session/create"))["ID"]
        for _ in range(4):
            assert (await owner.request("PUT", path)).status == 200
            assert (await other.request("PUT", path)).status == 403
        await root.request(
            "DELETE", f"acl/policy/{(await root.get('acl/policy/name/owner'))['ID']}"
        )
        assert (await owner.request("PUT", path)).status == 403
