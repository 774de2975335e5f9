"""A client's watch stream: its watchers by ID and its queue of responses.

All responses go through one queue in causal order: `created` precedes a watcher's events, and
events precede both `canceled` and the progress notification that covers them. The queue is bounded.
While it is full, transports stop reading requests and no events are queued; the affected watchers
fall behind and replay them from history later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, Protocol

from kvstore import errors
from kvstore.base.memory import MemoryAccount, Reservation
from kvstore.store.watch import encoding, limits
from kvstore.store.watch.encoding import EncodedResponse, LazyMessage
from kvstore.store.watch.watcher import Watcher, WatcherState

if TYPE_CHECKING:
    from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest


# etcd's cancel reasons, which clients display.
_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
_NEGATIVE_START: Final = errors.COMPACTED.message
_TOO_MANY: Final = "etcdserver: too many watchers on one stream"
_NO_MEMORY: Final = (
    "kvstore: too many watchers on this member (limit {} bytes); cancel unused ones, connect to "
    "another member, or raise --max-client-memory-bytes"
)

_AUTO_ID: Final = 0
_FILTERS_MAX: Final = 10_000
_INT64: Final = 1 << 63


class _Hub(Protocol):
    """The part of `WatchHub` that a stream uses."""

    to_wake: list[WatchStream]
    memory: MemoryAccount
    revision: int

    @property
    def header(self) -> Callable[[int], bytes]: ...

    @property
    def current(self) -> int: ...

    def admit(self, watcher: Watcher, start_revision: int, /) -> None: ...

    def detach(self, watcher: Watcher, /) -> None: ...

    def ended(self, watcher: Watcher, /) -> None: ...

    def closed(self, stream: WatchStream, /) -> None: ...

    def put_behind(self, watchers: Iterable[Watcher], /) -> None: ...

    def ring(self) -> None: ...


class WatchQuota(Protocol):
    """Counts the watchers of a user."""

    def add_watch(self) -> None:
        """Raises EtcdError if the user may not have another one."""

    def remove_watch(self) -> None: ...


class WatchStream:
    """A watch stream, created by `WatchHub.open`. It must be used only on the hub's thread."""

    __slots__ = (
        "_blocked",
        "_bytes",
        "_closed",
        "_events",
        "_hub",
        "_next_id",
        "_notified",
        "_queue",
        "_quotas",
        "_state",
        "_wake",
        "_watchers",
    )  # fmt: skip

    def __init__(self, hub: _Hub, wake: Callable[[], None], client: str) -> None:
        self._hub = hub
        self._events = hub.memory.events
        self._state = Reservation(hub.memory.state, client)
        self._wake = wake
        self._watchers: dict[int, Watcher] = {}
        self._quotas: dict[int, WatchQuota] = {}
        """By watch ID. Authentication may be enabled while the stream is open."""
        self._next_id = 0
        self._queue: list[bytes | LazyMessage] = []
        self._bytes = 0
        self._notified = False
        """Whether `wake` has been called or scheduled for output that is not yet fully taken."""
        self._blocked: dict[Watcher, None] = {}
        self._closed = False

    # Called by the transport.

    def request(self, message: WatchRequest, quota: WatchQuota | None = None) -> None:
        """Handles a client request. Responses are returned by `take`. A new watcher counts toward
        `quota` until it ends.

        Raises EtcdError(TOO_MANY_REQUESTS) if the client keeps sending requests without reading
        responses, and the stream must then be closed. This cannot happen if the transport honors
        `accepts_requests`.
        """
        if self._closed:
            return
        if len(self._queue) >= limits.MESSAGES_QUEUED_MAX:
            raise errors.TOO_MANY_REQUESTS
        kind = message.WhichOneof("request_union")
        if kind == "create_request":
            self._create(message.create_request, quota)
        elif kind == "cancel_request":
            self._cancel(message.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress()
        self._hub.ring()

    def reject_create(self, reason: str) -> None:
        """Rejects a create request that failed authorization before reaching the hub."""
        if not self._closed:
            self.push_control(encoding.rejected(self._hub.header(self._hub.current), reason))
            self._hub.ring()

    def cancel_unless(self, allowed: Callable[[bytes, bytes], bool], reason: str) -> None:
        """Cancels the watchers for which `allowed(key, range_end)` is no longer true."""
        for watcher in list(self._watchers.values()):
            end = watcher.end
            if not allowed(watcher.key, b"" if end is None else end or b"\x00"):
                self.remove(watcher)
                header = self._hub.header(self._hub.current)
                self.push_control(encoding.canceled(header, watcher.watch_id, reason))
        self._hub.ring()

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        """Dequeues encoded WatchResponses in order, at least one if the queue is not empty.

        The caller must call again while `pending` is above 0, because `wake` is called only when
        the queue becomes non-empty.
        """
        queue = self._queue
        before = self._bytes
        if len(queue) <= max_messages and self._bytes <= max_bytes:
            taken = [_assemble(message) for message in queue]
            queue.clear()
            self._bytes = 0
        else:
            taken = []
            size = 0
            for message in queue:
                size += len(message)
                if len(taken) == max_messages or (taken and size > max_bytes):
                    break
                taken.append(_assemble(message))
            del queue[: len(taken)]
            self._bytes -= sum(map(len, taken))
        self._events.used_bytes += self._bytes - before
        if not queue:
            self._notified = False
        if self._blocked and self._can_resume():
            self._unblock()
        return taken

    def close(self) -> None:
        """Closes the stream. Nothing more is queued and `wake` is not called again. Idempotent."""
        if self._closed:
            return
        self._closed = True
        for watcher in list(self._watchers.values()):
            self.remove(watcher)
        self._queue.clear()
        self._events.used_bytes -= self._bytes
        self._bytes = 0
        self._hub.closed(self)

    @property
    def pending(self) -> int:
        """The number of queued responses."""
        return len(self._queue)

    @property
    def accepts_requests(self) -> bool:
        """False while the transport should stop reading the client's requests."""
        return len(self._queue) < limits.READING_PAUSED_AT

    @property
    def watchers(self) -> int:
        """The number of open watchers."""
        return len(self._watchers)

    # Called by the hub and by the catch-up.

    @property
    def full(self) -> bool:
        """Whether the queue cannot accept events. A watcher with a new event then falls behind.

        Once half of the account's share is used, only a short queue accepts events, so a client
        that keeps up stays live. Once all of it is used, only an empty one does.
        """
        events = self._events
        return (
            len(self._queue) >= limits.BUFFERED_RESPONSES_MAX
            or self._bytes >= limits.BUFFERED_BYTES_MAX
            or (
                self._bytes > 0
                and 2 * events.used_bytes >= events.limit_bytes
                and (events.is_full or self._bytes > events.limit_bytes // limits.SHORT_DIVISOR)
            )
        )

    def push(self, response: EncodedResponse) -> None:
        """Queues a response, keeping its fragments contiguous."""
        self._queue.extend(response.messages)
        self._bytes += response.size_bytes
        self._events.used_bytes += response.size_bytes
        if not self._notified:
            self._notified = True
            self._hub.to_wake.append(self)

    def push_control(self, message: bytes) -> None:
        """Queues a message without events, even if the queue is full."""
        self.push(EncodedResponse([message], len(message)))

    def wake(self) -> None:
        """Notifies the transport if the queue is still non-empty."""
        if self._queue:
            self._wake()

    def block(self, watcher: Watcher) -> None:
        """Stops serving a watcher until the queue has space. It then replays what it has missed."""
        watcher.state = WatcherState.BLOCKED
        self._blocked[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Removes a watcher and frees its ID."""
        del self._watchers[watcher.watch_id]
        quota = self._quotas.pop(watcher.watch_id, None)
        if quota is not None:
            quota.remove_watch()
        self._state.charge(-_watcher_bytes(watcher.key, watcher.end))
        if watcher.state is WatcherState.BLOCKED:
            del self._blocked[watcher]
        else:
            self._hub.detach(watcher)
        watcher.state = WatcherState.CLOSED
        self._hub.ended(watcher)

    def _can_resume(self) -> bool:
        return (
            len(self._queue) <= limits.RESUME_AT_RESPONSES
            and self._bytes <= limits.RESUME_AT_BYTES
            and not self.full
        )

    def _unblock(self) -> None:
        blocked, self._blocked = self._blocked, {}
        self._hub.put_behind(blocked)

    def _create(self, create: WatchCreateRequest, quota: WatchQuota | None) -> None:
        """Creates a watcher, validating the request in the same order as etcd."""
        key, end = create.key or b"\x00", _range_end(create.range_end)
        reason = ""
        if create.start_revision < 0:
            reason = _NEGATIVE_START
        elif end and key >= end:
            reason = _EMPTY_RANGE
        elif create.watch_id != _AUTO_ID and create.watch_id in self._watchers:
            reason = _DUPLICATE_ID
        elif len(self._watchers) >= limits.WATCHERS_PER_STREAM_MAX:
            reason = _TOO_MANY
        elif len(create.filters) > _FILTERS_MAX:
            reason = f"kvstore: too many watch filters (limit {_FILTERS_MAX}); list each one once"
        else:
            reason = self._reserve(_watcher_bytes(key, end), quota)
        header = self._hub.header(self._hub.current)
        if reason:
            self.push_control(encoding.rejected(header, reason))
            return
        watcher = Watcher(self, create.watch_id or self._free_id(), create, key=key, end=end)
        self._watchers[watcher.watch_id] = watcher
        if quota is not None:
            self._quotas[watcher.watch_id] = quota
        self.push_control(encoding.created(header, watcher.watch_id))
        self._hub.admit(watcher, create.start_revision)

    def _reserve(self, size: int, quota: WatchQuota | None) -> str:
        """Reserves a watcher's memory and counts it, or returns why that is impossible. The
        member's own watchers are never rejected."""
        state = self._state
        if not state.client:
            state.charge(size)
        elif not state.try_grow(size):
            state.share.rejections += 1
            return _NO_MEMORY.format(state.share.limit_bytes)
        if quota is not None:
            try:
                quota.add_watch()
            except errors.EtcdError as error:
                state.charge(-size)
                return error.message
        return ""

    def _free_id(self) -> int:
        while self._next_id in self._watchers:
            self._next_id = (self._next_id + 1) % _INT64
        watch_id = self._next_id
        self._next_id = (self._next_id + 1) % _INT64
        return watch_id

    def _cancel(self, watch_id: int) -> None:
        watcher = self._watchers.get(watch_id)
        if watcher is None:
            return
        self.remove(watcher)
        self.push_control(encoding.canceled(self._hub.header(self._hub.current), watch_id))

    def _progress(self) -> None:
        """Sends a stream-wide progress notification, but only if every watcher is up to date."""
        revision = self._hub.revision
        watchers = self._watchers.values()
        if watchers and all(watcher.settled_at(revision) for watcher in watchers):
            self.push_control(encoding.progress(self._hub.header(revision)))


def _watcher_bytes(key: bytes, end: bytes | None) -> int:
    return limits.WATCHER_BYTES + len(key) + len(end or b"")


def _assemble(message: bytes | LazyMessage) -> bytes:
    return message.assemble() if isinstance(message, LazyMessage) else message


def _range_end(range_end: bytes) -> bytes | None:
    """Returns None for a single key, b"" for an open-ended range, or the exclusive end."""
    if not range_end:
        return None
    return b"" if range_end == b"\x00" else range_end
