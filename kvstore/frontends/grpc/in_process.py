"""Invokes gRPC methods in process on behalf of front ends whose clients do not use gRPC.

These calls reach the same handlers as gRPC calls, so the same metrics, limits and authorization
apply. This module plays the role of the transport: it enforces deadlines and records metrics.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from time import monotonic
from typing import Any, Final, cast

from google.protobuf.message import Message

from kvstore.base.memory import MEMORY, SMALL_BYTES, Reservation
from kvstore.base.result_meter import task_reservation
from kvstore.errors import LEADER_CHANGED, STOPPED, Code, EtcdError, detach
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.call import (
    BidiMethod,
    Method,
    MethodTable,
    Session,
    StreamMethod,
    UnaryMethod,
    handler_error,
)
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.http2.frames import MAX_FRAME
from kvstore.frontends.grpc.http2.single_request import DEADLINE_EXCEEDED
from kvstore.frontends.grpc.service import message_types
from kvstore.frontends.grpc.slow_calls import record_slow_call
from kvstore.frontends.grpc.streaming import send_all

_LEADER_CHANGES_MAX: Final = 3
"""The number of leader changes that a call survives."""
_SENT_COPIES: Final = 3
"""The memory of a stream's message while it is converted and sent, as a multiple of its size."""

Send = Callable[[bytes], Awaitable[None]]
"""Delivers an encoded response, and returns when the receiver is ready for the next one."""


class CallerInfo:
    """A client's request metadata, address (in gRPC's format) and timeout.

    `certificate_user` is the name in the client certificate, if the front end accepts it as a user
    name. etcd's JSON API does not. `is_counted` is true if the front end has counted the client's
    request for its user, so that the calls that carry it out count no more.
    """

    __slots__ = ("certificate_user", "is_counted", "metadata", "peer", "timeout_s")

    def __init__(
        self,
        metadata: Mapping[str, str | bytes],
        peer: str,
        timeout_s: float | None,
        certificate_user: str | None = None,
        *,
        is_counted: bool = False,
    ) -> None:
        self.metadata = metadata
        self.peer = peer
        self.timeout_s = timeout_s
        self.certificate_user = certificate_user
        self.is_counted = is_counted


class _Call(AwaitableCall):
    def __init__(self, payload: bytes, caller: CallerInfo, is_retry: bool = False) -> None:
        super().__init__(payload, caller.metadata, caller.peer, caller.timeout_s)
        self._user = caller.certificate_user
        self._is_counted = caller.is_counted or is_retry

    @property
    def is_counted(self) -> bool:
        return self._is_counted

    @property
    def via_gateway(self) -> bool:
        return self._user is None

    @property
    def certificate_user(self) -> str | None:
        return self._user


class _InProcessWriter:
    """The transport side of an in-process stream."""

    def __init__(self, caller: CallerInfo) -> None:
        self.certificate_user = caller.certificate_user
        self.via_gateway = caller.certificate_user is None
        self.is_counted = caller.is_counted
        self.metadata = caller.metadata
        self.peer = caller.peer
        self.closed = False
        self.error: EtcdError | None = None
        self.woken = False
        """Set when output may be available or the stream has closed."""
        self._waiters: list[asyncio.Future[None]] = []

    def wait(self) -> asyncio.Future[None]:
        """Returns a future that completes at the next `resume`."""
        self._waiters.append(asyncio.get_running_loop().create_future())
        return self._waiters[-1]

    def resume(self) -> None:
        """Resumes the tasks that wait for output, or for the session to accept requests."""
        while self._waiters:
            if not (waiter := self._waiters.pop()).done():
                waiter.set_result(None)

    def wake(self) -> None:
        self.woken = True
        self.resume()

    def offer(self, message: bytes) -> bool:
        return False

    def redirect(self) -> None:
        """Does nothing, because the client has no connection."""

    def finish(self, error: EtcdError | None) -> None:
        if not self.closed:
            if error is not None:
                detach(error)
            self.closed, self.error = True, error
            self.wake()


