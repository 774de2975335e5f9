"""Tests that the key count is correct during and after the initial scan."""

from __future__ import annotations

from pathlib import Path

from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member
from kvstore.store.member.status import KeyCount
from kvstore.store.statemachine.command import CommandKind
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, grant, put, running


async def counted(node: Member) -> int:
    answer = await get(node, b"\0", range_end=b"\0", count_only=True)
    return int(answer.count)


@on_loop
async def test_keys_are_scanned_once_and_then_tracked_incrementally(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease = await grant(node, 60)
        for number in range(6):
            await put(node, b"%d" % number, lease=lease if number > 3 else 0)
        count = KeyCount(lambda: node.machine, node.kv.range)
        assert count.read() is None
        await put(node, b"while it is counted")
        await until_async(lambda: count.read() is not None)
        assert count.read() == await counted(node) == 7
        await put(node, b"0", b"again")
        await put(node, b"new")
        assert count.read() == await counted(node) == 8
        revoke = rpc_pb2.LeaseRevokeRequest(ID=lease)
        await node.write_async(CommandKind.LEASE_REVOKE, revoke.SerializeToString())
        assert count.read() == await counted(node) == 6
