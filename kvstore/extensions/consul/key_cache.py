"""Lists and watches a key range, for front ends that keep an in-memory copy."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.interface import TAKE_BYTES, TAKE_MESSAGES
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import (
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.store.member.interface import Member, ReadResult, awaited

_LOG = logging.getLogger(__name__)
_RETRY_S: Final = 0.5
"""Delay before retrying a failed read."""


async def sync_keys(
    member: Member,
    start: bytes,
    end: bytes,
    on_load: Callable[[Sequence[Any], int], Awaitable[None]],
    on_event: Callable[[Event], None],
) -> None:
    """Calls `on_load` with the range's key-value pairs and revision, then `on_event` with each
    event, until canceled.

    If the history is compacted before an event is delivered, the range is loaded again.
    """
    request = RangeRequest(key=start, range_end=end, serializable=True)
    while True:
        try:
            result: ReadResult = await awaited(lambda done: member.kv.range(request, done))
            await on_load(RangeResponse.FromString(result.body).kvs, result.revision)
            await _watch(member, start, end, result.revision + 1, on_event)
        except EtcdError as error:
            _LOG.info("reloading keys from %s after an error: %s", start.decode(), error)
            await asyncio.sleep(_RETRY_S)


async def _watch(
    member: Member, start: bytes, end: bytes, revision: int, on_event: Callable[[Event], None]
) -> None:
    """Delivers events until the watch is canceled by a compaction."""
    woken = asyncio.Event()
    stream = member.kv.watches.open(woken.set)
    create = WatchCreateRequest(key=start, range_end=end, start_revision=revision)
    try:
        stream.request(WatchRequest(create_request=create))
        while True:
            woken.clear()
            while stream.pending:
                async for message in time_sliced(stream.take(TAKE_MESSAGES, TAKE_BYTES)):
                    response = WatchResponse.FromString(message)
                    if response.canceled:
                        return
                    for event in response.events:
                        on_event(event)
            await woken.wait()
    finally:
        stream.close()
