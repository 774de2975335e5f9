"""An HTTP connection that serves repeated requests itself and passes all others to aiohttp.

A request is served here only if it arrives in one piece while aiohttp has no unanswered request, so
responses stay in order. All other bytes go to aiohttp without delay, and unchanged apart from
`_REPEATED_TYPE`; they are only scanned for the end of each request. After any request that
`HeadParser` finds unusual, aiohttp gets the rest of the connection unscanned, so the two parsers
cannot disagree about a boundary.

A PUT that has been started here is passed to aiohttp, together with its task, if it has an unusual
outcome, if more bytes arrive, or if the server stops. It never runs twice.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections import Counter
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from aiohttp import web

from kvstore.frontends.http.bodies import fail_incomplete_body
from kvstore.frontends.http.fast_path import Exchange, Sample, exchange_of
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.half_close import ACQUIRES, Phase, serve_half_closed
from kvstore.frontends.http.replays import Replay, ReplayCache, ReplayKey, Write, is_replayable
from kvstore.frontends.http.request_head import HEAD_BYTES_MAX, HEAD_END, HeadParser, RequestHead
from kvstore.frontends.http.shared_waits import ParkedQuery, SharedWaits, WaitGroup
from kvstore.frontends.http.websocket_limits import LimitedRequestHandler
from kvstore.security.settings import certificate_user

PIPELINED_MAX: Final = 16
"""Responses written per read from a connection, so that one client cannot block the event loop."""
_REPEATED_TYPE: Final = re.compile(rb"(\r\nContent-Type:[ -~]*)\r\nContent-Type:[ -~]*(?=\r\n)")
"""Terraform's providers can send this header twice. Go uses the first, and aiohttp rejects it."""


class FastPath:
    """The state that the connections of one server share."""

    def __init__(self, port: str, sample: Sample | None) -> None:
        """`port` is the listener type used in metrics. `sample` selects the requests to trace."""
        self.port = port
        self.sample = sample
        self.parser = HeadParser()
        self.replays = ReplayCache()
        self.waits = SharedWaits()
        self.writers: set[HttpConnection] = set()
        """The connections that are running a write."""
        self.closed = False
        self.served = 0
        """The number of responses sent without aiohttp."""
        _open.add(self)

    async def record(self, request: web.Request, response: web.StreamResponse) -> None:
        """Records an offered response. Must be the last `on_response_prepare` hook."""
        exchange = exchange_of(request)
        if exchange is None:
            return
        assert isinstance(request.protocol, HttpConnection)
        request.protocol.exchange = None  # no later response may be recorded under its key
        if self.closed:
            return
        replay = None
        if exchange.is_current and exchange.is_authorized and is_replayable(response):
            assert isinstance(response, web.Response)
            replay = Replay(
                request, response, exchange.is_authorized, exchange.is_current, exchange.write
            )
            if not exchange.waited:
                self.replays.put(exchange.key, replay)
        group, exchange.group = exchange.group, None
        if group is not None:
            group.finish(replay)

    def close(self) -> None:
        """Passes all parked, running and future requests to aiohttp."""
        self.closed = True
        _open.discard(self)
        self.replays.clear()
        self.waits.close()
        for connection in list(self.writers):
            connection.hand_over_write()


_open: Final[WeakSet[FastPath]] = WeakSet()


def served_by_port() -> Counter[str]:
    """Returns the number of responses that the fast path has sent, by listener type."""
    served: Counter[str] = Counter()
    for fast in _open:
        served[fast.port] += fast.served
    return served


class _RunningWrite(NamedTuple):
    """A complete PUT request, and the task that processes its body."""

    data: bytes
    head: RequestHead
    task: asyncio.Task[object]


