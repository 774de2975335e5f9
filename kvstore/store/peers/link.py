"""The outgoing connections to one peer, and their send queues.

There are two connections. The main one carries small, urgent traffic: heartbeats, votes,
acknowledgments and RPCs. The bulk one carries client writes, which may take as long as the link
needs. While it cannot be established, everything uses the main connection.

Messages are dropped while there is no connection or a queue is full. Raft retransmits them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Final

from kvstore.base import faults
from kvstore.base.backoff import Backoff
from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.base.tasks import cancel_and_wait, wait_event
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.store.member.membership.validator import cluster_id_of
from kvstore.store.peers.address import NOT_BOOTSTRAPPED, PeerRejectedError
from kvstore.store.peers.channel import Channel
from kvstore.store.peers.dialer import Dialer
from kvstore.store.peers.limits import (
    CALLS_PENDING_MAX,
    FIRST_MEMBER_RECONNECT_S,
    FORWARDS_WAIT_S,
    MESSAGES_QUEUED_BYTES_MAX,
    MESSAGES_QUEUED_MAX,
    QUIET_START_S,
    RECONNECT_MAX_S,
    RECONNECT_MIN_S,
    REJECTIONS_REMEMBERED_MAX,
)
from kvstore.store.peers.window import Window
from kvstore.store.peers.wire import FrameError, FrameKind, Purpose, frame
from raft.messages import Append, ForwardConfChange, ForwardProposal, Message

_LOG = logging.getLogger(__name__)


class Link:
    """Maintains the outgoing connections to one peer."""

    def __init__(
        self,
        peer_id: int,
        urls: Sequence[str],
        *,
        dialer: Dialer,
        metrics: Metrics,
        supervisor: Supervisor,
        random: Callable[[], float],
        on_connected: Callable[[Link], object],
        on_unreachable: Callable[[int], None],
    ) -> None:
        """`random()` returns a number in [0, 1) for backoff jitter."""
        self.peer_id = peer_id
        self.urls = tuple(urls)
        self.connected_at: float | None = None
        """The loop time at which the handshake completed, or None while disconnected."""
        self.rejection = ""
        """The reason why no messages are exchanged with the peer until this connection ends."""
        self._url = self.urls[0]
        self._dialer = dialer
        self._random = random
        self._on_connected = on_connected
        self._on_unreachable = on_unreachable
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._main: Channel | None = None
        self._bulk: Channel | None = None
        self._window = Window()
        """The flow control window of the bulk connection."""
        self._shared = False
        """Whether bulk traffic uses the main connection because there is no bulk connection."""
        self._urgent = Outbox()
        self._large = Outbox()
        self._overflowing = False
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._numbers = count(1)
        self._nudge = asyncio.Event()
        self._logged_errors: set[str] = set()
        """The connection errors already logged. Cleared by a successful connection."""
        name = f"{peer_id:x}"
        self.sent_bytes = metrics.peer_sent_bytes.labels(name)
        self._failures = metrics.peer_sent_failures.labels(name)
        self._round_trip = metrics.peer_round_trip_seconds.labels(name)
        self._supervisor = supervisor
        self._task = supervisor.start("connection", self._keep_connected)
        self._bulk_task: asyncio.Task[None] | None = None
        """The task that maintains the bulk connection while the main one is open."""

    @property
    def current_url(self) -> str:
        """The URL that is connected or being dialed."""
        return self._url if self._url in self.urls else self.urls[0]

    def window(self) -> Window:
        """Returns a flow control window for another connection."""
        return Window(self._window.min_rtt_s)

    # ---- sending ---------------------------------------------------------------------------

    def send(self, messages: Sequence[Message]) -> None:
        """Writes messages to the sockets, and queues or drops those that do not fit.

        This writes immediately instead of at the end of the loop iteration, so that the peer's disk
        can work while the caller applies entries.
        """
        main = self._main
        if main is None or self.rejection:
            self._drop(len(messages))
            return
        bulk = main if self._shared else self._bulk
        if len(messages) == 1:
            is_large = type(messages[0]) in LARGE
            self._put(messages, *((self._large, bulk) if is_large else (self._urgent, main)))
            return
        large = [message for message in messages if type(message) in LARGE]
        if len(large) < len(messages):
            urgent = messages
            if large:
                urgent = [message for message in messages if type(message) not in LARGE]
            self._put(urgent, self._urgent, main)
        if large:
            self._put(large, self._large, bulk)

    def _put(self, messages: Sequence[Message], outbox: Outbox, channel: Channel | None) -> None:
        if len(messages) == 1 and outbox.is_empty and channel is not None and channel.can_send:
            # Fast path for writes that arrive one at a time.
            self._write(messages, channel)
            return
        lost = outbox.add(messages, self._loop.time())
        if lost:
            self._overflow(lost)
        if channel is not None:
            self._drain(outbox, channel)

    def flush(self) -> None:
        """Writes as many queued messages as the connections accept."""
        main = self._main
        if main is None:
            return
        self._drain(self._urgent, main)
        bulk = main if self._shared else self._bulk
        if bulk is not None:
            self._drain(self._large, bulk)

    def _drain(self, outbox: Outbox, channel: Channel) -> None:
        while not outbox.is_empty and channel.can_send and not channel.closing:
            messages = outbox.take(self._loop.time(), channel.frame_bytes)
            if messages:
                self._write(messages, channel)
        if self._overflowing and self._large.is_empty:
            self._overflowing = False

    def _write(self, messages: Sequence[Message], channel: Channel) -> None:
        try:
            faults.point("peer.before_send")
            channel.send(self._dialer.frames.frame(messages))
            faults.point("peer.after_send")
        except FrameError as error:
            _LOG.error("dropped messages to %x: %s", self.peer_id, error)
            self._drop(len(messages))
        except OSError as error:
            channel.abort(str(error))

    def _overflow(self, messages: int) -> None:
        if not self._overflowing:
            self._overflowing = True
            _LOG.warning(
                "peer %x is not keeping up; dropping messages beyond %d queued bytes",
                self.peer_id,
                self._large.size_bytes,
            )
        self._drop(messages)

    def _drop(self, messages: int) -> None:
        if messages:
            self._failures.inc(messages)
            # Defer the callback to avoid reentering the caller.
            self._loop.call_soon(self._on_unreachable, self.peer_id)

    # ---- RPCs ------------------------------------------------------------------------------

    async def call(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Calls the peer. Raises its EtcdError, or OSError or TimeoutError without a response."""
        if self._main is None:
            raise ConnectionError(f"not connected to member {self.peer_id:x}")
        if len(self._calls) >= CALLS_PENDING_MAX:
            raise TOO_MANY_REQUESTS
        number = next(self._numbers)
        try:
            request = frame(FrameKind.CALL, number, method, payload)
        except FrameError as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"{method}: {error}") from error
        # A variable would form a reference cycle with the traceback of the future's error.
        self._calls[number] = self._loop.create_future()
        try:
            async with asyncio.timeout(timeout_s):
                self._main.write(request)
                return await self._calls[number]
        finally:
            del self._calls[number]

    def on_response(self, number: int, payload: bytes, error: EtcdError | None) -> None:
        """Completes an RPC with its response, unless the caller has given up."""
        waiting = self._calls.get(number)
        if waiting is None or waiting.done():
            return
        if error is not None:
            waiting.set_exception(error)
        else:
            waiting.set_result(payload)

    # ---- callbacks of the connections ------------------------------------------------------

    def measured(self, round_trip_s: float) -> None:
        """Records the round-trip time of a ping."""
        self._round_trip.observe(round_trip_s)
        self._window.min_rtt_s = min(self._window.min_rtt_s or round_trip_s, round_trip_s)

    # ---- connecting ------------------------------------------------------------------------

    def nudge(self) -> None:
        """Cuts the reconnect backoff short, because the peer is known to be up."""
        self._nudge.set()

    def reconnect(self, reason: str) -> None:
        """Closes the connections, so that the handshakes are repeated."""
        if self._main is not None:
            self._main.abort(reason)

    async def close(self) -> None:
        """Closes the link permanently."""
        await cancel_and_wait(self._task, self._bulk_task)

    async def _keep_connected(self) -> None:
        backoff = Backoff(RECONNECT_MIN_S, RECONNECT_MAX_S)
        attempt = 0
        is_first_member = cluster_id_of([self.peer_id]) == self._dialer.cluster_id
        while True:
            url = self._url = self.urls[attempt % len(self.urls)]
            attempt += 1
            main = Channel(self)
            try:
                await self._dialer.dial(url, self.peer_id, Purpose.PEER, main)
            except (OSError, TimeoutError) as error:
                self._report(url, error)
                if is_first_member and not isinstance(error, PeerRejectedError):
                    backoff.delay_s = min(backoff.delay_s, FIRST_MEMBER_RECONNECT_S)
            else:
                lifetime_s = await self._use(main, url)
                if lifetime_s >= RECONNECT_MAX_S:
                    backoff.reset()
            self._nudge.clear()
            if await wait_event(self._nudge, backoff.next_s() * (1 - self._random() / 2)):
                await asyncio.sleep(RECONNECT_MIN_S * (1 - self._random() / 2))

    async def _use(self, main: Channel, url: str) -> float:
        """Uses a connection until it closes, and returns its lifetime in seconds."""
        self._logged_errors.clear()
        self._main = main
        self._shared = False
        self.connected_at = started = self._loop.time()
        _LOG.info("connected to member %x at %s", self.peer_id, url)
        self._bulk_task = self._supervisor.start("bulk connection", partial(self._keep_bulk, url))
        reason = "this member is stopping"
        try:
            main.watch()
            self._on_connected(self)
            reason = await main.closed_reason
        finally:
            self._disconnected(reason)
        _LOG.warning("lost the connection to member %x: %s", self.peer_id, reason)
        self._on_unreachable(self.peer_id)
        return self._loop.time() - started

    def _disconnected(self, reason: str) -> None:
        assert self._main is not None
        assert self._bulk_task is not None
        self._bulk_task.cancel()
        self._main.abort(reason)
        self._main = None
        if self._bulk is not None:
            self._bulk.abort(reason)
            self._bulk = None
        self.connected_at = None
        self.rejection = ""
        self._failures.inc(self._urgent.clear() + self._large.clear())
        for waiting in self._calls.values():
            if not waiting.done():
                waiting.set_exception(ConnectionError(f"lost the connection: {reason}"))

    async def _keep_bulk(self, url: str) -> None:
        """Maintains the bulk connection, falling back to the main one when dialing fails."""
        backoff = Backoff(RECONNECT_MIN_S, RECONNECT_MAX_S)
        while True:
            self._window = Window(self._window.min_rtt_s)
            bulk = Channel(self, self._window)
            failure: Exception | None = None
            try:
                await self._dialer.dial(url, self.peer_id, Purpose.BULK, bulk)
            except (OSError, TimeoutError) as error:
                failure = error
            self._shared = failure is not None
            self._bulk = bulk if failure is None else None
            reason = ""
            if failure is None:
                bulk.watch()
                self.flush()
                reason = await bulk.closed_reason
                self._bulk = None
                self._failures.inc(self._large.clear())
                self._on_unreachable(self.peer_id)
                backoff.reset()
            else:
                self.flush()
            await asyncio.sleep(backoff.next_s())
            # Log only after the delay: if the whole peer is down, this task is canceled by then.
            if failure is None:
                _LOG.warning("lost the bulk connection to member %x: %s", self.peer_id, reason)
            else:
                self._report(url, failure)

    def _report(self, url: str, error: Exception) -> None:
        failure = f"{url}: {error}"
        absent = not isinstance(error, PeerRejectedError) or str(error) == NOT_BOOTSTRAPPED
        if absent and self._loop.time() - self._began < QUIET_START_S:
            _LOG.debug("member %x is not reachable yet at %s", self.peer_id, failure)
            return
        if (
            failure not in self._logged_errors
            and len(self._logged_errors) < REJECTIONS_REMEMBERED_MAX
        ):
            self._logged_errors.add(failure)
            _LOG.warning("cannot connect to member %x at %s", self.peer_id, failure)


