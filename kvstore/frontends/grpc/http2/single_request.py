"""Unary and server-streaming calls.

Handlers run as soon as the request is complete. A unary handler that responds synchronously needs
no task, future or timer: the response is in the connection's output by the time `data` returns.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from time import monotonic
from typing import Any, Final

from kvstore.base.memory import MEMORY, SMALL_BYTES, Reservation
from kvstore.base.result_meter import release_for
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.frontends.grpc.call import (
    NO_MEMORY,
    Call,
    Method,
    MethodTable,
    StreamMethod,
    UnaryMethod,
    UnaryResult,
    handler_error,
)
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.deadlines import Bucket, Deadlines
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.flow import MAX_WINDOW
from kvstore.frontends.grpc.http2.inbox import Inbox
from kvstore.frontends.grpc.http2.messages import only_message
from kvstore.frontends.grpc.http2.output import SendState
from kvstore.frontends.grpc.http2.requests import Request
from kvstore.frontends.grpc.http2.responses import final_block
from kvstore.frontends.grpc.http2.sender import Sender, SendingStream
from kvstore.frontends.grpc.slow_calls import HEAD_BYTES, record_slow_call
from kvstore.frontends.grpc.streaming import send_all

DEADLINE_EXCEEDED: Final = EtcdError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
_NO_MESSAGE: Final = EtcdError(Code.INTERNAL, "grpc: request ended without a complete message")
_UNREAD: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    "grpc: too many unread responses on this connection; the call was executed",
)
_TWO_MESSAGES: Final = EtcdError(Code.INTERNAL, "grpc: more than one message in a unary request")


class CallContext:
    """State shared by all calls of a server."""

    __slots__ = ("deadlines", "max_message_bytes", "table")

    def __init__(self, table: MethodTable, max_message_bytes: int, deadlines: Deadlines) -> None:
        self.table = table
        self.max_message_bytes = max_message_bytes
        self.deadlines = deadlines

    def buffer_data(self, source: object, inbox: Inbox, payload: bytes, size: int) -> bool:
        """Buffers DATA like `Inbox.feed`, but accepts large messages only from authenticated
        clients.

        Raises EtcdError.
        """
        before = len(inbox)
        in_window = inbox.feed(payload, size)
        if before <= SMALL_BYTES < len(inbox):
            self.table.authenticate(source)
        return in_window


class _SingleRequest(Call, ABC):
    """A call with one request message. It runs once the client has half-closed the stream."""

    __slots__ = (
        "_bucket",
        "_connection",
        "_context",
        "_delta",
        "_head",
        "_inbox",
        "_request",
        "_request_bytes",
        "_reservation",
        "_started_at",
        "_stream_id",
        "_task",
        "method",
        "open",
    )

    def __init__(
        self,
        context: CallContext,
        connection: Connection,
        stream_id: int,
        request: Request,
        timeout_s: float | None,
    ) -> None:
        Call.__init__(self, b"", request.metadata, connection.peer, timeout_s)
        self._context = context
        self._connection = connection
        self._stream_id = stream_id
        self._request = request
        self.method: Method = request.method  # type: ignore[assignment]
        self.open = True
        self._delta = 0
        """The window of a unary call, relative to the client's initial window."""
        self._inbox: Inbox | None = None
        self._reservation: Reservation | None = None
        """The memory of a request that did not fit into one frame, until the call ends."""
        self._bucket: Bucket | None = None
        self._task: asyncio.Task[Any] | None = None
        self.method.started += 1
        self._started_at = monotonic()
        self._head = b""
        """The start of a unary call's request, because handlers discard `payload`."""
        self._request_bytes = -1
        """The size of a unary call's request, once it is complete."""

    @property
    def certificate_user(self) -> str | None:
        return self._connection.certificate_user

    def _record_latency(self, response: bytes | None = None) -> None:
        """Records the latency of the completed call, and logs a slow unary call."""
        took_s: float = monotonic() - self._started_at
        method, head, size = self.method, self._head, self._request_bytes
        self._head = b""  # it may contain a password
        if method.durations is not None:
            method.durations.add(took_s)
        if took_s > self._context.table.slow_requests.threshold_s and size >= 0:
            record_slow_call(
                self._context.table, "grpc", method, self, took_s, head, size, response
            )

    @abstractmethod
    def expire(self) -> None: ...

    @abstractmethod
    def _run(self) -> None:
        """Runs the handler on the complete request."""

    def data(self, payload: bytes, size: int, end: bool) -> None:
        if end and self._inbox is None and self._request.content_length in (-1, len(payload)):
            message = only_message(payload, self._context.max_message_bytes)
            if message is not None:
                self._request_complete(message)
                return
        if not self.finished:
            self._buffer(payload, size, end)

    def _buffer(self, payload: bytes, size: int, end: bool) -> None:
        """Slow path: buffers a request that is fragmented or invalid."""
        inbox = self._inbox
        if inbox is None:
            inbox = self._inbox = Inbox(
                self._connection,
                self._stream_id,
                self._context.max_message_bytes * self.method.size_factor,
                self._request.encoding,
            )
            self._watch_deadline()
        try:
            if not self._context.buffer_data(self, inbox, payload, size):
                self._connection.reset(self._stream_id, ErrorCode.FLOW_CONTROL_ERROR)
                return
            inbox.check()
            message = inbox.next() if end else None
        except EtcdError as error:
            self.fail(error)
            return
        if not end:
            inbox.release_window()
        elif self._request.content_length not in (-1, inbox.total):
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
        elif message is None:
            self.fail(_NO_MESSAGE)
        elif len(inbox):
            self.fail(_TWO_MESSAGES)
        elif self._reserve(len(message)):
            self._request_complete(message)

    def _reserve(self, size: int) -> bool:
        """Reserves the memory of the complete request, or else fails the call and returns False."""
        share = self._context.table.request_share(self.method)
        self._reservation = Reservation(share, self.peer)
        if self._reservation.try_grow(size):
            return True
        share.rejections += 1
        self.fail(TOO_MANY_REQUESTS)
        return False

    def half_closed(self) -> None:
        if not self.finished:
            self._buffer(b"", 0, True)

    def lost(self) -> None:
        self._abandon(Code.CANCELLED)

    def stop(self) -> None:
        self.fail(STOPPED)

    def _abandon(self, code: Code) -> None:
        """Cancels the call because the client is no longer waiting for a response."""
        if self.finished:
            return
        self.method.handled[code] += 1
        self._record_latency()
        self.cancel()
        self._release()

    def _watch_deadline(self) -> None:
        if self._bucket is None and self.deadline is not None:
            self._bucket = self._context.deadlines.add(self, self.deadline)

    def _release(self) -> None:
        if self._bucket is not None:
            self._context.deadlines.remove(self, self._bucket)
            self._bucket = None
        if self._inbox is not None:
            self._inbox.close()
        if self._reservation is not None:
            self._reservation.release()
        task, self._task = self._task, None  # a canceled task's traceback refers to this call
        if task is not None and not task.done() and task is not asyncio.current_task():
            task.cancel()

    def _request_complete(self, message: bytes) -> None:
        """Records metrics for the complete request and runs the call."""
        self.payload = message
        self.method.received += 1
        self._context.table.received_bytes += len(message)
        self._run()

    def _start_task[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = self._task = asyncio.get_running_loop().create_task(work)
        self._watch_deadline()
        return task


class UnaryCall(_SingleRequest):
    """A call with one request and one response."""

    __slots__ = ()

    @property
    def delta(self) -> int:
        return self._delta

    @property
    def congested(self) -> bool:
        return self._connection.congested

    def _run(self) -> None:
        method: UnaryMethod = self.method  # type: ignore[assignment]
        result: UnaryResult
        self._request_bytes = size = len(self.payload)
        self._head = self.payload if size <= HEAD_BYTES else self.payload[:HEAD_BYTES]
        try:
            result = method.handler(self)
        except Exception as error:
            self.fail(handler_error(method, error))
        else:
            if result is None:
                if not self.finished:
                    self._watch_deadline()
            elif isinstance(result, bytes):
                self.reply(result)
            else:
                self._start_task(result).add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[bytes]) -> None:
        if self.finished:
            # The call was canceled, so its outcome is irrelevant.
            if not task.cancelled():
                task.exception()
            return
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if error is None:
            self.reply(task.result())
            release_for(task)  # or responses that finish together would all count twice
        else:
            self.fail(handler_error(self.method, error))

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        connection, method = self._connection, self.method
        if self._bucket is not None or self._inbox is not None or self._task is not None:
            self._release()
        self._record_latency(body if error is None else None)
        if error is None and len(body) > limits.SMALL_RESPONSE_BYTES:
            if connection.congested:
                error = _UNREAD
            elif len(body) > limits.SHARE_BYTES and MEMORY.responses.is_overdrawn:
                MEMORY.responses.rejections += 1
                error = NO_MEMORY
        if error is None:
            method.handled[0] += 1
            method.sent += 1
            self._context.table.sent_bytes += len(body)
            if not connection.reply(self._stream_id, self._delta, body):
                _LargeResponse(connection, self._stream_id, self.open, self._delta, body)
        else:
            method.handled[error.code] += 1
            self._send_error(error)

    def _send_error(self, error: EtcdError) -> None:
        block = final_block(error, started=False)
        self._connection.write_headers(self._stream_id, block, end_stream=True)
        self._connection.end(self._stream_id)

    @property
    def responded(self) -> bool:
        return False

    def increase_window(self, increment: int) -> bool:
        self._delta += increment
        return self._delta + self._connection.initial_window <= MAX_WINDOW

    def drain(self) -> SendState:
        return SendState.IDLE

    def expire(self) -> None:
        if not self.finished:
            self._abandon(Code.DEADLINE_EXCEEDED)
            self._send_error(DEADLINE_EXCEEDED)


