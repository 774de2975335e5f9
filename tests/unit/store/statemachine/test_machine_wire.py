"""Tests that the hand-written codec matches the protobuf library."""

from __future__ import annotations

from itertools import product

import pytest
from google.protobuf.message import DecodeError
from hypothesis import strategies as st

from kvstore.base.protobuf_wire import bytes_field, int_field, varint, varint_bytes
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, PutRequest, RangeResponse, RequestOp, TxnRequest
from kvstore.store.statemachine.wire import (
    is_first_version,
    key_span,
    pair,
    simple_put,
    simple_puts,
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


def test_simple_puts_reads_either_branch() -> None:
    sizes = [(1, 0, 0), (127, 128, 1), (128, 20_000, 2**63 - 1), (3, 0, 300)]
    puts = [(b"k" * key, b"\x18" * value, lease) for key, value, lease in sizes]
    ops = [RequestOp(request_put=PutRequest(key=k, value=v, lease=n)) for k, v, n in puts]
    txn = TxnRequest(compare=[Compare(key=b"k")], success=ops, failure=ops[1:2])
    assert simple_puts(txn.SerializeToString(), True) == puts
    assert simple_puts(txn.SerializeToString(), False) == puts[1:2]
    assert simple_puts(TxnRequest(failure=[RequestOp()]).SerializeToString(), True) == []
    assert simple_puts(TxnRequest(success=ops[:1] * 385).SerializeToString(), True) is None


def test_simple_puts_skips_only_reads_that_cannot_fail() -> None:
    put = bytes_field(2, bytes_field(2, b"\x0a\x01k"))
    fields = [b"", b"\x0a\x01a", b"\x12\x01z", int_field(3, 1), int_field(13, -1)]
    fields += [int_field(4, 9), b"\xa0\x00\x09"]  # two spellings of a revision
    skipped = 0
    for chosen in product(fields, repeat=3):
        txn = put + bytes_field(2, bytes_field(1, b"".join(chosen)))
        assert simple_puts(txn, True) is None
        if (puts := simple_puts(txn, True, skips_reads=True)) is not None:
            assert puts == [(b"k", b"", 0)]
            assert TxnRequest.FromString(txn).success[1].request_range.revision == 0
            skipped += 1
    assert skipped > 50
    for operation in (b"", bytes_field(3, b""), bytes_field(1, b"") + bytes_field(3, b"")):
        assert simple_puts(put + bytes_field(2, operation), True, skips_reads=True) is None


def test_simple_puts_agrees_with_protobuf_on_any_order_of_fields() -> None:
    fields = [b"", b"\x0a\x01k", b"\x0a\x81\x00K", b"\x12\x01v", b"\x18\x07", int_field(3, -1)]
    fields += [int_field(number, 1) for number in (4, 5, 6, 7)]
    others = [(b"", b""), (b"\x0a\x00", b""), (b"", b"\x1a\x00"), (b"", b"\x12\x02\x20\x01")]
    accepted = 0
    for chosen, (before, after) in product(product(fields, repeat=3), others):
        txn = bytes_field(2, before + bytes_field(2, b"".join(chosen)) + after)
        if (puts := simple_puts(txn, True)) is not None:
            ((key, value, lease),) = puts
            expected = RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))
            assert key
            assert TxnRequest.FromString(txn) == TxnRequest(success=[expected]), txn
            accepted += 1
    assert accepted == 20
    assert simple_puts(b"\x12\x05\x12\x03\x0a\x01k\x20\x01", True) is None, "an unknown field"


def test_simple_puts_agrees_with_protobuf_on_overlong_numbers() -> None:
    def spellings(number: int) -> list[bytes]:
        padded = [bytes([number | 0x80, *[0x80] * count]) for count in (0, 3, 8)]
        return [bytes([number]), *(start + end for start in padded for end in (b"\0", b"\2", b"~"))]

    parsed = 0
    for a, b, c, d in product(range(10), repeat=4):
        put = b"\x0a" + spellings(1)[a] + b"k\x18" + spellings(7)[b]
        op = b"\x12" + spellings(len(put))[c] + put
        txn = b"\x12" + spellings(len(op))[d] + op
        try:
            (expected,) = TxnRequest.FromString(txn).success
        except DecodeError:
            continue
        parsed += 1
        fields = expected.request_put.key, b"", expected.request_put.lease
        assert simple_puts(txn, True) in (None, [fields]), txn
        assert simple_puts(txn, False) in (None, []), txn
    assert parsed > 100


def test_simple_put_agrees_with_protobuf_and_rejects_a_truncated_key_or_value() -> None:
    fields = [b"", b"\x0a\x01k", b"\x0a\x81\x00K", b"\x12\x01v", b"\x18\x07", int_field(3, -1)]
    fields += [int_field(number, 1) for number in (4, 5, 6, 7)]
    accepted = 0
    for chosen in product(fields, repeat=3):
        if (put := simple_put(b"".join(chosen))) is not None:
            key, value, lease = put
            expected = PutRequest(key=key, value=value, lease=lease)
            assert PutRequest.FromString(b"".join(chosen)) == expected
            accepted += 1
    assert accepted == 20

    request = PutRequest(key=b"k" * 200, value=b"v" * 200).SerializeToString()
    prefixes = [simple_put(request[:size]) for size in range(len(request))]
    assert [put for put in prefixes if put is not None] == [(b"k" * 200, b"", 0)]
