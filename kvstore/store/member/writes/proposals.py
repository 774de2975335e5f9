"""Tracks writes from their arrival until they are applied.

Each write gets a request ID that is unique across members and restarts. It is queued until there is
a leader, and stays in the pending table until its entry is applied locally or it times out. After a
timeout its outcome is unknown: it may still be applied.

**A write that is lost in a leader change is proposed again, but never applied twice:**

1. A write proposed in term T becomes an entry of term T or is dropped. A leader appends it in its
   own term, and accepts a forwarded write only from the same term.
2. Terms increase monotonically along a log, and every later leader has all committed entries before
   its own. When an entry of a later term is applied locally, all entries of term T that will ever
   commit have therefore been applied.
3. Writes that are still pending at that point can never commit, and are queued again.

This needs no cooperation from the old leader, which may have crashed or run another version, but it
requires seeing every applied entry. If a snapshot replaces the state, it is unknown whether it
includes the in-flight writes, so they are not proposed again.

**The same goes for a write that is lost on its way to the leader.** A leader never appends a
forwarded write after one that was sent later (`raft.proposals`). When a later write is applied, the
earlier ones that are still pending can therefore never commit. A follower whose messages may have
been lost sends an empty write for this purpose (`MemberCore.report_unreachable`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from itertools import takewhile
from typing import Final, NamedTuple

from kvstore.errors import PROPOSAL_DROPPED
from kvstore.store.member.callbacks import Done
from kvstore.store.member.limits import (
    BACKLOG_TIMEOUT_FRACTION,
    MAX_PENDING_WRITE_BYTES,
    MAX_PENDING_WRITES,
    MAX_QUEUED_WRITE_BYTES,
    MAX_QUEUED_WRITES,
    PROPOSE_CHUNK_BYTES,
)
from kvstore.store.member.writes.quota_tracker import UNLIMITED_WINDOW_BYTES, QuotaTracker
from kvstore.store.statemachine import ApplyResult
from kvstore.store.statemachine.command import CommandKind, kind_of

_MASK_16: Final = (1 << 16) - 1
_MASK_48: Final = (1 << 48) - 1
_WRITE_OVERHEAD_BYTES: Final = 2048
"""What a write costs in addition to its data: a value can leave half a page unused."""
_UNTHROTTLED_BYTES: Final = 256 * 1024
"""The cost of the pending writes up to which the window is not consulted."""
_ALARM: Final = bytes((CommandKind.ALARM,))
_MAKING_ROOM: Final = frozenset(
    bytes((kind,)) for kind in (CommandKind.COMPACT, CommandKind.TRIM_JOURNAL, CommandKind.FEATURES)
)


class RequestIds:
    """Generates unique request IDs: 16 bits of the member ID, followed by a counter.

    The counter starts at a random value instead of the current time. If the clock were set back,
    new writes could reuse the IDs of unapplied old entries and receive their results.
    """

    def __init__(self, member_id: int, start: int) -> None:
        self._prefix = (member_id & _MASK_16) << 48
        self._suffix = start & _MASK_48

    def next(self) -> int:
        """Returns a new, nonzero ID."""
        self._suffix = (self._suffix + 1) & _MASK_48
        return self._prefix | self._suffix or self.next()


class Pending:
    """A write that is waiting to be applied."""

    __slots__ = ("cost_bytes", "done", "is_proposed", "size_bytes", "started", "term")

    def __init__(
        self, done: Done[ApplyResult], started: float, size_bytes: int, cost_bytes: int
    ) -> None:
        self.done = done
        self.started = started
        """The clock time at which the write arrived."""
        self.size_bytes = size_bytes
        """The size of the request, which the client's RPC may keep in memory while it waits."""
        self.cost_bytes = cost_bytes
        """How much the store may grow when the write is applied."""
        self.is_proposed = False
        self.term = 0
        """The only term in which the write may be proposed, or 0 for any."""


class _Proposed(NamedTuple):
    """A chunk of writes that Raft has accepted."""

    term: int
    chunk: list[tuple[int, bytes]]
    size_bytes: int


