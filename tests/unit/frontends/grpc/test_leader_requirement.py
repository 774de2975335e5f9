"""Tests when a member that has lost its leader rejects and closes calls that need one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.leadership import until_lost
from kvstore.frontends.grpc.services.lock import LockService
from kvstore.pb.v3lock_pb2 import LockRequest
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import crash, get, grant, running

REQUIRES_LEADER = {"hasleader": "true"}


@on_loop
async def test_streams_can_reconnect_for_one_election_timeout(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        admit, timeout_s = Interceptors(follower).admit, follower.config.election_ms / 1000
        nodes.network.isolate(follower.member_id)
        await until_async(lambda: not follower.leader_id)
        with pytest.raises(EtcdError, match="no leader"):
            admit("unary", REQUIRES_LEADER)
        assert admit("stream", REQUIRES_LEADER)
        await asyncio.sleep(0.9 * timeout_s)
        assert admit("stream", REQUIRES_LEADER)
        await asyncio.sleep(0.1 * timeout_s)
        with pytest.raises(EtcdError, match="no leader"):
            admit("stream", REQUIRES_LEADER)


@on_loop
async def test_an_election_closes_no_stream(tmp_path: Path) -> None:
    async def late_message():
        yield await asyncio.sleep(20, 1)

    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        followers = [node for node in nodes.by_name.values() if node is not leader]
        streams = [until_lost(late_message(), Interceptors(node).monitor) for node in followers]
        results = asyncio.gather(*map(anext, streams))
        await asyncio.sleep(1)
        await crash(nodes.by_name.pop(leader.config.name))
        assert await results == [1, 1]
        assert [node.cluster.is_isolated for node in followers] == [False, False]


@on_loop
async def test_a_failed_lock_call_leaves_the_queue_once_there_is_a_leader(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        lock, call = (
            LockService(follower, Interceptors(follower)).lock,
            SimpleNamespace(principal=None, peer="", deliverable=True),
        )
        first, second = await grant(leader, 600), await grant(leader, 600)
        await lock(LockRequest(name=b"l", lease=first), call)
        waiting = asyncio.ensure_future(lock(LockRequest(name=b"l", lease=second), call))
        await asyncio.sleep(1)
        nodes.network.isolate(follower.member_id)
        with pytest.raises(EtcdError, match="no leader"):
            await asyncio.wait_for(waiting, 6)
        await asyncio.sleep(30)
        assert (await get(leader, b"l/%x" % second)).kvs
        nodes.network.cuts.clear()
        await asyncio.sleep(30)
        assert not (await get(leader, b"l/%x" % second)).kvs
