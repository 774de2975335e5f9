"""Hub tests beyond the golden scripts: sharing, limits, slicing, store errors and wakeups."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.watch import WatchHub, limits
from tests.support.memory import limit_share
from tests.support.sizes import nightly
from tests.unit.store.watch.model import (
    Change,
    ModelHistory,
    ModelView,
    cancel,
    create,
    decode,
    header,
    hub_on,
    progress,
    pseudo_random,
    pump_dry,
    take,
)


def test_watchers_on_different_streams_share_encoded_response() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    streams = [hub.open(lambda: None) for _ in range(3)]
    for stream in streams:
        stream.request(create(b"k"))
        stream.take(10, 1 << 20)
    hub.publish(history.commit((b"k", b"v" * 1000)))
    first, second, third = (stream.take(10, 1 << 20)[0] for stream in streams)
    assert first is second is third


def test_replayed_watchers_share_bytes_too() -> None:
    history = ModelHistory()
    history.commit((b"k", b"v"))
    hub = hub_on(history)
    streams = [hub.open(lambda: None) for _ in range(2)]
    for stream in streams:
        stream.request(create(b"k", start_revision=1))
    pump_dry(hub)
    first, second = (stream.take(10, 1 << 20)[1] for stream in streams)
    assert first is second


def test_publish_visits_only_watchers_of_changed_keys() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    for number in range(2000):
        stream.request(create(b"key-%d" % number))
        stream.request(create(b"dir-%d/" % number, b"dir-%d0" % number))
    assert len(hub._live.interests_in(b"key-77")) == 1
    assert len(hub._live.interests_in(b"dir-77/x")) == 1
    stream.take(1 << 20, 1 << 30)
    hub.publish(history.commit((b"key-77", b"v"), (b"dir-77/x", b"v")))
    assert len(take(stream)) == 2


@pytest.mark.parametrize("count", [50, nightly(200)])
def test_a_stalled_stream_holds_a_bounded_number_of_responses_and_bytes(count: int) -> None:
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k"))
    large = b"x" * (1 << 20)
    assert count * len(large) > 1.5 * limits.BUFFERED_BYTES_MAX
    for _ in range(count):
        hub.publish(history.commit((b"k", large)))
        pump_dry(hub)
    assert stream.pending <= limits.BUFFERED_RESPONSES_MAX
    assert stream._bytes <= limits.BUFFERED_BYTES_MAX + len(large) + 200
    seen = []
    while messages := take(stream, 5):
        seen += [event.kv.mod_revision for message in messages for event in message.events]
        pump_dry(hub)
    assert seen == list(range(2, count + 2))
    assert stream._bytes == 0


def test_total_buffer_of_stalled_streams_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each stream has its own events.

    A stream that is being read receives all of them, and the others catch up once they are read.
    """
    history = ModelHistory()
    hub = hub_on(history)
    limit_share(monkeypatch, hub.memory.events, 2 * 50_000)
    keys = [b"k%02d" % number for number in range(20)]
    streams = [hub.open(lambda: None) for _ in keys]
    for key, stream in zip(keys, streams, strict=True):
        stream.request(create(key))
        take(stream)
    seen: list[list[int]] = [[] for _ in keys]

    def read(number: int) -> bool:
        messages = take(streams[number], 3)
        seen[number] += [event.kv.mod_revision for each in messages for event in each.events]
        pump_dry(hub)
        return bool(messages)

    for _ in range(100):
        for key in keys:
            hub.publish(history.commit((key, bytes(1000))))
        pump_dry(hub)
        while read(0):
            pass
    assert hub.memory.events.used_bytes == sum(stream._bytes for stream in streams)
    assert 45_000 <= hub.memory.events.used_bytes <= 50_000 + len(streams) * 1100, (
        "about one extra per stream"
    )
    for number in range(len(keys)):
        while read(number):
            pass
        assert seen[number] == list(range(2 + number, 2002, len(keys)))
    assert hub.memory.events.used_bytes == 0
    hub.publish(history.commit((keys[0], bytes(1000))))
    streams[0].close()
    assert hub.memory.events.used_bytes == 0


