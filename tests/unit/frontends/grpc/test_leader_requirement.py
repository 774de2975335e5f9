"""Tests when a member that has lost its leader starts to reject calls with `hasleader: true`."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.interceptors import Interceptors
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.node.nodes import running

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
