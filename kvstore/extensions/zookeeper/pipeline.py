"""The order and flow control of one connection's requests, responses and watch events."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from time import monotonic
from typing import Any, Final, Protocol

from kvstore.errors import EtcdError
from kvstore.extensions.zookeeper import jute
from kvstore.extensions.zookeeper.messages import Ping, Request
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.store.statemachine.auth.principal import Principal
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.types import Code

_LOG = logging.getLogger(__name__)

MAX_QUEUED_REQUESTS: Final = 2048
MAX_QUEUED_BYTES: Final = 2 * 1024 * 1024
"""At either limit, the member stops reading from the connection."""
MAX_UNREAD_EVENT_BYTES: Final = 16 * 1024 * 1024
_DENIALS: Final = frozenset((Code.NO_AUTH, Code.SESSION_CLOSED_REQUIRE_SASL))
_SESSION_ENDS: Final = frozenset((Code.SESSION_EXPIRED, Code.SESSION_MOVED))


class Client(Protocol):
    """The transport of a connection, and its permissions on the whole prefix."""

    @property
    def address(self) -> str:
        """The client's IP address."""

    @property
    def certificate_name(self) -> str | None:
        """The subject of the client's verified certificate."""

    @property
    def principal(self) -> Principal | None: ...

    @property
    def may_read(self) -> bool: ...

    @property
    def may_write(self) -> bool: ...

    @property
    def audit(self) -> Callable[[Request, int, int, Sequence[str], int], None] | None:
        """Records a request with its error code, its zxid and the paths that it created."""

    @property
    def slow_s(self) -> float:
        """The duration above which a request is slow."""

    def log_slow(self, request: Request, took_s: float, size: int, sent: int | None) -> None:
        """Logs a slow request with its size, and that of its response if there is one."""

    def sasl_finished(self, user: str, accepted: bool) -> None:
        """Records the result of SASL authentication, and updates the permissions."""

    def warn(self, message: str) -> None:
        """Logs why a request fails, which ZooKeeper's error codes cannot express."""

    def log_denial(self) -> None:
        """Logs the permission that the client lacks."""

    def send(self, data: bytes) -> None: ...

    def send_now(self, data: bytes) -> None:
        """Like `send` and `flush`, but leaves no work for the event loop."""

    def flush(self) -> None:
        """Sends what is buffered now, instead of after this event loop iteration."""

    def close(self) -> None:
        """Closes the connection after sending what is buffered."""

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


class Throttled:
    """Takes the place of a queued request that exceeds a rate limit, until it is due."""

    __slots__ = ("due_at", "error", "request")

    def __init__(self, request: Request, due_at: float, error: EtcdError | None) -> None:
        self.request = request
        self.due_at = due_at
        self.error = error
        """Set if the request then fails."""