class _SingleResponseWriter(_InProcessWriter):
    """The transport side of a stream that has one request and one response."""

    response = b""

    def offer(self, message: bytes) -> bool:
        self.response = message
        return True


class InProcessCalls:
    """Runs the in-process calls of one front end. Methods raise the EtcdError to return to the
    client."""

    def __init__(self, table: MethodTable, api: str = "") -> None:
        """`api` names a front end whose slow requests are logged as their calls."""
        self.table = table
        self._api = api
        self.in_flight: dict[_CallScope, asyncio.Task[Any]] = {}
        self.stopped = False

    def stop(self) -> None:
        """Cancels in-flight calls and rejects new ones."""
        self.stopped = True
        for scope in self.in_flight:
            scope.expire_after(0)

    async def call_raw(self, path: str, payload: bytes, caller: CallerInfo) -> bytes:
        """Calls the unary method at the given gRPC path."""
        method = self.table.get(path)
        assert isinstance(method, UnaryMethod), path
        return await self.unary(method, payload, caller)

    async def call(self, path: str, request: Message, caller: CallerInfo) -> Any:
        """Calls a unary method with a protobuf request and returns the decoded response."""
        response = await self.call_raw(path, serialize(request), caller)
        return message_types(path)[1].FromString(response)

    async def unary(self, method: UnaryMethod, payload: bytes, caller: CallerInfo) -> bytes:
        """Runs a unary method. If a leader change fails it, which only happens to reads, retries
        it as a gRPC client of etcd would."""
        with _CallScope(self, method, caller.timeout_s) as scope:
            self._received(method, payload)
            scope.reserve(len(payload), caller.peer)
            for retries_left in reversed(range(_LEADER_CHANGES_MAX + 1)):
                call = _Call(payload, caller, is_retry=retries_left < _LEADER_CHANGES_MAX)
                start, response = monotonic(), b""
                try:
                    response = await call.result(method.handler)
                    break
                except EtcdError as error:
                    if error != LEADER_CHANGED or not retries_left:
                        raise
                    detach(error)
                finally:
                    if (
                        self._api
                        and (took_s := monotonic() - start) > self.table.slow_requests.threshold_s
                    ):
                        record_slow_call(
                            self.table,
                            self._api,
                            method,
                            call,
                            took_s,
                            payload,
                            len(payload),
                            response or None,
                        )
            self._sent(method, response)
        if len(response) > SMALL_BYTES:
            task_reservation(caller.peer).charge(len(response))
        return response

    async def stream(
        self, method: StreamMethod, payload: bytes, caller: CallerInfo, send: Send
    ) -> None:
        """Runs a server-streaming method."""

        async def forward(message: bytes) -> None:
            await self._forward(method, message, caller.peer, send)

        with _CallScope(self, method, caller.timeout_s) as scope:
            self._received(method, payload)
            scope.reserve(len(payload), caller.peer)
            call = _Call(payload, caller)
            try:
                await send_all(method.handler(call), forward)
            except asyncio.CancelledError, ConnectionError:
                call.cancel()
                raise
            except Exception as error:
                call.notify(b"", error)
                raise
            call.notify(b"", None)

    async def session(
        self, method: BidiMethod, requests: AsyncIterator[bytes], caller: CallerInfo, send: Send
    ) -> None:
        """Runs a bidirectional method, forwarding requests and responses as they become
        available."""
        with _CallScope(self, method, caller.timeout_s):
            writer = _InProcessWriter(caller)
            session = method.handler(writer)
            reader = asyncio.create_task(self._read(method, session, writer, requests))
            try:
                await self._write(method, session, writer, send)
            finally:
                reader.cancel()
                await asyncio.wait((reader,))
                session.closed()

    async def single_request(self, method: BidiMethod, payload: bytes, caller: CallerInfo) -> bytes:
        """Runs a bidirectional method with one request, and returns the only response. The session
        must send that with `StreamWriter.offer`, as `OrderedSession` does."""
        with _CallScope(self, method, caller.timeout_s):
            writer = _SingleResponseWriter(caller)
            session = method.handler(writer)
            try:
                self._received(method, payload)
                session.received(payload)
                session.half_closed()
                while not writer.closed:
                    await writer.wait()
            finally:
                session.closed()
            if writer.error is not None:
                raise writer.error
            self._sent(method, writer.response)
        return writer.response

    async def _read(
        self,
        method: BidiMethod,
        session: Session,
        writer: _InProcessWriter,
        requests: AsyncIterator[bytes],
    ) -> None:
        try:
            async for payload in requests:
                self._received(method, payload)
                while not session.accepting:
                    await writer.wait()
                if writer.closed:
                    return
                session.received(payload)
            session.half_closed()
        except Exception as error:
            writer.finish(handler_error(method, error))

    async def _write(
        self, method: BidiMethod, session: Session, writer: _InProcessWriter, send: Send
    ) -> None:
        while True:
            writer.woken = False
            messages = session.take(limits.TAKE_MESSAGES, limits.GATEWAY_TAKE_BYTES)
            writer.resume()
            if messages:
                messages.reverse()
                while messages:  # an idle stream must not retain its last message
                    await self._forward(method, messages.pop(), writer.peer, send)
                continue
            if writer.closed:
                break
            if not writer.woken:
                await writer.wait()
        if writer.error is not None:
            raise writer.error

    async def _forward(self, method: Method, message: bytes, client: str, send: Send) -> None:
        """Sends a stream's message, and charges it meanwhile."""
        self._sent(method, message)
        with Reservation(MEMORY.responses, client) as reservation:
            reservation.charge(_SENT_COPIES * len(message))
            await send(message)

    def _received(self, method: Method, payload: bytes) -> None:
        method.received += 1
        self.table.received_bytes += len(payload)

    def _sent(self, method: Method, payload: bytes) -> None:
        method.sent += 1
        self.table.sent_bytes += len(payload)


