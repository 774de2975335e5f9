"""The HTTP/1 protocol of all listeners.

A connection serves one request at a time. It responds from the cache (`fast_path`), or runs the
application's handler in a new task, which is canceled if the client disconnects. Further input
waits unparsed, and is charged to the request budget. A WebSocket handshake passes the connection to
aiohttp.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from contextvars import Context
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, cast

from aiohttp import HttpVersion10, HttpVersion11, web

from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.network.read_timeout import READ_TIMEOUT_S, read_timeout_s
from kvstore.errors import EtcdError, detach
from kvstore.frontends.http.bodies import discard_body
from kvstore.frontends.http.fast_path import Exchange
from kvstore.frontends.http.flow_control import Buffer, FlowControl
from kvstore.frontends.http.half_close import ACQUIRES, Phase, serve_half_closed
from kvstore.frontends.http.http1 import (
    CHUNKED,
    HEAD_BYTES_MAX,
    HEAD_END,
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
from kvstore.frontends.http.messages import LINE_BYTES_MAX, BadRequestError, Request
from kvstore.frontends.http.replays import Replay, ReplayKey
from kvstore.frontends.http.shared_waits import ParkedQuery, WaitGroup
from kvstore.frontends.http.site import Site

_LOG = logging.getLogger(__name__)

PIPELINED_MAX: Final = 16
"""Responses written per event loop iteration, so that one client cannot block the others."""
_NO_HEADERS: Final = RequestHead(b"")
_CHUNKED_LINE: Final = b"\r\nTransfer-Encoding: chunked"
_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")


class Http1Context(NamedTuple):
    """What the HTTP/1 connections of one server share, in addition to its `Site`."""

    websocket_protocol: Callable[[], asyncio.Protocol]
    idle_s: float
    linger_s: float
    unflushed: list[HttpConnection]


def _flush_all(connections: list[HttpConnection]) -> None:
    batch, connections[:] = list(connections), []
    for each in batch:
        each.flush()


class HttpConnection(asyncio.Protocol):
    """One client's connection."""

    def __init__(self, site: Site, context: Http1Context) -> None:
        self._site = site
        self._context = context
        self._fast = site.fast
        self._loop = asyncio.get_running_loop()
        self._line, self._head = b"", _NO_HEADERS
        self._scanned = 0
        """The bytes of an incomplete head that have been searched for its end."""
        self._head_bytes = 0
        """The memory of the current head, if it is too large to be kept for the next request."""
        self._reservation = Reservation(MEMORY.requests)
        self._request: Request | None = None
        self.task: asyncio.Task[None] | None = None
        self._parked: ParkedQuery | None = None
        """Set while the request waits without a task."""
        self._half_closed: asyncio.Task[None] | None = None
        self._websocket: Any = None
        """A `LimitedRequestHandler`, after a WebSocket handshake."""
        self._closed = False
        self._response: tuple[bytes, bytes | bytearray] | None = None
        """Not sent yet. Handlers are faster if no system call comes between them."""

    # ---- events --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("FlowControl", transport)
        self._channel = Http1Channel(self._transport)
        self._body = Http1Body(self._channel, 0)
        """The body of the latest request."""
        self._reservation.client = self._channel.client
        self._site.connections.add(self)
        self._idle_since = self._loop.time()
        self._timer = self._loop.call_later(self._context.idle_s, self._close_if_idle)

    def connection_lost(self, exc: Any) -> None:
        self._closed = self._channel.ended = True
        self._site.connections.discard(self)
        self._reservation.release()
        self._unpark()
        self._end_request()
        for each in (self._timer, self.task, self._half_closed):
            if each is not None:
                each.cancel()
        self.task = self._half_closed = None
        if self._websocket is not None:
            self._websocket.connection_lost(exc)

    def data_received(self, data: Buffer) -> None:
        if self._websocket is not None and self._websocket.is_upgraded:
            self._websocket.data_received(bytes(data))
        elif self._websocket is not None:
            self._transport.abort()  # until the upgrade, aiohttp would buffer input without a limit
        elif not (self._closed or self._channel.ended):
            self._channel.feed(data)
            self._serve_input()

    def eof_received(self) -> bool:
        self._channel.ended = True
        self._channel.feed(b"")
        self._serve_input()
        if self._half_closed is None and not self._closed:
            probing = serve_half_closed(self._transport, self._phase)
            self._half_closed = self._loop.create_task(probing)
        return not self._closed

    def pause_writing(self) -> None:
        self._channel.pause_writing()
        if self._websocket is not None:
            self._websocket.pause_writing()

    def resume_writing(self) -> None:
        self._channel.resume_writing()
        if self._websocket is not None:
            self._websocket.resume_writing()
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

    def _close_if_idle(self) -> None:
        """Enforces the idle timeout or, once a head has begun, the time limit for receiving it."""
        self._timer.cancel()
        if self.task or self._parked or self._channel.writable:
            self._idle_since = self._loop.time()
        timeout_s = read_timeout_s(self._scanned) if self._scanned else self._context.idle_s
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
        return Phase.ACQUIRING if ACQUIRES in self._request else Phase.WAITING

    # ---- requests ------------------------------------------------------------------------

    def _serve_input(self) -> None:
        """Serves the requests that have been received, until one has to wait."""
        channel = self._channel
        if channel.input:
            self.flush()
        for _ in range(PIPELINED_MAX):
            if self.task or self._parked or self._closed or channel.writable:
                self._limit_waiting_input()
                return
            try:
                has_head = not self._fast.closed and self._read_head()
                if self._exceeds_budget() and (self._head_bytes or not has_head):
                    raise BadRequestError("too many requests are being received; retry later", 429)
                if not has_head:
                    if channel.ended or self._fast.closed:
                        self.close()
                    return
                self._serve()
            except BadRequestError as error:
                send_error(self._transport, error)
                self.close()
        self._loop.call_soon(self._serve_input)

    def _read_head(self) -> bool:
        """Takes a request line and its headers from the input, if they are complete."""
        if self._head_bytes:
            self._head_bytes, self._head = 0, _NO_HEADERS
        data, scanned = self._channel.input, self._scanned
        if data and data[0] in HEAD_END:  # empty lines may precede a request
            self._channel.take(len(data) - len(data.lstrip(HEAD_END)))
        if not data:
            return False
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
            return False
        self._scanned = 0
        head = self._channel.take(found.end())
        self._line = head[: head.find(b"\n")].removesuffix(b"\r")
        raw = head[len(self._line) : found.start()].removesuffix(b"\r")
        if raw != self._head.raw:
            self._head = parse_head(raw)
        if len(raw) > LINE_BYTES_MAX:
            self._head_bytes = 2 * len(raw)  # as received, and parsed
        return True

    def _serve(self) -> None:
        """Responds to the current request from the cache, parks it, or starts its handler."""
        fast, line, size = self._fast, self._line, self._head.body_bytes
        if not (self._head.key and line.endswith(b"1") and size <= len(self._channel.input)):
            self._start(None)
            return
        key = self._key()
        if fast.sample is not None and (trace := fast.sample(self._head.headers)) is not None:
            self._start(Exchange(key, trace))
        elif (replay := fast.replays.find(key)) is not None:
            if replay.callback is not None:
                query = self._parked = ParkedQuery(self)
                fast.waits.in_callbacks[query] = replay
                done = partial(fast.waits.finish_callback, query)
                query.cancel = replay.callback(
                    bytes(self._channel.input[:size]), self._channel.client, done
                )
            elif replay.barrier is None or not replay.needs_barrier():
                self._replay(replay, replay.head, replay.body)
            else:
                self._parked = ParkedQuery(self)
                fast.waits.park_behind(replay.barrier, self._parked)
        elif size or not line.startswith(b"GET /"):
            self._start(Exchange(key) if fast.sample or fast.replays.admits(key) else None)
        elif (group := fast.waits.groups.get(key)) is not None and group.admits():
            self._parked = ParkedQuery(self)
            group.park(self._parked)
        elif fast.sample is None and b"index=" not in line and not fast.replays.admits(key):
            self._start(None)
        else:
            self._start(exchange := Exchange(key))
            if group is None and self.task is not None and b"index=" in line:
                exchange.group = fast.waits.open(key)

    def _key(self) -> ReplayKey:
        return self._line + self._head.key, self._channel.secure, self._channel.user

    def _replay(self, replay: Replay, head: bytes, body: bytes | bytearray) -> None:
        if not self._transport.is_closing():
            replay.used = True
            send(self._transport, head, body)
            self._fast.served += 1
            self._idle_since = self._loop.time()

    def _new_request(self) -> Request:
        """Starts the request whose head was read last. Raises `BadRequestError`."""
        channel, head = self._channel, self._head
        method, target, is_old = parse_line(self._line)
        if not is_old and "Host" not in head.headers:
            raise BadRequestError("the Host header is missing")
        self._body = Http1Body(channel, head.body_bytes)
        return Request(
            self._site.app,
            channel,
            method,
            target,
            HttpVersion10 if is_old else HttpVersion11,
            head.headers,
            None if head.body_bytes == CHUNKED else head.body_bytes,
            self._body,
            Http1Writer(channel, head, method, is_old),
        )

    def _start(self, exchange: Exchange | None) -> None:
        request = self._new_request()
        if self._head.is_websocket:
            self._closed, self._websocket = True, self._context.websocket_protocol()
            self._timer.cancel()
            self._site.connections.discard(self)
            Context().run(self._websocket.connection_made, self._transport)
            rest = self._channel.take(len(self._channel.input))
            line = f"{request.method} {request.raw_path} ".encode() + self._line[-8:]
            self._websocket.data_received(line + self._head.raw + HEAD_END + rest)
            return
        self._request, request.exchange = request, exchange
        # The current context may be that of another request, with its principal.
        self.task = self._loop.create_task(self._run(request), context=Context())

    async def _run(self, request: Request) -> None:
        """Runs the handler, sends its response, and continues with the next request."""
        is_reusable = False
        try:
            response = await self._site.respond(request)
            if response is None:
                return
            is_reusable = self._finish(request, response)
            if self._body.is_unread:
                public = cast("web.Request", request)
                is_reusable &= await discard_body(public, self._context.linger_s)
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
        self._serve_input()

    def _finish(self, request: Request, response: web.StreamResponse) -> bool:
        """Sends the response, or its end. Returns whether another one can follow."""
        if self._transport.is_closing():
            return False
        writer = cast("Http1Writer", request.writer)
        if request.is_responding:
            if writer.unsent == CHUNKED:
                self._transport.write(b"0\r\n\r\n")
                if request.exchange is not None and request.exchange.callback is not None:
                    self._fast.record(request.exchange, writer.head, b"", len(self._head.raw))
            return writer.keep_alive and writer.unsent in (0, CHUNKED)
        writer.keep_alive &= not self._fast.closed
        body = getattr(response, "body", None) or b""
        head = writer.encode_head(response, len(body))
        request.is_responding = True
        self._response = head, body if writer.unsent else b""
        if not self._context.unflushed:
            self._loop.call_soon(_flush_all, self._context.unflushed)
        self._context.unflushed.append(self)
        if request.exchange is not None:
            is_plain = response.status in (200, 404) and "Set-Cookie" not in response.headers
            self._fast.record(
                request.exchange, head if is_plain else b"", body, len(self._head.raw)
            )
        return writer.keep_alive

    def _end_request(self) -> None:
        request, self._request = self._request, None
        if request is not None and request.exchange and (group := request.exchange.group):
            request.exchange.group = None
            group.carrier_lost()

    # ---- parked queries ------------------------------------------------------------------

    def resume(self, query: ParkedQuery, replay: Replay | None) -> None:
        """Serves a query that has stopped waiting, with the carrier's response if there is one."""
        if query is not self._parked:
            return
        if replay is None:
            replay = self._fast.replays.find(self._key())
        elif not replay.is_authorized():  # it need not be current: it is newer than the query
            replay = None
        if replay is None or (not query.has_passed_barrier and replay.needs_barrier()):
            self.hand_over(query, None)
        elif replay.callback is None:
            self._respond_to_parked(query, replay, replay.head, replay.body)
        elif query.render is None or not (body := query.render()):
            self._fast.replays.drop(self._key())  # so that requests like this one wait only once
            self.hand_over(query, None)
        elif _CHUNKED_LINE in replay.head:
            chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
            self._respond_to_parked(query, replay, replay.head, chunks)
        else:
            head = b"%b\r\nContent-Length: %d" % (replay.head, len(body))
            self._respond_to_parked(query, replay, head, body)

    def _respond_to_parked(
        self, query: ParkedQuery, replay: Replay, head: bytes, body: bytes | bytearray
    ) -> None:
        took_s = monotonic() - query.started_at
        if replay.user is not None and took_s > self._site.slow_requests.threshold_s:
            self._site.log_slow(self._new_request(), took_s, replay.user, len(body))
        self._unpark()
        self._channel.take(self._head.body_bytes)
        self._replay(replay, head, body)
        self._serve_input()

    def hand_over(self, query: ParkedQuery, group: WaitGroup | None) -> None:
        """Starts the handler of a parked query, optionally as the carrier of a group."""
        exchange = Exchange(self._key())
        exchange.deadline, exchange.group, exchange.failure = query.deadline, group, query.failure
        exchange.started_at = query.started_at
        self._unpark()  # only now, because a canceled callback fails
        self._start(exchange)

    def _unpark(self) -> None:
        if self._parked is not None:
            self._parked.leave()
            self._parked = None
