"""Tests that a failed Lock or Campaign leaves the queue, but never removes an owner's key."""

import asyncio
from functools import partial

import pytest

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.services.method_table import build_api
from kvstore.pb import rpc_pb2, v3election_pb2
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, grant, put, running

LOCK, CAMPAIGN = "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"


async def count(node):
    return (await get(node, b"l/", range_end=b"l0")).count


def start_call(node, path, lease_id, value=b""):
    """Apart from the value, Lock has the same fields as Campaign."""
    request = v3election_pb2.CampaignRequest(name=b"l", lease=lease_id, value=value)
    call = AwaitableCall(request.SerializeToString(), {}, "test", None)
    return asyncio.create_task(call.result(build_api(node).table.get(path).handler))


async def start_waiter(node, path, lease_id=None, value=b""):
    """Queues a call behind the key `l/holder`."""
    await put(node, b"l/holder")
    waiter = start_call(node, path, lease_id or await grant(node, 600), value)
    await asyncio.sleep(1)
    assert await count(node) == 2
    return waiter


async def held_write(node, action, skip=0):
    """Runs `action`, and holds a write of the node after `skip` others. Returns its arguments."""
    write, writes = node.write, []

    def intercept(*arguments, peer=""):
        writes.append(arguments)
        if len(writes) <= skip:
            write(*arguments, peer=peer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node, "write", intercept)
        action()
        await until_async(lambda: len(writes) > skip)
    return writes[skip]


async def canceled_in_flight(node, path, lease_id, skip=0):
    """Cancels a call during one of its writes, and returns that write's arguments."""
    calls = []
    write = await held_write(node, lambda: calls.append(start_call(node, path, lease_id)), skip)
    calls[0].cancel()
    await asyncio.sleep(0.1)
    return write


async def release(node):
    request = rpc_pb2.DeleteRangeRequest(key=b"l/holder")
    await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())


async def follower_alongside(nodes, other):
    """Returns the leader and a follower. The third member is as `other` describes."""
    leader = await nodes.leader_of_all()
    member, third = (node for node in nodes.by_name.values() if node is not leader)
    if other == "stopped":
        await third.stop()
    return leader, member, third


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("other", ["running", "stopped"])
@pytest.mark.parametrize("is_first", [False, True])
@on_loop
async def test_undo_deletes_the_key(tmp_path, path, other, is_first):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, member, _ = await follower_alongside(nodes, other)
        waiter = await start_waiter(member, path)
        undo = await held_write(member, waiter.cancel)
        if is_first:
            await release(leader)
        member.write(*undo)
        await asyncio.sleep(0.5)
        assert await count(leader) == (0 if is_first else 1)


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("other", ["running", "stopped"])
@on_loop
async def test_rejected_undo_is_retried(tmp_path, path, other):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, member, _ = await follower_alongside(nodes, other)
        waiter = await start_waiter(member, path)
        _, _, done, _ = await held_write(member, waiter.cancel)
        await release(leader)
        done(None, TOO_MANY_REQUESTS)
        await asyncio.sleep(15)
        assert await count(leader) == 0


