"""Invokes gRPC methods in process on behalf of front ends whose clients do not use gRPC.

These calls reach the same handlers as gRPC calls, so the same metrics, limits and authorization
apply. This module plays the role of the transport: it enforces deadlines and records metrics.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from time import monotonic
from typing import Any

from google.protobuf.message import Message

from kvstore.doors.grpc import limits
from kvstore.doors.grpc.call import (
    BidiMethod,
    Method,
    MethodTable,
    Session,
    StreamMethod,
    UnaryMethod,
    crashed,
)
from kvstore.doors.grpc.delayed_calls import AwaitedCall
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.http2.single_request import DEADLINE_EXCEEDED
from kvstore.doors.grpc.service import message_types
from kvstore.doors.grpc.streaming import draw
from kvstore.errors import STOPPED, Code, EtcdError, detach

__all__ = ("Caller", "Calls", "Send")

_LOG = logging.getLogger(__name__)

Send = Callable[[bytes], Awaitable[None]]
"""Delivers an encoded response, and returns when the receiver is ready for the next one."""


class Caller:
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


class _Call(AwaitedCall):
    via_gateway = True

    def __init__(self, payload: bytes, caller: Caller) -> None:
        super().__init__(payload, caller.metadata, caller.peer, caller.timeout_s)


class _CertifiedCall(_Call):
    """A call authenticated by a client certificate."""

    __slots__ = ("_user",)
    via_gateway = False

    def __init__(self, payload: bytes, caller: Caller) -> None:
        super().__init__(payload, caller)
        self._user = caller.certificate_user

    @property
    def certificate_user(self) -> str | None:
        return self._user


def _call(payload: bytes, caller: Caller) -> _Call:
    kind = _Call if caller.certificate_user is None else _CertifiedCall
    return kind(payload, caller)


class _Outlet:
    """The transport side of an in-process stream. It records the session's signals as asyncio
    events."""

    def __init__(self, caller: Caller) -> None:
        self.certificate_user = caller.certificate_user
        self.via_gateway = caller.certificate_user is None
        self.metadata = caller.metadata
        self.peer = caller.peer
        self.ended = False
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
        if not self.ended:
            if error is not None:
                detach(error)
            self.ended, self.error = True, error
            self.wake()


class Calls:
    """Runs the in-process calls of one front end. Methods raise the EtcdError to return to the
    client."""

    def __init__(self, table: MethodTable) -> None:
        self._table = table
        self._limits: set[asyncio.Timeout] = set()
        self._stopped = False

    @property
    def table(self) -> MethodTable:
        return self._table

    def stop(self) -> None:
        """Cancels in-flight calls and rejects new ones."""
        self._stopped = True
        now = asyncio.get_running_loop().time()
        for limit in self._limits:
            if not limit.expired():
                limit.reschedule(now)

    async def ask(self, path: str, payload: bytes, caller: Caller) -> bytes:
        """Calls the unary method at the given gRPC path."""
        method = self._table.get(path)
        assert isinstance(method, UnaryMethod), path
        return await self.unary(method, payload, caller)

    async def call(self, path: str, request: Message, caller: Caller) -> Any:
        """Calls a unary method with a protobuf request and returns the decoded response."""
        answer = await self.ask(path, encoded(request), caller)
        return message_types(path)[1].FromString(answer)

    async def unary(self, method: UnaryMethod, payload: bytes, caller: Caller) -> bytes:
        """Runs a unary method."""
        async with self._counted(method, caller):
            self._received(method, payload)
            answer = await _call(payload, caller).result(method.handler)
            self._sent(method, answer)
        return answer

    async def stream(
        self, method: StreamMethod, payload: bytes, caller: Caller, send: Send
    ) -> None:
        """Runs a server-streaming method."""

        async def pass_on(message: bytes) -> None:
            self._sent(method, message)
            await send(message)

        async with self._counted(method, caller):
            self._received(method, payload)
            call = _call(payload, caller)
            try:
                await draw(method.handler(call), pass_on)
            except (asyncio.CancelledError, ConnectionError):
                call.cancel()
                raise

    async def session(
        self, method: BidiMethod, requests: AsyncIterator[bytes], caller: Caller, send: Send
    ) -> None:
        """Runs a bidirectional method, forwarding requests and responses as they become
        available."""
        async with self._counted(method, caller):
            outlet = _Outlet(caller)
            session = method.handler(outlet)
            reading = asyncio.create_task(self._read(method, session, outlet, requests))
            try:
                await self._write(method, session, outlet, send)
            finally:
                reading.cancel()
                await asyncio.wait((reading,))
                session.closed()

    async def _read(
        self,
        method: BidiMethod,
        session: Session,
        outlet: _Outlet,
        requests: AsyncIterator[bytes],
    ) -> None:
        try:
            async for payload in requests:
                self._received(method, payload)
                while not session.accepting:
                    outlet.input.clear()
                    await outlet.input.wait()
                if outlet.ended:
                    return
                session.received(payload)
            session.half_closed()
        except EtcdError as error:
            outlet.finish(error)
        except Exception as error:
            _LOG.exception("%s failed", method.path)
            outlet.finish(crashed(method, error))

    async def _write(
        self, method: BidiMethod, session: Session, outlet: _Outlet, send: Send
    ) -> None:
        while True:
            outlet.output.clear()
            messages = session.take(limits.TAKE_MESSAGES, limits.GATEWAY_TAKE_BYTES)
            outlet.input.set()
            for message in messages:
                self._sent(method, message)
                await send(message)
            if messages:
                continue
            if outlet.ended:
                break
            await outlet.output.wait()
        if outlet.error is not None:
            raise outlet.error

    def _received(self, method: Method, payload: bytes) -> None:
        method.received += 1
        self._table.received_bytes += len(payload)

    def _sent(self, method: Method, payload: bytes) -> None:
        method.sent += 1
        self._table.sent_bytes += len(payload)

    @contextlib.asynccontextmanager
    async def _counted(self, method: Method, caller: Caller) -> AsyncIterator[None]:
        """Records metrics for a call and enforces its deadline."""
        method.started += 1
        began = monotonic()
        code = Code.CANCELLED
        limit = asyncio.timeout(caller.timeout_s)
        try:
            if self._stopped:
                raise STOPPED
            try:
                async with limit:
                    self._limits.add(limit)
                    yield
            except TimeoutError:
                if not limit.expired():
                    raise
                raise (STOPPED if self._stopped else DEADLINE_EXCEEDED) from None
            code = Code.OK
        except EtcdError as error:
            code = error.code
            raise
        except ConnectionError:  # the client disconnected
            raise
        except Exception as error:
            _LOG.exception("%s failed", method.path)
            code = Code.INTERNAL
            raise crashed(method, error) from None
        finally:
            self._limits.discard(limit)
            method.handled[code] += 1
            if method.durations is not None:
                method.durations.add(monotonic() - began)
