"""Tests how an indexer loads, buffers, slices and closes gaps."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import TIMEOUT
from kvstore.model.names import InstanceName
from kvstore.pb import rpc_pb2
from kvstore.registry.catalog_entries import CatalogEntry, Delta
from kvstore.store.member.indexes import indexer as indexer_module
from kvstore.store.member.indexes import key_indexer
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.member.member import Member
from kvstore.store.statemachine import Change, CommandKind, write_txn
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX
from tests.support.event_loops import on_loop
from tests.support.fake_catalog import FollowedCatalog
from tests.support.internals import runtime_of
from tests.unit.store.member.nodes import open_gap, put, running, slice_finely


class Copy:
    """An index that copies the keys under two prefixes."""

    def __init__(self, member: Member) -> None:
        self.values: dict[bytes, bytes] = {}
        self.received: list[bytes] = []
        self.indexer = member.kv.follow("copy", (b"a/", b"a/b/", b"c/"), self.apply)
        self.indexer.start()

    def apply(self, changes: Sequence[KeyChange]) -> None:
        for key, _, stored in changes:
            self.received.append(key)
            if stored is None:
                del self.values[key]
            else:
                self.values[key] = stored.value


class Events:
    """Records the events under one prefix, and None for each gap."""

    def __init__(self, member: Member) -> None:
        self.received: list[bytes | None] = []
        self.indexer = member.kv.follow_encoded(
            "events", (b"a/",), self.apply, held_keys=None, on_gap=self.on_gap
        )
        self.indexer.start()

    def apply(self, changes: Sequence[Change]) -> None:
        self.received += [each.key for each in changes]

    def on_gap(self) -> None:
        self.received.append(None)


def numbered(count: int) -> list[bytes]:
    return [b"a/%04d" % number for number in range(count)]


async def put_all(member: Member, keys: Sequence[bytes]) -> None:
    request = rpc_pb2.TxnRequest(success=[{"request_put": {"key": key}} for key in keys])
    await member.write_async(CommandKind.TXN, request.SerializeToString())


async def delete(member: Member, key: bytes, range_end: bytes = b"") -> None:
    request = rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end)
    await member.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())


async def compact(member: Member) -> None:
    request = rpc_pb2.CompactionRequest(revision=member.revision)
    await member.write_async(CommandKind.COMPACT, request.SerializeToString())


async def until_received(index: Any, count: int) -> None:
    """Returns in the event loop iteration after the index has received that many changes."""
    while len(index.received) < count:  # noqa: ASYNC110
        await asyncio.sleep(0)


@on_loop
async def test_index_receives_existing_keys_and_then_only_its_changes(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        member = nodes.by_name["a"]
        await put_all(member, [b"a/b/1", b"b/1", b"c/1"])
        copy = Copy(member)
        assert list(member.kv.indexers.running) == [copy.indexer]
        await copy.indexer.wait_ready()
        await put_all(member, [b"a/2", b"b/2"])
        assert copy.received == [b"a/b/1", b"c/1", b"a/2"]
        await put(member, b"b/3")
        assert copy.indexer.revision == member.revision

        copy.indexer.stop()
        await delete(member, b"a/2")
        assert b"a/2" in copy.values
        assert not member.kv.indexers.running
        copy.indexer.start()
        await copy.indexer.wait_ready()
        assert copy.values.keys() == {b"a/b/1", b"c/1"}


@on_loop
async def test_only_an_index_with_too_many_changes_falls_behind(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        member, keys = nodes.by_name["a"], numbered(OBSERVED_CHANGES_MAX + 1)
        await put_all(member, [*keys, b"b/1"])
        many, few = Events(member), member.kv.follow("few", (b"b/",), lambda _changes: None)
        few.start()
        await few.wait_ready()
        before, readiness = member.revision, []
        runtime_of(member).core.observers.subscribe(
            lambda _: readiness.append((many.indexer.ready, many.indexer.revision, few.ready))
        )
        await delete(member, b"a/", b"c")
        await many.indexer.wait_ready()
        assert readiness == [(False, before, True)]
        assert many.received == keys


@pytest.mark.patches
@pytest.mark.parametrize("compacts", [False, True])
@on_loop
async def test_gap_yields_differences_or_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compacts: bool
) -> None:
    async with running(tmp_path, "a") as nodes:
        member = nodes.by_name["a"]
        await put_all(member, [b"a/kept", b"a/changed", b"a/deleted"])
        copy, events = Copy(member), Events(member)
        await copy.indexer.wait_ready()
        copy.received.clear()
        monkeypatch.setattr(write_txn, "CHANGES_MAX", 0)
        jobs = runtime_of(member).core.jobs
        jobs.paused = True
        await put(member, b"a/changed", b"new")
        await put(member, b"a/brief")
        await delete(member, b"a/brief")
        await delete(member, b"a/deleted")
        if compacts:
            await compact(member)
        jobs.paused = False
        await copy.indexer.wait_ready()
        await events.indexer.wait_ready()
        assert copy.received == [b"a/changed", b"a/deleted"]
        assert copy.values == {b"a/kept": b"", b"a/changed": b"new"}
        history = [b"a/changed", b"a/brief", b"a/brief", b"a/deleted"]
        assert events.received == ([None] if compacts else history)


@pytest.mark.patches
@pytest.mark.parametrize("cause", ["large commit", "full buffer"])
@pytest.mark.parametrize("compacts", [False, True])
@on_loop
async def test_gap_during_a_scan_does_not_restart_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str, compacts: bool
) -> None:
    async with running(tmp_path, "a") as nodes:
        member, keys, scans = nodes.by_name["a"], numbered(500), []
        await put_all(member, keys)
        slice_finely(monkeypatch)
        copy = Copy(member)
        copy.indexer._on_gap = lambda: scans.append(member.revision)
        await until_received(copy, 1)
        if cause == "large commit":
            monkeypatch.setattr(write_txn, "CHANGES_MAX", 0)
        else:
            monkeypatch.setattr(key_indexer, "BUFFER_BYTES_MAX", 0)
        await delete(member, keys[0])
        await put(member, keys[1], b"new")
        if compacts:
            await compact(member)
        assert len(copy.received) < len(keys)
        await copy.indexer.wait_ready()
        assert len(scans) == 1 + compacts
        assert len(copy.received) == len(keys) + 2
        assert copy.values == {**dict.fromkeys(keys[1:], b""), keys[1]: b"new"}


@pytest.mark.patches
@on_loop
async def test_gap_in_the_middle_of_a_revision_repeats_no_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a") as nodes:
        member, keys = nodes.by_name["a"], numbered(50)
        slice_finely(monkeypatch)
        monkeypatch.setattr(indexer_module, "OBSERVED_CHANGES_MAX", 0)
        events = Events(member)
        await put_all(member, keys)
        await until_received(events, 5)
        assert not events.indexer.ready
        open_gap(member)
        await events.indexer.wait_ready()
        assert events.received == keys


@pytest.mark.patches
@on_loop
async def test_aborted_read_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path, "a") as nodes:
        member, keys = nodes.by_name["a"], numbered(50)
        slice_finely(monkeypatch)
        monkeypatch.setattr(write_txn, "CHANGES_MAX", 0)
        events = Events(member)
        await put_all(member, keys)
        copy = Copy(member)
        await until_received(copy, 2)
        runtime_of(member).core.jobs.abandon(TIMEOUT)
        replayed = len(events.received)
        await delete(member, keys[0])
        await copy.indexer.wait_ready()
        await events.indexer.wait_ready()
        assert list(copy.values) == keys[1:]
        assert events.received == [*keys[:replayed], None]


def deltas(count: int) -> list[Delta]:
    entry = CatalogEntry(InstanceName("default", "payment", "one"), b"{}", 1, 0)
    return [Delta(1, None, entry, None)] * count


@pytest.mark.patches
@on_loop
async def test_further_changes_shorten_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    slice_finely(monkeypatch)
    catalog, received = FollowedCatalog(), []
    indexer = catalog.follow("slow", received.extend, deferred=True)
    indexer.start()
    await indexer.wait_ready()
    for size, total in ((900, 1), (300, 602), (300, 1203), (300, 1800)):
        catalog.publish(*deltas(size))
        assert not indexer.ready
        await asyncio.sleep(0)
        assert len(received) == total
    assert indexer.ready


def test_index_continues_after_an_error_and_can_stop_itself() -> None:
    catalog, jobs, received = FollowedCatalog(), [], []

    def apply(changes: Sequence[Delta]) -> None:
        received.extend(changes)
        if len(received) == 1:
            raise ValueError("a bug")
        if len(received) == 3:
            indexer.stop()

    indexer = catalog.follow("faulty", apply, deferred=True, run=jobs.append)
    indexer.start()
    catalog.publish(*deltas(5))
    with pytest.raises(ValueError, match="a bug"):
        list(jobs.pop())
    list(jobs.pop())
    assert (len(received), indexer.ready, jobs) == (3, False, [])
