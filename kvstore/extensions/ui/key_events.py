"""Converts an etcd watch into server-sent events about keys.

The watch resumes from the listener's last revision, so the events have the same guarantees and
limits as a watch. A slow listener catches up from the store's history.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from kvstore.errors import Code, EtcdError
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.keys import key_json, key_value_json, prefix_end
from kvstore.extensions.ui.response import json_text
from kvstore.frontends.grpc.call import BidiMethod
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import (
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)

__all__ = ("KeyUpdate", "watch_keys", "reset_event")

_WATCH: Final = "/etcdserverpb.Watch/Watch"


class KeyUpdate(NamedTuple):
    """A batch of key changes for a listener."""

    revision: int
    """The revision up to which everything has been sent."""
    event: bytes
    """The encoded event without its ID, or empty if nothing changed."""


async def watch_keys(
    calls: InProcessCalls,
    caller: CallerInfo,
    prefix: bytes,
    after: int,
    send: Callable[[KeyUpdate], Awaitable[None]],
    newest: Callable[[], int],
) -> None:
    """Sends the changes under a prefix after revision `after`, until canceled or denied.

    `newest` returns the store's current revision.
    """
    method = cast("BidiMethod", calls.table.get(_WATCH))

    async def take(message: bytes) -> None:
        small = len(message) <= limits.EVENT_VALUE_BYTES_MAX
        update = _read_cached(message) if small else _read(message)
        if update is None:
            raise _CompactedError
        await send(update)

    while True:
        try:
            await calls.session(method, _requests(prefix, after), caller, take)
        except _CompactedError:
            # The missed changes have been compacted.
            after = newest()
            await send(KeyUpdate(after, reset_event(after)))


def reset_event(revision: int) -> bytes:
    """Returns the event that makes the client reload, because the changes up to `revision` are
    unknown."""
    text = json_text({"revision": revision, "anew": True, "events": []})
    return f"event: keys\ndata: {text}\n".encode()


class _CompactedError(ConnectionError):
    """The watch's revision was compacted, so it must restart."""


async def _requests(prefix: bytes, after: int) -> AsyncIterator[bytes]:
    create = WatchCreateRequest(
        key=prefix or b"\0", range_end=prefix_end(prefix) or b"\0", start_revision=after + 1
    )
    yield WatchRequest(create_request=create).SerializeToString()
    while True:
        await asyncio.sleep(limits.KEEPALIVE_S)
        yield WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()


def _read(message: bytes) -> KeyUpdate | None:
    """Converts a watch response to an event. Returns None after a compaction, and raises if the
    watch was denied."""
    response = WatchResponse.FromString(message)
    if response.canceled:
        if response.compact_revision:
            return None
        raise EtcdError(Code.PERMISSION_DENIED, response.cancel_reason)
    revision = response.header.revision
    if response.created or not response.events:
        # A creation response carries the store's revision, not the watch's progress.
        return KeyUpdate(0 if response.created else revision, b"")
    events = [_event(each) for each in response.events]
    text = json_text({"revision": revision, "anew": False, "events": events})
    return KeyUpdate(events[-1]["mod_revision"], f"event: keys\ndata: {text}\n".encode())


_read_cached = lru_cache(maxsize=limits.KEY_EVENT_CACHE_SIZE)(_read)
"""Cached `_read`. Listeners on the same keys receive identical responses, which are converted only
once."""


def _event(event: Any) -> dict[str, Any]:
    if event.type == Event.DELETE:
        return {"event": "delete", **key_value_json(event.kv)}
    if len(event.kv.value) > limits.EVENT_VALUE_BYTES_MAX:
        revision = event.kv.mod_revision
        return {"event": "put", **key_json(event.kv.key), "mod_revision": revision, "value": None}
    return {"event": "put", **key_value_json(event.kv)}