class _LargeResponse(SendingStream):
    """Sends a unary response that exceeds one frame or the flow control windows."""

    __slots__ = ()

    def __init__(
        self, connection: Connection, stream_id: int, still_open: bool, delta: int, body: bytes
    ) -> None:
        super().__init__(Sender(connection, stream_id, delta), stream_id, still_open=still_open)
        connection.streams[stream_id] = self
        self._sender.send([body])
        self._sender.finish()
        if not self._sender.done:
            connection.mark_ready(stream_id, self)

    def data(self, payload: bytes, size: int, end: bool) -> None:
        pass

    def half_closed(self) -> None:
        pass

    def drain(self) -> SendState:
        return self._sender.drain()

    def lost(self) -> None:
        self._sender.discard()


class StreamCall(_SingleRequest):
    """A server-streaming call. A task pulls messages from the handler as fast as the client reads
    them."""

    __slots__ = ("_drained", "_sender")

    def __init__(
        self,
        context: CallContext,
        connection: Connection,
        stream_id: int,
        request: Request,
        timeout_s: float | None,
    ) -> None:
        super().__init__(context, connection, stream_id, request, timeout_s)
        self._sender = Sender(connection, stream_id)
        self._drained: asyncio.Future[None] | None = None

    @property
    def delta(self) -> int:
        return self._sender.delta

    @property
    def responded(self) -> bool:
        return self._sender.started

    def increase_window(self, increment: int) -> bool:
        return self._sender.increase_window(increment)

    def drain(self) -> SendState:
        state = self._sender.drain()
        if not self._sender.queued:
            self._resume_handler()
        return state

    def lost(self) -> None:
        self._sender.discard()
        super().lost()

    def expire(self) -> None:
        if not self.finished:
            self._abandon(Code.DEADLINE_EXCEEDED)
            self._sender.abort(DEADLINE_EXCEEDED)

    def stop(self) -> None:
        if self.finished:  # the final frames are blocked by flow control
            self._connection.reset(self._stream_id, ErrorCode.CANCEL)
        else:
            self._abandon(STOPPED.code)
            self._sender.abort(STOPPED)

    def _run(self) -> None:
        self._start_task(self._serve())

    async def _serve(self) -> None:
        method = self.method
        assert isinstance(method, StreamMethod)
        try:
            await send_all(method.handler(self), self._send_message)
        except Exception as error:
            self.fail(handler_error(method, error))
        else:
            self.reply(b"")

    async def _send_message(self, message: bytes) -> None:
        """Sends a message, and returns once it is no longer queued."""
        self.method.sent += 1
        self._context.table.sent_bytes += len(message)
        sender = self._sender
        sender.send([message])
        if sender.queued:
            self._drained = asyncio.get_running_loop().create_future()
            self._connection.mark_ready(self._stream_id, self)
            await self._drained

    def _resume_handler(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        """Closes the stream after all queued messages."""
        self._release()
        self._record_latency()
        self.method.handled[Code.OK if error is None else error.code] += 1
        self._sender.finish(error)
