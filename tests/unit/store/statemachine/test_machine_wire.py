"""Tests that the hand-written encoder matches the protobuf library."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from kvstore.base.protobuf_wire import bytes_field, int_field, varint, varint_bytes
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeResponse
from kvstore.store.statemachine.wire import (
    is_first_version,
    key_span,
    pair,
    tombstone,
    tombstone_event,
)
from tests.support.sizes import for_examples

int64 = st.integers(-(2**63), 2**63 - 1) | st.integers(0, 20_000)
blobs = st.binary(max_size=300)


@pytest.mark.integration
@for_examples(30, 200, int64)
def test_int_field(number: int) -> None:
    assert int_field(4, number) == RangeResponse(count=number).SerializeToString()
    if number:
        assert int_field(4, number) == b"\x20" + varint(number)


@for_examples(30, 200, blobs)
def test_bytes_field(blob: bytes) -> None:
    expected = KeyValue(value=blob).SerializeToString()
    assert bytes_field(5, blob) == (expected or b"\x2a\0")


positive = st.integers(1, 2**63 - 1) | st.integers(1, 40_000)


@for_examples(30, 200, blobs.filter(len), blobs, positive, positive, positive, int64)
def test_pair_matches_protobuf_encoding(
    key: bytes, value: bytes, create: int, mod: int, version: int, lease: int
) -> None:
    expected = KeyValue(
        key=key,
        create_revision=create,
        mod_revision=mod,
        version=version,
        value=value,
        lease=lease,
    )
    encoded = pair(key, value, create=create, mod=mod, version=version, lease=lease)
    assert encoded == expected.SerializeToString()


@for_examples(30, 200, blobs, blobs, int64, int64)
def test_pairs_and_tombstones(key: bytes, value: bytes, number: int, lease: int) -> None:
    kv = KeyValue.FromString(pair(key, value, create=1, mod=number, version=3, lease=lease))
    assert (kv.key, kv.value, kv.lease, kv.mod_revision) == (key, value, lease, number)
    key = key or b"k"
    assert tombstone(key) == KeyValue(key=key).SerializeToString()
    event = KeyValue(key=key, mod_revision=7)
    assert tombstone_event(key, 7) == event.SerializeToString()


revisions = st.integers(1, 62).flatmap(lambda bits: st.integers(1, 2**bits))


@pytest.mark.integration
@for_examples(
    30,
    200,
    st.binary(min_size=1, max_size=40) | st.binary(min_size=100, max_size=40_000),
    st.binary(max_size=40).map(lambda value: b"\x01" * 32 + value) | blobs,
    st.tuples(revisions, revisions).map(sorted),
    st.integers(1, 300) | revisions,
    int64,
)
def test_key_span_and_first_version_detection(
    key: bytes, value: bytes, revisions: list[int], version: int, lease: int
) -> None:
    create, mod = revisions
    kv = pair(key, value, create=create, mod=mod, version=version, lease=lease)
    for stored in (kv, tombstone(key)):
        begin, end = key_span(stored)
        assert stored[begin:end] == key
    assert varint_bytes(mod) == len(varint(mod))
    if version > 1:
        assert not is_first_version(kv, varint_bytes(mod))
    first = pair(key, value, create=mod, mod=mod, version=1, lease=lease)
    assert is_first_version(first, varint_bytes(mod))
