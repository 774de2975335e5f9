"""The options and delivery position of one watcher.

State transitions:

    created  -> LIVE (starts now or in the future) | BEHIND (starts in the past)
    LIVE     -> BEHIND (snapshot restored, burst too large) | BLOCKED (stream full)
    BEHIND   -> LIVE (caught up) | BLOCKED (stream full)
    BLOCKED  -> BEHIND (client resumed reading)
    any      -> CLOSED (canceled, compacted, stream closed)

Invariant: all matching events below `next_revision` have been queued on the stream, and none at or
above it. While the watcher is LIVE, `next_revision` is only a lower bound, and its actual position
is the hub's published revision. It is made exact again when the watcher leaves LIVE.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Protocol

from kvstore.store.watch.encoding import EncodedResponse, watch_id_field

if TYPE_CHECKING:
    from kvstore.pb.rpc_pb2 import WatchCreateRequest


class WatcherState(IntEnum):
    """The state of a watcher, which determines the source of its next event."""

    LIVE = 0
    """Served by `publish`."""
    BEHIND = 1
    """Served from history by the next catch-up rounds."""
    BLOCKED = 2
    """Served from history once its stream has capacity."""
    CLOSED = 3
    """Receives no more events."""


_KNOWN_FILTERS = 2
"""NOPUT (0) drops PUT (0) events and NODELETE (1) drops DELETE (1) events. Other filter values are
ignored."""


class ResponseQueue(Protocol):
    """The stream that owns a watcher and queues its responses."""

    @property
    def full(self) -> bool: ...

    def push(self, response: EncodedResponse, /) -> None: ...

    def push_control(self, message: bytes, /) -> None: ...

    def block(self, watcher: Watcher, /) -> None: ...

    def remove(self, watcher: Watcher, /) -> None: ...


class Watcher:
    """A watcher's state, which the stream, the hub and the catch-up modify."""

    __slots__ = (
        "end",
        "filter_mask",
        "floor",
        "fragment",
        "id_field",
        "idle",
        "key",
        "next_revision",
        "prev_kv",
        "progress_notify",
        "state",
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
        """Creates a watcher. `end` is None for a single key and empty for an open-ended range."""
        self.stream = stream
        self.watch_id = watch_id
        self.key = key
        self.end = end
        self.filter_mask = 0
        """A bit mask in which bit `kind` is set if events of that kind are filtered out."""
        for number in create.filters:
            if 0 <= number < _KNOWN_FILTERS:
                self.filter_mask |= 1 << number
        self.prev_kv = bool(create.prev_kv)
        self.fragment = bool(create.fragment)
        self.progress_notify = bool(create.progress_notify)
        self.state = WatcherState.BEHIND
        self.next_revision = 0
        self.floor = 0
        """The lowest revision for progress notifications: the requested start revision or, by
        default, the current revision at creation."""
        self.idle = True
        """Whether no event was queued since the last progress tick."""
        self.id_field = watch_id_field(watch_id)
        self.variant = self.id_field + bytes((self.filter_mask, self.prev_kv, self.fragment))
        """Watchers of the same range with equal variants share encoded responses."""

    def settled_at(self, revision: int) -> bool:
        """Returns whether a progress notification for the last published `revision` is valid."""
        return (
            self.state is WatcherState.LIVE
            and self.floor <= revision
            and self.next_revision <= revision + 1
        )
