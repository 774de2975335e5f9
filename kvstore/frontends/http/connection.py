"""The HTTP/1 protocol of all listeners.

A connection serves one request at a time. It responds from the cache, parks the request in the
`WaitTable`, or runs the application's handler, which is canceled if the client disconnects. Further
input waits unparsed, and is charged to the request budget.
"""

from __future__ import annotations

import asyncio
import logging
import re
from time import monotonic
from typing import Any, Final, cast

from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.network.read_timeout import READ_TIMEOUT_S, read_timeout_s
from kvstore.errors import EtcdError, detach
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.frontends.http.bodies import discard_body
from kvstore.frontends.http.cached_responses import EncodedResponse
from kvstore.frontends.http.flow_control import Buffer, FlowControl
from kvstore.frontends.http.half_close import Phase, serve_half_closed
from kvstore.frontends.http.handler_batch import HandlerBatch
from kvstore.frontends.http.http1 import (
    CHUNKED,
    HEAD_BYTES_MAX,
    HEAD_END,
    LAST_CHUNK,
    Http1Body,
    Http1Channel,
    Http1Writer,
    RequestHead,
    parse_head,
    parse_line,
    send,
    send_error,
    validate,
)
from kvstore.frontends.http.request import CacheKey, Request
from kvstore.frontends.http.request_line import LINE_BYTES_MAX, BadRequestError, RequestLine
from kvstore.frontends.http.response import ReadBarrier, Response
from kvstore.frontends.http.site import Site, current_user
from kvstore.frontends.http.wait import Wait
from kvstore.frontends.http.wait_table import ParkedQuery, WaitGroup

_LOG = logging.getLogger(__name__)

PIPELINED_MAX: Final = 16
"""Responses written per event loop iteration, so that one client cannot block the others."""
LINGER_S: Final = 2.0
"""Time for which a request body is still drained after an early response, so that the client can
read it."""
_KEPT_LINE_BYTES_MAX: Final = 256
"""A longer request line is not kept in parsed form for the next request."""
_NO_HEADERS: Final = RequestHead(b"")
_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")


