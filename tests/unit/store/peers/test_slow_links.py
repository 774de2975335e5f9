"""Tests for peers connected by a saturated link."""

from __future__ import annotations

import asyncio
from enum import IntEnum
from pathlib import Path

import pytest

from kvstore.store.peers import channel, server, snapshot_transfer
from kvstore.store.peers.wire import Purpose
from raft.messages import Append, Heartbeat
from tests.support.event_loops import on_loop
from tests.support.snapshot_content import FileContent
from tests.support.time_limits import until_async
from tests.unit.store.peers.harness import (
    PeerGroup,
    PeerHarness,
    SlowLink,
    announcement,
    append,
    heartbeat,
    lines,
    snapshot_file,
    use_loop_clock,
)

BYTES_PER_S = 1e6


@pytest.fixture
def proxy() -> SlowLink:
    return SlowLink()


async def slow_down(proxy: SlowLink, one: PeerHarness, two: PeerHarness) -> None:
    """Limits the link to `BYTES_PER_S` once `one` has both its connections to `two`."""
    await until_async(lambda: (one.number, Purpose.BULK) in two.peers._inbound)
    proxy.bytes_per_s = BYTES_PER_S


@on_loop
async def test_heartbeats_arrive_during_a_large_entry_that_is_sent_only_once(
    tmp_path: Path, proxy: SlowLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2, proxy=proxy) as (one, two):
        await slow_down(proxy, one, two)
        before = one.peers.active_since(2)
        message = append(1, 2, 4_000_000)
        one.peers.send(2, [message])
        loop = asyncio.get_running_loop()
        began, beats, waits = loop.time(), 0, [0.0]
        while not any(type(each) is Append for each in two.messages()):
            beats += 1
            sent_at = loop.time()
            one.peers.send(2, [heartbeat(1, 2, beats)])
            await until_async(lambda n=beats: heartbeat(1, 2, n) in two.messages())
            waits.append(loop.time() - sent_at)
            await asyncio.sleep(0.05)
        assert 3.5 < loop.time() - began < 7
        assert max(waits) < 1, "a follower would have timed out"
        assert [each for each in two.messages() if type(each) is not Heartbeat] == [message]
        assert one.peers.active_since(2) == before
        assert one.unreachable == []


@pytest.mark.patches
@on_loop
async def test_missed_ping_is_ignored_while_a_large_entry_makes_progress(
    tmp_path: Path, proxy: SlowLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "PING_S", 0.1)
    monkeypatch.setattr(channel, "PING_TIMEOUT_S", 0.8)
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2, proxy=proxy) as (one, two):
        await slow_down(proxy, one, two)
        one.peers.send(2, [append(1, 2, 3_000_000)])
        await until_async(two.messages)
        assert one.unreachable == []


@pytest.mark.patches
@on_loop
async def test_dead_link_is_detected_while_a_large_entry_is_in_flight(
    tmp_path: Path, proxy: SlowLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "PING_S", 0.1)
    monkeypatch.setattr(channel, "PING_TIMEOUT_S", 0.8)
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2, proxy=proxy) as (one, two):
        await slow_down(proxy, one, two)
        one.peers.send(2, [append(1, 2, 5_000_000)])
        await asyncio.sleep(1)
        assert one.peers.active_since(2)
        proxy.is_dead = True
        began = asyncio.get_running_loop().time()
        await until_async(lambda: one.peers.active_since(2) is None)
        assert asyncio.get_running_loop().time() - began < 2


@pytest.mark.patches
@on_loop
async def test_bulk_connection_is_reestablished_independently(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        inbound = await until_async(lambda: two.peers._inbound.get((1, Purpose.BULK)))
        before = one.peers.active_since(2)
        inbound.abort("cut")
        await until_async(lambda: one.unreachable == [2])
        one.peers.send(2, [append(1, 2, 100)])
        await until_async(two.messages)
        assert one.peers.active_since(2) == before
        assert lines(caplog, "lost the bulk connection to member 2")


@pytest.mark.patches
@on_loop
async def test_a_peer_that_rejects_the_bulk_connection_gets_everything_on_the_main_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class WithoutBulk(IntEnum):
        PEER = 1
        SNAPSHOT = 2

    monkeypatch.setattr(server, "Purpose", WithoutBulk)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        sent = [append(1, 2, 300_000, index) for index in range(1, 20)]
        one.peers.send(2, [heartbeat(1, 2), *sent])
        await until_async(lambda: len(two.messages()) == 20)
        assert two.messages() == [heartbeat(1, 2), *sent]
        path = snapshot_file(tmp_path / "out", 3 * 1024**2)
        assert await one.peers.send_snapshot(2, announcement(), FileContent(path))


@pytest.mark.integration
@pytest.mark.patches
@on_loop
async def test_snapshot_transfer_does_not_time_out_on_a_slow_link(
    tmp_path: Path, proxy: SlowLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_IDLE_S", 0.8)
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2, proxy=proxy) as (one, two):
        await slow_down(proxy, one, two)
        path = snapshot_file(tmp_path / "out", 4 * 1024**2)
        sending = asyncio.create_task(one.peers.send_snapshot(2, announcement(), FileContent(path)))
        waits = []
        while not sending.done():
            sent_at = asyncio.get_running_loop().time()
            beat = heartbeat(1, 2, len(waits))
            one.peers.send(2, [beat])
            await until_async(lambda beat=beat: beat in two.messages())
            waits.append(asyncio.get_running_loop().time() - sent_at)
        assert await sending is True
        assert max(waits) < 1