@pytest.mark.parametrize("partition_s", [0, 30])
@on_loop
async def test_undo_after_no_leader(tmp_path, partition_s):
    """The connection to the third member returns after the one to the leader."""
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, member, third = await follower_alongside(nodes, "running")
        waiter = await start_waiter(member, LOCK)
        nodes.network.isolate(member.member_id)
        with pytest.raises(EtcdError, match="no leader"):
            await waiter
        await release(leader)
        await asyncio.sleep(partition_s)
        nodes.network.cuts.clear()
        nodes.network.cuts.add(frozenset((member.member_id, third.member_id)))
        await asyncio.sleep(3)
        nodes.network.cuts.clear()
        await asyncio.sleep(15)
        assert await count(leader) == 0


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


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@on_loop
async def test_calls_that_time_out_during_an_election_leave_a_free_lock_free(tmp_path, path):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        member = next(node for node in nodes.by_name.values() if node is not leader)
        lease_id = await grant(member, 600)
        revision = member.revision
        nodes.network.isolate(leader.member_id)
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(start_call(member, path, lease_id), 0.01)
        await asyncio.sleep(25)
        assert member.revision == revision + 2, "the key was created and deleted"
        assert await count(member) == 0


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("step", [0, 1])
@on_loop
async def test_retry_that_is_canceled_in_flight_leaves_no_key(tmp_path, path, step):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        waiter = await start_waiter(node, path, lease_id)
        undo = await held_write(node, waiter.cancel)
        node.write(*await canceled_in_flight(node, path, lease_id, step))
        node.write(*undo)
        await asyncio.sleep(1)
        assert await count(node) == 1


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("step", [0, 1])
@on_loop
async def test_owner_keeps_its_key_if_it_cancels_another_call(tmp_path, path, step):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        await start_call(node, path, lease_id)
        node.write(*await canceled_in_flight(node, path, lease_id, step))
        await asyncio.sleep(1)
        assert await count(node) == 1


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("canceled", [0, 1])
@on_loop
async def test_late_undo_spares_what_a_concurrent_call_has_won(tmp_path, path, canceled):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        calls = [await start_waiter(node, path, lease_id) for _ in range(2)]
        undo = await held_write(node, calls.pop(canceled).cancel)
        await release(node)
        await calls[0]
        node.write(*undo)
        await asyncio.sleep(1)
        assert await count(node) == 1


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@pytest.mark.parametrize("undo_is_first", [False, True])
@on_loop
async def test_waiting_retry_survives_the_undo(tmp_path, path, undo_is_first):
    """The undo is applied before or after the retry's takeover."""
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id, calls = await grant(node, 600), []
        waiter = await start_waiter(node, path, lease_id)
        undo = await held_write(node, waiter.cancel)
        takeover = await held_write(node, lambda: calls.append(start_call(node, path, lease_id)), 1)
        for write in (undo, takeover) if undo_is_first else (takeover, undo):
            node.write(*write)
        await asyncio.sleep(1)
        await release(node)
        await calls[0]
        assert await count(node) == 1


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@on_loop
async def test_call_that_expires_as_it_takes_the_key_back_spares_it(tmp_path, path):
    """The call is canceled after the result of its write has arrived, but before it resumes."""
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id, releases = await grant(node, 600), []
        first, retry = [await start_waiter(node, path, lease_id) for _ in range(2)]
        kind, payload, done, principal = await held_write(
            node, lambda: releases.append(asyncio.create_task(release(node))), 1
        )
        await asyncio.gather(retry, *releases)
        done(await node.write_async(kind, payload, principal), None)
        first.cancel()
        await asyncio.sleep(1)
        assert first.cancelled()
        assert await count(node) == 1


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
@on_loop
async def test_waiting_retry_with_another_value_survives_the_undo(tmp_path, path):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        first = await start_waiter(node, path, lease_id)
        if path == LOCK:
            await put(node, b"l/%x" % lease_id, b"host", lease_id)
        retry = await start_waiter(node, path, lease_id, b"host")
        first.cancel()
        await asyncio.sleep(1)
        await release(node)
        await retry
        assert await count(node) == 1


@pytest.mark.parametrize("retry_wins", [False, True])
@on_loop
async def test_undo_of_a_key_with_the_clients_value(tmp_path, retry_wins):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        key = b"l/%x" % lease_id
        waiter = await start_waiter(node, LOCK, lease_id)
        await put(node, key, b"host", lease_id)
        undo = await held_write(node, waiter.cancel)
        if retry_wins:
            await release(node)
            await start_call(node, LOCK, lease_id)
        node.write(*undo)
        await asyncio.sleep(1)
        assert [kv.value for kv in (await get(node, key)).kvs] == [b"host"] * retry_wins


@on_loop
async def test_undo_outlasts_an_overload(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        waiter = await start_waiter(node, LOCK)
        _, _, done, _ = await held_write(node, waiter.cancel)
        for _ in range(3):
            _, _, done, _ = await held_write(node, partial(done, None, TOO_MANY_REQUESTS))
        done(None, TOO_MANY_REQUESTS)
        await asyncio.sleep(2)
        assert await count(node) == 1


@on_loop
async def test_lock_is_checked_against_the_quota(tmp_path, monkeypatch):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        monkeypatch.setattr(node.maintenance, "over_quota", lambda _cost: True)
        with pytest.raises(EtcdError, match="database space exceeded"):
            await start_call(node, LOCK, lease_id)


@on_loop
async def test_candidates_value_counts_once_against_the_request_limit(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease_id = await grant(node, 600)
        for value in (b"1" * 900_000, b"2" * 900_000):
            await start_call(node, CAMPAIGN, lease_id, value)
            assert (await get(node, b"l/%x" % lease_id)).kvs[0].value == value
