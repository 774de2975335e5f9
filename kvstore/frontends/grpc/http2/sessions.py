"""Bidirectional streams: delivers requests to a session and sends its messages under flow
control."""

from __future__ import annotations

import logging
from time import monotonic
from typing import ClassVar, Final

from kvstore.errors import STOPPED, Code, EtcdError
from kvstore.frontends.grpc import limits as api_limits
from kvstore.frontends.grpc.call import BidiMethod, Session, detach, handler_error
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.deadlines import Bucket
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.inbox import Inbox
from kvstore.frontends.grpc.http2.messages import only_message
from kvstore.frontends.grpc.http2.output import SendState
from kvstore.frontends.grpc.http2.requests import Request
from kvstore.frontends.grpc.http2.sender import Sender, SendingStream
from kvstore.frontends.grpc.http2.single_request import DEADLINE_EXCEEDED, CallContext

log = logging.getLogger(__name__)

_CANCELLED: Final = Code.CANCELLED
_TRUNCATED: Final = EtcdError(Code.INTERNAL, "grpc: stream closed in the middle of a message")


class BidiCall(SendingStream):
    """Connects an HTTP/2 stream to a session, and acts as the session's `StreamWriter`."""

    __slots__ = (
        "_bucket",
        "_closed",
        "_connection",
        "_context",
        "_error",
        "_finished",
        "_first_bytes",
        "_half_closed",
        "_inbox",
        "_method",
        "_request",
        "_session",
        "_started_at",
        "_unread",
        "metadata",
        "peer",
    )
    via_gateway: ClassVar[bool] = False
    is_counted: ClassVar[bool] = False

    def __init__(
        self,
        context: CallContext,
        connection: Connection,
        stream_id: int,
        request: Request,
        timeout_s: float | None,
    ) -> None:
        assert isinstance(request.method, BidiMethod)
        super().__init__(Sender(connection, stream_id), stream_id)
        self._context = context
        self._connection = connection
        self._request = request
        self._method = request.method
        self.metadata = request.metadata
        self.peer = connection.peer
        self._inbox: Inbox | None = None
        """Created on demand, because many streams carry a single small request."""
        self._first_bytes = 0
        """The size of the frame that was delivered before `_inbox` existed."""
        self._finished = False
        self._error: EtcdError | None = None
        self._half_closed = False
        self._unread = False
        self._closed = False
        self._bucket: Bucket | None = None
        self._session: Session | None = None
        connection.streams[stream_id] = self
        self._method.started += 1
        self._started_at = monotonic()
        if timeout_s is not None:
            self._bucket = context.deadlines.add(self, timeout_s)
        try:
            self._session = self._method.handler(self)
        except Exception as error:
            self._failed(error)
            self._end()

    @property
    def method(self) -> BidiMethod:
        return self._method

    @property
    def certificate_user(self) -> str | None:
        return self._connection.certificate_user

    # Interface for the session.

    def wake(self) -> None:
        if not self._closed:
            self._connection.mark_ready(self._stream_id, self)

    def offer(self, message: bytes) -> bool:
        if not self._sender.try_send(message):
            return False
        self._method.sent += 1
        self._context.table.sent_bytes += len(message)
        return True

    def finish(self, error: EtcdError | None) -> None:
        if not self._finished:
            if error is not None:
                detach(error)
            self._finished, self._error = True, error
            self.wake()

    def redirect(self) -> None:
        self._connection.redirect()

    # Interface for the connection.

    def data(self, payload: bytes, size: int, end: bool) -> None:
        session = self._session
        if self._finished or session is None:
            return
        # Fast paths: nearly every frame is empty or holds exactly one message, and can be delivered
        # immediately.
        message: bytes | None = None
        if not (self._unread or self._connection.decompressed_bytes) and session.accepting:
            is_simple = self._inbox is None and self._request.content_length < 0
            if end and is_simple and not size:
                self._deliver_half_close(session)
                return
            if is_simple and not self._first_bytes and size == len(payload):
                message = only_message(payload, self._context.max_message_bytes)
                if message is not None:
                    self._first_bytes = size
            elif not end:
                message = self._open_inbox().single_message(payload, size)
        if message is None:
            self._buffer(payload, size, end)
            return
        self._method.received += 1
        self._context.table.received_bytes += len(message)
        try:
            session.received(message)
        except Exception as error:
            self._failed(error)
        if end:
            self.half_closed()

    def _open_inbox(self) -> Inbox:
        inbox = self._inbox
        if inbox is None:
            inbox = self._inbox = Inbox(
                self._connection,
                self._stream_id,
                self._context.max_message_bytes,
                self._request.encoding,
                self._first_bytes,
            )
        return inbox

    def _buffer(self, payload: bytes, size: int, end: bool) -> None:
        """Buffers a frame until it completes a message and the session accepts it."""
        inbox = self._open_inbox()
        try:
            if not self._context.buffer_data(self, inbox, payload, size):
                self._connection.reset(self._stream_id, ErrorCode.FLOW_CONTROL_ERROR)
                return
        except EtcdError as error:
            self.finish(error)
        if end and self._request.content_length not in (-1, inbox.total):
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        self._unread = True
        self._deliver()

    def half_closed(self) -> None:
        self.data(b"", 0, True)

    def _deliver(self) -> None:
        """Delivers buffered messages for as long as the session accepts them."""
        session, method, table = self._session, self._method, self._context.table
        if session is None:
            return
        inbox = self._open_inbox()
        try:
            while not self._finished and session.accepting:
                if self._connection.decompression_exhausted:
                    self._connection.mark_ready(self._stream_id, self)
                    return
                payload = inbox.next()
                if payload is None:
                    self._all_read(session, inbox)
                    return
                method.received += 1
                table.received_bytes += len(payload)
                session.received(payload)
        except Exception as error:
            self._failed(error)

    def _all_read(self, session: Session, inbox: Inbox) -> None:
        self._unread = False
        if self.open:
            inbox.release_window()
        elif not self._half_closed:
            if len(inbox):
                raise _TRUNCATED
            self._deliver_half_close(session)

    def _deliver_half_close(self, session: Session) -> None:
        self._half_closed = True
        try:
            session.half_closed()
        except Exception as error:
            self._failed(error)

    def _failed(self, error: Exception) -> None:
        self.finish(handler_error(self._method, error))

    def drain(self) -> SendState:
        if self._closed:
            return SendState.IDLE
        sender = self._sender
        if sender.queued:
            state = sender.drain()
            if sender.queued:
                return state
        if self._unread:
            self._deliver()
        budget = limits.DRAIN_BYTES
        while budget > 0:
            capacity = sender.capacity()
            if capacity <= 0 and not self._finished:
                return sender.send_state()
            messages = self._take(capacity if capacity > 0 else 1)
            if not messages:
                if self._finished:
                    self._end()
                return SendState.IDLE
            size = sender.send(messages)
            self._method.sent += len(messages)
            self._context.table.sent_bytes += size
            cost = limits.MESSAGE_COST_BYTES * len(messages)
            self._connection.iteration_budget -= cost
            if sender.queued:
                return sender.send_state()
            if self._unread:
                self._deliver()
            budget -= size + cost
        return SendState.MORE

    def _take(self, max_bytes: int) -> list[bytes]:
        session = self._session
        if session is None:
            return []
        try:
            return session.take(api_limits.TAKE_MESSAGES, max_bytes)
        except Exception as error:
            self._failed(error)
            return []

    # Stream termination.

    def _end(self) -> None:
        """Closes the stream after all of the session's output has been sent."""
        error = self._error
        self._sender.finish(error)
        self._close(Code.OK if error is None else error.code)

    def lost(self) -> None:
        self._sender.discard()
        self._close(_CANCELLED)

    def stop(self) -> None:
        self._abort(STOPPED)

    def expire(self) -> None:
        self._abort(DEADLINE_EXCEEDED)

    def _abort(self, error: EtcdError) -> None:
        self._sender.abort(error)
        self._close(error.code)

    def _close(self, code: Code) -> None:
        if self._closed:
            return
        self._closed = self._finished = True
        self._method.handled[code] += 1
        if self._method.durations is not None:
            self._method.durations.add(monotonic() - self._started_at)
        if self._bucket is not None:
            self._context.deadlines.remove(self, self._bucket)
        if self._inbox is not None:
            self._inbox.close()
        # The session refers to this call. Without the cycle, reference counting frees both.
        session, self._session = self._session, None
        if session is not None:
            try:
                session.closed()
            except Exception:
                log.exception("%s failed while closing its session", self._method.path)
