"""Tests that the hand-written encoder matches the generated classes byte for byte."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.store.watch import encoding
from tests.support.sizes import for_examples
from tests.support.strategies import text
from tests.unit.store.watch.model import decode, header

IDS = st.one_of(st.integers(-3, 300), st.integers(-(1 << 63), (1 << 63) - 1))
HEADER = rpc_pb2.ResponseHeader(cluster_id=1, member_id=2, revision=9, raft_term=3)
KEY_VALUES = st.builds(
    kv_pb2.KeyValue,
    key=st.binary(max_size=200),
    mod_revision=st.integers(0, 1 << 62),
    value=st.binary(max_size=300),
)


@pytest.mark.integration
@for_examples(30, 200, IDS)
def test_control_messages_match_generated_classes(watch_id: int) -> None:
    expected = {
        encoding.created(header(9), watch_id): {"created": True},
        encoding.canceled(header(9), watch_id): {"canceled": True},
        encoding.progress(header(9), watch_id): {},
        encoding.compacted(header(9), watch_id, 300): {"canceled": True, "compact_revision": 300},
    }
    for encoded, fields in expected.items():
        response = rpc_pb2.WatchResponse(header=HEADER, watch_id=watch_id, **fields)
        assert encoded == response.SerializeToString()


@for_examples(30, 200, text(max_size=300))
def test_rejections_match_generated_classes(reason: str) -> None:
    response = rpc_pb2.WatchResponse(
        header=HEADER, watch_id=-1, created=True, canceled=True, cancel_reason=reason
    )
    assert decode(encoding.rejected(header(9), reason)) == response


def events_of(
    kvs: list[tuple[bool, kv_pb2.KeyValue, kv_pb2.KeyValue | None]],
) -> list[kv_pb2.Event]:
    return [kv_pb2.Event(type=int(deleted), kv=kv, prev_kv=prev) for deleted, kv, prev in kvs]


EVENTS = st.lists(
    st.tuples(st.booleans(), KEY_VALUES, st.none() | KEY_VALUES), min_size=1, max_size=6
).map(events_of)


def fields_of(events: list[kv_pb2.Event]) -> list[bytes]:
    return [
        encoding.event_field(
            event.type,
            event.kv.SerializeToString(),
            event.prev_kv.SerializeToString() if event.HasField("prev_kv") else None,
        )
        for event in events
    ]


@for_examples(30, 200, IDS, EVENTS)
def test_event_responses_match_generated_classes(watch_id: int, events: list[kv_pb2.Event]) -> None:
    response = encoding.event_responses(
        header(9), encoding.watch_id_field(watch_id), fields_of(events), None
    )
    expected = rpc_pb2.WatchResponse(header=HEADER, watch_id=watch_id, events=events)
    assert response.messages == [expected.SerializeToString()]
    assert response.size_bytes == expected.ByteSize()


@for_examples(30, 200, IDS, EVENTS, st.integers(1, 900))
def test_fragments_carry_all_events_and_stay_below_the_limit(
    watch_id: int, events: list[kv_pb2.Event], split_bytes: int
) -> None:
    response = encoding.event_responses(
        header(9), encoding.watch_id_field(watch_id), fields_of(events), split_bytes
    )
    messages = [decode(message) for message in response.messages if isinstance(message, bytes)]
    assert [event for message in messages for event in message.events] == events
    assert [message.fragment for message in messages] == [True] * (len(messages) - 1) + [False]
    assert {message.watch_id for message in messages} == {watch_id}
    assert all(message.header == HEADER for message in messages)
    for message in messages:
        assert len(message.events) == 1 or message.ByteSize() < split_bytes
    whole = rpc_pb2.WatchResponse(header=HEADER, watch_id=watch_id, events=events)
    assert (len(messages) > 1) == (whole.ByteSize() >= split_bytes and len(events) > 1)
    assert response.size_bytes == sum(map(len, response.messages))


def test_response_without_events_is_rejected() -> None:
    with pytest.raises(AssertionError):
        encoding.event_responses(header(9), b"", [], None)


@pytest.mark.parametrize("split_bytes", [None, 250_000])
def test_large_messages_are_assembled_lazily_and_once(split_bytes: int | None) -> None:
    kv = kv_pb2.KeyValue(key=b"k", value=bytes(100_000))
    events = [kv_pb2.Event(kv=kv)] * 5
    response = encoding.event_responses(header(9), b"", fields_of(events), split_bytes)
    late = [message for message in response.messages if isinstance(message, encoding.LazyMessage)]
    assert len(late) == len(response.messages) == (1 if split_bytes is None else 3)
    wholes = [message.assemble() for message in late]
    assert [event for whole in wholes for event in decode(whole).events] == events
    assert list(map(len, late)) == list(map(len, wholes))
    assert all(message.assemble() is whole for message, whole in zip(late, wholes, strict=True))
