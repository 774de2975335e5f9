"""Tests for the transfer of snapshot files between members."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

import pytest

from kvstore.store.peers import server, snapshot_transfer, wire
from kvstore.store.peers.address import PeerRejectedError
from kvstore.store.peers.wire import FrameKind
from kvstore.store.statemachine import MemberRecord
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.limits import STREAM_BLOCK_BYTES
from kvstore.store.storage.snapshot import FRAME_HEADER_BYTES, image
from raft.messages import to_wire
from tests.support.event_loops import on_loop
from tests.support.sizes import sized
from tests.support.snapshot_content import FileContent
from tests.support.time_limits import until_async
from tests.unit.store.peers.harness import (
    CLUSTER,
    PeerGroup,
    PeerHarness,
    announcement,
    heartbeat,
    hello,
    lines,
    raw,
    snapshot_file,
)


def files(station: PeerHarness) -> Sequence[str]:
    return sorted(os.listdir(station.directory)) if station.directory.exists() else []


@pytest.mark.integration
@sized("size_mib", 10, 24)
@on_loop
async def test_large_snapshot_arrives_intact_while_messages_flow(
    tmp_path: Path, size_mib: int
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", size_mib * 1024**2)
        sending = asyncio.create_task(one.peers.send_snapshot(2, announcement(), FileContent(path)))
        beats = 0
        while not sending.done():
            one.peers.send(2, [heartbeat(1, 2, beats)])
            beats += 1
            await asyncio.sleep(0.005)
        assert await sending is True
        ((message, received),) = two.snapshots
        assert message == announcement()
        assert received.read_bytes() == path.read_bytes()
        assert received.parent == two.directory
        assert files(two) == [path.name]
        await until_async(lambda: len(two.messages()) == beats)


@pytest.mark.parametrize("damage", ["flipped", "cut", "foreign"])
@on_loop
async def test_corrupt_or_foreign_snapshot_is_rejected(
    damage: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        cluster_id = 0xBAD if damage == "foreign" else CLUSTER
        path = snapshot_file(tmp_path / "out", 1024**2, cluster_id)
        data = bytearray(path.read_bytes())
        if damage == "flipped":
            data[len(data) // 2] ^= 1
        elif damage == "cut":
            del data[-40:]
        path.write_bytes(data)
        assert await one.peers.send_snapshot(2, announcement(), FileContent(path)) is False
        assert (two.snapshots, files(two)) == ([], [])
        assert lines(caplog, "rejected the snapshot from 1")
        assert lines(caplog, "member 2 rejected the snapshot")
        await until_async(lambda: two.peers._reception is None)
        assert await one.peers.send_snapshot(
            2, announcement(), FileContent(snapshot_file(tmp_path / "good", 1024**2))
        )


@on_loop
async def test_interrupted_transfer_leaves_no_file(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 4 * 1024**2)
        sending = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 4 * 1024**2))
        )
        await until_async(lambda: files(two))
        assert two.peers._reception is not None
        two.peers._reception._connection.abort("cut")
        assert await sending is False
        await until_async(lambda: not files(two) and two.peers._reception is None)
        assert two.snapshots == []


@on_loop
async def test_transfer_that_is_canceled_again_while_it_cleans_up_leaves_no_file(
    tmp_path: Path,
) -> None:
    """A member that stops cancels a transfer after its lost connection has done so."""
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 4 * 1024**2)
        sending = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 4 * 1024**2))
        )
        await until_async(lambda: files(two))
        reception = two.peers._reception
        while reception.task.cancel():  # noqa: ASYNC110 - cancels it at every step
            await asyncio.sleep(0)
        assert files(two) == []
        reception._connection.abort("cut")
        assert await sending is False


@on_loop
async def test_a_sender_that_starts_over_replaces_its_old_transfer(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 2 * 1024**2)
        first = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 8 * 1024**2))
        )
        await until_async(lambda: files(two))
        second = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 8 * 1024**2))
        )
        assert await second is True
        assert await first is False
        assert len(two.snapshots) == 1
        assert files(two) == [path.name]


@on_loop
async def test_a_new_leader_replaces_the_transfer_of_the_former_one(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2, 3) as (one, two, three):
        path = snapshot_file(tmp_path / "out", 4 * 1024**2)
        first = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 8 * 1024**2))
        )
        await until_async(lambda: files(two))
        assert (
            await three.peers.send_snapshot(2, announcement(3), FileContent(path, 8 * 1024**2))
            is True
        )
        assert await first is False
        ((message, received),) = two.snapshots
        assert message == announcement(3)
        assert received.read_bytes() == path.read_bytes()
        assert files(two) == [path.name]


@on_loop
async def test_a_sender_that_lost_power_does_not_delay_the_next_one(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2, 3) as (_one, two, three):
        announce = wire.frame(FrameKind.SNAPSHOT, to_wire(announcement()), 1000)
        silent = asyncio.create_task(raw(two, hello(1, 2, purpose=2) + announce))
        await until_async(lambda: files(two))
        path = snapshot_file(tmp_path / "out", 1024**2)
        assert await three.peers.send_snapshot(2, announcement(3), FileContent(path)) is True
        response, writer = await silent
        writer.close()
        assert b"replaced by a newer transfer from 3" in response
        assert files(two) == [path.name]


def pause_preparation(receiver: PeerHarness) -> asyncio.Event:
    """Makes preparation wait for `receiver.gate`. Returns an event that is set when it begins."""
    began = asyncio.Event()

    async def prepare(*_: object) -> None:
        began.set()
        await receiver.gate.wait()

    receiver.peers._sink = dataclasses.replace(receiver.peers._sink, prepare=prepare)
    return began


@pytest.mark.parametrize("next_sender", [1, 3])
@pytest.mark.parametrize("disconnects", [False, True])
@on_loop
async def test_a_complete_file_reaches_the_member_which_installs_or_removes_it(
    tmp_path: Path, next_sender: int, disconnects: bool
) -> None:
    async with PeerGroup(tmp_path, 1, 2, 3) as (one, two, three):
        preparing, path = pause_preparation(two), snapshot_file(tmp_path / "out", 1024**2)
        first = asyncio.create_task(one.peers.send_snapshot(2, announcement(), FileContent(path)))
        await preparing.wait()
        if disconnects:
            two.peers._reception._connection.abort("cut")
            await first
        peers, message = {1: one, 3: three}[next_sender].peers, announcement(next_sender)
        with pytest.raises(ConnectionError, match="a snapshot from 1 is being verified"):
            await asyncio.wait_for(peers.send_snapshot(2, message, FileContent(path)), 5)
        two.gate.set()
        assert await first is not disconnects
        await until_async(lambda: two.peers._reception is None)
        assert await peers.send_snapshot(2, message, FileContent(path))
        assert [each for each, _ in two.snapshots] == [announcement(), message]


@on_loop
async def test_stop_does_not_wait_for_the_preparation_of_a_complete_file(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        preparing, path = pause_preparation(two), snapshot_file(tmp_path / "out", 1024**2)
        sending = asyncio.create_task(one.peers.send_snapshot(2, announcement(), FileContent(path)))
        await preparing.wait()
        await asyncio.wait_for(two.peers.stop(), 5)
        assert (await sending, two.snapshots) == (False, [])


@on_loop
async def test_a_rejected_sender_does_not_interrupt_a_transfer(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 2 * 1024**2)
        sending = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 8 * 1024**2))
        )
        await until_async(lambda: files(two))
        response, writer = await raw(two, hello(3, 9, purpose=2))
        writer.close()
        assert b"not member 9" in response
        assert await sending is True


@pytest.mark.patches
@on_loop
async def test_idle_sender_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_IDLE_S", 0.1)
    async with PeerGroup(tmp_path, 1, 2) as (_one, two):
        announce = wire.frame(FrameKind.SNAPSHOT, to_wire(announcement()), 1000)
        response, writer = await raw(two, hello(1, 2, purpose=2) + announce)
        writer.close()
        assert response.endswith(
            wire.frame(FrameKind.RECEIVED, False, "the sender stopped responding")
        )
        assert files(two) == []


@on_loop
async def test_receiver_does_not_time_out_while_the_sender_verifies(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 300_000)
        content = FileContent(path)
        blocks = [await content.read(), await content.read()]

        async def read() -> bytes:
            if len(blocks) == 1:
                await asyncio.sleep(3 * snapshot_transfer.SNAPSHOT_IDLE_S)
            return blocks.pop(0)

        content.read = read
        assert await one.peers.send_snapshot(2, announcement(), content)
        assert two.snapshots[0][1].read_bytes() == path.read_bytes()


@pytest.mark.patches
@pytest.mark.integration
@on_loop
async def test_sender_does_not_time_out_while_a_slow_disk_writes_the_last_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        worker, disk = two.peers._sink.worker, asyncio.Lock()
        run = worker.run

        async def run_slowly(job: Callable[[], object]) -> object:
            async with disk:
                await asyncio.sleep(snapshot_transfer.SNAPSHOT_IDLE_S / 3)
                return await run(job)

        monkeypatch.setattr(worker, "run", run_slowly)
        content = FileContent(snapshot_file(tmp_path / "out", 16 * 1024**2))
        assert await one.peers.send_snapshot(2, announcement(), content)


@pytest.mark.parametrize("small_blocks", [1, 3])
@on_loop
async def test_receiver_does_not_time_out_if_the_sender_stalls_after_a_frame_header(
    tmp_path: Path, small_blocks: int
) -> None:
    """A spool can begin between any two reads."""
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path = snapshot_file(tmp_path / "out", 300_000)
        content, data = FileContent(path), path.read_bytes()
        ends = [100_000 + count * FRAME_HEADER_BYTES for count in range(small_blocks + 1)]
        blocks = [data[start:end] for start, end in pairwise([0, *ends, len(data)])]

        async def read() -> bytes:
            if len(blocks) == 1:
                await asyncio.sleep(10 * snapshot_transfer.SNAPSHOT_IDLE_S)
            return blocks.pop(0)

        content.read = read
        assert await one.peers.send_snapshot(2, announcement(), content)
        assert two.snapshots[0][1].read_bytes() == data


@pytest.mark.integration
@pytest.mark.parametrize("is_intact", [True, False])
@on_loop
async def test_store_is_extracted_while_the_snapshot_arrives(
    tmp_path: Path, is_intact: bool
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        path, store = snapshot_file(tmp_path / "out", 24 * 1024**2), two.local.received_store
        expected = b"".join(image(OsDisk(), path))
        content = FileContent(path)
        read, read_bytes = content.read, 0

        async def pause_near_the_end() -> bytes:
            nonlocal read_bytes
            block = await read()
            read_bytes += len(block)
            if read_bytes == content.size_bytes:
                await until_async(lambda: store.exists() and store.stat().st_size > 8 * 1024**2)
                return block if is_intact else bytes(len(block))
            return block

        content.read = pause_near_the_end
        assert await one.peers.send_snapshot(2, announcement(), content) is is_intact
        if is_intact:
            assert store.read_bytes() == expected
        else:
            assert (files(two), store.exists()) == ([], False)


SNAPSHOT_GARBAGE = {
    "no announcement": wire.frame(FrameKind.CHUNK, 0, b""),
    "another message": wire.frame(FrameKind.SNAPSHOT, to_wire(heartbeat(1, 2)), 10),
    "another sender": wire.frame(FrameKind.SNAPSHOT, to_wire(announcement(3)), 10),
    "no size": wire.frame(FrameKind.SNAPSHOT, to_wire(announcement()), 0),
    "longer": wire.frame(FrameKind.SNAPSHOT, to_wire(announcement()), 1)
    + wire.frame(FrameKind.CHUNK, 0xE3069283, b"123456789"),
}


@pytest.mark.parametrize("name", SNAPSHOT_GARBAGE)
@on_loop
async def test_malformed_transfer_leaves_no_file(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (_one, two):
        try:
            _response, writer = await raw(two, hello(1, 2, purpose=2) + SNAPSHOT_GARBAGE[name])
        except ConnectionResetError:
            pass
        else:
            writer.close()
        await until_async(
            lambda: lines(caplog, "closed the connection from member 1: malformed data")
        )
        await until_async(lambda: two.peers._reception is None)
        assert (files(two), two.snapshots) == ([], [])


@on_loop
async def test_chunk_checksum_mismatch_is_reported_on_both_sides(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (_one, two):
        announce = wire.frame(FrameKind.SNAPSHOT, to_wire(announcement()), 9)
        chunk = wire.frame(FrameKind.CHUNK, 0xE3069284, b"123456789")
        response, writer = await raw(two, hello(1, 2, purpose=2) + announce + chunk)
        writer.close()
        reason = "a chunk has a wrong checksum"
        assert response.endswith(wire.frame(FrameKind.RECEIVED, False, reason))
        assert lines(caplog, reason)
        await until_async(lambda: two.peers._reception is None)


@on_loop
async def test_stop_cancels_transfers_rpcs_and_connection_attempts(tmp_path: Path) -> None:
    logging.getLogger("kvstore.store.peers").setLevel(logging.DEBUG)
    before = asyncio.all_tasks()
    group = PeerGroup(tmp_path, 1, 2)
    async with group as (one, two):
        path = snapshot_file(tmp_path / "out", 4 * 1024**2)
        sending = asyncio.create_task(
            one.peers.send_snapshot(2, announcement(), FileContent(path, 4 * 1024**2))
        )
        pending_call = asyncio.create_task(one.peers.call(2, "wait", b"", 5.0))
        one.peers.update([two.member(), MemberRecord(3, "m3", ("http://127.0.0.1:1",))])
        await until_async(lambda: files(two) and two.requests)
    with pytest.raises(ConnectionError):
        await pending_call
    await asyncio.gather(sending, return_exceptions=True)
    assert files(two) == []
    others = asyncio.all_tasks() - before
    assert not [task for task in others if not task.done()]


@pytest.mark.patches
@pytest.mark.integration
@on_loop
async def test_member_of_version_1_1_is_sent_chunks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That version rejects the newer purpose, and closes the connection if a frame is larger."""
    monkeypatch.setattr(server, "CHUNK_BYTES", 256 * 1024)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        purposes = []

        def rejection_reason(hello: wire.Hello) -> str:
            purposes.append(hello.purpose)
            return "no connection serves the purpose 4" if hello.purpose == 4 else ""

        monkeypatch.setattr(two.peers, "rejection_reason", rejection_reason)
        path = snapshot_file(tmp_path / "out", 10 * 1024**2)
        content = FileContent(path, block_bytes=STREAM_BLOCK_BYTES)
        assert await one.peers.send_snapshot(2, announcement(), content) is True
        assert [each for each in purposes if each in wire.TRANSFERS] == [4, 2]
        assert two.snapshots[0][1].read_bytes() == path.read_bytes()


@pytest.mark.patches
@on_loop
async def test_other_rejections_do_not_fall_back_to_chunks(tmp_path, monkeypatch):
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        purposes = []

        def rejection_reason(hello):
            purposes.append(hello.purpose)
            return "the member is stopping" if hello.purpose == wire.Purpose.SNAPSHOT else ""

        monkeypatch.setattr(two.peers, "rejection_reason", rejection_reason)
        content = FileContent(snapshot_file(tmp_path / "out", 1024))
        with pytest.raises(PeerRejectedError, match="is stopping"):
            await one.peers.send_snapshot(2, announcement(), content)
        assert [each for each in purposes if each in wire.TRANSFERS] == [wire.Purpose.SNAPSHOT]


@on_loop
async def test_file_that_is_longer_than_announced_is_rejected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        content = FileContent(snapshot_file(tmp_path / "out", 1000))
        content.size_bytes -= 1
        assert await one.peers.send_snapshot(2, announcement(), content) is False
        await until_async(lambda: two.peers._reception is None)
        assert lines(caplog, "the snapshot is longer than announced")
        assert (files(two), two.snapshots) == ([], [])
