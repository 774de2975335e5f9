"""Helpers for calls that must wait: for authentication or a rate limit before the handler runs, or
for an alarm before they fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from kvstore.base.memory import MEMORY, SMALL_BYTES, Reservation
from kvstore.errors import (
    AUTH_OLD_REVISION,
    INVALID_AUTH_TOKEN,
    NO_SPACE,
    PERMISSION_DENIED,
    USER_EMPTY,
    Code,
    EtcdError,
)
from kvstore.frontends.grpc.authorization import AccessRule
from kvstore.frontends.grpc.call import Call, StreamHandler, UnaryHandler, UnaryResult
from kvstore.store.member.clients.user_accounts import UserAccounts
from kvstore.store.member.member import Member


class AwaitableCall(Call):
    """A call whose result can be awaited."""

    def __init__(
        self,
        payload: bytes,
        metadata: Mapping[str, str | bytes],
        peer: str,
        deadline: float | None,
    ) -> None:
        super().__init__(payload, metadata, peer, deadline)
        self.future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def result(self, handler: UnaryHandler) -> bytes:
        """Runs `handler` and returns its response, whether it responds directly, by coroutine or by
        callback."""
        try:
            response = handler(self)
            if not isinstance(response, bytes):
                response = await (self.future if response is None else response)
        except asyncio.CancelledError:
            self.cancel()
            raise
        except Exception as error:
            self.notify(b"", error)
            raise
        self.notify(response, None)
        return response

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        if self.future.done():
            return
        if error is None:
            self.future.set_result(body)
            if len(body) > SMALL_BYTES:  # charged until the waiting task has resumed
                reservation = Reservation(MEMORY.responses, self.peer)
                reservation.charge(len(body))
                self.future.get_loop().call_soon(reservation.release)
        else:
            # Copy the error, because raising it attaches a traceback.
            self.future.set_exception(error.copy())


class _ProxyCall(AwaitableCall):
    """An awaitable proxy for another call."""

    def __init__(self, call: Call) -> None:
        super().__init__(call.payload, call.metadata, call.peer, call.deadline)
        self._call = call
        self.principal = call.principal

    @property
    def congested(self) -> bool:
        return self._call.congested

    @property
    def is_counted(self) -> bool:
        return self._call.is_counted


async def await_handler(handler: UnaryHandler, call: Call) -> bytes:
    """Runs `handler` for `call` and returns the response, however the handler delivers it."""
    return await _ProxyCall(call).result(handler)


async def respond_late[T](response: Awaitable[T], delay_s: float) -> T:
    """Executes a request at once, but returns its result or raises its error only after a delay."""
    due_at = asyncio.get_running_loop().time() + delay_s
    try:
        result = await response
    except Exception:
        await _sleep_until(due_at)
        raise
    await _sleep_until(due_at)
    return result


async def _sleep_until(due_at: float) -> None:
    await asyncio.sleep(due_at - asyncio.get_running_loop().time())


def after_alarm(member: Member, handler: UnaryHandler) -> UnaryHandler:
    """Wraps `handler` so that the NOSPACE alarm is active before a client receives a NO_SPACE
    error."""

    def handle(call: Call) -> UnaryResult:
        try:
            return handler(call)
        except EtcdError as error:
            if error != NO_SPACE:
                raise
        return raise_no_space(member)

    return handle


async def raise_no_space(member: Member) -> bytes:
    """Waits until the alarm is active, then raises NO_SPACE."""
    await member.maintenance.wait_for_alarm()
    raise NO_SPACE


async def authorized_stream(
    authorize: Callable[[AccessRule, Call], Awaitable[None]],
    member: Member,
    rule: AccessRule,
    handler: StreamHandler,
    call: Call,
) -> AsyncIterator[bytes]:
    """Authorizes the caller, then yields the messages of the stream."""

    async def start(payload: bytes) -> tuple[AsyncIterator[bytes], bytes | None]:
        call.payload = payload  # The handler of an earlier attempt may have discarded it.
        messages = handler(call)
        return messages, await anext(messages, None)

    try:
        await authorize(rule, call)
        messages, first = await member.users.retry_denied(partial(start, call.payload))
        try:
            if first is not None:
                yield first
                del first  # It may be large, and the stream may stay open for long.
            async for message in messages:
                yield message
                del message
        finally:
            if isinstance(messages, AsyncGenerator):
                await messages.aclose()
    except EtcdError as error:
        raise client_error(rule, error) from None


async def counted_stream(
    accounts: UserAccounts, call: Call, start: Callable[[], AsyncIterator[bytes]], is_watch: bool
) -> AsyncIterator[bytes]:
    """Waits for the caller's rate limit, then yields the messages of the stream."""
    if not call.is_counted:
        await accounts.of(call.principal).admit()
    async with AsyncExitStack() as cleanup:
        if is_watch:
            account = accounts.of(call.principal)
            account.add_watch()
            cleanup.callback(account.remove_watch)
        messages = start()
        if isinstance(messages, AsyncGenerator):
            cleanup.push_async_callback(messages.aclose)
        async for message in messages:
            yield message
            del message  # It may be large, and the stream may stay open for long.


_AUTH_ERRORS: Final = (INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, AUTH_OLD_REVISION)


def client_error(rule: AccessRule, error: EtcdError) -> EtcdError:
    """Converts an error to the form that clients of this kind of method expect.

    etcd implements its lock and election services as clients of itself, so they lose the status
    code of authentication errors. API gateways use one token for all members, and a member that has
    just started may not recognize it yet.
    """
    if rule is AccessRule.FAILOVER and error == INVALID_AUTH_TOKEN:
        return EtcdError(Code.UNAVAILABLE, error.message)
    if rule is not AccessRule.RECIPE or error not in _AUTH_ERRORS:
        return error
    return EtcdError(Code.UNKNOWN, error.message).with_detail(error.detail)