class Proposals:
    """The pending writes, the queue of unproposed entries, and the proposed chunks.

    Invariants: every queued entry is in the pending table unless no caller needs its result. The
    table is in arrival order, which is also deadline order, because all requests have the same
    timeout.
    """

    def __init__(
        self, ids: RequestIds, timeout_s: float, quota: QuotaTracker | None = None
    ) -> None:
        """`quota` limits the cost of the writes that are proposed but not applied yet."""
        self._ids = ids
        self._quota = quota
        self._timeout_s = timeout_s
        self._pending: dict[int, Pending] = {}
        self._pending_bytes = 0
        self._pending_cost_bytes = 0
        self._proposed_cost_bytes = 0
        """The total `cost_bytes` of the pending writes, and of those that are proposed."""
        self._queue: list[tuple[int, bytes]] = []
        self._queued_bytes = 0
        self._proposed: deque[_Proposed] = deque()
        self.retained_bytes = 0
        """The size of the proposed writes that are retained in case a leader change loses them."""

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def waiting(self) -> Container[int]:
        """The IDs of the requests that are waiting for a result."""
        return self._pending

    @property
    def queued(self) -> int:
        """The number of entries waiting to be proposed."""
        return len(self._queue)

    @property
    def full(self) -> bool:
        """Whether further writes must be rejected."""
        return (
            len(self._queue) >= MAX_QUEUED_WRITES
            or self._queued_bytes >= MAX_QUEUED_WRITE_BYTES
            or len(self._pending) >= MAX_PENDING_WRITES
            or self._pending_bytes >= MAX_PENDING_WRITE_BYTES
        )

    @property
    def throttled(self) -> bool:
        """Whether the queue must wait until earlier writes are applied, or there is room."""
        return (
            bool(self._queue)
            and (len(self._queue) < len(self._pending) or self._must_wait_for_room())
            and self._window_left_bytes() <= 0
            and not self._is_urgent(self._queue[0][1])
        )

    def _must_wait_for_room(self) -> bool:
        quota = self._quota
        if quota is None or not quota.is_exceeded or not self._queue:
            return False
        first = self._pending.get(self._queue[0][0])
        return first is not None and quota.is_overdrawn(first.started)

    def _is_urgent(self, data: bytes) -> bool:
        """Returns whether an entry stops the queued writes, or makes the room that they need."""
        kind = kind_of(data)
        is_exceeded = self._quota is not None and self._quota.is_exceeded
        return kind == _ALARM or (is_exceeded and kind in _MAKING_ROOM)

    def _window_left_bytes(self) -> int:
        if self._must_wait_for_room():
            return 0
        if self._quota is None or self._pending_cost_bytes <= _UNTHROTTLED_BYTES:
            return UNLIMITED_WINDOW_BYTES
        return self._quota.window_bytes() - self._proposed_cost_bytes

    def new_id(self) -> int:
        """Returns a request ID for a new entry."""
        return self._ids.next()

    def wait(
        self,
        request_id: int,
        done: Done[ApplyResult],
        now: float,
        size_bytes: int = 0,
        growth_bytes: int = 0,
    ) -> Pending:
        """Registers the callback for a request's result. `growth_bytes` is what the request adds
        to the store, if that is more than its size."""
        cost_bytes = max(size_bytes, growth_bytes) + _WRITE_OVERHEAD_BYTES
        pending = self._pending[request_id] = Pending(done, now, size_bytes, cost_bytes)
        self._pending_bytes += size_bytes
        self._pending_cost_bytes += cost_bytes
        return pending

    def enqueue(self, request_id: int, data: bytes) -> None:
        """Queues an entry to be proposed.

        An alarm goes to the head of the queue, and so does an entry that frees space in a full
        store.
        """
        self._queue.insert(0 if self._is_urgent(data) else len(self._queue), (request_id, data))
        self._queued_bytes += len(data)

    def take_chunk(self) -> list[tuple[int, bytes]]:
        """Dequeues about PROPOSE_CHUNK_BYTES of entries, or an empty list if there are none."""
        queue = self._queue
        size = 0
        count = 0
        left_bytes = self._window_left_bytes()
        for request_id, data in queue:
            if count and (size + len(data) > PROPOSE_CHUNK_BYTES or left_bytes <= 0):
                break
            pending = self._pending.get(request_id)
            if pending is not None:
                pending.is_proposed = True
                self._proposed_cost_bytes += pending.cost_bytes
                left_bytes -= pending.cost_bytes
            size += len(data)
            count += 1
        if count == len(queue):
            self._queue = []
            self._queued_bytes = 0
            return queue
        self._queue = queue[count:]
        self._queued_bytes -= size
        return queue[:count]

    def valid_in(self, term: int, chunk: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Fails the writes that are restricted to another term, and returns the rest."""
        valid = []
        for write in chunk:
            pending = self._pending.get(write[0])
            if pending is None or pending.term in (0, term):
                valid.append(write)
            else:
                self._remove(write[0]).done(None, PROPOSAL_DROPPED)
        return valid

    def put_back(self, chunk: list[tuple[int, bytes]]) -> None:
        """Returns a chunk that could not be proposed to the head of the queue."""
        self._queue = chunk + self._queue
        for request_id, data in chunk:
            self._queued_bytes += len(data)
            pending = self._pending.get(request_id)
            if pending is not None and pending.is_proposed:
                pending.is_proposed = False
                self._proposed_cost_bytes -= pending.cost_bytes

    def proposed(self, chunk: list[tuple[int, bytes]], term: int) -> None:
        """Records that Raft accepted a chunk in `term`. Retention has the same limit as the
        queue."""
        while self.retained_bytes > MAX_QUEUED_WRITE_BYTES:
            self.retained_bytes -= self._proposed.popleft().size_bytes
        size_bytes = sum([len(data) for _, data in chunk])
        self._proposed.append(_Proposed(term, chunk, size_bytes))
        self.retained_bytes += size_bytes

    def requeue_lost(self, term: int) -> None:
        """Requeues the writes of earlier terms that are still pending after `term` was applied."""
        proposed = self._proposed
        if proposed and proposed[0].term < term:
            self._requeue(sum([each.term < term for each in proposed]))
        self._discard_completed()

    def requeue_overtaken(self, request_id: int) -> None:
        """Requeues the writes that were proposed before an applied one, and are still pending."""
        for position, each in enumerate(self._proposed):
            if any(write[0] == request_id for write in each.chunk):
                self._requeue(position)
                return

    def _requeue(self, count: int) -> None:
        """Returns the pending writes of the oldest `count` chunks to the head of the queue.

        A membership change, which has no data here, fails instead, because its caller must validate
        it again.
        """
        lost: list[tuple[int, bytes]] = []
        for _ in range(count):
            oldest = self._proposed.popleft()
            self.retained_bytes -= oldest.size_bytes
            lost += [write for write in oldest.chunk if write[0] in self._pending]
        self.put_back([write for write in lost if write[1]])
        for request_id, data in lost:
            if not data:
                self._remove(request_id).done(None, PROPOSAL_DROPPED)

    def has_in_flight(self) -> bool:
        """Returns whether a proposed write is still pending, and could be requeued."""
        self._discard_completed()
        return bool(self._proposed)

    def _discard_completed(self) -> None:
        """Discards the chunks whose writes have all completed.

        Writes usually complete in order, so the last write of a chunk is checked first.
        """
        proposed, pending = self._proposed, self._pending
        while proposed:
            chunk = proposed[0].chunk
            if chunk[-1][0] in pending or any(request_id in pending for request_id, _ in chunk):
                return
            self.retained_bytes -= proposed.popleft().size_bytes

    def discard_proposed(self) -> None:
        """Discards the proposed chunks after entries were skipped, because their fate is
        unknown."""
        self._proposed.clear()
        self.retained_bytes = 0

    def settle(self, request_id: int) -> Pending | None:
        """Removes and returns the pending write with this request ID, or None."""
        return self._remove(request_id) if request_id in self._pending else None

    def _remove(self, request_id: int) -> Pending:
        """Like `settle`, for a write that is known to be pending."""
        pending = self._pending.pop(request_id)
        self._pending_bytes -= pending.size_bytes
        self._pending_cost_bytes -= pending.cost_bytes
        if pending.is_proposed:
            self._proposed_cost_bytes -= pending.cost_bytes
        return pending

    def expired(self, now: float) -> list[Pending]:
        """Removes and returns the writes that have timed out, and drops them from the queue."""
        limit = now - self._timeout_s
        timed_out = takewhile(lambda item: item[1].started <= limit, self._pending.items())
        return self._remove_all(dict(timed_out))

    def take_overdue(self, now: float) -> list[Pending]:
        """Removes and returns the queued writes that are unlikely to commit before their
        timeout."""
        limit = now - BACKLOG_TIMEOUT_FRACTION * self._timeout_s
        late: dict[int, Pending] = {}
        for request_id, _ in self._queue:
            pending = self._pending.get(request_id)
            if pending is not None and pending.started > limit:
                break
            if pending is not None:
                late[request_id] = pending
        return self._remove_all(late)

    def _remove_all(self, writes: dict[int, Pending]) -> list[Pending]:
        """Removes pending writes from the table and from the queue, and returns them."""
        if writes:
            self._queue = [item for item in self._queue if item[0] not in writes]
            self._queued_bytes = sum([len(data) for _, data in self._queue])
        return [self._remove(request_id) for request_id in writes]

    def withdraw(self) -> list[Pending]:
        """Removes and returns the writes that have not been proposed."""
        queue, self._queue = self._queue, []
        self._queued_bytes = 0
        return [self._remove(id_) for id_, _ in queue if id_ in self._pending]

    def close(self) -> list[Pending]:
        """Removes and returns all pending writes, for shutdown."""
        writes = list(self._pending.values())
        self._pending.clear()
        self._pending_bytes = self._pending_cost_bytes = self._proposed_cost_bytes = 0
        self._queue = []
        self._queued_bytes = 0
        self.discard_proposed()
        return writes
