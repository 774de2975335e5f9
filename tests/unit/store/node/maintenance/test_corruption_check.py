"""Tests for the corruption check."""

from __future__ import annotations

import asyncio
import logging
import re
from functools import partial
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.maintenance.corruption_check import UNKNOWN_MEMBER, outvoted
from kvstore.store.node.node import Node
from kvstore.store.node.peer_rpc import HASH_SPAN, MALFORMED_REQUEST
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.node.nodes import Nodes, put, running


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.statemachine.hashing.HASH_CHUNK_RECORDS", 3)
    monkeypatch.setattr(
        "kvstore.store.node.maintenance.corruption_check.CORRUPTION_CHECK_DELAY_S", 0.0
    )


async def filled(nodes: Nodes) -> tuple[Node, list[Node]]:
    """Writes 20 keys to all members, and returns the leader and the followers."""
    leader = await nodes.leader()
    for number in range(20):
        await put(leader, b"%d" % number)
    others = [node for node in nodes.by_name.values() if node is not leader]
    for node in others:
        await node.linearize()
    return leader, others


def counted(leader: Node) -> tuple[int, int]:
    comparison = leader.maintenance.corruption_checker
    return comparison.equal, comparison.not_compared


def damage(node: Node, place: int) -> None:
    """Corrupts one revision in the store."""
    runtime_of(node).core.applier.flush()
    txn = runtime_of(node).opened.store.write()
    key, value = list(runtime_of(node).opened.store.read().scan("revisions"))[place]
    txn.put("revisions", key, value + b"\x28\x01")
    txn.commit()


@on_loop
async def test_single_member_skips_hashing(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        leader = await nodes.leader()
        leader.kv.read_async = None  # type: ignore[assignment,method-assign]
        await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (0, 0)


@on_loop
@pytest.mark.parametrize("place", [0, 10, 19])
async def test_matches_are_counted_and_a_mismatch_raises_the_alarm(
    tmp_path: Path, place: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (2, 0)
        damage(others[1], place)
        with caplog.at_level(logging.CRITICAL):
            await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (3, 0)
        found = re.search(r"between revisions (\d+) and (\d+)", caplog.text)
        assert found
        first, last = int(found[1]), int(found[2])
        assert first <= place + 2 <= last <= first + 4
        await until_async(
            lambda: leader.status.alarms() == [(others[1].member_id, rpc_pb2.CORRUPT)]
        )
        with pytest.raises(EtcdError) as error:
            await put(leader, b"k")
        assert error.value == errors.CORRUPT


@on_loop
async def test_unresponsive_member_does_not_count_as_a_match(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.node.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        await others[0].stop()
        await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (1, 1)


@on_loop
async def test_concurrent_compactions_raise_no_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", compaction_sleep_ms=0.0) as nodes:
        leader, _ = await filled(nodes)
        comparing = asyncio.ensure_future(leader.maintenance.corruption_checker.run())
        while not comparing.done():
            await put(leader, b"7")
            request = rpc_pb2.CompactionRequest(revision=leader.revision)
            await leader.write_async(CommandKind.COMPACT, request.SerializeToString())
        await comparing
        assert sum(counted(leader)) == 2
        assert leader.status.alarms() == []
        await leader.maintenance.corruption_checker.run()
        assert counted(leader)[0] >= 2


@on_loop
async def test_invalid_hash_requests_are_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        leader = await nodes.leader()
        revision = await put(leader, b"k")
        answer = partial(leader.peer_rpc.call, leader.member_id, HASH_SPAN)
        for payload in (7, [], [revision, -2, b"", b"x"], [1, 2, b"", b"x"], [1, 0, "", b"x"]):
            with pytest.raises(EtcdError) as error:
                await answer(payload)
            assert error.value == MALFORMED_REQUEST
        with pytest.raises(EtcdError) as error:
            await answer([revision + 1, -1, b"", b"x"])
        assert error.value == errors.FUTURE_REVISION


@on_loop
async def test_corrupt_leader_reports_itself_and_transfers_leadership(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.node.maintenance.maintenance.VERSION_CHECK_S", 0.1)
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        damage(leader, 12)
        await leader.maintenance.corruption_checker.run()
        await until_async(lambda: leader.status.alarms() == [(leader.member_id, rpc_pb2.CORRUPT)])
        assert f"member {leader.member_id:x} differs from the majority" in caplog.text
        for _ in range(2):  # It steps down after every election.
            await until_async(lambda: any(each.is_leader for each in others), timeout_s=20)
            sound = next(each for each in others if each.is_leader)
            await sound.maintenance.corruption_checker.run()
            assert sound.status.alarms() == [(leader.member_id, rpc_pb2.CORRUPT)]
            await nodes.have_lead(leader)


@on_loop
async def test_alarm_names_no_member_without_a_majority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.node.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        await others[0].stop()
        damage(others[1], 12)
        await leader.maintenance.corruption_checker.run()
        await until_async(lambda: leader.status.alarms() == [(UNKNOWN_MEMBER, rpc_pb2.CORRUPT)])
        assert leader.is_leader
        assert "no majority identifies" in caplog.text
        assert sorted(await others[1].maintenance.corruption_checker.differing()) == [
            leader.member_id
        ]
        # With a majority, the corrupt member is identified.
        back = await nodes.start(others[0].config.name, nodes.urls("a", "b", "c"))
        await back.linearize()
        await leader.maintenance.corruption_checker.run()
        named = {(UNKNOWN_MEMBER, rpc_pb2.CORRUPT), (others[1].member_id, rpc_pb2.CORRUPT)}
        await until_async(lambda: set(leader.status.alarms()) == named)


def test_majority_of_all_members_determines_the_correct_hash() -> None:
    assert outvoted({1: 7, 2: 7, 3: 7}, 3) == set()
    assert outvoted({1: 7, 2: 8, 3: 8}, 3) == {1}
    assert outvoted({1: 7, 2: 8}, 2) is None
    assert outvoted({1: 7, 2: 7}, 4) is None, "half is not a majority"
    assert outvoted({1: 7, 2: 7, 3: 8}, 4) is None
    assert outvoted({1: 7, 2: 7, 3: 8, 4: 9, 5: 7}, 5) == {3, 4}
    assert outvoted({1: 7, 2: 8, 3: 9}, 3) is None


@on_loop
async def test_startup_check_reports_a_mismatch_with_the_majority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        for node in (leader, *others):
            assert await node.maintenance.corruption_checker.differing() == []
        damage(others[1], 12)
        all_members = sorted(node.member_id for node in (leader, others[0]))
        assert sorted(await others[1].maintenance.corruption_checker.differing()) == all_members
        # A busy host can stall the event loop, which has nothing to do with the check.
        assert all(each.startswith("the event loop was blocked") for each in caplog.messages)
        assert await others[0].maintenance.corruption_checker.differing() == [], (
            "the majority agrees with this member"
        )
        assert f"the data of {others[1].member_id:x} differs" in caplog.text
        assert not leader.status.alarms()