def test_client_that_sends_without_reading_is_rejected() -> None:
    hub = hub_on(ModelHistory())
    stream = hub.open(lambda: None)
    stream.request(create(b"k"))
    while stream.accepts_requests:
        stream.request(progress())
    assert stream.pending == limits.READING_PAUSED_AT
    while stream.pending < limits.MESSAGES_QUEUED_MAX:
        stream.request(progress())
    with pytest.raises(errors.EtcdError) as caught:
        stream.request(progress())
    assert caught.value == errors.TOO_MANY_REQUESTS
    assert stream.pending == limits.MESSAGES_QUEUED_MAX


@pytest.mark.patches
def test_too_many_watchers_on_one_stream_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WATCHERS_PER_STREAM_MAX", 2)
    stream = hub_on(ModelHistory()).open(lambda: None)
    for _ in range(3):
        stream.request(create(b"k"))
    assert [message.cancel_reason for message in take(stream)][2].startswith("etcdserver: too many")
    stream.request(cancel(0))
    stream.request(create(b"k"))
    assert [message.watch_id for message in take(stream)] == [0, 2]


def test_take_respects_limits_but_always_makes_progress() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k"))
    for _ in range(5):
        hub.publish(history.commit((b"k", b"v" * 100)))
    assert len(stream.take(2, 1 << 20)) == 2
    assert len(stream.take(10, 1)) == 1
    two = stream.take(10, 350)
    assert len(two) == 2
    assert sum(map(len, two)) <= 350
    assert len(stream.take(10, 1 << 20)) == 1
    assert stream.take(10, 1 << 20) == []


def test_rejected_create_leaves_stream_open() -> None:
    hub = hub_on(ModelHistory())
    stream = hub.open(lambda: None)
    stream.reject_create("rpc error: code = PermissionDenied desc = etcdserver: permission denied")
    (message,) = take(stream)
    assert (message.created, message.canceled, message.watch_id) == (True, True, -1)
    assert message.header.revision == 1
    stream.request(create(b"k"))
    assert take(stream)[0].watch_id == 0


def test_unknown_request_is_ignored_and_closed_stream_sends_nothing() -> None:
    hub = hub_on(ModelHistory())
    woken: list[int] = []
    stream = hub.open(lambda: woken.append(1))
    stream.request(rpc_pb2.WatchRequest())
    stream.close()
    stream.close()
    stream.request(create(b"k"))
    stream.reject_create("no")
    assert stream.take(10, 1 << 20) == []
    assert not woken
    assert (hub.streams, hub.watchers) == (0, 0)


def test_closing_stream_removes_watchers_in_every_state() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", progress_notify=True))
    for _ in range(limits.BUFFERED_RESPONSES_MAX):
        hub.publish(history.commit((b"k", b"v")))
    stream.request(create(b"k", start_revision=1))  # behind; the first is blocked by now
    stream.request(create(b"other"))  # live
    assert (hub.watchers, hub.slow_watchers) == (3, 2)
    hub.pump()
    stream.close()
    pump_dry(hub)
    hub.publish(history.commit((b"k", b"v"), (b"other", b"v")))
    hub.progress_tick()
    assert (hub.streams, hub.watchers, hub.slow_watchers, hub.pending) == (0, 0, 0, 0)
    assert not hub._live.watched_ranges()
    assert not hub._notified
    assert history.open_views == 0


def test_cancel_in_the_middle_of_a_round() -> None:
    history = ModelHistory()
    for _ in range(2 * limits.SLICE_STEPS):
        history.commit((b"k", b"v"))
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", start_revision=1))
    stream.request(create(b"k", start_revision=1))
    assert hub.pump()
    stream.request(cancel(0))
    pump_dry(hub)
    messages = take(stream)
    assert [message.watch_id for message in messages if message.events] == [1]
    assert [message.watch_id for message in messages if message.canceled] == [0]


@pytest.mark.parametrize("count", [3 * limits.SLICE_STEPS, nightly(5000)])
def test_a_slice_reads_a_bounded_number_of_changes(count: int) -> None:
    history = ModelHistory()
    history.commit(*((b"k%05d" % number, b"v") for number in range(count)))
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", b"l", start_revision=1))
    slices = 0
    while hub.pump():
        slices += 1
        assert history.changes_read <= slices * limits.SLICE_STEPS
    assert slices >= count // limits.SLICE_STEPS
    created, events = take(stream)
    assert created.created
    assert len(events.events) == count  # one revision, one response


