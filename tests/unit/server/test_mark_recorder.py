"""Tests for the time marks that members record."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.extensions.backups import mark_recorder
from kvstore.extensions.backups.mark_recorder import MarkRecorder, recording_marks
from kvstore.store.backup.time_marks import TimeMark, unpack_marks
from kvstore.store.member.member import Member
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import context_of
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import put, running


def test_marks_are_merged_limited_and_never_from_the_future(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mark_recorder, "_MAX_MARKS", 3)
    node: Any = SimpleNamespace(compact_revision=-1)
    recorder = MarkRecorder(node, node)

    def record(revision: int, now_ms: int) -> list[TimeMark]:
        node.revision, node.wall_ms, node.clock = revision, lambda: now_ms, lambda: 0
        recorder.record(now_ms - 5)
        return unpack_marks(recorder.packed())

    record(2, 1_000)
    assert record(2, 2_000) == [(2, 1_001, 1_995)]
    record(3, 3_000)
    record(4, 4_000)
    assert [mark.revision for mark in record(5, 5_000)] == [3, 4, 5]
    assert record(6, 3_500) == [(3, 3_001, 2_995), (6, 3_501, 3_495)]
    node.compact_revision = 6
    assert [mark.revision for mark in record(7, 6_000)] == [6, 7]


def test_no_mark_covers_the_time_that_a_clock_jump_skips() -> None:
    node: Any = SimpleNamespace(compact_revision=-1, revision=5)
    recorder = MarkRecorder(node, node)
    for clock_s, now_ms in ((0, 1_000), (1, 3_600_000), (60, 3_659_000)):
        node.wall_ms, node.clock = lambda at=now_ms: at, lambda at=clock_s: at
        recorder.record(now_ms)
    assert unpack_marks(recorder.packed()) == [(5, 3_600_001, 3_659_000)]


def recording(node: Member) -> AbstractAsyncContextManager[None]:
    context = context_of(node)
    return recording_marks(context.store, context.member)


def marked_revisions(node: Member) -> set[int]:
    recorder = runtime_of(node).backups._time_marks
    assert recorder is not None
    return {mark.revision for mark in unpack_marks(recorder.packed())}


@on_loop
async def test_member_copies_missed_marks_from_a_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mark_recorder, "_INTERVAL_S", 0.01)
    monkeypatch.setattr(mark_recorder, "_PAGE_MARKS", 2)
    async with running(tmp_path, "a", "b", "c") as nodes:
        first, late = nodes.by_name["a"], nodes.by_name["b"]  # c records no marks
        async with recording(first):
            for _ in range(4):
                await put(first, b"k")
                await until_async(lambda: first.revision in marked_revisions(first))
            await until_async(lambda: len(late.cluster.connected_members) == 2)
            async with recording(late):
                await until_async(lambda: marked_revisions(late) >= {2, 3, 4, 5})
        assert first.revision == 5
