"""Tests what watchers and their events may take from the member's account of memory."""

from __future__ import annotations

import tracemalloc

import pytest

from kvstore.store.watch import limits
from tests.support.memory import limit_share
from tests.unit.store.watch.model import ModelHistory, create, hub_on, pump_dry, take

KEYS = [b"k%02d" % at for at in range(20)]


def test_only_clients_are_denied_watchers(monkeypatch: pytest.MonkeyPatch) -> None:
    hub = hub_on(ModelHistory())
    limit_share(monkeypatch, hub.memory.state, 2 * (limits.WATCHER_BYTES + 3))
    client, own = hub.open(lambda: None, "ipv4:127.0.0.1:1"), hub.open(lambda: None)
    for stream in (client, own):
        for key in KEYS[:3]:
            stream.request(create(key))
    responses = take(client)
    assert [each.canceled for each in responses] == [False, False, True]
    assert "too many watchers on this member" in responses[2].cancel_reason
    assert own.watchers == 3
    client.close()
    own.close()
    assert hub.memory.state.used_bytes == 0


def test_a_revision_that_never_fits_cancels_only_its_watchers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    history = ModelHistory()
    hub = hub_on(history)
    limit_share(monkeypatch, hub.memory.responses, 20_000)
    hub.publish(history.commit(*[(key, bytes(1000)) for key in KEYS]))
    requests = [
        create(b"k", b"l", start_revision=1),
        create(KEYS[0], start_revision=1),
        create(b"k", b"l", start_revision=1, filters=["NOPUT"]),
    ]
    streams = [hub.open(lambda: None) for _ in requests]
    for stream, request in zip(streams, requests, strict=True):
        stream.request(request)
        take(stream)
    pump_dry(hub)
    (canceled,), (served,), filtered = map(take, streams)
    assert canceled.canceled and not canceled.events
    assert "the events of revision 2 exceed 10000 bytes" in canceled.cancel_reason
    assert [each.kv.key for each in served.events] == KEYS[:1]
    assert (filtered, streams[2].watchers, hub.slow_watchers) == ([], 1, 0)


def test_replay_waits_while_queued_events_fill_their_share(monkeypatch: pytest.MonkeyPatch) -> None:
    history = ModelHistory()
    hub = hub_on(history)
    limit_share(monkeypatch, hub.memory.events, 50_000)
    hub.publish(history.commit(*[(key, bytes(1000)) for key in KEYS]))
    streams = [hub.open(lambda: None) for _ in range(10)]
    for number, stream in enumerate(streams, 1):
        stream.request(create(b"k", b"l", start_revision=1, watch_id=number))
        take(stream)
    pump_dry(hub)
    assert sum(stream.pending for stream in streams) == 3
    for stream in streams:
        pump_dry(hub)
        (response,) = take(stream)
        assert [each.kv.key for each in response.events] == KEYS


def test_stalled_streams_do_not_make_a_prompt_watcher_fall_behind() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    hub.memory.events.add(hub.memory.events.limit_bytes // 2)
    stream = hub.open(lambda: None)
    stream.request(create(b"k", b"l"))
    take(stream)
    for key in KEYS:
        hub.publish(history.commit((key, b"v")))
    assert hub.slow_watchers == 0
    assert [each.events[0].kv.key for each in take(stream)] == KEYS


def test_large_replays_are_copied_only_while_they_can_be_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    history = ModelHistory()
    hub = hub_on(history)
    limit_share(monkeypatch, hub.memory.responses, 50_000)
    monkeypatch.setattr(hub.memory.events, "modest_bytes", 1000)
    hub.publish(history.commit(*[(key, bytes(1000)) for key in KEYS]))
    streams = [hub.open(lambda: None) for _ in range(5)]
    for number, stream in enumerate(streams, 1):
        stream.request(create(b"k", b"l", start_revision=1, watch_id=number))
        take(stream)
    while not hub.pending:
        hub.pump()
    assert hub.pending == 1
    pump_dry(hub)
    for stream in streams:
        (response,) = take(stream)
        assert [each.kv.key for each in response.events] == KEYS


def test_a_round_does_not_keep_the_responses_that_were_sent() -> None:
    history = ModelHistory()
    hub = hub_on(history)
    hub.publish(history.commit(*[(key, bytes(250_000)) for key in KEYS]))
    streams = [hub.open(lambda: None) for _ in range(20)]
    for number, stream in enumerate(streams, 1):
        stream.request(create(b"k", b"l", start_revision=1, watch_id=number))
        take(stream)
    sent, is_busy = 0, True
    tracemalloc.start()
    try:
        while is_busy:
            is_busy = hub.pump()
            sent += sum(len(stream.take(1, 1)) for stream in streams)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sent == len(streams)
    assert peak_bytes < 6 * len(KEYS) * 250_000
