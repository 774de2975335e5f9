"""Helpers for calls that must wait: for authentication before the handler runs, or for an alarm
before they fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from typing import Final

from kvstore.doors.grpc.call import Call, StreamHandler, UnaryAnswer, UnaryHandler
from kvstore.doors.grpc.rules import Rule
from kvstore.errors import (
    AUTH_OLD_REVISION,
    INVALID_AUTH_TOKEN,
    NO_SPACE,
    PERMISSION_DENIED,
    USER_EMPTY,
    Code,
    EtcdError,
)
from kvstore.store.node.node import Node

__all__ = ("AwaitedCall", "after_alarm", "entered", "forwarded", "refused_as_full", "told")


class AwaitedCall(Call):
    """A call whose result can be awaited."""

    def __init__(
        self,
        payload: bytes,
        metadata: Mapping[str, str | bytes],
        peer: str,
        deadline: float | None,
    ) -> None:
        super().__init__(payload, metadata, peer, deadline)
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def result(self, handler: UnaryHandler) -> bytes:
        """Runs `handler` and returns its response, whether it responds directly, by coroutine or by
        callback."""
        try:
            answer = handler(self)
            if isinstance(answer, bytes):
                return answer
            return await (self.answer if answer is None else answer)
        except asyncio.CancelledError:
            self.cancel()
            raise

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        if self.answer.done():
            return
        if error is None:
            self.answer.set_result(body)
        else:
            # Copy the error, because raising it attaches a traceback.
            known = error.outcome_known
            self.answer.set_exception(EtcdError(error.code, error.message, outcome_known=known))


class _Forwarded(AwaitedCall):
    """An awaitable proxy for another call."""

    def __init__(self, call: Call) -> None:
        super().__init__(call.payload, call.metadata, call.peer, call.deadline)
        self._call = call
        self.asker = call.asker

    @property
    def congested(self) -> bool:
        return self._call.congested


async def forwarded(handler: UnaryHandler, call: Call) -> bytes:
    """Runs `handler` for `call` and returns the response, however the handler delivers it."""
    return await _Forwarded(call).result(handler)


def after_alarm(node: Node, handler: UnaryHandler) -> UnaryHandler:
    """Wraps `handler` so that the NOSPACE alarm is active before a client receives a NO_SPACE
    error."""

    def handle(call: Call) -> UnaryAnswer:
        try:
            return handler(call)
        except EtcdError as error:
            if error != NO_SPACE:
                raise
        return refused_as_full(node)

    return handle


async def refused_as_full(node: Node) -> bytes:
    """Waits until the alarm is active, then raises NO_SPACE."""
    await node.duties.alarmed()
    raise NO_SPACE


async def entered(
    enter: Callable[[Rule, Call], Awaitable[None]],
    rule: Rule,
    handler: StreamHandler,
    call: Call,
) -> AsyncIterator[bytes]:
    """Authorizes the caller, then yields the messages of the stream."""
    try:
        await enter(rule, call)
        messages = handler(call)
        try:
            async for message in messages:
                yield message
        finally:
            if isinstance(messages, AsyncGenerator):
                await messages.aclose()
    except EtcdError as error:
        raise told(rule, error) from None


_OF_USERS: Final = (INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, AUTH_OLD_REVISION)


def told(rule: Rule, error: EtcdError) -> EtcdError:
    """Converts an error to the form that clients of this kind of method expect.

    etcd implements its lock and election services as clients of itself, so they lose the status
    code of authentication errors. API gateways use one token for all members, and a member that has
    just started may not recognize it yet.
    """
    if rule is Rule.FAILOVER and error == INVALID_AUTH_TOKEN:
        return EtcdError(Code.UNAVAILABLE, error.message)
    if rule is not Rule.RECIPE or error not in _OF_USERS:
        return error
    return EtcdError(Code.UNKNOWN, error.message, outcome_known=error.outcome_known)