class Pipeline(ABC):
    """Queues requests and executes them in steps, one step at a time."""

    def __init__(self, tree: Tree, client: Client) -> None:
        self.id = 0
        """The session's ID, or 0 before the handshake."""
        self.client = client
        self.closed = False
        self.active = False
        """Whether the client has shown a sign of life since the server's last tick."""
        self._tree = tree
        self._queue: deque[tuple[int, Any, int, float]] = deque()
        """The xid, request, size and arrival time of each request without a response."""
        self.queued_bytes = 0
        self._is_alone = False
        """Whether the last request found the queue empty, so that its response is not batched."""
        self._busy = True
        """Whether a step, or the handshake, is in progress."""
        self._finish: Callable[[], None] | None = None
        """Sends the responses of a completed step, once earlier watch events have been sent."""
        self._ordering = False
        """Whether the step's responses may be older than the events that arrive during it."""
        self._scanning = False
        """Whether the step is preparing responses that later changes do not affect."""
        self._held_events: deque[tuple[int, bytes]] = deque()
        self._held_bytes = 0
        self._held_responses: deque[tuple[int, int, bytes]] = deque()
        """The zxid, error code and body of each unsent response of the step. A zxid of 0 stands
        for the revision at which the response is sent."""
        self._processing = False
        self._reading_paused = False
        self._writing_paused = False
        self._unread_event_bytes = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def queued(self) -> int:
        """The number of requests without a response."""
        return len(self._queue)

    # ---- called by the transport -----------------------------------------------------------

    def request(self, xid: int, request: Request, size: int) -> None:
        """Queues a request for `process`."""
        if self.closed:
            return
        self.active = True
        self._is_alone = not self._queue
        self._queue.append((xid, self._throttle(request) or request, size, monotonic()))
        self.queued_bytes += size
        full = len(self._queue) >= MAX_QUEUED_REQUESTS or self.queued_bytes >= MAX_QUEUED_BYTES
        if full and not self._reading_paused:
            self._reading_paused = True
            self.client.pause_reading()

    def process(self) -> None:
        """Executes queued requests until one has to wait."""
        if self._processing:
            return
        self._processing = True
        try:
            while not self.closed:
                # Only the response to a ping reveals nothing of the unpublished changes.
                if self._tree.behind and not self._ping_is_next():
                    break
                if self._finish is not None:
                    finish, self._finish = self._finish, None
                    self._busy = False
                    finish()
                elif self._busy or self._writing_paused or not self._queue:
                    break
                else:
                    # The client's pings may be behind its backlog, in the queue or in the socket.
                    self.active = True
                    self._step()
        except Exception:
            self._crashed()
        finally:
            self._processing = False
        if (
            self._reading_paused
            and len(self._queue) <= MAX_QUEUED_REQUESTS // 2
            and self.queued_bytes <= MAX_QUEUED_BYTES // 2
            and not self.closed
        ):
            self._reading_paused = False
            self.active = True
            self.client.resume_reading()

    def _ping_is_next(self) -> bool:
        return not self._busy and bool(self._queue) and type(self._queue[0][1]) is Ping

    def pause_writing(self) -> None:
        """Holds requests, because the client is not reading its responses."""
        self._writing_paused = True

    def resume_writing(self) -> None:
        """Resumes after `pause_writing`."""
        self._writing_paused = False
        self._unread_event_bytes = 0
        self.active = True
        self.process()

    def connection_lost(self) -> None:
        """Discards the queued requests. Idempotent."""
        self.closed = True
        if self._queue:
            self._dequeue(None)
        self._queue.clear()
        self._held_events.clear()
        if self._task is not None:
            self._task.cancel()

    # ---- called by the server --------------------------------------------------------------

    def close(self, reason: str, level: int = logging.DEBUG) -> None:
        """Closes the connection, so that the client tries another member."""
        if not self.closed:
            text = "closing the connection of ZooKeeper session 0x%x from %s: %s"
            _LOG.log(level, text, self.id, self.client.address, reason)
            self.connection_lost()
            self.client.close()

    def deliver(self, zxid: int, frame: bytes) -> None:
        """Sends the event of a change, after the responses from earlier states."""
        if not self._ordering:
            self.notify(frame)
            return
        if not self._held_events:
            # A write that precedes the change is in the same commit, so it completes before this.
            asyncio.get_running_loop().call_soon(self._release_events)
        self._held_events.append((zxid, frame))
        self._held_bytes += len(frame)
        if self._scanning and self._held_bytes > MAX_UNREAD_EVENT_BYTES:
            self.close("too many watch events wait for a long request", logging.WARNING)

    def _release_events(self) -> None:
        responses = self._held_responses
        while self._held_events and not self._scanning:
            zxid, frame = self._held_events.popleft()
            self._held_bytes -= len(frame)
            while responses and 0 < responses[0][0] < zxid:
                self._send_held_response()
            self.notify(frame)

    def _send_held_response(self) -> None:
        zxid, code, body = self._held_responses.popleft()
        if self.closed:
            return
        self._dequeue(jute.response(self._queue[0][0], zxid or self._tree.revision, code, body))
        if code and code in _SESSION_ENDS:
            self.close("the session has expired or moved")

    def notify(self, frame: bytes) -> None:
        """Sends a watch event immediately."""
        if self._writing_paused:
            self._unread_event_bytes += len(frame)
            if self._unread_event_bytes > MAX_UNREAD_EVENT_BYTES:
                self.close("the client does not read its watch events", logging.WARNING)
        if not self.closed:
            self.client.send(frame)

    # ---- steps -----------------------------------------------------------------------------

    @abstractmethod
    def _throttle(self, request: Request) -> Throttled | None:
        """Counts a request that has arrived. Returns None unless it exceeds a rate limit."""

    @abstractmethod
    def _step(self) -> None:
        """Responds to the oldest request, or sets `_busy` and calls `_complete` later."""

    def _respond(self, code: int = 0, body: bytes = b"", zxid: int | None = None) -> None:
        """Responds to the oldest request, by default with the current revision as its zxid."""
        if self.closed:
            return
        if zxid is None:
            zxid = self._tree.revision
        if code:
            self._audit_denial(code, zxid)
        self._dequeue(jute.response(self._queue[0][0], zxid, code, body))

    def _audit_denial(self, code: int, zxid: int) -> None:
        """Records the oldest request if `code` denies it."""
        if code in _DENIALS and not self.closed and (audit := self.client.audit) is not None:
            audit(self._queue[0][1], code, zxid, (), 0)

    def _dequeue(self, response: bytes | None) -> None:
        """Removes the oldest request, logs it if it was slow, and sends its response."""
        _, request, size, received_at = self._queue.popleft()
        self.queued_bytes -= size
        if (took_s := monotonic() - received_at) > self.client.slow_s:
            if type(request) is Throttled:
                request = request.request
            self.client.log_slow(request, took_s, size, None if response is None else len(response))
        if response is None:
            return
        if self._is_alone:
            self.client.send_now(response)
        else:
            self.client.send(response)

    def _complete(self, finish: Callable[[], None]) -> None:
        """Ends the current step. `finish` sends its responses."""
        self._finish = finish
        self.process()

    def _complete_in_order(
        self, responses: list[tuple[int, int, bytes]], then: Callable[[], None] | None = None
    ) -> None:
        """Ends a step that set `_ordering`. Each response follows the events up to its zxid, and
        precedes the later ones."""

        def finish() -> None:
            self._ordering = False
            self._release_events()
            while self._held_responses:
                self._send_held_response()
            if then is not None:
                then()

        self._scanning = False
        self._held_responses.extend(responses)
        self._complete(finish)
        # While the tree is behind, the step does not finish, but its events must not pile up.
        self._release_events()

    def _run(self, job: Job[None]) -> None:
        """Runs a slice of a job now, and each further one in a later event loop iteration."""
        try:
            for _ in job:
                asyncio.get_running_loop().call_soon(self._run, job)
                return
        except Exception:
            self._crashed()

    def _spawn(self, step: Coroutine[Any, Any, None]) -> None:
        """Runs an infrequent step as a task."""

        def done(task: asyncio.Task[None]) -> None:
            try:
                task.result()
            except (EtcdError, asyncio.CancelledError) as error:
                self.close(str(error))
            except Exception:
                self._crashed()

        self._busy = True
        self._task = asyncio.create_task(step)
        self._task.add_done_callback(done)

    def _crashed(self) -> None:
        """Confines an unexpected exception to this connection."""
        _LOG.exception("cannot process a request of ZooKeeper session 0x%x", self.id)
        self.close("internal error")
