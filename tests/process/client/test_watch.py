"""Watches of the blocking client against a real server, including server crashes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.client import (
    Client,
    ConnectError,
    Event,
    EventType,
    Put,
    Watch,
    WatchCanceled,
    WatchCompacted,
    WatchFilter,
    WatchResponse,
)
from kvstore.client.watching import WatchCursor
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.ports import free_ports
from tests.support.time_limits import failure, until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        client.delete_prefix("")
        yield client


def take(watch: Watch, count: int) -> list[Event]:
    """Returns the next `count` events."""
    events: list[Event] = []
    while len(events) < count:
        response = watch.get(within_s(10))
        assert response is not None, f"only {len(events)} of {count} events"
        events.extend(response.events)
    assert len(events) == count
    return events


def test_watch_receives_only_later_events(client: Client) -> None:
    client.put("w/0", "before")
    with client.watch("w/", prefix=True, prev_kv=True) as watch:
        client.put("w/1", "a")
        client.put("w/1", "b")
        client.put("x", "outside")
        client.delete("w/1")
        created, changed, deleted = take(watch, 3)
        assert created.is_create
        assert created.prev_kv is None
        assert not changed.is_create
        assert changed.prev_kv == created.kv
        assert deleted.is_delete
        assert deleted.prev_kv == changed.kv
        assert watch.get(0.05) is None
    assert list(watch) == []


def test_events_iterator_can_resume_within_a_revision(client: Client) -> None:
    with client.watch("w/", prefix=True) as watch:
        client.txn().then(*(Put(f"w/{i}") for i in range(4))).commit()
        # Each loop is left after its first event, in the middle of a revision.
        assert [next(watch.events()).kv.key for _ in range(4)] == [b"w/0", b"w/1", b"w/2", b"w/3"]


def test_historical_start_and_unsplit_revisions(client: Client) -> None:
    first = client.put("w/0", "").header.revision
    client.txn().then(*(Put(f"w/{i}", "txn") for i in range(1, 20))).commit()
    with client.watch("w/", prefix=True, start_revision=first) as watch:
        assert len(take(watch, 20)) == 20
        client.txn().then(Put("w/a"), Put("w/b")).commit()
        live = next(watch)
        assert len(live.events) == 2
        assert live.revision == live.header.revision == live.events[0].kv.mod_revision


def test_filters_and_single_keys(client: Client) -> None:
    with (
        client.watch("k", filters=[WatchFilter.NO_PUT]) as deletes,
        client.watch("k", filters=[WatchFilter.NO_DELETE]) as puts,
        client.watch("k", range_end="m") as both,
    ):
        client.put("k", "1")
        client.delete("k")
        client.put("m", "outside")
        client.put("k", "2")
        assert [e.type for e in take(both, 3)] == [
            EventType.PUT,
            EventType.DELETE,
            EventType.PUT,
        ]
        assert take(deletes, 1)[0].is_delete
        assert [e.kv.value for e in take(puts, 2)] == [b"1", b"2"]


def test_fragments_are_reassembled(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fragments: list[bool] = []

    def feed(cursor: WatchCursor, message: Any) -> WatchResponse | None:
        fragments.append(message.fragment)
        return original(cursor, message)

    original = WatchCursor.feed
    monkeypatch.setattr(WatchCursor, "feed", feed)
    keys = [f"f/{i}" for i in range(3)]
    for value in ("x" * 450_000, "y" * 450_000):
        revision = client.txn().then(*(Put(key, value) for key in keys)).commit().header.revision
    # With previous values, the revision is 2.7 MB, which exceeds the 2 MB fragment limit.
    with client.watch(
        "f/", prefix=True, start_revision=revision, prev_kv=True, fragment=True
    ) as watch:
        response = watch.get(within_s(10))
    assert response is not None
    assert [e.kv.key.decode() for e in response.events] == keys
    assert any(fragments)


def test_progress_on_request(client: Client) -> None:
    with client.watch("quiet") as watch:
        revision = client.put("elsewhere", "x").header.revision

        # The server responds only after all watchers of the stream have caught up.
        def progress() -> WatchResponse | None:
            watch.request_progress()
            return watch.get(0.2)

        response = until(progress, "a progress notification")
        assert response.is_progress
        assert response.revision >= revision
        assert watch.next_revision == response.revision + 1


def test_compaction_cancels_the_watch(client: Client) -> None:
    start = client.put("k", "1").header.revision
    last = client.put("k", "2").header.revision
    client.compact(last)
    with client.watch("k", start_revision=start) as watch:
        with pytest.raises(WatchCompacted) as caught:
            watch.get(within_s(5))
        assert caught.value.compact_revision == last
        with pytest.raises(WatchCompacted):
            next(watch)
        # Nothing leaks even if the caller never cancels the watch.
        until(lambda: watch._stop not in client._connection.closing._callbacks)


def test_rejected_watch_raises_the_cause(client: Client) -> None:
    with pytest.raises(WatchCanceled):
        client.watch("b", range_end="a", timeout=within_s(5))
    with Client(f"127.0.0.1:{free_ports(1)[0]}") as unreachable:
        failure(lambda timeout_s: unreachable.watch("k", timeout=timeout_s), ConnectError)


def test_cancel_wakes_a_reader(client: Client) -> None:
    watch = client.watch("k")
    seen: list[object] = []
    reader = threading.Thread(target=lambda: seen.extend(watch))
    reader.start()
    client.put("k", "v")
    until(lambda: seen)
    watch.cancel()
    watch.cancel()
    reader.join(within_s(5))
    assert not reader.is_alive()
    assert len(seen) == 1


def test_a_slow_reader_loses_nothing(client: Client) -> None:
    with client.watch("s") as watch:
        for i in range(100):
            client.put("s", str(i))
        time.sleep(0.1)
        assert len(watch._ready) <= 64
        assert [int(e.kv.value) for e in take(watch, 100)] == list(range(100))


def test_no_gaps_or_duplicates_when_the_server_is_killed(cluster: Cluster, client: Client) -> None:
    server = cluster.servers[0]
    written: list[int] = []
    stop = threading.Event()

    def write() -> None:
        with cluster.client() as writer:
            number = 0
            while not stop.is_set():
                try:
                    written.append(writer.put("n", str(number), timeout=2).header.revision)
                    number += 1
                except Exception:  # not applied or unknown; the watch shows which
                    continue

    def wait_for_more_writes() -> None:
        enough = len(written) + 20
        until(lambda: len(written) >= enough, "more writes")

    with client.watch("n", require_leader=True) as watch:
        thread = threading.Thread(target=write)
        thread.start()
        try:
            wait_for_more_writes()
            for _ in range(2):
                server.kill()
                server.start()
                wait_for_more_writes()
        finally:
            stop.set()
            thread.join()
        found = client.get("n")
        assert found is not None
        revisions: list[int] = []
        while not revisions or revisions[-1] < found.mod_revision:
            response = watch.get(within_s(10))
            assert response is not None
            revisions += [e.kv.mod_revision for e in response.events]
    first = revisions[0]
    # The only writer creates every revision, so the events must be consecutive.
    assert revisions == list(range(first, found.mod_revision + 1))
    assert set(written) <= set(revisions)
