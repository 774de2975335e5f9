"""Runs reads of the local state, in time slices and fairly among clients.

A read is a generator that yields between slices. It runs on a *view*, a read transaction of the
store, which is *pinned* while it stays open across event loop iterations. Reads that start together
share a view.

A read of a single key is *short*: it does not yield, and never waits for a long read, because a
range can take seconds. Within each of the two classes, clients get time slices of SLICE_S in
round-robin order, so that a client with a thousand large ranges does not block others. A slice may
cover several reads, because responses that are produced together can be sent together. Reads of
disconnected clients are skipped.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from kvstore.errors import TIMEOUT, TOO_MANY_REQUESTS, EtcdError, detach
from kvstore.store.member.callbacks import Done
from kvstore.store.member.clients.work_account import client_name
from kvstore.store.member.limits import (
    MAX_PINNED_VIEWS,
    MAX_PINNED_VIEWS_PER_CLIENT,
    MAX_WAITING_READS,
    READ_PIN_LIMIT_S,
    SLICE_S,
    UNPINNED_READS,
)
from kvstore.store.statemachine import Job, Principal, StateMachine, StateView

type Reading[T] = Callable[[StateView], Job[T]]
"""A function that starts a read on a view."""

_PAGES: Final = "large results"
"""The queue key of the reads that hold memory and have no caller, such as the pages of a Consul
tree. In the member's own queue, they would keep overtaking its other reads."""


class Caller(Protocol):
    """The client on whose behalf a read runs."""

    @property
    def principal(self) -> Principal | None:
        """The client's principal, or None if it is anonymous."""

    @property
    def peer(self) -> str:
        """The address of the client's connection."""

    @property
    def deliverable(self) -> bool:
        """Whether the client is still waiting for the response."""


class Read:
    """A read and its completion callback."""

    __slots__ = ("caller", "done", "has_memory", "queue_key", "short", "start")

    def __init__(
        self,
        start: Reading[Any],
        done: Done[Any],
        caller: Caller | None = None,
        short: bool = False,
        has_memory: bool = False,
    ) -> None:
        self.start = start
        self.done = done
        self.caller = caller
        """The client, or None for the member itself."""
        self.short = short
        """Whether the read takes only microseconds, which gives it priority."""
        self.has_memory = has_memory
        """Whether the memory of its result is reserved. It then starts before the other long reads,
        because those that wait for memory cannot go on until it has finished."""
        self.queue_key = _PAGES if has_memory else ""
        """The client's user or connection. Other reads with the same key start in order."""
        if caller is not None:
            self.queue_key = client_name(caller.principal, caller.peer)

    @property
    def is_abandoned(self) -> bool:
        """Whether the client is no longer waiting for the response."""
        return self.caller is not None and not self.caller.deliverable


class _SharedView:
    """A pinned view and the number of jobs that still read from it."""

    __slots__ = ("pinned_at", "users", "view")

    def __init__(self, view: StateView, now: float) -> None:
        self.view = view
        self.users = 1
        self.pinned_at = now

    def drop(self) -> None:
        self.users -= 1
        if self.users == 0:
            self.view.close()


class _Job(NamedTuple):
    job: Any
    read: Read
    shared: _SharedView


class _FairQueue:
    """Round-robin queues of reads that have not started, one per client."""

    def __init__(self) -> None:
        self._queues: OrderedDict[str, deque[Read]] = OrderedDict()
        self.length = 0
        """The total number of queued reads."""
        self._untried: OrderedDict[str, None] = OrderedDict()
        """The clients with only one queued read, which `take_untried` has not returned yet."""
        self._last_started: str | None = None
        """The client whose read `next` has returned last."""

    def join(self, read: Read) -> None:
        name = read.queue_key
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = deque()
        if read.has_memory and name != _PAGES:
            queue.appendleft(read)
        else:
            queue.append(read)
        # The pages of a large result must not take every turn.
        if read.has_memory and name != self._last_started:
            self._queues.move_to_end(name, last=False)
        self.length += 1
        if len(queue) == 1 and read.caller is not None:
            self._untried[name] = None
        else:
            self._untried.pop(name, None)

    def take_untried(self) -> Read | None:
        """Dequeues a client's only read, if it has not been tried without a view of its own."""
        if not self._untried:
            return None
        name, _ = self._untried.popitem(last=False)
        self.length -= 1
        return self._queues.pop(name)[0]

    def put_back(self, read: Read) -> None:
        """Reverses `take_untried`."""
        self._queues[read.queue_key] = deque([read])
        self.length += 1

    def next(self, running: Sequence[str]) -> Read | None:
        """Dequeues a read from the first client that is below its limit of running reads.

        `running` has the queue key of each running read.
        """
        for name, queue in self._queues.items():
            if running.count(name) < MAX_PINNED_VIEWS_PER_CLIENT:
                read = queue.popleft()
                self.length -= 1
                self._last_started = name
                if not queue:
                    del self._queues[name]
                    self._untried.pop(name, None)
                return read
        return None

    def rotate(self, name: str) -> None:
        """Moves a client to the back of the rotation."""
        if name in self._queues:
            self._queues.move_to_end(name)

    def clear(self) -> list[Read]:
        """Removes all reads and returns them."""
        reads = [read for queue in self._queues.values() for read in queue]
        self._queues.clear()
        self._untried.clear()
        self.length = 0
        return reads