class HttpConnection(LimitedRequestHandler):
    """aiohttp's protocol for one connection, with the fast path in front of it."""

    __slots__ = (
        "_body_left",
        "_client_address",
        "_fast",
        "_half_closed",
        "_parked",
        "_partial_head",
        "_running_write",
        "_scanning",
        "_secure",
        "_unanswered",
        "_user",
        "exchange",
    )

    def __init__(self, fast: FastPath, manager: web.Server, **options: Any) -> None:
        super().__init__(manager, **options)
        self._fast = fast
        self._client_address = b""
        self._secure = False
        self._user: str | None = None
        self._scanning = True
        """Whether request boundaries are known. Once false, it stays false."""
        self._partial_head = b""
        self._body_left = 0
        self._unanswered = 0
        """Requests whose head aiohttp has received and whose response it has not finished."""
        self._parked: ParkedQuery | None = None
        self._running_write: _RunningWrite | None = None
        """Set until the response has been sent, whether from here or by aiohttp."""
        self._half_closed: asyncio.Task[None] | None = None
        """Runs from the end of the input until the connection closes."""
        self.exchange: Exchange | None = None
        """Belongs to the oldest unanswered request, until its response starts."""

    # ---- events --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._secure = transport.get_extra_info("sslcontext") is not None
        self._user = certificate_user(transport)
        peer = transport.get_extra_info("peername")
        self._client_address = str(peer[0]).encode() if isinstance(peer, tuple) else b""

    def connection_lost(self, exc: BaseException | None) -> None:
        self._scanning = False
        if self._parked is not None:
            self._unpark(self._parked)
        self._end_exchange()
        if self._half_closed is not None:
            self._half_closed.cancel()
        super().connection_lost(exc)

    def eof_received(self) -> bool:  # type: ignore[override]
        transport = self.transport
        if not isinstance(transport, FlowControl) or self._phase() is Phase.NONE:
            return False
        if self._half_closed is None:
            self._half_closed = self._loop.create_task(serve_half_closed(transport, self._phase))
        return True

    def data_received(self, data: bytes) -> None:
        if not self._scanning or not data:  # aiohttp passes no data to resume its parser
            super().data_received(data)
            return
        if self._parked is not None:
            self.hand_over(self._parked, None)
        if self._running_write is not None:
            self.hand_over_write()
        start = 0
        for _ in range(PIPELINED_MAX):
            if self._unanswered or self._body_left or self._partial_head:
                break
            end = data.find(HEAD_END, start, start + HEAD_BYTES_MAX) + len(HEAD_END)
            if end < len(HEAD_END):
                break
            request = data[start:end]
            if request.count(b"\r\nContent-Type:") > 1:
                request = _REPEATED_TYPE.sub(rb"\1", request)
                data, start, end = request + data[end:], 0, len(request)
            head = self._fast.parser.parse(request)
            if head is None:
                break
            if head.key and head.body_bytes and end + head.body_bytes == len(data):
                self._serve_write(data[start:], head)
                return
            if not head.key or head.body_bytes:
                self._unanswered, self._body_left = 1, head.body_bytes
                self._scan(data, end)
                super().data_received(data[start:])
                return
            self._serve(request, head, may_park=end == len(data))
            if end == len(data):
                return
            start = end
        self._scan(data, start)
        super().data_received(data[start:])

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        resp, reset = await super().finish_response(request, resp, start_time)
        self._end_exchange()
        self._unanswered -= 1
        if reset or not resp.keep_alive or self._unanswered < 0:
            self._scanning = False
        if self._half_closed is not None and not self._messages:
            self.close()
        return resp, reset

    def _process_keepalive(self) -> None:
        if self._parked is not None or self._running_write is not None:
            self._restart_idle_timeout()
        super()._process_keepalive()

    def _phase(self) -> Phase:
        """Returns the state of the oldest request after the end of the input, and fails that
        request if its body is incomplete."""
        request = self._current_request
        if request is not None:
            if not self._reading_paused:  # otherwise the parser may still hold the rest
                fail_incomplete_body(request)
            if self._payload_parser is not None:  # a WebSocket has its own closing handshake
                return Phase.NONE
            if request.writer.output_size:
                return Phase.RESPONDING
            return Phase.ACQUIRING if ACQUIRES in request else Phase.WAITING
        if self._waiter is None or self._waiter.done():  # aiohttp is before or after a handler
            return Phase.RESPONDING
        return Phase.WAITING if self._parked or self._running_write else Phase.NONE

    # ---- requests ------------------------------------------------------------------------

    def _serve(self, data: bytes, head: RequestHead, *, may_park: bool) -> None:
        """Answers, parks or forwards a GET request, while aiohttp has no unanswered request."""
        fast = self._fast
        if fast.sample is not None and (trace := fast.sample(head.trace_context)) is not None:
            self._forward(data, head).trace = trace
            return
        key = self._key(head)
        replay = fast.replays.find(key)
        if replay is not None and self._write(replay):
            return
        if replay is not None or not (head.may_block and may_park) or fast.closed:
            self._forward(data, head)
        elif (group := fast.waits.groups.get(key)) is None:
            self._forward(data, head).group = fast.waits.open(key)
        elif group.admits():
            self._parked = ParkedQuery(self, data, head)
            group.park(self._parked)
        else:
            self._forward(data, head)

    def _key(self, head: RequestHead) -> ReplayKey:
        address = self._client_address if head.body_bytes else b""
        return head.key + address, self._secure, self._user

    def _write(self, replay: Replay) -> bool:
        """Sends a response, unless the connection is closing or the client is not reading."""
        transport = self.transport
        if transport is None or self._paused or self._close or transport.is_closing():
            return False
        replay.write_to(transport)
        self._fast.served += 1
        self._restart_idle_timeout()
        if self._half_closed is not None:  # this was the last request
            transport.close()
        return True

    def _forward(self, data: bytes, head: RequestHead) -> Exchange:
        """Passes a request to aiohttp, whose handler starts in a later loop iteration."""
        exchange = self.exchange = Exchange(self._key(head))
        self._unanswered = 1
        super().data_received(data)
        return exchange

    def _scan(self, data: bytes, start: int) -> None:
        """Counts the requests in the bytes from `start` on, which go to aiohttp."""
        if self._partial_head:
            data, start, self._partial_head = self._partial_head + data[start:], 0, b""
        while start + self._body_left < len(data):
            start += self._body_left
            self._body_left = 0
            end = data.find(HEAD_END, start, start + HEAD_BYTES_MAX) + len(HEAD_END)
            if end < len(HEAD_END) and len(data) - start < HEAD_BYTES_MAX:
                self._partial_head = data[start:]
                return
            head = None if end < len(HEAD_END) else self._fast.parser.parse(data[start:end])
            if head is None or self._unanswered >= 2 * PIPELINED_MAX:
                self._scanning = False
                return
            self._unanswered += 1
            start, self._body_left = end, head.body_bytes
        self._body_left -= len(data) - start

    def _end_exchange(self) -> None:
        exchange, self.exchange = self.exchange, None
        if exchange is not None and (group := exchange.group) is not None:
            exchange.group = None
            group.carrier_lost()
        if self._running_write is not None:
            self._running_write.task.cancel()
            self._forget_write()

    def _restart_idle_timeout(self) -> None:
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout

    # ---- writes --------------------------------------------------------------------------

    def _serve_write(self, data: bytes, head: RequestHead) -> None:
        """Starts or forwards a complete PUT request, while aiohttp has no unanswered request."""
        fast = self._fast
        if fast.sample is not None and (trace := fast.sample(head.trace_context)) is not None:
            self._forward(data, head).trace = trace
            return
        replay = fast.replays.find(self._key(head))
        if replay is None or replay.write is None:
            self._forward(data, head)
            return
        run = self._run_write(replay, replay.write, data[-head.body_bytes :])
        self._running_write = _RunningWrite(data, head, self._loop.create_task(run))
        fast.writers.add(self)

    async def _run_write(self, replay: Replay, write: Write, body: bytes) -> object:
        try:
            result = await write.run(body)
            if result is write.usual_result and self._must_respond() and self._write(replay):
                self._forget_write()
            return result
        finally:
            if self._must_respond():
                self.hand_over_write()

    def _must_respond(self) -> bool:
        """Returns whether the current task's request is neither answered nor with aiohttp."""
        running = self._running_write
        is_current = running is not None and running.task is asyncio.current_task()
        return is_current and not self._unanswered

    def hand_over_write(self) -> None:
        """Passes the running write to aiohttp, unless aiohttp has it already."""
        running = self._running_write
        if running is not None and not self._unanswered:
            self._forward(running.data, running.head).started = running.task

    def _forget_write(self) -> None:
        self._running_write = None
        self._fast.writers.discard(self)

    # ---- parked queries ------------------------------------------------------------------

    def resume(self, query: ParkedQuery, replay: Replay | None) -> None:
        """Serves a query that has left its group, with the carrier's response if there is one."""
        if query is not self._parked:
            return
        if replay is None:
            replay = self._fast.replays.find(self._key(query.head))
        # The carrier's response was built after the query arrived, so it need not be current.
        if replay is not None and replay.is_authorized() and self._write(replay):
            self._unpark(query)
        else:
            self.hand_over(query, None)

    def hand_over(self, query: ParkedQuery, group: WaitGroup | None) -> None:
        """Passes a parked query to aiohttp, optionally as the carrier of a group."""
        self._unpark(query)
        exchange = self._forward(query.data, query.head)
        exchange.deadline, exchange.group = query.deadline, group

    def _unpark(self, query: ParkedQuery) -> None:
        self._parked = None
        query.leave()


