"""Invokes gRPC methods in process on behalf of front ends whose clients do not use gRPC.

These calls reach the same handlers as gRPC calls, so the same metrics, limits and authorization
apply. This module plays the role of the transport: it enforces deadlines and records metrics.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from time import monotonic
from typing import Any, Final

from google.protobuf.message import Message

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
from kvstore.frontends.grpc.http2.single_request import DEADLINE_EXCEEDED
from kvstore.frontends.grpc.service import message_types
from kvstore.frontends.grpc.slow_calls import record_slow_call
from kvstore.frontends.grpc.streaming import send_all

_LEADER_CHANGES_MAX: Final = 3
"""The number of leader changes that a call survives."""

Send = Callable[[bytes], Awaitable[None]]
"""Delivers an encoded response, and returns when the receiver is ready for the next one."""


class CallerInfo:
    """A client's request metadata, address (in gRPC's format) and timeout.

    `certificate_user` is the name in the client certificate, if the front end accepts it as a user
    name. etcd's JSON API does not.
    """

    __slots__ = ("certificate_user", "metadata", "peer", "timeout_s")

    def __init__(
        self,
        metadata: Mapping[str, str | bytes],
        peer: str,
        timeout_s: float | None,
        certificate_user: str | None = None,
    ) -> None:
        self.metadata = metadata
        self.peer = peer
        self.timeout_s = timeout_s
        self.certificate_user = certificate_user


class _Call(AwaitableCall):
    def __init__(self, payload: bytes, caller: CallerInfo) -> None:
        super().__init__(payload, caller.metadata, caller.peer, caller.timeout_s)
        self._user = caller.certificate_user

    @property
    def via_gateway(self) -> bool:
        return self._user is None

    @property
    def certificate_user(self) -> str | None:
        return self._user


class _InProcessWriter:
    """The transport side of an in-process stream. It records the session's signals as asyncio
    events."""

    def __init__(self, caller: CallerInfo) -> None:
        self.certificate_user = caller.certificate_user
        self.via_gateway = caller.certificate_user is None
        self.metadata = caller.metadata
        self.peer = caller.peer
        self.closed = False
        self.error: EtcdError | None = None
        self.output = asyncio.Event()
        """Set when output may be available or the stream has closed."""
        self.input = asyncio.Event()
        """Set when the session may accept requests again."""

    def wake(self) -> None:
        self.output.set()
        self.input.set()

    def offer(self, message: bytes) -> bool:
        return False

    def finish(self, error: EtcdError | None) -> None:
        if not self.closed:
            if error is not None:
                detach(error)
            self.closed, self.error = True, error
            self.wake()


class InProcessCalls:
    """Runs the in-process calls of one front end. Methods raise the EtcdError to return to the
    client."""

    def __init__(self, table: MethodTable, api: str = "") -> None:
        """`api` names a front end whose slow requests are logged as their calls."""
        self.table = table
        self._api = api
        self._timeouts: set[asyncio.Timeout] = set()
        self._stopped = False

    def stop(self) -> None:
        """Cancels in-flight calls and rejects new ones."""
        self._stopped = True
        now = asyncio.get_running_loop().time()
        for timeout in self._timeouts:
            if not timeout.expired():
                timeout.reschedule(now)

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
        async with self._tracked(method, caller):
            self._received(method, payload)
            for retries_left in reversed(range(_LEADER_CHANGES_MAX + 1)):
                call, start, response = _Call(payload, caller), monotonic(), b""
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
        return response

    async def stream(
        self, method: StreamMethod, payload: bytes, caller: CallerInfo, send: Send
    ) -> None:
        """Runs a server-streaming method."""

        async def forward(message: bytes) -> None:
            self._sent(method, message)
            await send(message)

        async with self._tracked(method, caller):
            self._received(method, payload)
            call = _Call(payload, caller)
            try:
                await send_all(method.handler(call), forward)
            except (asyncio.CancelledError, ConnectionError):
                call.cancel()
                raise
            except Exception as error:
                call.notify(b"", error)
                raise
            call.notify(b"", None)

    async def session(
        self,
        method: BidiMethod,
        requests: AsyncIterator[bytes],
        caller: CallerInfo,
        send: Send,
        *,
        eager: bool = False,
    ) -> None:
        """Runs a bidirectional method, forwarding requests and responses as they become
        available. `eager` means that `requests` never waits, so it needs a task only if the
        session makes it wait."""
        async with self._tracked(method, caller):
            writer = _InProcessWriter(caller)
            session = method.handler(writer)
            reader = None
            try:
                if not (eager and await self._read(method, session, writer, requests, eager)):
                    reader = asyncio.create_task(self._read(method, session, writer, requests))
                await self._write(method, session, writer, send)
            finally:
                if reader is not None:
                    reader.cancel()
                    await asyncio.wait((reader,))
                session.closed()

    async def _read(
        self,
        method: BidiMethod,
        session: Session,
        writer: _InProcessWriter,
        requests: AsyncIterator[bytes],
        eager: bool = False,
    ) -> bool:
        """Passes the requests to the session. With `eager`, returns False as soon as the next one
        would have to wait for `_write`."""
        try:
            async for payload in requests:
                self._received(method, payload)
                while not session.accepting:
                    writer.input.clear()
                    await writer.input.wait()
                if writer.closed:
                    return True
                session.received(payload)
                if eager and not session.accepting:
                    return False
            session.half_closed()
        except Exception as error:
            writer.finish(handler_error(method, error))
        return True

    async def _write(
        self, method: BidiMethod, session: Session, writer: _InProcessWriter, send: Send
    ) -> None:
        while True:
            writer.output.clear()
            messages = session.take(limits.TAKE_MESSAGES, limits.GATEWAY_TAKE_BYTES)
            writer.input.set()
            for message in messages:
                self._sent(method, message)
                await send(message)
            if messages:
                continue
            if writer.closed:
                break
            await writer.output.wait()
        if writer.error is not None:
            raise writer.error

    def _received(self, method: Method, payload: bytes) -> None:
        method.received += 1
        self.table.received_bytes += len(payload)

    def _sent(self, method: Method, payload: bytes) -> None:
        method.sent += 1
        self.table.sent_bytes += len(payload)

    @contextlib.asynccontextmanager
    async def _tracked(self, method: Method, caller: CallerInfo) -> AsyncIterator[None]:
        """Records metrics for a call and enforces its deadline."""
        method.started += 1
        start = monotonic()
        code = Code.CANCELLED
        timeout = asyncio.timeout(caller.timeout_s)
        try:
            if self._stopped:
                raise STOPPED
            try:
                async with timeout:
                    self._timeouts.add(timeout)
                    yield
            except TimeoutError:
                if not timeout.expired():
                    raise
                raise (STOPPED if self._stopped else DEADLINE_EXCEEDED) from None
            code = Code.OK
        except EtcdError as error:
            code = error.code
            raise
        except ConnectionError:  # the client disconnected
            raise
        except Exception as error:
            code = Code.INTERNAL
            raise handler_error(method, error) from None
        finally:
            self._timeouts.discard(timeout)
            method.handled[code] += 1
            if method.durations is not None:
                method.durations.add(monotonic() - start)
