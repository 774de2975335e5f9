"""Converts an etcd watch into server-sent events about keys.

The watch resumes from the listener's last revision, so the events have the same guarantees and
limits as a watch. A slow listener catches up from the store's history.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from kvstore.doors.grpc.call import BidiMethod
from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.doors.web import limits
from kvstore.doors.web.keys import named, prefix_end, shown
from kvstore.doors.web.response import json_text
from kvstore.errors import Code, EtcdError
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import (
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)

__all__ = ("Told", "follow_keys", "keys_anew")

_WATCH: Final = "/etcdserverpb.Watch/Watch"


class Told(NamedTuple):
    """A batch of key changes for a listener."""

    revision: int
    """The revision up to which everything has been sent."""
    event: bytes
    """The encoded event without its ID, or empty if nothing changed."""


async def follow_keys(
    calls: Calls,
    caller: Caller,
    prefix: bytes,
    after: int,
    tell: Callable[[Told], Awaitable[None]],
    newest: Callable[[], int],
) -> None:
    """Sends the changes under a prefix after revision `after`, until canceled or denied.

    `newest` returns the store's current revision.
    """
    method = cast("BidiMethod", calls.table.get(_WATCH))

    async def take(message: bytes) -> None:
        small = len(message) <= limits.EVENT_VALUE_BYTES_MAX
        told = _shared(message) if small else _read(message)
        if told is None:
            raise _LostError
        await tell(told)

    while True:
        try:
            await calls.session(method, _requests(prefix, after), caller, take)
        except _LostError:
            # The missed changes have been compacted.
            after = newest()
            await tell(Told(after, keys_anew(after)))


def keys_anew(revision: int) -> bytes:
    """Returns the event that makes the client reload, because the changes up to `revision` are
    unknown."""
    text = json_text({"revision": revision, "anew": True, "events": []})
    return f"event: keys\ndata: {text}\n".encode()


class _LostError(ConnectionError):
    """The watch's revision was compacted, so it must restart."""


async def _requests(prefix: bytes, after: int) -> AsyncIterator[bytes]:
    create = WatchCreateRequest(
        key=prefix or b"\0", range_end=prefix_end(prefix) or b"\0", start_revision=after + 1
    )
    yield WatchRequest(create_request=create).SerializeToString()
    while True:
        await asyncio.sleep(limits.COMMENT_S)
        yield WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()


def _read(message: bytes) -> Told | None:
    """Converts a watch response to an event. Returns None after a compaction, and raises if the
    watch was denied."""
    answer = WatchResponse.FromString(message)
    if answer.canceled:
        if answer.compact_revision:
            return None
        raise EtcdError(Code.PERMISSION_DENIED, answer.cancel_reason)
    revision = answer.header.revision
    if answer.created or not answer.events:
        # A creation response carries the store's revision, not the watch's progress.
        return Told(0 if answer.created else revision, b"")
    events = [_event(each) for each in answer.events]
    text = json_text({"revision": revision, "anew": False, "events": events})
    return Told(events[-1]["mod_revision"], f"event: keys\ndata: {text}\n".encode())


_shared = lru_cache(maxsize=limits.KEY_EVENTS_KEPT)(_read)
"""Cached `_read`. Listeners on the same keys receive identical responses, which are converted only
once."""


def _event(event: Any) -> dict[str, Any]:
    if event.type == Event.DELETE:
        return {"event": "delete", **shown(event.kv)}
    if len(event.kv.value) > limits.EVENT_VALUE_BYTES_MAX:
        revision = event.kv.mod_revision
        return {"event": "put", **named(event.kv.key), "mod_revision": revision, "value": None}
    return {"event": "put", **shown(event.kv)}
