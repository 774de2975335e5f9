"""Request templates for each load, serialized once and split where the keys are inserted."""

from __future__ import annotations

import random
from functools import cache

from benchmarks.generator.requests import Method, key_of
from benchmarks.generator.watching import EVENT_BYTES, event_name
from kvstore.pb import rpc_pb2

__all__ = (
    "load",
    "load_batch",
    "numbered_put",
    "put",
    "failing_conditional_put",
    "value_of",
    "watch",
)

_LOAD_PUTS = 100
_LOAD_BYTES = 60_000
"""Size limit of a transaction that fills the store. etcd allows 128 puts per transaction, and its
flow control window admits only about this many bytes per request."""

_PLACEHOLDER = 900_000_000_000
"""The first placeholder key number, which is larger than any key space."""


@cache
def value_of(size: int) -> bytes:
    """Returns deterministic pseudorandom bytes."""
    return random.Random(size).randbytes(size)


def _method(path: str, message: bytes, offsets: tuple[int, ...], writes: int) -> Method:
    """Builds a template by splitting `message` at one placeholder key per offset, in order."""
    parts = []
    for placeholder in range(len(offsets)):
        before, found, message = message.partition(key_of(_PLACEHOLDER + placeholder))
        assert found, f"key {placeholder} is not in the request"
        parts.append(before)
    return Method(path, (*parts, message), offsets, writes)


def put(value_bytes: int, prefix: bytes = b"") -> Method:
    request = rpc_pb2.PutRequest(key=prefix + key_of(_PLACEHOLDER), value=value_of(value_bytes))
    return _method("/etcdserverpb.KV/Put", request.SerializeToString(), (0,), 1)


def failing_conditional_put(value_bytes: int) -> Method:
    """Puts a key only if it is absent. On existing keys, this only grows the log."""
    request = rpc_pb2.TxnRequest(
        compare=[
            rpc_pb2.Compare(
                result=rpc_pb2.Compare.EQUAL,
                target=rpc_pb2.Compare.VERSION,
                key=key_of(_PLACEHOLDER),
                version=0,
            )
        ],
        success=[
            rpc_pb2.RequestOp(
                request_put=rpc_pb2.PutRequest(
                    key=key_of(_PLACEHOLDER + 1), value=value_of(value_bytes)
                )
            )
        ],
    )
    return _method("/etcdserverpb.KV/Txn", request.SerializeToString(), (0, 0), 0)


def load_batch(value_bytes: int) -> int:
    """Returns the number of puts in one `load` transaction."""
    return max(1, min(_LOAD_PUTS, _LOAD_BYTES // (value_bytes + 64)))


def load(value_bytes: int, count: int = 0) -> Method:
    """Puts `count` consecutive keys in one transaction. 0 selects `load_batch`."""
    count = count or load_batch(value_bytes)
    request = rpc_pb2.TxnRequest(
        success=[
            rpc_pb2.RequestOp(
                request_put=rpc_pb2.PutRequest(
                    key=key_of(_PLACEHOLDER + number), value=value_of(value_bytes)
                )
            )
            for number in range(count)
        ]
    )
    message = request.SerializeToString()
    return _method("/etcdserverpb.KV/Txn", message, tuple(range(count)), 1)


def watch() -> Method:
    """Creates a watcher of one key."""
    create = rpc_pb2.WatchCreateRequest(key=key_of(_PLACEHOLDER))
    message = rpc_pb2.WatchRequest(create_request=create).SerializeToString()
    return _method("/etcdserverpb.Watch/Watch", message, (0,), 0)


def numbered_put(value_bytes: int) -> Method:
    """Puts a key, with a second placeholder for the event number at the start of the value."""
    name = event_name(_PLACEHOLDER)
    value = name + value_of(value_bytes)[: value_bytes - EVENT_BYTES]
    message = rpc_pb2.PutRequest(key=key_of(_PLACEHOLDER), value=value).SerializeToString()
    first, _, rest = message.partition(key_of(_PLACEHOLDER))
    middle, _, last = rest.partition(name)
    return Method("/etcdserverpb.KV/Put", (first, middle, last), (0, 0), 1)
