"""Tests for complete nodes that use the TCP peer transport instead of the loopback network."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from kvstore.store.member.errors import StopKind
from kvstore.store.member.member import Member
from kvstore.store.peers.network import Peers, TcpNetwork
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, grant, keep_alive, put, running


@on_loop
async def test_three_nodes_over_tcp_survive_the_loss_of_their_leader(tmp_path: Path) -> None:
    # With a shorter election timeout, leadership is unstable on a busy host.
    more = {"network": TcpNetwork(), "election_ms": 3_000}
    async with running(tmp_path, "a", "b", "c", **more) as nodes:
        old = await nodes.leader_of_all()
        for node in nodes.by_name.values():
            await until_async(lambda node=node: len(node.cluster.connected_members) == 2)
        for name, node in nodes.by_name.items():
            await put(node, name.encode())
        await old.stop()
        assert (await old.wait_stopped()).kind is StopKind.REQUESTED
        new = await nodes.leader()
        await put(new, b"d")
        back = await nodes.start(old.config.name, nodes.urls("a", "b", "c"))
        assert back.member_id == old.member_id
        answer = await get(back, b"a", range_end=b"z")
        assert [kv.key for kv in answer.kvs] == [b"a", b"b", b"c", b"d"]
        lease = await grant(back, 5)
        assert await keep_alive(back, lease) == 5
        assert (await back.leases.times(lease, False)).granted_ttl == 5


@on_loop
async def test_joining_over_tcp_and_being_removed(tmp_path: Path) -> None:
    async with running(tmp_path, "a", network=TcpNetwork(), strict_reconfig_check=False) as nodes:
        first = nodes.by_name["a"]
        await put(first, b"k")
        cluster = nodes.urls("a", "b")
        added, _ = await first.cluster.add(list(cluster["b"]), False)
        joined = await nodes.start("b", cluster, initial_cluster_state="existing")
        assert joined.member_id == added.id
        assert (await get(joined, b"k")).count == 1
        await joined.cluster.remove(added.id)
        reason = await asyncio.wait_for(joined.wait_stopped(), 5)
        assert reason.kind is StopKind.REMOVED
        await joined.stop()
        assert await put(first, b"alone") > 0


@on_loop
async def test_member_stops_immediately_when_peers_report_its_removal(tmp_path: Path) -> None:
    """It stops long before its election timeout."""
    settings = {"network": TcpNetwork(), "strict_reconfig_check": False}
    async with running(tmp_path, "a", "b", "c", **settings) as nodes:
        leader = await nodes.leader()
        away = next(node for node in nodes.by_name.values() if node is not leader)
        await away.stop()
        await leader.cluster.remove(away.member_id)
        cluster = nodes.urls("a", "b", "c")
        back = await nodes.start(away.config.name, cluster, election_ms=10_000)
        reason = await asyncio.wait_for(back.wait_stopped(), 5)
        assert reason.kind is StopKind.REMOVED


@on_loop
async def test_peer_port_in_use_is_reported_and_resources_are_released(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", network=TcpNetwork()) as nodes:
        urls = nodes.urls("a")["a"]
        threads = threading.active_count()
        refused = Member(nodes.config("b", {"b": urls}), network=nodes.network)
        async with asyncio.timeout(2):
            with pytest.raises(OSError, match=r"cannot listen for peers on 127.*in use"):
                await refused.start()
            await refused.stop()
        await until_async(lambda: threading.active_count() == threads)
        # The data directory is unlocked too, so the member starts on a free port.
        await nodes.start("b", {"b": urls}, listen_peer_urls=nodes.urls("b")["b"])


@on_loop
async def test_canceled_start_releases_its_resources(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, network=TcpNetwork()) as nodes:
        listening = asyncio.Event()

        async def slow(_: Peers) -> None:
            listening.set()
            await asyncio.sleep(60)

        node = Member(nodes.config("a", nodes.urls("a")), network=nodes.network)
        with monkeypatch.context() as patch:
            patch.setattr(Peers, "start", slow)
            starting = asyncio.create_task(node.start())
            await listening.wait()
            starting.cancel()
            async with asyncio.timeout(2):
                with pytest.raises(asyncio.CancelledError):
                    await starting
        await nodes.start_all("a")
