"""The member's account of work in flight, which it shares fairly among its clients.

A client is a user, or a connection if it has no user. Work is counted in bytes, as in
`statemachine.cost`. Once a request has entered the log or the read queue, every later request waits
for it. Fairness therefore means limiting how much each client has *in flight*, and keeping the rest
in that client's own queue:

- A client with more than a few requests at a time is *heavy*. Any other active one is *light*.
- While any member has a light client, the heavy clients of all members share one `window_bytes`,
  because they share the log. Each may still have as much in flight as a light client.
- Otherwise the heavy clients of each member share a much larger window, and a single one in the
  cluster has no limit.

Each client has separate lanes, so that its reads never wait for its writes, nor its cheap writes
for its expensive ones. Within a lane, requests start in order. Renewals, health changes in the
reserve and the member's own requests use no lane, so they go first.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from kvstore.base.memory import MEMORY, Reservation, Share
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS, EtcdError
from kvstore.store.member.callbacks import Done
from kvstore.store.member.limits import GROWTH_IN_FLIGHT_BYTES, WORK_IN_FLIGHT_BYTES
from kvstore.store.statemachine import Principal
from kvstore.store.statemachine.cost import KEY_WORK_BYTES
from kvstore.store.statemachine.estimates import Estimate

REQUEST_WORK_BYTES: Final = 8 * KEY_WORK_BYTES
"""The work of any request, apart from its data."""
LIGHT_WORK_BYTES: Final = 5 * REQUEST_WORK_BYTES
"""What a light client has in flight at most, and what any client may have."""
MEASURED_WORK_BYTES: Final = 16 * REQUEST_WORK_BYTES
"""What a write counts in its lane while it is measured and waits for its reservation."""
_GROWTH_WORK: Final = 2
"""Replicating and storing a byte is as much work as reading this many."""
BATCHED_WORK_BYTES: Final = 4 * REQUEST_WORK_BYTES
"""The work of a change of an instance, which every member also decodes and indexes."""
MIN_WINDOW_BYTES: Final = 36 * REQUEST_WORK_BYTES
_WINDOW_BYTES_PER_S: Final = 40_000 * REQUEST_WORK_BYTES
_BUSY_COMMIT_S: Final = 0.0025
"""A commit that takes longer than this waits for disks or the network. The window grows by what
fast members can serve during that wait, because those requests delay nobody."""
_HEAVY_ONLY_FACTOR: Final = 16
_NO_LIMIT: Final = 1 << 60
ACTIVE_S: Final = 1.5
"""How long a client counts as active, or as heavy."""
_SWEEP_S: Final = 0.5
_QUEUED_BYTES: Final = 1_024
"""The memory of a queued request, apart from its data."""


def client_name(principal: Principal | None, peer: str) -> str:
    """Returns the name of a client in the account. It is empty for the member itself."""
    return peer if principal is None else principal.user


def _share(name: str, limit_bytes: int) -> Share:
    share = Share(name, 1, 0)
    share.set_account_limit(limit_bytes)
    return share


class Turn:
    """The work of one request in its lane."""

    __slots__ = ("_done", "_lane", "work_bytes")

    def __init__(self, lane: Lane, work_bytes: int, done: Done[Any]) -> None:
        self._lane = lane
        self._done = done
        self.work_bytes = work_bytes

    def try_start(self) -> bool:
        """Returns whether the request may start now. If not, the caller must call `wait`."""
        return self._lane.try_start(self)

    def wait(self, start: Callable[[], None], size_bytes: int) -> None:
        """Calls `start` when it is the turn of the request, which holds `size_bytes` until then."""
        self._lane.wait(self, start, size_bytes)

    def finish(self, result: Any, error: EtcdError | None) -> None:
        """The callback of a request that has started."""
        self._lane.release(self, error is None)
        self._done(result, error)

    def reject(self, error: EtcdError) -> None:
        """Fails a request that has not started."""
        self._done(None, error)


class _Waiting:
    """A request in the queue of a lane."""

    __slots__ = ("memory_bytes", "since", "start", "turn")

    def __init__(self, turn: Turn, start: Callable[[], None], since: float, size: int) -> None:
        self.turn = turn
        self.start = start
        self.since = since
        self.memory_bytes = size


class Lane:
    """One client's queue for one kind of request, with the amount of work that it has in flight."""

    __slots__ = ("_account", "_client", "_in_flight_bytes", "_is_timed", "_memory", "_queue")

    def __init__(self, account: WorkAccount, client: ClientWork, is_timed: bool) -> None:
        """The requests of a lane that `is_timed` take one commit."""
        self._account = account
        self._client = client
        self._is_timed = is_timed
        self._in_flight_bytes = 0
        self._queue: deque[_Waiting] | None = None
        self._memory: Reservation | None = None
        """Both exist only while requests wait, because most clients never do."""

    @property
    def is_idle(self) -> bool:
        return not (self._in_flight_bytes or self._queue)

    def try_start(self, turn: Turn) -> bool:
        """Counts a request as in flight and returns True, or returns False if it must wait.

        It must wait if earlier requests are waiting, or if the client has its share in flight.
        """
        total_bytes = self._in_flight_bytes + turn.work_bytes
        if total_bytes > LIGHT_WORK_BYTES:
            self._account.mark_heavy(self._client)
        if self._queue or not self._admits(turn):
            return False
        self._in_flight_bytes = total_bytes
        if self._is_timed:
            self._account.commit_time.started(turn)
        return True

    def _admits(self, turn: Turn) -> bool:
        in_flight = self._in_flight_bytes
        return not in_flight or in_flight + turn.work_bytes <= self._account.limit_bytes

    def wait(self, turn: Turn, start: Callable[[], None], size_bytes: int) -> None:
        """Queues a request that holds `size_bytes`. A client whose queue takes too much memory is
        rejected, and its queue does not keep any other client from having one."""
        account, size_bytes = self._account, size_bytes + _QUEUED_BYTES
        if self._memory is None:
            self._memory = Reservation(MEMORY.requests, self._client.name)
        if not self._memory.try_grow(size_bytes):
            account.measured_work.rejections += 1
            turn.reject(TOO_MANY_REQUESTS)
            return
        if self._queue is None:
            self._queue = deque()
            account.backlogged[self] = None
        self._queue.append(_Waiting(turn, start, account.now, size_bytes))
        account.waiting += 1
        account.delayed += 1

    def release(self, turn: Turn, succeeded: bool) -> None:
        """Ends the turn of a request."""
        self._in_flight_bytes -= turn.work_bytes
        if self._is_timed:
            self._account.commit_time.finished(turn, succeeded)
        if self._queue is not None:
            self._account.resume_soon()

    def resume(self) -> None:
        """Starts the waiting requests that the client's limit admits."""
        self._account.mark_heavy(self._client)
        while self._queue and self._admits(self._queue[0].turn):
            waiting = self._dequeue()
            self._in_flight_bytes += waiting.turn.work_bytes
            if self._is_timed:
                self._account.commit_time.started(waiting.turn)
            waiting.start()

    def reject_waiting(self, before: float, error: EtcdError) -> None:
        """Fails the requests that have been waiting since `before`."""
        while self._queue and self._queue[0].since <= before:
            self._account.measured_work.rejections += 1
            self._dequeue().turn.reject(error)

    def _dequeue(self) -> _Waiting:
        assert self._queue is not None
        assert self._memory is not None
        waiting = self._queue.popleft()
        self._memory.charge(-waiting.memory_bytes)
        self._account.waiting -= 1
        if not self._queue:
            self._queue = self._memory = None
            del self._account.backlogged[self]
        return waiting