def test_a_round_holds_its_view_for_a_bounded_number_of_changes() -> None:
    history = ModelHistory()
    for number in range(limits.ROUND_CHANGES_MAX // 100 + 10):
        history.log += [
            Change(number + 2, sub, 0, b"other", b"", created=False, lease=0) for sub in range(100)
        ]
        history.revision += 1
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", start_revision=1))
    views = 0
    while hub.pump():
        views += history.open_views == 0
    assert views >= 1
    assert (hub.slow_watchers, history.open_views) == (0, 0)


@pytest.mark.patches
def test_large_burst_is_replayed_from_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "LIVE_CHANGES_MAX", 4)
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", b"l"))
    burst = [change for _ in range(3) for change in history.commit((b"k", b"v"), (b"k2", b"v"))]
    hub.publish(burst)
    live = take(stream)
    assert [message.header.revision for message in live] == [1, 2, 3]
    assert hub.slow_watchers == 1
    stream.request(progress())
    assert take(stream) == []
    pump_dry(hub)
    (replayed,) = take(stream)
    assert {event.kv.mod_revision for event in replayed.events} == {4}
    assert hub.revision == 4


def test_on_behind_is_called_when_there_is_new_work() -> None:
    history = ModelHistory()
    history.commit((b"k", b"v"))
    calls: list[int] = []
    hub = WatchHub(
        history,
        header,
        max_response_bytes=1 << 20,
        random=pseudo_random(),
        on_behind=lambda: calls.append(1),
    )
    stream = hub.open(lambda: None)
    stream.request(create(b"k"))
    assert not calls
    stream.request(create(b"k", start_revision=1))
    stream.request(create(b"k", start_revision=1))
    assert len(calls) == 1
    pump_dry(hub)
    assert not hub.pump()
    for _ in range(limits.BUFFERED_RESPONSES_MAX):
        hub.publish(history.commit((b"k", b"v")))
    assert len(calls) == 1  # blocked watchers need no work until their client reads
    assert not hub.pump()
    take(stream)
    assert len(calls) == 2


class BrokenHistory(ModelHistory):
    """A history whose views fail after a few changes."""

    broken = False

    def view(self) -> ModelView:
        history = self

        class View(ModelView):
            def changes(self, start_revision: int, stop_revision: int) -> Iterator[Change]:
                for number, change in enumerate(super().changes(start_revision, stop_revision)):
                    if history.broken and number == 3:
                        raise OSError("the store failed")
                    yield change

        return View(self)


def test_store_error_propagates_without_losing_events() -> None:
    history = BrokenHistory()
    for number in range(6):
        history.commit((b"k", b"%d" % number))
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", start_revision=1))
    history.broken = True
    with pytest.raises(OSError, match="the store failed"):
        pump_dry(hub)
    assert history.open_views == 0
    history.broken = False
    pump_dry(hub)
    assert [len(message.events) for message in take(stream)] == [0, 6]


def test_a_transport_may_take_from_within_its_wake_call() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    seen: list[rpc_pb2.WatchResponse] = []
    stream = hub.open(lambda: seen.extend(map(decode, stream.take(1 << 20, 1 << 30))))
    stream.request(create(b"k", start_revision=1))
    for number in range(300):
        hub.publish(history.commit((b"k", b"%d" % number)))
        pump_dry(hub)
    assert [event.kv.mod_revision for each in seen for event in each.events] == list(range(2, 302))


