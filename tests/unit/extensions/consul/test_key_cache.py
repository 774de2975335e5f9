"""Keeping an in-memory copy of a key range current, and reloading it after a compaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.extensions.consul import key_cache
from kvstore.extensions.consul.key_cache import sync_keys
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.pb.rpc_pb2 import RangeResponse, WatchResponse
from kvstore.store.member.results import ReadResult
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async


class Stream:
    def __init__(self, messages: list[WatchResponse]) -> None:
        self.pending = messages
        self.starts_at = 0
        self.closed = False

    def request(self, request: Any) -> None:
        self.starts_at = request.create_request.start_revision

    def take(self, most: int, _most_bytes: int) -> list[bytes]:
        taken, self.pending[:] = self.pending[:most], self.pending[most:]
        return [each.SerializeToString() for each in taken]

    def close(self) -> None:
        self.closed = True


class Member:
    """A fake node that rejects the first read and compacts its history once."""

    def __init__(self) -> None:
        self.kv = self.watches = self
        self.reads = 0
        changed = WatchResponse(events=[Event(kv=KeyValue(key=b"/b"))])
        self.streams = [Stream([changed, WatchResponse(canceled=True)]), Stream([changed])]
        self.opened: list[Stream] = []

    def range(self, request: Any, done: Callable[..., None]) -> None:
        assert (request.key, request.range_end, request.serializable) == (b"/", b"0", True)
        self.reads += 1
        if self.reads == 1:
            done(None, TOO_MANY_REQUESTS)
            return
        found = RangeResponse(kvs=[KeyValue(key=b"/a")])
        done(ReadResult(10 * self.reads, found.SerializeToString()), None)

    def open(self, _woken: Callable[[], None]) -> Stream:
        self.opened.append(self.streams.pop(0))
        return self.opened[-1]


@on_loop
async def test_keys_are_reloaded_when_changes_may_be_missing(monkeypatch: Any) -> None:
    monkeypatch.setattr(key_cache, "_RETRY_S", 0.0)
    member: Any = Member()
    received: list[Any] = []

    async def loaded(kvs: Sequence[Any], revision: int) -> None:
        received.append((revision, [kv.key for kv in kvs]))

    task = asyncio.create_task(
        sync_keys(member, b"/", b"0", loaded, lambda event: received.append(event.kv.key))
    )
    await until_async(lambda: len(received) == 4)
    assert received == [(20, [b"/a"]), b"/b", (30, [b"/a"]), b"/b"]
    assert [each.starts_at for each in member.opened] == [21, 31], "nothing in between is missed"
    task.cancel()
    await asyncio.wait((task,))
    assert all(each.closed for each in member.opened)
