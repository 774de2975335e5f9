"""Tests for message delivery and reconnection between peers on real loopback sockets."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from kvstore.store.peers import channel, link, window, wire
from kvstore.store.peers.network import Peers
from kvstore.store.peers.wire import FrameKind, Purpose
from raft.messages import Append, to_wire
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.peers.harness import (
    PeerGroup,
    PeerHarness,
    add_peers,
    append,
    heartbeat,
    lines,
    use_loop_clock,
)

# Messages


@on_loop
async def test_messages_of_one_iteration_arrive_as_one_batch_in_both_directions(
    tmp_path: Path,
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        sent = [heartbeat(1, 2, commit) for commit in range(3)]
        one.peers.send(2, sent)
        two.peers.send(1, [append(2, 1, 5000)])
        await until_async(lambda: two.batches and one.batches)
        assert two.batches == [sent]
        assert isinstance(one.messages()[0], Append)
        one.peers.send(2, [heartbeat(1, 2, 9)])
        await until_async(lambda: len(two.batches) == 2)
        assert one.metric("etcd_network_peer_sent_bytes_total", To="2") > 40
        assert two.metric("etcd_network_peer_received_bytes_total", From="1") > 40
        assert one.unreachable == []


@pytest.mark.patches
@on_loop
async def test_large_batch_is_split_into_frames_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "FRAME_BYTES_TARGET", 10_000)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        sent = [append(1, 2, 3000, index) for index in range(1, 40)]
        one.peers.send(2, sent)
        await until_async(lambda: len(two.messages()) == len(sent))
        assert two.messages() == sent
        assert 8 <= len(two.batches) <= 12


@on_loop
async def test_large_message_arrives_intact(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        message = append(1, 2, 9 * 1024**2)
        one.peers.send(2, [message])
        await until_async(lambda: two.batches)
        assert two.messages() == [message]


@on_loop
async def test_messages_without_a_connection_are_dropped_and_reported(
    tmp_path: Path,
) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        gone = PeerHarness(2, tmp_path)
        add_peers(one, gone)
        one.peers.send(2, [heartbeat(1, 2)] * 3)
        one.peers.send(77, [heartbeat(1, 77)])
        assert one.unreachable == []  # The callback never runs inside `send`.
        await until_async(lambda: len(one.unreachable) == 2)
        assert sorted(one.unreachable) == [2, 77]
        assert one.metric("etcd_network_peer_sent_failures_total", To="2") == 3
        assert one.peers.active_since(2) is None
        with pytest.raises(ConnectionError):
            await one.peers.call(2, "echo", b"x", 1.0)
        with pytest.raises(ConnectionError):
            await one.peers.call(77, "echo", b"x", 1.0)


@pytest.mark.patches
@on_loop
async def test_queue_for_a_stalled_reader_is_limited_by_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 2 * 1024**2
    monkeypatch.setattr(link, "MESSAGES_QUEUED_BYTES_MAX", limit)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        inbound = await until_async(lambda: two.peers._inbound.get((1, Purpose.BULK)))
        inbound.pause_receiving(True)
        dialed = one.peers._links[2]
        for index in range(1, 101):
            one.peers.send(2, [append(1, 2, 200_000, index)])
            await asyncio.sleep(0)
            assert dialed._large.size_bytes <= limit
        await until_async(lambda: one.unreachable)
        dropped = one.metric("etcd_network_peer_sent_failures_total", To="2")
        assert dropped > 0
        assert dialed._bulk is not None
        assert dialed._bulk.unsent_bytes() <= 2 * channel.FRAME_BYTES_TARGET
        inbound.pause_receiving(False)
        await until_async(lambda: len(two.messages()) == 100 - dropped)
        one.peers.send(2, [heartbeat(1, 2, 5)])
        await until_async(lambda: two.messages()[-1] == heartbeat(1, 2, 5))


@pytest.mark.patches
@on_loop
async def test_queue_is_limited_by_message_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "MESSAGES_QUEUED_MAX", 10)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        one.peers.send(2, [heartbeat(1, 2, commit) for commit in range(25)])
        await until_async(lambda: two.batches)
        assert two.messages() == [heartbeat(1, 2, commit) for commit in range(10)]
        assert one.metric("etcd_network_peer_sent_failures_total", To="2") == 15


# Disconnection and reconnection


@on_loop
async def test_broken_connection_is_detected_and_reestablished(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        first = one.peers.active_since(2)
        two.peers._inbound[1, Purpose.PEER].abort("cut")
        await until_async(lambda: 2 in one.unreachable)
        second = await until_async(lambda: one.peers.active_since(2))
        assert second > first
        one.peers.send(2, [heartbeat(1, 2)])
        await until_async(lambda: two.messages())


@on_loop
async def test_restarted_peer_is_reconnected_promptly(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        await two.peers.stop()
        await until_async(lambda: one.peers.active_since(2) is None)
        await asyncio.sleep(0.3)
        two.peers = Peers(two.local, two.network)
        await two.peers.start()
        add_peers(two, one)
        started = asyncio.get_running_loop().time()
        await until_async(lambda: one.peers.active_since(2) and two.peers.active_since(1))
        assert asyncio.get_running_loop().time() - started < 0.8


def test_round_trips_are_measured_more_precisely_than_the_loop_clock(tmp_path: Path) -> None:
    uvloop = pytest.importorskip("uvloop")
    name = "etcd_network_peer_round_trip_time_seconds"

    async def main() -> None:
        async with PeerGroup(tmp_path, 1, 2) as (one, _):
            await until_async(lambda: one.metric(f"{name}_count", To="2"))
            took_ms = one.metric(f"{name}_sum", To="2") * 1000
            # uvloop's clock has a resolution of one millisecond.
            assert abs(took_ms - round(took_ms)) > 1e-6

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(asyncio.wait_for(main(), 20))


@on_loop
async def test_peer_that_misses_pings_is_redialed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "PING_S", 0.02)
    monkeypatch.setattr(channel, "PING_TIMEOUT_S", 0.1)
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        await until_async(
            lambda: one.metric("etcd_network_peer_round_trip_time_seconds_count", To="2") >= 3
        )
        first = one.peers.active_since(2)
        two.peers._inbound[1, Purpose.PEER].pause_receiving(True)
        await until_async(lambda: 2 in one.unreachable)
        assert await until_async(lambda: one.peers.active_since(2)) > first


@on_loop
async def test_corrupt_frame_length_does_not_swallow_later_frames(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "PING_S", 0.02)
    monkeypatch.setattr(channel, "PING_TIMEOUT_S", 0.2)
    monkeypatch.setattr(channel, "PING_TIMEOUT_MAX_S", 0.4)
    monkeypatch.setattr(window, "ACK_TIMEOUT_S", 0.01)
    use_loop_clock(monkeypatch)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        bulk = await until_async(lambda: one.peers._links[2]._bulk)
        damaged = bytearray(wire.frame(FrameKind.MESSAGES, [to_wire(append(1, 2, 8))]))
        damaged[1] ^= 0x80
        bulk.write(bytes(damaged))
        index = 1
        while not two.messages():
            # The peer keeps acknowledging received bytes, so it never appears idle.
            index += 1
            one.peers.send(2, [append(1, 2, 8, index)])
            await asyncio.sleep(0.005)


@on_loop
async def test_removed_member_is_disconnected_permanently(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2, 3) as (one, two, three):
        add_peers(one, three)
        await until_async(lambda: two.peers.active_since(1) is None)
        await until_async(lambda: lines(caplog, "member 2 was removed from the cluster"))
        await until_async(lambda: two.removal_notices)
        assert not three.removal_notices
        await asyncio.sleep(0.2)
        two.peers.send(1, [heartbeat(2, 1)])
        assert one.messages() == []
        assert one.peers.active_since(2) is None
        assert one.peers.active_since(3) is not None
        rejections = lines(caplog, "rejected member 2 ")
        failures = lines(caplog, "cannot connect to member 1")
        assert (len(rejections), len(failures)) == (1, 1)


@on_loop
async def test_peer_that_starts_late_causes_no_warning_at_first(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.DEBUG)
    first, second = PeerHarness(1, tmp_path), PeerHarness(2, tmp_path)
    await first.peers.start()
    add_peers(first, second)
    await until_async(lambda: lines(caplog, "member 2 is not reachable yet"))
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
    monkeypatch.setattr(link, "QUIET_START_S", 0.0)
    await until_async(lambda: lines(caplog, "cannot connect to member 2"))
    await second.peers.start()
    await until_async(lambda: first.peers.active_since(2))
    await first.peers.stop()
    await second.peers.stop()


@on_loop
async def test_a_new_address_is_used(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        await two.peers.stop()
        await until_async(lambda: one.peers.active_since(2) is None)
        moved = PeerHarness(2, tmp_path)
        await moved.peers.start()
        add_peers(one, moved)
        await until_async(lambda: one.peers.active_since(2))
        one.peers.send(2, [heartbeat(1, 2)])
        await until_async(lambda: moved.messages())
        await moved.peers.stop()
