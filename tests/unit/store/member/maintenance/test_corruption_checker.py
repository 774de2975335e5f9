"""Tests for the corruption check."""

from __future__ import annotations

import asyncio
import logging
import os
import re
from functools import partial
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.errors import StopKind
from kvstore.store.member.maintenance.corruption_checker import OUTVOTED, UNKNOWN_MEMBER
from kvstore.store.member.maintenance.history_comparison import Agreement
from kvstore.store.member.member import Member
from kvstore.store.member.peer_rpc import HASH_SPAN, MALFORMED_REQUEST
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, forget_logs, get, put, running


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.statemachine.hashing.HASH_CHUNK_RECORDS", 3)
    monkeypatch.setattr(
        "kvstore.store.member.maintenance.history_comparison.CORRUPTION_CHECK_DELAY_S", 0.0
    )


async def filled(nodes: Nodes) -> tuple[Member, list[Member]]:
    """Writes 20 keys to all members, and returns the leader and the followers."""
    leader = await nodes.leader()
    for number in range(20):
        await put(leader, b"%d" % number)
    others = [node for node in nodes.by_name.values() if node is not leader]
    for node in others:
        await node.linearize()
    return leader, others


def counted(leader: Member) -> tuple[int, int]:
    comparison = leader.maintenance.corruption_checker.comparison
    return comparison.equal, comparison.not_compared


def damage(node: Member, place: int) -> None:
    """Corrupts one revision in the store."""
    runtime_of(node).core.applier.flush()
    txn = runtime_of(node).opened.store.write()
    key, value = list(runtime_of(node).opened.store.read().scan("revisions"))[place]
    txn.put("revisions", key, value + b"\x2a\x05wrong")
    txn.commit()


async def expect_repair(nodes: Nodes, *odd: Member) -> None:
    """Checks that exactly these members have stopped serving, and that a restart repairs them."""
    assert {node for node in nodes.by_name.values() if node.stopped} == set(odd)
    for node in odd:
        with pytest.raises(EtcdError):
            await get(node, b"12", serializable=True)
        assert (await node.wait_stopped()).kind is StopKind.OUTVOTED
        await node.stop()
    await put(await nodes.leader(), b"meanwhile")
    for node in odd:
        config = node.config
        state = config.initial_cluster_state
        await nodes.start(config.name, dict(config.initial_cluster), initial_cluster_state=state)
    await until_async(
        lambda: not any(node.status.repairing for node in nodes.by_name.values()), timeout_s=60
    )
    await expect_agreement(nodes)


async def expect_agreement(nodes: Nodes) -> None:
    """Checks that all members have the same, undamaged data, and that writes succeed."""
    leader = await nodes.leader_of_all()
    revision = await put(leader, b"afterward")
    for node in nodes.by_name.values():
        response = await get(node, b"0", range_end=b":")
        assert response.header.revision == revision
        assert [each.value for each in response.kvs] == [b"v"] * 20
    assert not leader.status.alarms()


