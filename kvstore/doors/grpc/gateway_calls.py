"""Runs methods of the table for gateways, whose clients do not speak gRPC.

These calls are counted, limited and refused like calls by gRPC, because they go to the same
methods. This module only does the transport's part: it decides when a call ends, and
measures what it has cost.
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
"""Passes an encoded answer on. It returns when the next one may come."""


class Caller:
    """Describes a client: its request metadata, its address as gRPC writes it, and
    how long it waits.

    `certificate_user` is the name in its certificate, if that may count as a user's. (In etcd's
    JSON API it does not.)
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
    """A call whose client has shown a certificate that names its user."""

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
    """The transport's side of a stream. It remembers what the session says until somebody looks."""

    def __init__(self, caller: Caller) -> None:
        self.certificate_user = caller.certificate_user
        self.via_gateway = caller.certificate_user is None
        self.metadata = caller.metadata
        self.peer = caller.peer
        self.ended = False
        self.error: EtcdError | None = None
        self.output = asyncio.Event()
        """Set when there may be something to take, or when the stream has ended."""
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
    """All calls of one gateway. Each method raises the EtcdError that the client must get."""

    def __init__(self, table: MethodTable) -> None:
        self._table = table
        self._limits: set[asyncio.Timeout] = set()
        self._stopped = False

    @property
    def table(self) -> MethodTable:
        """The table with the methods."""
        return self._table

    def stop(self) -> None:
        """Ends the calls under way, and refuses new ones."""
        self._stopped = True
        now = asyncio.get_running_loop().time()
        for limit in self._limits:
            if not limit.expired():
                limit.reschedule(now)

    async def ask(self, path: str, payload: bytes, caller: Caller) -> bytes:
        """Calls the unary method that gRPC has under this path."""
        method = self._table.get(path)
        assert isinstance(method, UnaryMethod), path
        return await self.unary(method, payload, caller)

    async def call(self, path: str, request: Message, caller: Caller) -> Any:
        """Does the same with messages: the request, and the answer."""
        answer = await self.ask(path, encoded(request), caller)
        return message_types(path)[1].FromString(answer)

    async def unary(self, method: UnaryMethod, payload: bytes, caller: Caller) -> bytes:
        """Runs a method with one request and one answer."""
        async with self._counted(method, caller):
            self._received(method, payload)
            answer = await _call(payload, caller).result(method.handler)
            self._sent(method, answer)
        return answer

    async def stream(
        self, method: StreamMethod, payload: bytes, caller: Caller, send: Send
    ) -> None:
        """Runs a method with one request and many answers."""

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
        """Runs a method that gets requests as they come, and whose answers are sent
        as they are taken."""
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
        """Counts a call, and ends it at its deadline."""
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
        except ConnectionError:  # the client has left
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
