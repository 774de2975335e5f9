"""Executes RPCs for the asyncio client, with retries and authentication."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar

import grpc

from kvstore.client import lazy
from kvstore.client.aio.platform import AsyncTransport, Lock, acquired
from kvstore.client.call import Unary
from kvstore.client.errors import ClientClosedError, DeadlineError, KvError
from kvstore.client.lazy import adopted
from kvstore.client.limits import LOGINS_PER_CALL
from kvstore.client.logins import Metadata

if TYPE_CHECKING:
    from kvstore.client.recipes.steps import Program

__all__ = ("AsyncConnection", "as_method")

P = ParamSpec("P")
T = TypeVar("T")


class AsyncConnection(AsyncTransport):
    """A client's connection to the cluster, shared with its leases, watches and recipes."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._singletons: dict[object, Any] = {}
        self._logging_in = Lock()

    def singleton(self, factory: Callable[[AsyncConnection], T]) -> T:
        """Returns this connection's only instance of `factory`, creating it on first use."""
        with self.lock:
            if factory not in self._singletons:
                self._singletons[factory] = factory(self)
            instance: T = self._singletons[factory]
            return instance

    async def call(
        self, call: Unary[T], latest: float = math.inf, metadata: Metadata | None = None
    ) -> T:
        """Executes `call` with failover and safe retries, giving up at the time `latest`.

        If `metadata` is set, it is sent instead of the client's token.
        """
        clock = self.clock
        attempts = self.attempts(call, latest)
        logins = 0 if metadata is None else LOGINS_PER_CALL
        while True:
            endpoint = self.endpoint(call.endpoint)
            sent = self.login.metadata if metadata is None else metadata
            if sent is None:
                sent = await self.logged_in(attempts.deadline)
            try:
                answer = await self.answer(call, endpoint, attempts.timeout_s(clock()), sent)
            except grpc.RpcError as failure:
                error = await self.failed(failure, endpoint, call.effect)
            else:
                return call.convert(answer)
            if self.closed:
                raise ClientClosedError("the client was closed", outcome=error.outcome)
            if logins < LOGINS_PER_CALL and self.login.ended(error, sent):
                logins += 1
                continue
            pause = attempts.failed(error, clock())
            if pause is None:
                raise error
            await self.pause(pause)

    async def logged_in(self, latest: float = math.inf) -> Metadata:
        """Returns the request metadata, logging in first if there is no token.

        The login must finish by the time `latest`.
        """
        metadata = self.login.metadata
        if metadata is not None:
            return metadata
        if sys.is_finalizing():
            return await self._log_in(latest)  # the lock's owner may no longer exist
        attempts = self.login.attempts
        if not await acquired(self._logging_in, min(latest - self.clock(), self.timeout_s)):
            raise DeadlineError("timed out waiting for another task to log in")
        try:
            metadata = self.login.metadata
            if metadata is None:
                self.login.share(attempts)
                metadata = await self._log_in(latest)
            return metadata
        finally:
            self._logging_in.release()

    async def _log_in(self, latest: float) -> Metadata:
        login = self.login
        try:
            return login.succeeded(await self.call(login.call(), latest, ()))
        except KvError as error:
            return login.failed(error)

    if TYPE_CHECKING:

        async def run(self, program: Program[T]) -> T:
            """Runs a recipe's generator in the calling task."""

    else:
        run = lazy.LazyMethod(lambda: lazy.load("kvstore.client.aio.running", "run_program"))


class _Connected(Protocol):
    """An object that has a connection."""

    _connection: AsyncConnection


def as_method(
    build: Callable[P, Unary[T]],
) -> Callable[Concatenate[_Connected, P], Coroutine[Any, Any, T]]:
    """Wraps the operation `build` in a method that executes it."""

    async def method(self: _Connected, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._connection.call(build(*args, **kwargs))

    return adopted(method, build)