class _CallScope:
    """A context that records a call's metrics, and cancels its task at the deadline.

    `asyncio.timeout` in a generator-based context would take as long as a short call itself.
    """

    __slots__ = ("_calls", "_cancelling", "_expired", "_method", "_reservation", "_start", "_timer")

    def __init__(self, calls: InProcessCalls, method: Method, timeout_s: float | None) -> None:
        method.started += 1
        if calls.stopped:
            method.handled[STOPPED.code] += 1
            raise STOPPED
        self._calls, self._method, self._start = calls, method, monotonic()
        task = calls.in_flight[self] = cast("asyncio.Task[Any]", asyncio.current_task())
        self._cancelling, self._expired = task.cancelling(), False
        self._timer: asyncio.TimerHandle | None = None
        self._reservation: Reservation | None = None
        if timeout_s is not None:
            self.expire_after(timeout_s)

    def reserve(self, size: int, client: str) -> None:
        """Reserves the memory of a large request until the call ends. Raises EtcdError."""
        if size > MAX_FRAME:  # as over HTTP/2
            self._reservation = Reservation(self._calls.table.request_share(self._method), client)
            self._reservation.resize(size)

    def expire_after(self, delay_s: float) -> None:
        """Sets or replaces the deadline."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._expire)

    def _expire(self) -> None:
        self._expired = self._expired or self._calls.in_flight[self].cancel()

    def __enter__(self) -> _CallScope:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        method, task = self._method, self._calls.in_flight.pop(self)
        if self._timer is not None:
            self._timer.cancel()
        if self._reservation is not None:
            self._reservation.release()
        if method.durations is not None:
            method.durations.add(monotonic() - self._start)
        # As in `asyncio.timeout`, a cancellation from elsewhere takes precedence.
        is_late = self._expired and task.uncancel() <= self._cancelling
        if is_late and isinstance(error, asyncio.CancelledError):
            failure = STOPPED if self._calls.stopped else DEADLINE_EXCEEDED
        elif isinstance(error, Exception) and not isinstance(error, ConnectionError):
            failure = handler_error(method, error)
        else:
            method.handled[Code.OK if error is None else Code.CANCELLED] += 1
            return
        method.handled[failure.code] += 1
        if failure is not error:
            raise failure from None
