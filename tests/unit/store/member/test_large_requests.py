"""Tests, on real files, that requests for many keys do not block other requests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.unit.store.member.nodes import get, put, running

KEYS = 400


async def load(node: Member) -> None:
    await asyncio.gather(*(put(node, b"k%04d" % number, b"v" * 50) for number in range(KEYS)))


@on_loop
async def test_long_delete_commits_in_a_thread_before_a_later_put(tmp_path: Path) -> None:
    small = (
        patch("kvstore.store.statemachine.write_txn.SLICE_DELETES", 2),
        patch("kvstore.store.statemachine.write_txn.CHANGES_MAX", 100),
        patch("kvstore.store.member.applier.LONG_BATCH_SLICES", 4),
    )
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await load(node)
        woken = asyncio.Event()
        stream = node.kv.watches.open(woken.set)
        create = rpc_pb2.WatchCreateRequest(key=b"k", range_end=b"l")
        stream.request(rpc_pb2.WatchRequest(create_request=create))
        with small[0], small[1], small[2]:
            request = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString()
            delete = asyncio.ensure_future(node.write_async(CommandKind.DELETE_RANGE, request))
            while not (runtime_of(node).core.proposals or delete.done()):  # noqa: ASYNC110
                await asyncio.sleep(0)  # It is measured first, and no time may pass.
            first = await put(node, b"x")
            assert node.machine.revision == first
            result = await delete
        assert first == result.revision + 1
        assert rpc_pb2.DeleteRangeResponse.FromString(result.body).deleted == KEYS
        assert (await get(node, b"k", range_end=b"l")).count == 0
        assert runtime_of(node).opened.store._long_thread._threads  # type: ignore[attr-defined]
        events: list[Any] = []
        while len(events) < KEYS:
            await asyncio.wait_for(woken.wait(), 5)
            woken.clear()
            for message in stream.take(100, 1 << 30):
                events += rpc_pb2.WatchResponse.FromString(message).events
        assert [event.kv.key for event in events] == [b"k%04d" % n for n in range(KEYS)]
        assert {event.kv.mod_revision for event in events} == {result.revision}


@on_loop
async def test_large_response_built_in_a_thread_is_identical(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await load(node)
        request = rpc_pb2.RangeRequest(key=b"k", range_end=b"l")
        answers = []
        for limit in (1 << 20, 1_000):
            with patch("kvstore.store.member.key_values.LARGE_RESPONSE_BYTES", limit):
                answers.append(await awaited(lambda to: node.kv.range_response(request, to)))
        assert answers[0] == answers[1]
        parsed = rpc_pb2.RangeResponse.FromString(answers[0])
        assert (parsed.count, len(parsed.kvs), parsed.header.revision) == (KEYS, KEYS, KEYS + 1)


@pytest.mark.patches
@on_loop
async def test_loop_iterations_do_not_accumulate_under_load(tmp_path: Path) -> None:
    """Each disk write runs an extra iteration, but at most one further iteration may be
    scheduled."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        loop = runtime_of(node).loop
        turns = 0
        real = loop._work

        def always_busy() -> bool:
            nonlocal turns
            turns += 1
            real()
            return True

        with patch.object(loop, "_work", always_busy):
            for number in range(30):
                await put(node, b"k%d" % number)
            before = turns
            for _ in range(20):
                await asyncio.sleep(0)
        assert turns - before <= 3 * 20
