"""Fuzz targets for the JSON API's conversion between JSON and protobuf messages."""

from __future__ import annotations

import json

from google.protobuf import json_format

from kvstore.errors import Code, EtcdError
from kvstore.frontends.etcd_json.decoding import read
from kvstore.frontends.etcd_json.encoding import chunks, write
from kvstore.frontends.etcd_json.request import ObjectSplitter
from kvstore.pb import rpc_pb2
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_KINDS = (
    rpc_pb2.TxnRequest,
    rpc_pb2.RangeRequest,
    rpc_pb2.WatchRequest,
    rpc_pb2.LeaseGrantRequest,
    rpc_pb2.AuthUserAddRequest,
    rpc_pb2.AuthRoleGrantPermissionRequest,
)


def _read(data: bytes) -> None:
    """Checks that accepted input round-trips, and that protobuf's parser agrees if it accepts it
    too."""
    errors = []
    for kind in _KINDS:
        try:
            message = read(kind, data)
        except EtcdError as error:
            assert error.code is Code.INVALID_ARGUMENT, error
            errors.append(error)
            continue
        text = write(message)
        assert "".join(chunks(kind, message.SerializeToString())) == text
        again = read(kind, text.encode())
        assert write(again) == text
        try:
            theirs = json_format.Parse(data, kind(), ignore_unknown_fields=True)
        except json_format.ParseError, ValueError, RecursionError:
            continue
        assert theirs == message, (theirs, message)
    if len(errors) == len(_KINDS):
        raise errors[0]


def _split_stream(data: bytes) -> None:
    """Checks that a stream splits into the same objects regardless of fragmentation."""
    whole = ObjectSplitter(1000)
    objects = list(whole.feed(data))
    whole.end()
    fragmented = ObjectSplitter(1000)
    assert [
        text for at in range(len(data)) for text in fragmented.feed(data[at : at + 1])
    ] == objects
    fragmented.end()


_SEEDS = (
    {"key": "Zm9v", "range_end": "Zm9w", "limit": "5", "sort_order": "DESCEND", "revision": 1e2},
    {
        "compare": [{"key": "YQ==", "target": "VALUE", "value": "-_8", "result": "EQUAL"}],
        "success": [{"requestPut": {"key": "YQ", "lease": -1, "prev_kv": True}}, {}],
        "failure": [{"request_txn": {"success": [{"request_range": {"key": "YQ=="}}]}}],
    },
    {"create_request": {"key": "AA==", "filters": ["NOPUT", 1], "watch_id": None}},
    {"TTL": 5, "ID": "7"},
    {"name": "é\n", "password": "\\", "options": {"no_password": False}},
    {"name": "r", "perm": {"permType": "READWRITE", "key": "", "range_end": "AA=="}},
)


def _seeds() -> list[bytes]:
    encoded = [json.dumps(each).encode() for each in _SEEDS]
    return [*encoded, b" \n".join(encoded[:3])]


_WORDS = (
    *(b"{", b"}", b"[", b"]", b",", b":", b'"', b"\\", b"\\u0061", b"\\ud800", b"null", b"true"),
    *(b"1e999999999", b"-0.0", b"NaN", b"1.50", b'"1e2"', b"9" * 30, b'"YQ="', b'"+_"', b"\xff"),
    *(
        b'"key":',
        b'"request_put":{',
        b'"request_txn":{"success":[{',
        b'"range_end":',
        b"\xef\xbb\xbf",
    ),
)


TARGETS = (
    Target("json requests", stateless(_read), (EtcdError,), _seeds, _WORDS, cost=4),
    Target("json streams", stateless(_split_stream), (EtcdError,), _seeds, _WORDS[:12], cost=2),
)