class ClientWork:
    """The lanes of one client."""

    __slots__ = (
        "active_at",
        "batched_writes",
        "heavy_at",
        "is_heavy",
        "measured_writes",
        "name",
        "reads",
        "writes",
    )

    def __init__(self, account: WorkAccount, name: str) -> None:
        self.name = name
        self.active_at = self.heavy_at = account.now
        self.is_heavy = False
        self.writes = Lane(account, self, True)
        self.measured_writes = Lane(account, self, False)
        self.batched_writes = Lane(account, self, False)
        """Changes of instances, which take their turn before they are merged into entries."""
        self.reads = Lane(account, self, False)
        """Short reads. Long ones take turns in `ReadJobs`."""

    @property
    def is_idle(self) -> bool:
        lanes = self.writes, self.measured_writes, self.batched_writes, self.reads
        return all(lane.is_idle for lane in lanes)


class CommitTime:
    """Estimates how long a commit takes without load, by timing one write at a time.

    A write that had company can only lower the estimate. Otherwise a flood would raise it, and
    with it the window that limits the flood.
    """

    __slots__ = ("_clock", "_in_flight", "_is_alone", "_started_at", "_timed", "seconds")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.seconds = -1.0
        """The estimate, which is negative until a write has succeeded."""
        self._timed: Turn | None = None
        self._started_at = 0.0
        self._in_flight = 0
        self._is_alone = False

    def started(self, turn: Turn) -> None:
        self._in_flight += 1
        self._is_alone = self._in_flight == 1
        if self._timed is None and turn.work_bytes <= LIGHT_WORK_BYTES:
            self._timed, self._started_at = turn, self._clock()

    def finished(self, turn: Turn, succeeded: bool) -> None:
        self._in_flight -= 1
        if turn is not self._timed:
            return
        self._timed = None
        took_s = self._clock() - self._started_at
        if succeeded and (self.seconds < 0 or took_s < self.seconds):
            self.seconds = took_s
        elif succeeded and self._is_alone:
            self.seconds = min(took_s, 1.125 * self.seconds + 0.0001)  # One stall changes little.


