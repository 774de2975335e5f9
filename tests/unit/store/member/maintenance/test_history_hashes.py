"""Tests that hashes of unchanged data are stable across compactions and restarts."""

from __future__ import annotations

from pathlib import Path

from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, grant, put, running


async def three_versions(nodes: Nodes) -> tuple[list[Member], int]:
    """Writes three versions of each key, and returns the members and the last revision."""
    members = list(nodes.by_name.values())
    for number in range(30):
        revision = await put(members[0], b"%d" % (number % 10))
    for node in members:
        await node.linearize()
    return members, revision


async def compact(node: Member, revision: int) -> None:
    request = rpc_pb2.CompactionRequest(revision=revision)
    await node.write_async(CommandKind.COMPACT, request.SerializeToString())


async def swept(members: list[Member]) -> None:
    for node in members:
        await node.linearize()
        await until_async(lambda node=node: node.machine.swept)


@on_loop
async def test_requested_hash_is_the_same_on_all_members_after_compaction(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        members, revision = await three_versions(nodes)
        before = (await members[0].maintenance.hashes.at(revision))[1:]
        await compact(members[1], revision)
        await put(members[2], b"later")
        for node in members:
            await node.linearize()
            assert (await node.maintenance.hashes.at(revision))[1:] == before
        await swept(members)
        assert [(await node.maintenance.hashes.at(revision))[1:] for node in members] == [
            before
        ] * 3
        await nodes.by_name["c"].stop()
        again = await nodes.start("c", nodes.urls("a", "b", "c"))
        await again.linearize()
        assert (await again.maintenance.hashes.at(revision))[1:] == before


@on_loop
async def test_members_agree_on_a_hash_first_requested_after_compaction(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        members, revision = await three_versions(nodes)
        await compact(members[1], revision)
        await swept(members)
        hashes = [(await node.maintenance.hashes.at(revision))[1:] for node in members]
        assert hashes == hashes[:1] * 3


@on_loop
async def test_hash_of_the_entire_state_is_stable_across_restarts(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await put(node, b"x", lease=await grant(node, 600))
        await until_async(
            lambda: node.machine.cluster_version and node.machine.members[node.member_id].name
        )
        before, index = await node.maintenance.hashes.of_state(), node.machine.applied_index
        await node.stop()
        again = await nodes.start("a", nodes.urls("a"))
        await again.linearize()
        await until_async(lambda: again.machine.applied_index > index)
        assert await again.maintenance.hashes.of_state() == before
        await put(again, b"x")
        assert await again.maintenance.hashes.of_state() != before