class ReadJobs:
    """Runs local reads in slices. At most MAX_PINNED_VIEWS hold a view across turns."""

    def __init__(self, machine: Callable[[], StateMachine], clock: Callable[[], float]) -> None:
        self._machine = machine
        self._clock = clock
        self._short: deque[Read] = deque()
        self._long = _FairQueue()
        self._running: deque[_Job] = deque()
        self.paused = False
        """Whether new reads are on hold because the store is about to be replaced."""

    @property
    def idle(self) -> bool:
        """Whether no view is pinned."""
        return not self._running

    @property
    def busy(self) -> bool:
        """Whether `step` has work to do."""
        return bool(self._running) or (
            not self.paused and (bool(self._short) or self._long.length > 0)
        )

    def add(self, read: Read) -> None:
        """Queues a read of the last committed state."""
        if (len(self._short) if read.short else self._long.length) >= MAX_WAITING_READS:
            read.done(None, TOO_MANY_REQUESTS)
        elif read.short:
            self._short.append(read)
        else:
            self._long.join(read)

    def step(self) -> bool:
        """Starts reads for about SLICE_S, and continues the one that has waited longest.

        Returns whether more work is pending.
        """
        began = self._clock()
        if not self.paused and len(self._short) <= UNPINNED_READS and not self._long.length:
            self._peek(began)
        if not self.paused and (
            self._short or (self._long.length and len(self._running) < MAX_PINNED_VIEWS)
        ):
            self._begin(began)
        if not self.paused and len(self._running) >= MAX_PINNED_VIEWS:
            self._try_one()
        if self._running:
            self._continue_one(began)
        return self.busy

    def _peek(self, began: float) -> None:
        """Runs the short reads without committing held batches, which would cost more than they do.

        Each read gets its own view, because the callback of another may cause a commit.
        """
        for _ in range(len(self._short)):
            machine = self._machine()
            if not self._short or not machine.holds or self._clock() - began >= SLICE_S:
                return
            self._finish(machine.peek(), self._short.popleft())

    def _begin(self, began: float) -> None:
        """Starts at least one short and one long read, so that neither class starves."""
        shared = _SharedView(self._machine().view(), began)
        try:
            while self._short:
                read = self._short.popleft()
                self._finish(shared.view, read)
                if self._clock() - began >= SLICE_S:
                    self._move_to_back(read.queue_key)
                    break
            while self._long.length and len(self._running) < MAX_PINNED_VIEWS:
                ranged = self._long.next([job.read.queue_key for job in self._running])
                if ranged is None:
                    return
                shared.users += 1
                self._slice(_Job(ranged.start(shared.view), ranged, shared))
                if self._clock() - began >= SLICE_S:
                    self._long.rotate(ranged.queue_key)
                    return
        finally:
            shared.drop()

    def _try_one(self) -> None:
        """Gives a queued read one slice while all views are taken, so that a small range does not
        wait for large ones. If that is not enough, it starts again when its turn comes."""
        read = self._long.take_untried()
        if read is None:
            return
        shared = _SharedView(self._machine().view(), self._clock())
        current = _Job(read.start(shared.view), read, shared)
        self._slice(current)
        if self._running and self._running[-1].read is read:
            self._running.pop()
            current.job.close()
            shared.drop()
            self._long.put_back(read)

    def _move_to_back(self, queue_key: str) -> None:
        """Moves a client's short reads to the back of the queue.

        Short reads avoid the overhead of `_FairQueue`, because they almost always complete in one
        step.
        """
        theirs = [read for read in self._short if read.queue_key == queue_key]
        if len(theirs) < len(self._short):
            self._short = deque(
                [read for read in self._short if read.queue_key != queue_key] + theirs
            )

    def _finish(self, view: StateView, read: Read) -> None:
        """Runs a short read to completion."""
        if read.is_abandoned:
            read.done(None, TOO_MANY_REQUESTS)
            return
        job = read.start(view)
        try:
            while True:
                next(job)
        except StopIteration as finished:
            read.done(finished.value, None)
        except EtcdError as error:
            detach(error)
            read.done(None, error)

    def _continue_one(self, now: float) -> None:
        """Runs one slice of the read that has waited longest."""
        current = self._running.popleft()
        if now - current.shared.pinned_at > READ_PIN_LIMIT_S:
            self._abort(current, TIMEOUT)
        else:
            self._slice(current)

    def _slice(self, current: _Job) -> None:
        job, read, shared = current
        if read.is_abandoned:
            self._abort(current, TOO_MANY_REQUESTS)
            return
        try:
            next(job)
        except StopIteration as finished:
            shared.drop()
            read.done(finished.value, None)
        except EtcdError as error:
            detach(error)
            shared.drop()
            read.done(None, error)
        else:
            self._running.append(current)

    def _abort(self, current: _Job, error: EtcdError) -> None:
        current.job.close()
        current.shared.drop()
        current.read.done(None, error)

    def abandon(self, error: EtcdError, *, waiting: bool = True) -> None:
        """Fails the running reads and, with `waiting`, the queued ones. Closes all views."""
        running, self._running = self._running, deque()
        for current in running:
            self._abort(current, error)
        if waiting:
            short, self._short = self._short, deque()
            for read in (*short, *self._long.clear()):
                read.done(None, error)