_INHERITED: Final = (
    "_close",
    "_current_request",
    "_keepalive_timeout",
    "_loop",
    "_messages",
    "_next_keepalive_close_time",
    "_paused",
    "_payload_parser",
    "_reading_paused",
    "_waiter",
)
"""The private attributes of aiohttp's protocol that `HttpConnection` uses."""
_OVERRIDDEN: Final = (
    "_process_keepalive",
    "connection_lost",
    "connection_made",
    "data_received",
    "eof_received",
    "finish_response",
)


def aiohttp_mismatches() -> list[str]:
    """Returns the members of aiohttp's protocol that are not what `HttpConnection` expects.

    They are undocumented, so any release of aiohttp may remove them, change their parameters, or
    add one with a name that `HttpConnection` uses. The fast path must not run in that case.
    """
    base = web.RequestHandler
    mismatches = [name for name in _INHERITED if not hasattr(base, name)]
    for name, member in vars(HttpConnection).items():
        inherited = getattr(base, name, None)
        if name in _OVERRIDDEN:
            if not callable(inherited) or _parameters(inherited) != _parameters(member):
                mismatches.append(name)
        elif inherited is not None and not name.startswith("__"):
            mismatches.append(name)
    return mismatches


def _parameters(method: Any) -> list[str]:
    return list(inspect.signature(method).parameters)
