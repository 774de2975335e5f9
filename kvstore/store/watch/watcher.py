"""One watcher: what its client wants, and how far it has got it.

These are the stages of its life:

    created            -> LIVE (starts now or later) | BEHIND (starts in the past)
    LIVE               -> BEHIND (snapshot restored, burst too large) | BLOCKED (stream full)
    BEHIND             -> LIVE (caught up) | BLOCKED (stream full)
    BLOCKED            -> BEHIND (the client reads again)
    any                -> CLOSED (cancelled, compacted away, stream ended)

`next_revision` is a promise: all matching events below it were queued on the stream, and none from
it on. While the watcher is LIVE this is only a lower bound, and the hub's published revision says
how far it really is. When it stops being LIVE, `next_revision` is made exact again.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Protocol

from kvstore.store.watch.encoding import Response, watch_id_field

if TYPE_CHECKING:
    from kvstore.pb.rpc_pb2 import WatchCreateRequest

__all__ = ("ResponseQueue", "Standing", "Watcher")


class Standing(IntEnum):
    """Where a watcher's next event comes from."""

    LIVE = 0
    """From `publish`."""
    BEHIND = 1
    """From history, by the next replay rounds."""
    BLOCKED = 2
    """From history, once its stream's buffer has room."""
    CLOSED = 3
    """From nowhere."""


_KNOWN_FILTERS = 2
"""NOPUT (0) drops events of the kind PUT (0), and NODELETE (1) those of the kind DELETE (1). Other
numbers are ignored."""


class ResponseQueue(Protocol):
    """The stream that owns a watcher and queues its responses."""

    @property
    def full(self) -> bool: ...

    def push(self, response: Response, /) -> None: ...

    def push_answer(self, message: bytes, /) -> None: ...

    def block(self, watcher: Watcher, /) -> None: ...

    def forget(self, watcher: Watcher, /) -> None: ...


class Watcher:
    """Plain state, which the stream, the hub and the catch-up change."""

    __slots__ = (
        "drops",
        "end",
        "floor",
        "fragment",
        "id_field",
        "key",
        "next_revision",
        "prev_kv",
        "progress_notify",
        "quiet",
        "standing",
        "stream",
        "variant",
        "watch_id",
    )

    def __init__(
        self,
        stream: ResponseQueue,
        watch_id: int,
        create: WatchCreateRequest,
        *,
        key: bytes,
        end: bytes | None,
    ) -> None:
        """`end` is None for a single key, and empty for "all keys from here on"."""
        self.stream = stream
        self.watch_id = watch_id
        self.key = key
        self.end = end
        self.drops = 0
        """Bit `kind` is set when events of that kind are filtered out."""
        for number in create.filters:
            if 0 <= number < _KNOWN_FILTERS:
                self.drops |= 1 << number
        self.prev_kv = bool(create.prev_kv)
        self.fragment = bool(create.fragment)
        self.progress_notify = bool(create.progress_notify)
        self.standing = Standing.BEHIND
        self.next_revision = 0
        self.floor = 0
        """There are no progress marks below this: the start revision that the client gave, or else
        the current one at the time."""
        self.quiet = True
        """Whether there was no event since the last progress tick."""
        self.id_field = watch_id_field(watch_id)
        self.variant = (self.id_field, self.drops, self.prev_kv, self.fragment)
        """Watchers of a range that are equal in this share the same bytes of a response."""

    def settled_at(self, revision: int) -> bool:
        """Whether a progress mark of `revision`, the last published one, would be true."""
        return (
            self.standing is Standing.LIVE
            and self.floor <= revision
            and self.next_revision <= revision + 1
        )