class WorkAccount:
    """The work of one member's clients."""

    def __init__(self, clock: Callable[[], float], timeout_s: float) -> None:
        """A request is rejected after it has waited for `timeout_s`."""
        self._clock = clock
        self._timeout_s = timeout_s
        self.measured_work = _share("work", WORK_IN_FLIGHT_BYTES)
        self.measured_growth = _share("growth", GROWTH_IN_FLIGHT_BYTES)
        """What the measured writes of all clients have reserved (see `writes.admission`)."""
        self.now = self._swept_at = clock()
        """The time of the last tick, which saves each request a call of the clock."""
        self.commit_time = CommitTime(clock)
        self.limit_bytes = _NO_LIMIT
        """The work that each lane may have in flight."""
        self.heavy_clients = 0
        self.has_heavy_client = asyncio.Event()
        self._clients: dict[str, ClientWork] = {}
        self._light_elsewhere = self._heavy_elsewhere = 0
        self.backlogged: dict[Lane, None] = {}
        """The lanes in which requests wait."""
        self.waiting = 0
        self.delayed = 0
        """The number of requests that wait in a lane, and the number that ever have."""
        self._is_resuming = False

    @property
    def light_clients(self) -> int:
        """The number of this member's active clients that are not heavy."""
        return len(self._clients) - self.heavy_clients

    @property
    def window_bytes(self) -> int:
        """The work that heavy clients may have in flight together, beside a light one."""
        idle_s = max(self.commit_time.seconds - _BUSY_COMMIT_S, 0.0)
        return MIN_WINDOW_BYTES + int(idle_s * _WINDOW_BYTES_PER_S)

    def client(self, name: str) -> ClientWork:
        """Returns the lanes of a client that has sent a request."""
        client = self._clients.get(name)
        if client is None:
            client = self._clients[name] = ClientWork(self, name)
            self._update_limit()
        client.active_at = self.now
        return client

    def write_turn(
        self, name: str, size_bytes: int, estimate: Estimate | None, done: Done[Any]
    ) -> Turn:
        """Returns the turn of a client's write. One without an estimate must be measured."""
        client = self.client(name)
        if estimate is None:
            return Turn(client.measured_writes, MEASURED_WORK_BYTES + size_bytes, done)
        growth_bytes = max(estimate.growth_bytes, size_bytes)
        work_bytes = REQUEST_WORK_BYTES + estimate.work_bytes + _GROWTH_WORK * growth_bytes
        return Turn(client.writes, work_bytes, done)

    def mark_heavy(self, client: ClientWork) -> None:
        """Records that a client has more work than a light one."""
        client.heavy_at = self.now
        if not client.is_heavy:
            client.is_heavy = True
            self.heavy_clients += 1
            self.has_heavy_client.set()
            self._update_limit()

    def set_clients_elsewhere(self, light: int, heavy: int) -> None:
        """Records the clients of the other members, which wait for the same log."""
        self._light_elsewhere, self._heavy_elsewhere = light, heavy
        self._update_limit()

    def _update_limit(self) -> None:
        heavy = self.heavy_clients
        heavy_in_cluster = heavy + self._heavy_elsewhere
        if heavy and (self.light_clients or self._light_elsewhere):
            limit_bytes = self.window_bytes // heavy_in_cluster
        elif heavy and heavy_in_cluster > 1:
            limit_bytes = _HEAVY_ONLY_FACTOR * self.window_bytes // heavy
        else:
            limit_bytes = _NO_LIMIT
        if limit_bytes > self.limit_bytes and self.backlogged:
            self.resume_soon()
        self.limit_bytes = max(limit_bytes, LIGHT_WORK_BYTES)

    def resume_soon(self) -> None:
        """Starts waiting requests after the current batch of responses."""
        if not self._is_resuming:
            self._is_resuming = True
            asyncio.get_running_loop().call_soon(self._resume, context=Context())

    def _resume(self) -> None:
        self._is_resuming = False
        for lane in list(self.backlogged):
            lane.resume()

    def tick(self) -> None:
        """Rejects the requests that have waited for too long, and forgets inactive clients."""
        self.now = now = self._clock()
        if now - self._swept_at < _SWEEP_S or not self._clients:
            return
        self._swept_at = now
        for lane in list(self.backlogged):
            lane.reject_waiting(now - self._timeout_s, TOO_MANY_REQUESTS)
        for client in list(self._clients.values()):
            is_idle = client.is_idle
            is_gone = is_idle and now - client.active_at > ACTIVE_S
            is_stuck = not is_idle and client.active_at <= client.heavy_at
            if client.is_heavy and (is_gone or (now - client.heavy_at > ACTIVE_S and not is_stuck)):
                client.is_heavy = False
                self.heavy_clients -= 1
            if is_gone:
                del self._clients[client.name]
        if not self.heavy_clients:
            self.has_heavy_client.clear()
        self._update_limit()

    def close(self) -> None:
        """Fails the waiting requests."""
        for lane in list(self.backlogged):
            lane.reject_waiting(self.now, STOPPED)
