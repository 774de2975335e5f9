"""Tests the removal of a canceled waiter's key in a cluster that may have a member of 1.0.0.

Such a member grants the lock to the waiter's retry without writing anything, so a key at the front
of the queue may be a held lock.
"""

import asyncio

import pytest

from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.services.method_table import build_api
from kvstore.pb import rpc_pb2, v3lock_pb2
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import KNOWN
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.node.nodes import get, grant, put, running

LOCK, CAMPAIGN = "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"


async def features_of_1_0(_request):
    return [name for name, version in KNOWN.items() if version < "1.1"]


async def count(node):
    return (await get(node, b"l/", range_end=b"l0")).count


async def start_waiter(node, path):
    """Queues a call behind the key `l/holder`. Campaign has the same fields as Lock."""
    await put(node, b"l/holder")
    request = v3lock_pb2.LockRequest(name=b"l", lease=await grant(node, 600))
    call = AwaitableCall(request.SerializeToString(), {}, "test", None)
    waiter = asyncio.create_task(call.result(build_api(node).table.get(path).handler))
    await asyncio.sleep(1)
    assert await count(node) == 2
    return waiter


async def release(node):
    request = rpc_pb2.DeleteRangeRequest(key=b"l/holder")
    await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())


@pytest.mark.parametrize(
    ("path", "other", "is_first", "keys_left"),
    [
        (LOCK, "old", True, 1),
        (CAMPAIGN, "old", True, 1),
        (LOCK, "unresponsive", True, 1),
        (LOCK, "new", True, 0),
        (LOCK, "old", False, 0),
        (CAMPAIGN, "unresponsive", False, 0),
    ],
)
@on_loop
async def test_delayed_undo(tmp_path, monkeypatch, path, other, is_first, keys_left):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        member, third = (node for node in nodes.by_name.values() if node is not leader)
        if other == "old":
            third.cluster.register_rpc("features", features_of_1_0)
        elif other == "unresponsive":
            await third.stop()
        waiter = await start_waiter(member, path)
        delayed = []
        with monkeypatch.context() as patch:
            patch.setattr(member, "write", lambda *arguments: delayed.append(arguments))
            waiter.cancel()
            await until_async(lambda: delayed)
        if is_first:
            await release(leader)
        member.write(*delayed[0])
        await asyncio.sleep(1)
        if not is_first:
            await release(leader)
        await asyncio.sleep(10)
        assert await count(leader) == keys_left


@on_loop
async def test_undo_outlasts_a_partition_that_begins_with_it(tmp_path):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        member = next(node for node in nodes.by_name.values() if node is not leader)
        waiter = await start_waiter(member, LOCK)
        nodes.network.isolate(member.member_id)
        waiter.cancel()
        await release(leader)
        await asyncio.sleep(20)
        assert await count(leader) == 1
        nodes.network.cuts.clear()
        await asyncio.sleep(10)
        assert await count(leader) == 0
