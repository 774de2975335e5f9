"""Streams ranges that are too large for a single message."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

from kvstore.base.protobuf_wire import varint
from kvstore.pb import rpc_pb2
from kvstore.store.node.interfaces import StateReader
from kvstore.store.node.limits import (
    FIRST_STREAM_CHUNK_KEYS,
    MAX_STREAM_CHUNK_KEYS,
)
from kvstore.store.node.read_queue import Caller
from kvstore.store.statemachine import Job, StateView
from kvstore.store.statemachine.ranges import RangeResult


class _Page(NamedTuple):
    revision: int
    result: RangeResult


def _without_totals(result: RangeResult) -> bytes:
    """Returns the encoded response without its trailing `more` and `count` fields."""
    tail = (b"\x18\x01" if result.more else b"") + (
        b"\x20" + varint(result.count) if result.count else b""
    )
    body = result.body
    assert body.endswith(tail), "a range's body does not end with its totals"
    return body[: len(body) - len(tail)]


async def range_chunks(
    node: StateReader, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Caller | None
) -> AsyncIterator[tuple[int, bytes, bool]]:
    """Reads a range in chunks, in key order, at the revision of the first chunk.

    The concatenated chunks equal the response of `range`. Only the last one has `count` and `more`.
    No view stays pinned between chunks, so a slow reader holds no resources, but it fails with
    COMPACTED if its revision is compacted meanwhile.
    """
    if request.count_only:
        page = await _page(node, request, caller, linearizable=not request.serializable)
        yield page.revision, page.result.body, True
        return
    part = rpc_pb2.RangeRequest()
    part.CopyFrom(request)
    limit = request.limit
    returned = 0
    size = FIRST_STREAM_CHUNK_KEYS
    total: int | None = None
    revision = 0
    while True:
        part.limit = min(size, limit - returned) if limit > 0 else size
        first = total is None
        page = await _page(node, part, caller, linearizable=first and not request.serializable)
        result = page.result
        if first:
            total = result.count
            revision = page.revision
            part.revision = request.revision if request.revision > 0 else revision
        returned += result.returned
        if not result.more or (limit > 0 and returned >= limit):
            break
        yield revision, _without_totals(result), False
        part.key = result.last_key + b"\x00"
        size = _next_size(size, sum(map(len, result.chunks)), max_bytes)
    assert total is not None
    more = b"\x18\x01" if result.more else b""
    count = b"\x20" + varint(total) if total else b""
    yield revision, _without_totals(result) + more + count, True


def _next_size(size: int, body_bytes: int, max_bytes: int) -> int:
    """Returns the key count of the next chunk, doubled or halved to stay near `max_bytes`."""
    if body_bytes * 2 <= max_bytes:
        return min(size * 2, MAX_STREAM_CHUNK_KEYS)
    if body_bytes > max_bytes:
        return max(size // 2, 1)
    return size


async def _page(
    node: StateReader, request: rpc_pb2.RangeRequest, caller: Caller | None, *, linearizable: bool
) -> _Page:
    frozen = rpc_pb2.RangeRequest()
    frozen.CopyFrom(request)

    def reading(view: StateView) -> Job[_Page]:
        if caller is not None and view.auth.enabled:
            view.permit_range(caller.principal, frozen)
        result = yield from view.range(frozen)
        return _Page(view.revision, result)

    return await node.reading(reading, linearizable=linearizable, caller=caller)
