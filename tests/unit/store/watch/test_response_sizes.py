"""A client that can receive every revision on its own can also catch up on them."""

from __future__ import annotations

import pytest

from kvstore.store.watch import limits
from tests.unit.store.watch.model import ModelHistory, create, hub_on, take

MIB = 1024**2
GRPC_DEFAULT_LIMIT = 4 * MIB


def rewrite_one_key(history):
    for number in range(20):
        history.commit((b"k", bytes([number]) * 300_000))


def delete_large_values(history):
    keys = [b"k%d" % number for number in range(10)]
    for key in keys:
        history.commit((key, bytes(MIB)))
    for key in keys:
        history.commit((key, None))


def end_with_a_large_revision(history):
    history.commit((b"k", bytes(1_500_000)))
    history.commit((b"k", bytes(1_500_000)))
    history.commit((b"k", bytes(1_500_000)))


def end_with_a_revision_of_many_events(history):
    keys = [b"k%d" % number for number in range(limits.ROUND_EVENTS_MAX + 500)]
    history.commit(*((key, b"") for key in keys))
    history.commit((b"kk", bytes(1_900_000)))
    history.commit(*((key, bytes(500)) for key in keys))


@pytest.mark.parametrize("max_request_bytes", [2 * MIB, 10 * MIB])
@pytest.mark.parametrize(
    "write",
    [
        rewrite_one_key,
        delete_large_values,
        end_with_a_large_revision,
        pytest.param(end_with_a_revision_of_many_events, marks=pytest.mark.integration),
    ],
)
def test_replayed_responses_fit_the_default_limit(write, max_request_bytes):
    history = ModelHistory()
    write(history)
    hub = hub_on(history, max_request_bytes)
    streams = {prev_kv: hub.open(lambda: None) for prev_kv in (False, True)}
    received = {prev_kv: [] for prev_kv in streams}
    for prev_kv, stream in streams.items():
        stream.request(create(b"k", b"l", start_revision=1, prev_kv=prev_kv))
    is_busy = True
    while is_busy:
        is_busy = hub.pump()
        for prev_kv, stream in streams.items():
            received[prev_kv] += take(stream)

    for responses in received.values():
        assert max(each.ByteSize() for each in responses) < GRPC_DEFAULT_LIMIT
        events = [(it.kv.mod_revision, it.kv.key) for each in responses for it in each.events]
        assert events == [(change.revision, change.key) for change in history.log]
