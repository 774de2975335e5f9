"""Tests of streaming the live store to a follower."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.store.member.data import snapshot_sender, snapshots, store_streams
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.stream_pacer import StreamPacer
from kvstore.store.member.limits import DELAYED_WRITE_S, THROTTLED_STREAM_BYTES_PER_S
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.statemachine.meta import load_state
from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage import snapshot
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_in_full
from kvstore.store.storage.snapshot_stream import SnapshotStream
from tests.support.event_loops import in_real_time, on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, forget_logs, get, put, running

_SUBPROCESS = "a subprocess copies the store"
_KEYS = 40
_PAGE_BYTES = 4096
_LEAF = 2
_MARKERS = {"leaf": b"value-1-", "overflow page": b"value-39-", "index": b"k20\0\0"}


@pytest.fixture(autouse=True)
def _stream_small_stores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_sender, "LIVE_SNAPSHOT_MIN_BYTES", 0)
    monkeypatch.setattr(snapshot_sender, "SNAPSHOT_SEND_RETRY_S", 0.01)


async def fill(node: Member) -> None:
    for number in range(_KEYS):
        await put(node, b"k%d" % number, b"value-%d-" % number + os.urandom(number**2 * 200))


@asynccontextmanager
async def one_behind(tmp_path: Path) -> AsyncIterator[tuple[Nodes, Member, str]]:
    """Yields the cluster, its leader, and the name of a stopped member that needs a snapshot."""
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        del nodes.by_name[behind.config.name]
        await fill(leader)
        await forget_logs(leader, *nodes.by_name.values())
        yield nodes, leader, behind.config.name


async def catch_up(nodes: Nodes, leader: Member, name: str) -> None:
    back = await nodes.start(name, nodes.urls("a", "b", "c"))
    await until_async(lambda: back.revision == leader.revision, timeout_s=30)
    for key in (b"k0", b"k%d" % (_KEYS - 1)):
        assert (await get(back, key)).kvs == (await get(leader, key)).kvs
    assert not runtime_of(back).opened.files.received_store.exists()


def is_in_a_leaf_node(content: bytes, position: int) -> bool:
    offset = position % _PAGE_BYTES
    flags, _, nodes_start = struct.unpack_from("=10x3H", content, position - offset)
    return flags == _LEAF and offset >= nodes_start


@contextmanager
def corrupted(files: MemberFiles, marker: bytes) -> Iterator[None]:
    path = files.received_store.with_name("store.mdb")
    content = path.read_bytes()
    starts = [each.start() for each in re.finditer(re.escape(marker), content)]
    if marker == _MARKERS["index"]:
        # The unused part of any other page can have a stale copy, which its checksum covers too.
        starts = [start for start in starts if is_in_a_leaf_node(content, start)]
    assert starts
    with path.open("r+b") as file:
        for start in starts:
            os.pwrite(file.fileno(), marker.upper(), start)
    yield
    with path.open("r+b") as file:
        file.write(content)


def content_of(stream: SnapshotStream) -> bytes:
    with closing(stream):
        return b"".join(iter(stream.read, b""))


@pytest.mark.integration
@in_real_time(_SUBPROCESS)
async def test_leader_writes_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with one_behind(tmp_path) as (nodes, leader, name):
        monkeypatch.setattr(runtime_of(leader).snapshots, "usable", None)
        await catch_up(nodes, leader, name)
        await until_async(lambda: not runtime_of(leader).streams._streams)


@pytest.mark.integration
@pytest.mark.parametrize("has_space", [True, False])
@in_real_time(_SUBPROCESS)
async def test_growing_store_is_released_and_the_follower_still_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_space: bool
) -> None:
    monkeypatch.setattr(store_streams, "MAX_STREAM_GROWTH_BYTES", -1)
    async with one_behind(tmp_path) as (nodes, leader, name):
        runtime, released = runtime_of(leader), []
        files, spool = runtime.opened.files, runtime.opened.files.spool

        def spool_and_look(stream) -> None:
            try:
                if has_space:
                    spool(stream)
                else:
                    stream.spill(files.disk, tmp_path / "missing" / "spool")
            finally:
                released.append(stream._image._image._process.returncode is not None)

        monkeypatch.setattr(files, "spool", spool_and_look)
        if has_space:
            monkeypatch.setattr(runtime.snapshots, "usable", None)
        await catch_up(nodes, leader, name)
        assert released == [True]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "place"),
    [*product(["snapshot", "backup"], ["leaf", "overflow page"]), ("snapshot", "index")],
)
@in_real_time(_SUBPROCESS)
async def test_stream_of_a_corrupt_store_is_never_complete(
    tmp_path: Path, kind: str, place: str
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node)
        runtime_of(node).core.applier.flush()
        files = runtime_of(node).opened.files
        received = []

        def read() -> None:
            stream = files.stream_snapshot(1) if kind == "snapshot" else files.stream_backup()
            with closing(stream):
                received.append(-stream.size_bytes)
                received.extend(map(len, iter(stream.read, b"")))

        with corrupted(files, _MARKERS[place]), pytest.raises(StorageError, match="checksum"):
            read()
        assert not received or sum(received) < 0


@pytest.mark.integration
@in_real_time(_SUBPROCESS)
async def test_backup_does_not_depend_on_the_index(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node)
        for number in range(300):  # The index's last leaf is always verified.
            await put(node, b"later-%d" % number)
        runtime_of(node).core.applier.flush()
        files = runtime_of(node).opened.files
        intact = content_of(files.stream_backup())
        with corrupted(files, _MARKERS["index"]):
            assert content_of(files.stream_backup()) == intact


@pytest.mark.integration
@pytest.mark.parametrize("has_free_pages", [False, True])
@in_real_time(_SUBPROCESS)
async def test_streamed_store_is_intact_and_has_few_free_pages(
    tmp_path: Path, has_free_pages: bool
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        runtime, files = runtime_of(node), runtime_of(node).opened.files
        await fill(node)
        with closing(files.store.read()):  # Meanwhile, no page is reused.
            for _ in range(100 * has_free_pages):
                await put(node, b"k0")
                runtime.core.applier.flush()
        runtime.core.applier.flush()
        total_bytes, in_use_bytes = files.store_sizes()
        assert (total_bytes > 1.2 * in_use_bytes) == has_free_pages
        stream = files.stream_snapshot(1)
        for _ in range(50):  # These commits must not change the copy.
            await put(node, b"k1")
            runtime.core.applier.flush()
        sent, image = tmp_path / "sent", tmp_path / "image"
        sent.write_bytes(content_of(stream))
        header = snapshot.extract_to(files.disk, sent, image)
        verify_in_full(image, TABLES)
        assert image.stat().st_size == (in_use_bytes if has_free_pages else total_bytes)
        with closing(LmdbStore(image, TABLES)) as store, closing(store.read()) as txn:
            assert load_state(txn).applied_index == header.index


@pytest.mark.integration
@in_real_time(_SUBPROCESS)
async def test_follower_verifies_the_received_store_after_it_has_begun_to_serve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one_behind(tmp_path) as (nodes, leader, name):
        with monkeypatch.context() as patch:
            patch.setattr(Snapshots, "due", lambda _snapshots: False)
            await catch_up(nodes, leader, name)
            files = runtime_of(nodes.by_name[name]).opened.files
            assert (files.is_verified, files.store.is_verified) == (False, False)
        await put(leader, b"later")  # The next snapshot is due only after another entry.
        await until_async(lambda: files.is_verified and files.store.is_verified)


@pytest.mark.integration
@pytest.mark.parametrize("ends_by", ["the stream's end", "the time limit"])
@in_real_time(_SUBPROCESS)
async def test_stream_postpones_a_periodic_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends_by: str
) -> None:
    monkeypatch.setattr(snapshots, "SNAPSHOT_CHECK_S", 0.01)
    async with running(tmp_path, "a") as nodes, AsyncExitStack() as stack:
        node = nodes.by_name["a"]
        runtime = runtime_of(node)
        await until_async(lambda: not runtime.snapshots.due())
        await stack.enter_async_context(runtime.streams.open(runtime.opened.files.stream_backup))
        before, checks = runtime.snapshots.latest, []
        await put(node, b"k")

        def due() -> bool:
            checks.append(True)
            return runtime.snapshots.latest == before

        monkeypatch.setattr(runtime.snapshots, "due", due)
        await until_async(lambda: len(checks) > 5)
        assert runtime.snapshots.latest == before
        if ends_by == "the time limit":
            monkeypatch.setattr(snapshots, "SNAPSHOT_POSTPONEMENT_S", 0)
        else:
            await stack.aclose()
        await until_async(lambda: runtime.snapshots.latest != before)


@pytest.mark.parametrize(
    ("min_cost_bytes", "is_refused", "is_installed"),
    [(0, False, True), (0, True, False), (1 << 30, False, False)],
)
@pytest.mark.integration
@in_real_time(_SUBPROCESS)
async def test_long_backlog_is_replaced_by_a_snapshot_unless_that_fails(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    min_cost_bytes: int,
    is_refused: bool,
    is_installed: bool,
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(snapshot_sender, "REPLAY_COST_BYTES_MIN", min_cost_bytes)
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=10) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for _ in range(200):
            await put(leader, b"k")
        if is_refused:
            monkeypatch.setattr(runtime_of(leader).peers, "send_snapshot", refuse)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        assert ("installed snapshot" in caplog.text) is is_installed
        assert caplog.text.count("sending snapshot") == (min_cost_bytes == 0)


async def refuse(*_arguments: object) -> bool:
    return False


@on_loop
async def test_stream_is_throttled_only_while_an_entry_waits() -> None:
    clock = asyncio.get_running_loop().time
    raft = SimpleNamespace(applied_index=0, last_index=1)
    pacer = StreamPacer(SimpleNamespace(raft=raft, clock=clock))

    async def seconds_for_one_second_of_data() -> float:
        began = clock()
        await pacer.pace(THROTTLED_STREAM_BYTES_PER_S)
        return round(clock() - began, 1)

    assert await seconds_for_one_second_of_data() == 0
    await asyncio.sleep(1.1 * DELAYED_WRITE_S)
    assert [await seconds_for_one_second_of_data() for _ in range(2)] == [1, 1]
    raft.applied_index, raft.last_index = 1, 2
    assert await seconds_for_one_second_of_data() == 0
