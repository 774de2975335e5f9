"""A transaction's outline agrees with protobuf, and never understates an unusual encoding."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvstore.base.protobuf_wire import bytes_field
from kvstore.pb.rpc_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.quota import put_cost
from kvstore.store.statemachine.txn_outline import outline_of

DATA = st.sampled_from([b"", b"a", b"b" * 200])
NUMBERS = st.sampled_from([0, 1, 300, -1, 2**62])
FLAG = st.booleans()


def request(name, **fields):
    return st.fixed_dictionaries({name: st.fixed_dictionaries(fields)})


OPERATIONS = st.lists(
    request("request_put", key=DATA, value=DATA, lease=NUMBERS, prev_kv=FLAG, ignore_value=FLAG)
    | request("request_range", key=DATA, range_end=DATA, limit=NUMBERS, count_only=FLAG)
    | request("request_delete_range", key=DATA, range_end=DATA, prev_kv=FLAG),
    max_size=4,
)
COMPARES = st.builds(Compare, key=DATA, target=st.integers(0, 4), mod_revision=NUMBERS)
TXNS = st.builds(
    TxnRequest, compare=st.lists(COMPARES, max_size=3), success=OPERATIONS, failure=OPERATIONS
)


def expected(txn):
    """Returns the counts and the ranges of an outline, as protobuf decodes them."""
    operations = [*txn.success, *txn.failure]
    puts, reads, deletes = (
        [getattr(each, name) for each in operations if each.HasField(name)]
        for name in ("request_put", "request_range", "request_delete_range")
    )
    counts = {
        "compares": len(txn.compare),
        "compared_values": sum(each.target == Compare.VALUE for each in txn.compare),
        "operations": max(len(txn.success), len(txn.failure)),
        "returned_values": sum(each.prev_kv for each in puts)
        + sum(not each.range_end for each in reads)
        + sum(each.prev_kv and not each.range_end for each in deletes),
        "copied_values": sum(each.ignore_value for each in puts),
        "put_bytes": sum(map(put_cost, puts)),
    }
    return counts, tuple([each for each in kind if each.range_end] for kind in (reads, deletes))


def ranges_of(outline):
    return [RangeRequest.FromString(each) for each in outline.range_reads], outline.range_deletes


@given(TXNS)
def test_outline_equals_the_decoded_request(txn):
    outline = outline_of(CommandKind.TXN, txn.SerializeToString())
    counts, ranges = expected(txn)
    assert {name: getattr(outline, name) for name in counts} == counts
    assert ranges_of(outline) == ranges


@given(TXNS, st.lists(st.tuples(st.integers(0, 60), st.integers(0, 255)), min_size=1, max_size=2))
def test_outline_of_changed_bytes_understates_nothing(txn, changes):
    payload = bytearray(txn.SerializeToString() or b"\0")
    for position, byte in changes:
        payload[position % len(payload)] = byte
    outline = outline_of(CommandKind.TXN, bytes(payload))
    try:
        decoded = TxnRequest.FromString(bytes(payload))
    except DecodeError:
        return
    if outline is not None:
        counts, ranges = expected(decoded)
        assert all(getattr(outline, name) >= count for name, count in counts.items())
        assert ranges_of(outline) == ranges
        assert not any(each.range_end for each in decoded.compare)
        assert not any(
            each.HasField("request_txn") for each in [*decoded.success, *decoded.failure]
        )


def read(**fields):
    return RequestOp(request_range=RangeRequest(**fields)).SerializeToString()


@pytest.mark.parametrize(
    "payload",
    [
        TxnRequest(compare=[Compare(key=b"a", range_end=b"b")]).SerializeToString(),
        TxnRequest(failure=[{"request_txn": {}}]).SerializeToString(),
        bytes_field(2, read(key=b"a")) * 1025,
        bytes_field(2, read(key=b"a") + read(range_end=b"z")),
        bytes_field(2, bytes_field(2, bytes_field(1, b"a") * 17)),
        bytes_field(2, read(key=b"a"))[:-1],
    ],
    ids=["range compare", "nested", "long", "merged requests", "repeated fields", "truncated"],
)
def test_requests_without_an_outline(payload):
    assert outline_of(CommandKind.TXN, payload) is None