@on_loop
async def test_single_member_skips_hashing(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        leader = await nodes.leader()
        leader.kv.read_async = None  # type: ignore[assignment,method-assign]
        await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (0, 0)


@on_loop
@pytest.mark.parametrize("place", [0, 10, 19])
async def test_matches_are_counted_and_a_member_that_differs_is_repaired(
    tmp_path: Path, place: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (2, 0)
        damage(others[1], place)
        snapshot = await runtime_of(others[1]).snapshots.make()
        with caplog.at_level(logging.CRITICAL):
            await leader.maintenance.corruption_checker.run()
        assert counted(leader) == (3, 0)
        found = re.search(r"between revisions (\d+) and (\d+)", caplog.text)
        assert found
        first, last = int(found[1]), int(found[2])
        assert first <= place + 2 <= last <= first + 4
        await expect_repair(nodes, others[1])
        assert any(name.endswith(".damaged") for name in os.listdir(snapshot.path.parent))


@on_loop
async def test_unresponsive_member_does_not_count_as_a_match(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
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
@pytest.mark.parametrize(("size", "followers"), [(3, 0), (5, 0), (5, 1)])
async def test_a_leader_in_the_minority_is_repaired(
    tmp_path: Path, size: int, followers: int
) -> None:
    async with running(tmp_path, *"abcde"[:size]) as nodes:
        leader, others = await filled(nodes)
        for node in (leader, *others[:followers]):
            damage(node, 12)
        await leader.maintenance.corruption_checker.run()
        await until_async(lambda: any(each.is_leader for each in others[followers:]), timeout_s=0.5)
        await expect_repair(nodes, leader, *others[:followers])


@on_loop
async def test_two_of_five_that_differ_in_different_places_are_repaired(tmp_path: Path) -> None:
    async with running(tmp_path, *"abcde") as nodes:
        leader, others = await filled(nodes)
        damage(others[0], 1)
        damage(others[1], 18)
        await leader.maintenance.corruption_checker.run()
        await expect_repair(nodes, *others[:2])


@on_loop
async def test_nothing_is_discarded_unless_a_majority_agrees_on_everything(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        damage(leader, 18)
        damage(others[0], 1)
        await leader.maintenance.corruption_checker.run()
        assert leader.status.alarms() == [(UNKNOWN_MEMBER, rpc_pb2.CORRUPT)]
        await asyncio.sleep(5)
        assert not any(node.stopped for node in nodes.by_name.values())
        with pytest.raises(EtcdError) as error:
            await put(leader, b"k")
        assert error.value == errors.CORRUPT


@on_loop
@pytest.mark.parametrize("voters", [1, 3])
async def test_learners_are_repaired_and_outvote_nobody(tmp_path: Path, voters: int) -> None:
    names = "abc"[:voters]
    async with running(tmp_path, *names, max_learners=2) as nodes:
        leader, others = await filled(nodes)
        for name in "xy":
            names += name
            await asyncio.sleep(6)  # The members must have been connected for a while.
            await leader.cluster.add(nodes.urls(name)[name], True)
            others.append(
                await nodes.start(name, nodes.urls(*names), initial_cluster_state="existing")
            )
            await others[-1].linearize()
        odd = others[-3:]  # More than half of all members agree with each other.
        for node in odd:
            damage(node, 12)
        await leader.maintenance.corruption_checker.run()
        await expect_repair(nodes, *odd)


@on_loop
@pytest.mark.parametrize("is_named", [False, True])
async def test_a_member_that_cannot_repair_itself_gets_a_snapshot(
    tmp_path: Path, is_named: bool
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        del runtime_of(others[0])._rpc_handlers[OUTVOTED]  # as in version 1.1
        damage(others[0], 12)
        if is_named:
            await leader.maintenance.raise_alarm(rpc_pb2.CORRUPT, others[0].member_id)
            await until_async(lambda: not leader.status.alarms())
        else:
            await leader.maintenance.corruption_checker.run()
        await expect_agreement(nodes)


@on_loop
async def test_a_member_that_an_alarm_names_repairs_itself_only_if_it_differs(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        await leader.maintenance.stop()  # A leader of version 1.1 only raises the alarm.
        await leader.maintenance.raise_alarm(rpc_pb2.CORRUPT, others[0].member_id)
        await asyncio.sleep(5)
        assert leader.status.alarms() and not others[0].stopped
        damage(others[0], 12)
        await until_async(lambda: others[0].stopped, timeout_s=120)
        await expect_repair(nodes, others[0])


@on_loop
async def test_alarm_names_no_member_without_a_majority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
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
        await nodes.start(others[0].config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: not leader.status.alarms(), timeout_s=120)
        await expect_repair(nodes, others[1])


@on_loop
async def test_a_copy_of_disputed_data_outvotes_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, (healthy, absent) = await filled(nodes)
        await absent.stop()
        damage(leader, 12)
        await leader.maintenance.corruption_checker.run()
        await forget_logs(leader)
        copy = await nodes.start(absent.config.name, nodes.urls("a", "b", "c"))
        await copy.linearize()
        for node in (leader, copy, healthy):
            await nodes.have_lead(node)
            await node.maintenance.corruption_checker.resolve()
            assert not any(each.stopped for each in nodes.by_name.values())
        assert [member for member, _ in leader.status.alarms()] == [UNKNOWN_MEMBER, copy.member_id]


@on_loop
async def test_the_alarm_for_a_copy_is_cleared_once_the_others_are_a_majority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.peer_rpc.PEER_CALL_TIMEOUT_S", 0.2)
    async with running(tmp_path, *"abcde") as nodes:
        leader, (odd, _, first, second) = await filled(nodes)
        await first.stop()
        await second.stop()
        damage(odd, 12)
        await leader.maintenance.corruption_checker.run()
        await leader.maintenance.raise_alarm(rpc_pb2.CORRUPT, first.member_id)
        for node in (first, second):
            assert not odd.stopped
            await nodes.start(node.config.name, nodes.urls(*"abcde"))
            await nodes.by_name[node.config.name].linearize()
            await leader.maintenance.corruption_checker.resolve()
        await expect_repair(nodes, odd)


@pytest.mark.parametrize(
    ("groups", "voters", "majority"),
    [
        ([{1, 2, 3}], 3, {1, 2, 3}),
        ([{1}, {2, 3}], 3, {2, 3}),
        ([{1}, {2}], 2, None),
        ([{1, 2}, {3}], 4, None),
        ([{1, 2, 5}, {3}, {4}], 5, {1, 2, 5}),
        ([{1}, {2}, {3}], 3, None),
        ([{1, 4, 5}, {2, 3}], 3, {2, 3}),
    ],
)
def test_more_than_half_of_all_voters_are_a_majority(
    groups: list[set[int]], voters: int, majority: set[int] | None
) -> None:
    assert Agreement(list(map(frozenset, groups))).majority(range(1, voters + 1)) == majority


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
