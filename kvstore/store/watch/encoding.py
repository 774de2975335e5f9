"""Encodes WatchResponse messages by hand, so that shared parts are encoded only once.

A protobuf message is the concatenation of its encoded fields. A response is `header field +
watch_id field + flags + event fields`, and responses to watchers of the same key differ only in the
watch_id field. Fields are written in ascending order and defaults are omitted, so the output is
identical to that of the generated classes, which a test verifies.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.base.protobuf_wire import varint
from kvstore.store.statemachine.jobs import Job, joined
from kvstore.store.watch.history import DELETE
from kvstore.store.watch.limits import LAZY_BYTES, LIVE_BYTES_MAX

# Tags of WatchResponse: field number << 3 | wire type.
_WATCH_ID: Final = b"\x10"
_CREATED: Final = b"\x18\x01"
_CANCELED: Final = b"\x20\x01"
_COMPACT_REVISION: Final = b"\x28"
_CANCEL_REASON: Final = b"\x32"
_FRAGMENT: Final = b"\x38\x01"
_EVENT: Final = b"\x5a"

# Tags of mvccpb.Event.
_TYPE_DELETE: Final = b"\x08\x01"
_KV: Final = b"\x12"
_PREV_KV: Final = b"\x1a"

_NO_WATCH: Final = -1
"""The watch_id of responses that apply to no watcher or to the whole stream."""


class LazyMessage:
    """A large message that is assembled only when the first client takes it.

    Watchers with different IDs need different messages for the same events. Assembling them eagerly
    could make a thousand copies of a large value in one event loop iteration, and buffer them for
    clients that may never read them.
    """

    __slots__ = ("_parts", "_size")

    def __init__(self, parts: Sequence[bytes], size_bytes: int) -> None:
        self._parts = parts
        self._size = size_bytes

    def __len__(self) -> int:
        return self._size

    def assemble(self) -> bytes:
        """Returns the message, assembling it once for all queues that contain it."""
        if len(self._parts) > 1:
            self._parts = (b"".join(self._parts),)
        return self._parts[0]

    def prepare(self) -> Job[None]:
        """Assembles a huge message in slices, which `assemble` would copy without yielding."""
        if self._size > LIVE_BYTES_MAX:
            self._parts = ((yield from joined(list(self._parts))),)


def _message(parts: Sequence[bytes], size_bytes: int) -> bytes | LazyMessage:
    return b"".join(parts) if size_bytes < LAZY_BYTES else LazyMessage(parts, size_bytes)


class EncodedResponse:
    """A message or all of its fragments, which are queued on a stream together."""

    __slots__ = ("messages", "size_bytes")

    def __init__(self, messages: list[bytes | LazyMessage], size_bytes: int) -> None:
        self.messages = messages
        self.size_bytes = size_bytes


def watch_id_field(watch_id: int) -> bytes:
    """Encodes the watch_id field, which is omitted for the default value 0."""
    return _WATCH_ID + varint(watch_id) if watch_id else b""


def event_field(kind: int, kv: bytes, prev_kv: bytes | None) -> bytes:
    """Encodes one element of `events` from encoded KeyValues."""
    parts = [_TYPE_DELETE] if kind == DELETE else []
    parts += [_KV, varint(len(kv)), kv]
    if prev_kv is not None:
        parts += [_PREV_KV, varint(len(prev_kv)), prev_kv]
    event = b"".join(parts)
    return b"".join((_EVENT, varint(len(event)), event))


def created(header: bytes, watch_id: int) -> bytes:
    """Encodes the response to an accepted create request."""
    return header + watch_id_field(watch_id) + _CREATED


def rejected(header: bytes, reason: str) -> bytes:
    """Encodes the response to a rejected create request: created and canceled, with ID -1."""
    text = reason.encode()
    return b"".join(
        (
            header,
            watch_id_field(_NO_WATCH),
            _CREATED,
            _CANCELED,
            _CANCEL_REASON,
            varint(len(text)),
            text,
        )
    )


def canceled(header: bytes, watch_id: int, reason: str = "") -> bytes:
    """Encodes the response to a cancel request, or a cancellation by the server."""
    text = reason.encode()
    reason_field = b"".join((_CANCEL_REASON, varint(len(text)), text)) if text else b""
    return header + watch_id_field(watch_id) + _CANCELED + reason_field


def compacted(header: bytes, watch_id: int, compact_revision: int) -> bytes:
    """Encodes the cancellation of a watcher whose next revision was compacted."""
    assert compact_revision > 0, f"invalid compact revision {compact_revision}"
    return b"".join(
        (
            header,
            watch_id_field(watch_id),
            _CANCELED,
            _COMPACT_REVISION,
            varint(compact_revision),
        )
    )


def progress(header: bytes, watch_id: int = _NO_WATCH) -> bytes:
    """Encodes a progress notification: all events up to the header's revision were delivered."""
    return header + watch_id_field(watch_id)


def event_responses(
    header: bytes, id_field: bytes, events: Sequence[bytes], split_bytes: int | None
) -> EncodedResponse:
    """Encodes a response with `events`, each of which has one or more event fields.

    A response that reaches `split_bytes` is split into smaller messages, and all but the last have
    `fragment` set. An event that alone exceeds the limit gets its own message.
    """
    assert events, "a response without events would be a progress notification"
    if len(events) == 1 and len(events[0]) < LAZY_BYTES // 2:
        message = header + id_field + events[0]
        return EncodedResponse([message], len(message))
    size = len(header) + len(id_field) + sum(map(len, events))
    if split_bytes is None or size < split_bytes or len(events) < 2:
        return EncodedResponse([_message((header, id_field, *events), size)], size)

    # Fill the messages in order. The last one does not have `fragment` set.
    head_size = len(header) + len(id_field) + len(_FRAGMENT)
    messages: list[bytes | LazyMessage] = []
    start, size = 0, head_size
    for position, event in enumerate(events):
        if position > start and size + len(event) >= split_bytes:
            messages.append(_message((header, id_field, _FRAGMENT, *events[start:position]), size))
            start, size = position, head_size
        size += len(event)
    messages.append(_message((header, id_field, *events[start:]), size - len(_FRAGMENT)))
    return EncodedResponse(messages, sum(map(len, messages)))
