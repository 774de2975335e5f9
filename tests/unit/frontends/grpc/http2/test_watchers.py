"""Stalled watchers over HTTP/2 do not block other clients and use bounded memory."""

from __future__ import annotations

import resource
import time
from collections import defaultdict
from collections.abc import Iterator

import pytest

from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.http2.frames import Setting
from kvstore.pb import rpc_pb2
from tests.support.time_limits import within_s
from tests.unit.frontends.grpc.client import Client, create
from tests.unit.frontends.grpc.conftest import Local
from tests.unit.frontends.grpc.http2.raw import Raw, message, request_headers

pytestmark = pytest.mark.integration


STALLED = 100
PUTS = 300
VALUE = bytes(5000)
WATCH = "/etcdserverpb.Watch/Watch"


@pytest.fixture
def local() -> Iterator[Local]:
    server = Local()
    yield server
    server.close()


class Watchers:
    """Watch streams for key `k` on one connection, one watcher each. They are read only on
    demand."""

    def __init__(self, raw: Raw, count: int) -> None:
        self.raw = raw
        self.created: set[int] = set()
        self.revisions: dict[int, list[int]] = defaultdict(list)
        """The revisions of the events received on each stream."""
        self.received = 0
        self._rest: dict[int, bytes] = defaultdict(bytes)
        request = message(create(b"k").SerializeToString())
        for stream_id in range(1, 2 * count, 2):
            raw.send(raw.headers(stream_id, request_headers(path=WATCH)))
            raw.data(stream_id, request)
        while len(self.created) < count:
            self.read()

    def read(self) -> None:
        """Reads one frame and replenishes the windows."""
        kind, _, stream_id, payload = self.raw.next()
        if kind != frames.DATA:
            return
        self.raw.window_update(0, len(payload))
        self.raw.window_update(stream_id, len(payload))
        data = self._rest[stream_id] + payload
        while len(data) >= 5 and len(data) >= (end := 5 + int.from_bytes(data[1:5], "big")):
            response = rpc_pb2.WatchResponse.FromString(data[5:end])
            data = data[end:]
            if response.created:
                self.created.add(stream_id)
            self.revisions[stream_id] += [event.kv.mod_revision for event in response.events]
            self.received += len(response.events)
        self._rest[stream_id] = data

    def read_events(self, count: int) -> None:
        """Reads until `count` events have been received in total."""
        while self.received < count:
            self.read()


@pytest.mark.parametrize("stall", ["window", "socket"])
def test_stalled_watchers_do_not_block_others(local: Local, stall: str) -> None:
    wide = () if stall == "window" else ((Setting.INITIAL_WINDOW_SIZE, 2**31 - 1),)
    client = Client(local.channel)
    with Raw(local.target, wide) as stalled, Raw(local.target) as reading:
        if stall == "socket":
            stalled.window_update(0, 2**30)
        Watchers(stalled, STALLED)  # this connection is never read again
        readers = Watchers(reading, 5)
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        begin = time.monotonic()
        for done in range(50, PUTS + 1, 50):
            for _ in range(50):
                client.put(b"k", VALUE)
            readers.read_events(5 * done)
        took = time.monotonic() - begin
        grown_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        assert list(readers.revisions.values()) == [list(range(2, PUTS + 2))] * 5
        assert took < within_s(10)
        # Buffering 1.5 MB for each of the 100 watchers would take 150 MB.
        assert grown_kib < 100_000
        assert client.range(b"k").kvs[0].mod_revision == PUTS + 1


def test_a_stalled_watcher_catches_up_when_it_reads_again(local: Local) -> None:
    client = Client(local.channel)
    with Raw(local.target) as raw:
        watchers = Watchers(raw, 1)
        for _ in range(PUTS):
            client.put(b"k", VALUE)
        watchers.read_events(PUTS)
        assert watchers.revisions[1] == list(range(2, PUTS + 2))