# ---- outbox -------------------------------------------------------------------------------------
# The bounded FIFO queue of Raft messages for one connection.
#
# It does no I/O. The caller passes the time, in seconds of any clock.


LARGE: Final = frozenset((Append, ForwardProposal, ForwardConfChange))
"""The message types that carry client writes and must stay in order. All others are small, need no
ordering, and are latency-critical for elections and reads."""

_MESSAGE_BYTES: Final = 64
"""The approximate overhead of a message or entry in addition to its payload."""


class Outbox:
    """A queue of messages to one peer."""

    __slots__ = ("_queue", "size_bytes")

    def __init__(self) -> None:
        self._queue: deque[tuple[Message, int, float]] = deque()
        """Each message with its size and the time at which it was queued."""
        self.size_bytes = 0

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def add(self, messages: Sequence[Message], now: float) -> int:
        """Queues as many messages as fit, and returns the number that were dropped."""
        queue = self._queue
        for position, message in enumerate(messages):
            size_bytes = _wire_size(message)
            if queue:
                if _supersedes(message, queue[-1][0]):
                    self.size_bytes -= queue.pop()[1]
                elif (
                    len(queue) >= MESSAGES_QUEUED_MAX
                    or self.size_bytes + size_bytes > MESSAGES_QUEUED_BYTES_MAX
                ):
                    # Drop the following messages too, even smaller ones, because they would leave a
                    # gap in the peer's log.
                    return len(messages) - position
            queue.append((message, size_bytes, now))
            self.size_bytes += size_bytes
        return 0

    def take(self, now: float, frame_bytes: int) -> list[Message]:
        """Dequeues about `frame_bytes` of messages, or an empty list if there are none."""
        queue, size_bytes = self._queue, 0
        messages = []
        while queue and size_bytes < frame_bytes:
            message, weight, since = queue.popleft()
            self.size_bytes -= weight
            # Drop old forwarded writes: their clients would time out, and they delay the others.
            if now - since <= FORWARDS_WAIT_S or type(message) is not ForwardProposal:
                messages.append(message)
                size_bytes += weight
        return messages

    def clear(self) -> int:
        """Drops all messages and returns their number."""
        dropped, self.size_bytes = len(self._queue), 0
        self._queue.clear()
        return dropped


def _supersedes(message: Message, last: Message) -> bool:
    """Returns whether `message` supersedes `last`.

    Each heartbeat reply makes the leader probe the follower again, so on a slow link probes pile up
    before the first reply arrives.
    """
    return (
        type(message) is Append
        and type(last) is Append
        and message.prev_index == last.prev_index
        and message.term == last.term
        and len(message.entries) >= len(last.entries)
    )


def _wire_size(message: Message) -> int:
    """Returns the approximate wire size of a message."""
    if type(message) is Append:
        entries = message.entries
        return _MESSAGE_BYTES * (1 + len(entries)) + sum(len(entry.data) for entry in entries)
    if type(message) is ForwardProposal:
        return _MESSAGE_BYTES + sum(len(data) + 8 for data in message.datas)
    return _MESSAGE_BYTES
