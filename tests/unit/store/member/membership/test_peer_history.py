"""Tests for divergent histories with the same IDs, caused by bootstrapping the first member
twice."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from kvstore.store.member.errors import NotAMemberError, StopKind
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TcpNetwork
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async, within_s
from tests.unit.store.member.nodes import Nodes, get, put

pytestmark = pytest.mark.integration


async def grow(nodes: Nodes, *names: str) -> None:
    """Adds voters to the cluster of member `a`."""
    first = nodes.by_name["a"]
    for count, name in enumerate(names, start=1):
        await first.cluster.add(list(nodes.urls(name)[name]), False)
        cluster = nodes.urls("a", *names[:count])
        node = await nodes.start(name, cluster, initial_cluster_state="existing")
        await until_async(lambda node=node: has_published(node))


def has_published(node: Member) -> bool:
    member = node.machine.members.get(node.member_id)
    return member is not None and bool(member.client_urls)


@pytest.mark.parametrize("meanwhile", ["nothing", "higher term", "grown"])
@on_loop
async def test_a_second_history_stops_when_former_peers_return(
    tmp_path: Path, meanwhile: str
) -> None:
    nodes = Nodes(tmp_path, TcpNetwork(), strict_reconfig_check=False)
    alone, original = nodes.urls("a"), nodes.urls("a", "b", "c")
    await nodes.start_all("a")
    await grow(nodes, "b", "c")
    await put(nodes.by_name["a"], b"original")
    for name in "bca":
        await nodes.by_name.pop(name).stop()
    shutil.rmtree(tmp_path / "a")

    second = await nodes.start("a", alone)
    for _ in range(8 if meanwhile == "higher term" else 0):
        await nodes.leader()
        await second.stop()
        second = await nodes.start("a", alone)
    await put(await nodes.leader(), b"second")
    if meanwhile == "grown":
        await grow(nodes, "d")
    peers = [await nodes.start(name, original, initial_cluster_state="existing") for name in "bc"]

    reason = await asyncio.wait_for(second.wait_stopped(), within_s(10))
    assert reason.kind is StopKind.DIVERGED
    assert f"member replace {second.member_id:x}" in reason.message
    assert not {peer.member_id for peer in peers} & second.machine.members.keys()
    await nodes.by_name.pop("a").stop()
    await until_async(lambda: any(peer.is_leader for peer in peers))
    leader = next(peer for peer in peers if peer.is_leader)
    assert (await get(leader, b"original")).count == 1
    assert (await get(leader, b"second")).count == 0
    await nodes.stop_all()

    with pytest.raises(NotAMemberError, match="an earlier start detected") as error:
        await nodes.start("a", alone)
    (marker,) = (tmp_path / "a" / "member").glob("superseded-*")
    assert str(marker) in str(error.value)
    marker.unlink()
    await nodes.start("a", alone)
    await nodes.stop_all()