class HttpConnection(asyncio.Protocol):
    """One client's connection."""

    def __init__(self, site: Site, batch: HandlerBatch, idle_s: float) -> None:
        self._site = site
        self._batch = batch
        self._idle_s = idle_s
        self._loop = asyncio.get_running_loop()
        self._line, self._head = b"", _NO_HEADERS
        self._parsed_line: RequestLine | None = None
        self._scanned = 0
        """The bytes of an incomplete head that have been searched for its end."""
        self._head_bytes = 0
        """The memory of the current head, if it is too large to be kept for the next request."""
        self._reservation = Reservation(MEMORY.requests)
        self._request: Request | None = None
        """Set while its handler is scheduled or runs."""
        self.task: asyncio.Task[None] | None = None
        """Set once that handler has had to wait."""
        self._followers: WaitGroup | None = None
        """The parked queries that wait for that handler's response."""
        self._parked: ParkedQuery | None = None
        """Set while the request waits without a handler."""
        self._half_closed: asyncio.Task[None] | None = None
        self._closed = False
        self._response: tuple[bytes, bytes | bytearray] | None = None
        """The head and the body that the next `flush` sends."""

    # ---- events --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("FlowControl", transport)
        self._channel = Http1Channel(self._transport, self._site.port)
        self._writer = Http1Writer(self._channel)
        self._body = Http1Body(self._channel, 0)
        """The body of the latest request."""
        self._reservation.client = self._channel.client
        self._site.connections.add(self)
        self._idle_since = self._loop.time()
        self._timer = self._loop.call_later(self._idle_s, self._close_if_idle)

    def connection_lost(self, exc: Any) -> None:
        self._closed = self._channel.ended = True
        self._site.connections.discard(self)
        self._reservation.release()
        if self._parked is not None:
            self._site.waits.leave(self._parked)
            self._parked = None
        self._end_request()
        for each in (self._timer, self.task, self._half_closed):
            if each is not None:
                each.cancel()
        self.task = self._half_closed = None
        websocket, self._channel.websocket = self._channel.websocket, None
        if websocket is not None:
            websocket.connection_lost(exc)

    def data_received(self, data: Buffer) -> None:
        channel = self._channel
        if channel.websocket is not None and channel.websocket.is_upgraded:
            channel.websocket.data_received(bytes(data))
        elif self._head.is_websocket:
            self._transport.abort()  # until the upgrade, aiohttp would buffer input without a limit
        elif not (self._closed or channel.ended):
            channel.feed(data)
            self._serve_input()

    def eof_received(self) -> bool:
        if self._head.is_websocket:
            return False
        self._channel.ended = True
        self._channel.feed(b"")
        self._serve_input()
        if self._half_closed is None and not self._closed:
            probing = serve_half_closed(self._transport, self._phase)
            self._half_closed = self._loop.create_task(probing)
        return not self._closed

    def pause_writing(self) -> None:
        self._channel.pause_writing()
        if self._channel.websocket is not None:
            self._channel.websocket.pause_writing()

    def resume_writing(self) -> None:
        self._channel.resume_writing()
        if self._channel.websocket is not None:
            self._channel.websocket.resume_writing()
        self._idle_since = self._loop.time()
        self._loop.call_soon(self._serve_input)

    def flush(self) -> None:
        """Sends the last handler's response."""
        response, self._response = self._response, None
        if response is not None:
            send(self._transport, response[0], response[1])

    def close(self) -> None:
        """Closes the connection once the responses so far have been sent."""
        self.flush()
        self._closed = True
        self._transport.close()

    def _is_busy(self) -> bool:
        """Returns whether a request is in progress, or the client has yet to read its response."""
        has_request = self._request is not None or self._parked is not None
        return has_request or self._channel.writable is not None

    def _close_if_idle(self) -> None:
        """Enforces the idle timeout or, once a head has begun, the time limit for receiving it."""
        self._timer.cancel()
        if self._is_busy():
            self._idle_since = self._loop.time()
        timeout_s = read_timeout_s(self._scanned) if self._scanned else self._idle_s
        if (deadline := self._idle_since + timeout_s) > self._loop.time():
            self._timer = self._loop.call_at(deadline, self._close_if_idle)
            return
        if self._scanned:
            text = f"the request headers were not received within {READ_TIMEOUT_S:g} s"
            send_error(self._transport, BadRequestError(text, 408))
        self.close()

    def _exceeds_budget(self) -> bool:
        """Charges the unparsed input and a large head. Returns whether they must be dropped.

        The body of a write is charged when it is read.
        """
        if not (self._channel.input or self._head_bytes or self._reservation.size_bytes):
            return False
        request = self._request
        is_body = request is not None and request.method != "GET" and self._body.is_unread
        size = self._head_bytes + (0 if is_body else len(self._channel.input))
        try:
            self._reservation.resize(size)
        except EtcdError as error:
            detach(error)
            return True
        return False

    def _limit_waiting_input(self) -> None:
        """Drops the input behind a request in progress if it exceeds the budget. The connection
        then closes after the response."""
        if not self._closed and self._exceeds_budget():
            self._channel.ended = True
            self._channel.input.clear()
            self._channel.feed(b"")
            self._reservation.release()

    def _phase(self) -> Phase:
        if self._request is None or self._request.is_responding:
            return Phase.WAITING if self._parked else Phase.RESPONDING
        return Phase.ACQUIRING if self._request.acquires_lock else Phase.WAITING

    # ---- requests ------------------------------------------------------------------------

    def _serve_input(self) -> None:
        """Serves the requests that have been received, until one has to wait."""
        channel = self._channel
        if self._response is not None and channel.input:
            self.flush()
        for _ in range(PIPELINED_MAX):
            if self._closed or self._is_busy():
                self._limit_waiting_input()
                return
            try:
                has_head = not self._site.closed and self._read_head()
                if self._exceeds_budget() and (self._head_bytes or not has_head):
                    raise BadRequestError("too many requests are being received; retry later", 429)
                if not has_head:
                    if channel.ended or self._site.closed:
                        self.close()
                    return
                self._serve()
                if not (channel.input or channel.ended or self._head_bytes):
                    return
            except BadRequestError as error:
                send_error(self._transport, error)
                self.close()
        self._loop.call_soon(self._serve_input)

    def _serve_next(self) -> None:
        """Calls `_serve_input` after a request, unless that would find nothing to do."""
        channel = self._channel
        if channel.input or channel.ended or self._reservation.size_bytes or self._site.closed:
            self._serve_input()

    def _read_head(self) -> bool:
        """Takes a request line and its headers from the input, if they are complete."""
        if self._head_bytes:
            self._head_bytes, self._head = 0, _NO_HEADERS
        data = self._channel.input
        if data and data[0] in HEAD_END:  # empty lines may precede a request
            self._channel.take(len(data) - len(data.lstrip(HEAD_END)))
        if not data:
            return False
        line_bytes, previous = data.find(b"\n", 0, LINE_BYTES_MAX) - 1, self._head.encoded
        if line_bytes > 0 and data.startswith(previous, line_bytes):  # the same headers
            line = self._channel.take(line_bytes + len(previous))[:line_bytes]
        elif (line := self._read_new_head()) == b"":
            return False
        self._scanned = 0
        if line != self._line:
            self._line, self._parsed_line = line, None
        return True

    def _read_new_head(self) -> bytes:
        """Takes a head whose headers differ from the previous ones, and parses them. Returns its
        request line, or nothing if it is incomplete."""
        data, scanned = self._channel.input, self._scanned
        found = _EMPTY_LINE.search(data, max(scanned - 2, 0), HEAD_BYTES_MAX)
        if found is None:
            if scanned < LINE_BYTES_MAX + 2:
                validate(bytes(data[: LINE_BYTES_MAX + 2]))
            if len(data) >= HEAD_BYTES_MAX:
                raise BadRequestError(f"the request headers exceed {HEAD_BYTES_MAX} bytes", 431)
            self._scanned = len(data)
            if not scanned:
                self._idle_since = self._loop.time()
                self._close_if_idle()
            return b""
        head = self._channel.take(found.end())
        line = head[: head.find(b"\n")].removesuffix(b"\r")
        raw = head[len(line) : found.start()].removesuffix(b"\r")
        self._head = parse_head(raw)
        if len(raw) > LINE_BYTES_MAX:
            self._head_bytes = 2 * len(raw)  # as received, and parsed
        return line

    def _serve(self) -> None:
        """Responds to the current request from the cache, parks it, or starts its handler."""
        sample = self._site.sample
        trace = None if sample is None else sample(self._head.headers)
        key = self._cache_key() if trace is None else None
        if key is None or not self._serve_shared(key, None):
            request = self._new_request(key)
            request.trace = trace
            self._start(request)

    def _cache_key(self) -> CacheKey | None:
        """Returns the key of the current request, or None if its response cannot be shared."""
        line, channel = self._line, self._channel
        if self._head.key and line.startswith(b"GET ") and line.endswith(b"1"):
            return line + self._head.key, channel.secure, channel.user, channel.local_address
        return None

    def _serve_shared(self, key: CacheKey, resumed: ParkedQuery | None) -> bool:
        """Serves the current request with a cached response, or adds it to the wait of equivalent
        ones. Returns False if it needs its handler. `resumed` is set if it has passed a barrier."""
        if (cached := self._site.responses.find(key)) is not None:
            if resumed is None and not self._try_admit(cached.limits):
                return False
            barrier = None if cached.dependencies is None else cached.dependencies.barrier
            if resumed is not None or not self._park_behind(barrier):
                self._send_shared(cached, resumed)
            return True
        return self._join_wait(key, resumed)

    def _join_wait(self, key: CacheKey, resumed: ParkedQuery | None) -> bool:
        """Adds the current request to the wait of equivalent ones. Returns False if none waits."""
        group = self._site.waits.find(key)
        if group is None or group.wait is None:
            return False
        if resumed is None and not self._try_admit(group.limits):
            return False
        if resumed is not None or not self._park_behind(group.wait.barrier):
            self._parked = ParkedQuery(self, None)
            self._site.waits.join(group, self._parked)
        return True

    def _try_admit(self, limits: UserLimits | None) -> bool:
        """Counts the current request, unless it exceeds a rate limit. It then needs its handler,
        which delays or rejects it."""
        return limits is None or limits.try_admit(self._channel.client)

    def _park_behind(self, barrier: ReadBarrier | None) -> bool:
        """Parks the current request if it must pass a barrier, and returns whether it has."""
        if barrier is None or not barrier.is_needed():
            return False
        self._parked = ParkedQuery(self, None)
        self._site.waits.park_behind(barrier, self._parked)
        return True

    def _send_shared(self, response: EncodedResponse, resumed: ParkedQuery | None) -> None:
        site = self._site
        if resumed is not None and response.user is not None:
            took_s = monotonic() - resumed.started_at
            if took_s > site.slow_requests.threshold_s:
                site.log_slow(self._new_request(None), took_s, response.user, len(response.body))
        if send(self._transport, response.head, response.body):
            site.served += 1
            self._idle_since = self._loop.time()

    def resume(self, query: ParkedQuery, response: EncodedResponse | None) -> None:
        """Serves a query that has stopped waiting, with its group's response if there is one."""
        self._parked = None
        # The response need not be current, because it is newer than the query.
        if response is not None and response.is_authorized():
            self._send_shared(response, query)
        else:
            key = self._cache_key()
            if not (query.has_passed_barrier and key and self._serve_shared(key, query)):
                request = query.request or self._new_request(key)
                query.report_to(request)
                self._followers = query.followers
                self._start(request)
        self._serve_next()

    # ---- handlers ------------------------------------------------------------------------

    def _new_request(self, key: CacheKey | None) -> Request:
        """Returns the request whose head was read last. Raises `BadRequestError`."""
        channel, head = self._channel, self._head
        line = self._parsed_line or parse_line(self._line)
        if len(self._line) <= _KEPT_LINE_BYTES_MAX:
            self._parsed_line = line
        if not (head.has_host or line.is_http10):
            raise BadRequestError("the Host header is missing")
        if head.body_bytes:  # otherwise the previous body serves, which has been read to its end
            self._body = Http1Body(channel, head.body_bytes)
        self._writer.reset(line, head)
        length = None if head.body_bytes == CHUNKED else head.body_bytes
        request = Request(
            channel, line, head.headers, head.parsed, length, self._body, self._writer
        )
        if key is not None:
            request.cache_key = key
            request.is_repeated = self._site.responses.admits(key)
        return request

    def _start(self, request: Request) -> None:
        self._request = request
        self._batch.start_soon(self)

    def run_handler(self) -> None:
        """Runs the handler of the current request until it returns or first waits."""
        request = self._request
        if request is None:  # the client has disconnected
            return
        key, is_new = request.cache_key, request.started_at == 0
        if key is not None and is_new and self._join_wait(key, None):
            self._request = None  # an earlier request of this batch has started the wait
            return
        work, context = self._run(request), self._channel.new_context()
        task = asyncio.Task(work, loop=self._loop, context=context, eager_start=True)
        if not task.done():
            self.task = task

    async def _run(self, request: Request) -> None:
        """Runs the handler, parks the request or sends its response, and continues with the next
        request."""
        is_reusable = False
        try:
            result = await self._site.respond(request)
            if isinstance(result, Wait):
                if self._request is request:  # otherwise the client has disconnected
                    self._parked = self._site.waits.park(self, request, result)
                    is_reusable = True
            elif result is not None:
                is_reusable = self._finish(request, result)
                if self._body.is_unread:
                    is_reusable &= await discard_body(request, LINGER_S)
        except asyncio.CancelledError:
            # A canceled task keeps its traceback, in which `asyncio.timeout` refers to the task.
            is_reusable = False
        except Exception:
            _LOG.exception("cannot send an HTTP response; please report this error")
        finally:
            self._end_request()
            self.task, self._idle_since = None, self._loop.time()
            if not is_reusable:
                self.close()
        self._serve_next()

    def _finish(self, request: Request, response: Response) -> bool:
        """Sends the response, or its end. Returns whether another one can follow."""
        if self._transport.is_closing():
            return False
        writer = self._writer
        if request.is_responding:
            if writer.unsent == CHUNKED:
                self._transport.write(LAST_CHUNK)
            return writer.keep_alive and writer.unsent in (0, CHUNKED)
        writer.keep_alive &= not self._site.closed
        head = writer.encode_head(response, None if response.is_chunked else len(response.body))
        body = writer.encode_body(response.body)
        request.is_responding = True
        self._response = head, body
        self._batch.flush_soon(self)
        if writer.keep_alive and (response.dependencies is not None or self._followers is not None):
            self._share(request, response, head, body)
        return writer.keep_alive

    def _share(
        self, request: Request, response: Response, head: bytes, body: bytes | bytearray
    ) -> None:
        """Passes a response to the request's followers or to the cache, if others may get it."""
        key, is_authorized = request.cache_key, request.is_authorized
        if key is None or is_authorized is None:
            return
        if response.status not in (200, 404) or "\r\nSet-Cookie:" in response.lines:
            return
        user = current_user() if request.is_timed else None
        encoded = EncodedResponse(
            head, body, is_authorized, response.dependencies, user, request.limits
        )
        followers, self._followers = self._followers, None
        if followers is not None:
            self._site.waits.release(followers, encoded)
        elif request.is_repeated and request.wait_end is None:  # after a wait, the index changes
            self._site.responses.put(key, encoded, len(self._line), len(self._head.encoded))

    def _end_request(self) -> None:
        self._request = None
        followers, self._followers = self._followers, None
        if followers is not None:
            self._site.waits.release(followers, None)