@pytest.mark.parametrize("fragment", [False, True])
def test_huge_revision_replay_matches_live_delivery(
    monkeypatch: pytest.MonkeyPatch, fragment: bool
) -> None:
    """Its events are buffered in encoded form, by type and in both encodings, and stay in order."""
    monkeypatch.setattr(limits, "ROUND_EVENTS_MAX", 3)
    monkeypatch.setattr(limits, "CHUNK_EVENTS", 4)
    keys = [b"k%02d" % number for number in range(30)]
    forms: list[dict[str, Any]] = [
        {},
        {"prev_kv": True},
        {"filters": [rpc_pb2.WatchCreateRequest.NOPUT]},
        {"filters": [rpc_pb2.WatchCreateRequest.NODELETE], "prev_kv": True},
        {"start_revision": 3},
        {"start_revision": 4},
    ]
    history = ModelHistory()
    hub = hub_on(history, max_response_bytes=150)
    history.commit(*((key, b"old") for key in keys))  # 2
    history.commit((b"k00", b"newer"), (b"k01", b"newer"))  # 3
    operations = [(key, None if number % 7 < 4 else b"new") for number, key in enumerate(keys)]
    huge = history.commit(*operations)
    hub.publish_from_history()
    stream = hub.open(lambda: None)
    for form in forms:
        stream.request(create(b"k", b"l", **{"start_revision": 4, "fragment": fragment, **form}))
    pump_dry(hub)
    received: dict[int, list[rpc_pb2.WatchResponse]] = {}
    for message in take(stream):
        if message.events:
            received.setdefault(message.watch_id, []).append(message)
    for watch_id, form in enumerate(forms):
        responses = received[watch_id]
        if form.get("start_revision") == 3:
            assert [event.kv.value for event in responses.pop(0).events] == [b"newer", b"newer"]
        assert (len(responses) > 1) == fragment
        assert [piece.fragment for piece in responses] == [True] * (len(responses) - 1) + [False]
        events = [event for piece in responses for event in piece.events]
        dropped = {int(kind) for kind in form.get("filters", [])}
        expected = [change for change in huge if change.kind not in dropped]
        assert [event.kv.SerializeToString() for event in events] == [c.kv for c in expected]
        assert [event.type for event in events] == [change.kind for change in expected]
        for event in events:
            before = history.value_at(event.kv.key, 3) if form.get("prev_kv") else None
            assert event.HasField("prev_kv") == bool(before)
            assert not before or event.prev_kv.SerializeToString() == before


@pytest.mark.parametrize("cause", ["snapshot", "full stream", "too many rounds"])
@pytest.mark.patches
def test_a_deferred_watcher_loses_its_exemption_from_compactions(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ROUND_REVISIONS_MAX", 1)
    limit = "BUFFERED_RESPONSES_MAX" if cause == "full stream" else "DEFERRED_ROUNDS_MAX"
    monkeypatch.setattr(limits, limit, 3)
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"k"))
    for _ in range(6):
        history.commit((b"k", b"v"))
    hub.publish_from_history()
    history.compact(history.revision, sweep=False)
    assert hub.needs_history(history.compact_revision) and not hub.needs_history(1)
    if cause == "snapshot":
        history.commit((b"k", b"v"))
        hub.restored()
    pump_dry(hub)
    assert not hub.needs_history(history.compact_revision)
    responses = take(stream)
    pump_dry(hub)
    responses += take(stream)
    events = {"snapshot": 0, "full stream": 2, "too many rounds": 3}[cause]
    assert sum(len(each.events) for each in responses) == events
    assert responses[-1].compact_revision == history.compact_revision


@pytest.mark.parametrize("watchers", [1, 5])
@pytest.mark.patches
def test_a_replay_that_fills_the_stream_waits_for_the_transport(
    watchers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ROUND_REVISIONS_MAX", 1)
    history = ModelHistory()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    for _ in range(watchers):
        stream.request(create(b"k"))
    take(stream)
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 1)
    for _ in range(3):
        history.commit((b"k", b"v"))
    hub.publish_from_history()
    history.compact(history.revision, sweep=False)
    responses = []
    while hub.slow_watchers:
        for _ in range(3):
            hub.pump()
        responses += take(stream)
    assert [len(each.events) for each in responses] == [1] * 3 * watchers


def test_only_deferred_watchers_read_compacted_history() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    current, late = hub.open(lambda: None), hub.open(lambda: None)
    current.request(create(b"k"))
    hub.restored()  # A defragmentation.
    hub.publish(history.commit((b"k", b"1")) + history.commit((b"k", b"2")))
    history.compact(3, sweep=False)
    late.request(create(b"k", start_revision=2))
    pump_dry(hub)
    assert [event.kv.value for event in take(current)[-1].events] == [b"1", b"2"]
    assert take(late)[-1].compact_revision == 3
