"""Executes RPCs for the asyncio client, with retries and authentication."""

from __future__ import annotations

import math
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, Protocol

import grpc

from kvstore.client import lazy
from kvstore.client.aio.platform import (
    AsyncTransport,
    Lock,
    Signal,
    Task,
    Work,
    acquire_within,
    cancel,
)
from kvstore.client.base import check_process
from kvstore.client.call import Method, Unary
from kvstore.client.errors import DeadlineError, KvError
from kvstore.client.lazy import wraps_lazily
from kvstore.client.logins import Metadata
from kvstore.client.retry import LeaderPreference
from kvstore.client.transport.endpoints import Endpoint

if TYPE_CHECKING:
    from kvstore.client.recipes.steps import RecipeGenerator

__all__ = ("AsyncConnection", "AsyncStreamLoop", "as_method")


class AsyncConnection(AsyncTransport):
    """A client's connection to the cluster, shared with its leases, watches and recipes."""

    def __post_init__(self) -> None:
        super().__post_init__()

        self._login_lock = Lock()

    async def call[T](
        self, call: Unary[T], deadline: float = math.inf, metadata: Metadata | None = None
    ) -> T:
        """Executes `call` with failover and safe retries, giving up at the time `deadline`.

        If `metadata` is set, it is sent instead of the client's token.
        """
        attempts = self.attempts(call, deadline, own_token=metadata is None)
        while True:
            endpoint = self.endpoint(call.endpoint)
            sent_metadata = self.login.metadata if metadata is None else metadata
            if sent_metadata is None:
                sent_metadata = await self.ensure_logged_in(attempts.deadline)
            probe = self.leader_probe(call, attempts)
            try:
                response = await self.send(
                    call, endpoint, attempts.timeout_s(self.clock()), sent_metadata + probe
                )
            except grpc.RpcError as failure:
                error = await self.handle_failure(failure, endpoint, call.effect)
            else:
                self.leader_confirmed |= bool(probe)
                return call.convert(response)
            await self.sleep(self.retry_delay_s(attempts, error, sent_metadata, probe))

    async def ensure_logged_in(self, deadline: float = math.inf) -> Metadata:
        """Returns the request metadata, logging in first if there is no token.

        The login must finish by the time `deadline`.
        """
        metadata = self.login.metadata
        if metadata is not None:
            return metadata
        if sys.is_finalizing():
            return await self._log_in(deadline)  # the lock's owner may no longer exist
        check_process(self.pid)  # nor does it in a forked child
        attempts = self.login.attempts
        if not await acquire_within(self._login_lock, min(deadline - self.clock(), self.timeout_s)):
            raise DeadlineError("timed out waiting for another task to log in")
        try:
            metadata = self.login.metadata
            if metadata is None:
                self.login.raise_concurrent_failure(attempts)
                metadata = await self._log_in(deadline)
            return metadata
        finally:
            self._login_lock.release()

    async def _log_in(self, deadline: float) -> Metadata:
        login = self.login
        try:
            return login.succeeded(await self.call(login.call(), deadline, ()))
        except KvError as error:
            return login.failed(error)

    if TYPE_CHECKING:

        async def run[T](self, generator: RecipeGenerator[T]) -> T:
            """Runs a recipe's generator in the calling task."""

    else:
        run = lazy.LazyMethod(lambda: lazy.load("kvstore.client.aio.runner", "run_recipe"))


class AsyncStreamLoop:
    """Keeps a watch's stream open in a background task, failing over when it is interrupted."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self.call: Any = None
        """The open stream, if there is one."""
        self.sent_metadata: Metadata = ()
        """The metadata, including the token, with which the latest stream was opened."""
        self.failures = 0
        """The number of consecutive failures. The owner resets it when a stream works."""
        self._preference = LeaderPreference()
        self._stopped = False
        self._changed = Signal()
        self._task: Task | None = None

    @property
    def started(self) -> bool:
        return self._task is not None

    def spawn(self, work: Work, name: str) -> None:
        """Starts the background task, which must call `run`."""
        self._task = self._connection.spawn(work, name)

    def stop(self) -> None:
        """Signals the task to exit; call `join` to wait for it. Idempotent."""
        with self._changed:
            self._stopped = True
            call = self.call
            self._changed.fire()
        if call is not None:
            call.cancel()
        cancel(self._task)

    async def join(self) -> None:
        """Waits for the task to exit."""
        await self._connection.join(self._task)

    async def run(
        self, read: Callable[[Endpoint], Awaitable[KvError]], may_resume: Callable[[KvError], bool]
    ) -> None:
        """Reads one stream after another until `stop`, or until `may_resume` returns False.

        `read` calls `open`, and returns or raises the error that closed the stream.
        """
        rotation = self._connection.rotation
        while not self._stopped:
            endpoint = rotation.current
            error = await self._read_until_closed(read, endpoint)
            if not self._preference.has_failed(endpoint, error):
                continue
            if self._stopped or not may_resume(error):
                return
            rotation.failed(endpoint)
            self.failures += 1
            backoff = self._connection.reconnect_delay_s(self.failures)
            await self._changed.wait_for(lambda: self._stopped, backoff)

    async def open(
        self,
        endpoint: Endpoint,
        method: Method,
        request: Any = None,
        *,
        kind: str = "unary_stream",
        require_leader: bool,
    ) -> Any:
        """Logs in if necessary and opens a stream, which `run` cancels after it has been read."""
        self.sent_metadata = await self._connection.ensure_logged_in()
        options = self._preference.options(endpoint, self.sent_metadata, required=require_leader)
        call = self._connection.open_stream(endpoint, method, request, kind=kind, **options)
        with self._changed:
            self.call = call
            if self._stopped:
                call.cancel()
        return call

    async def _read_until_closed(
        self, read: Callable[[Endpoint], Awaitable[KvError]], endpoint: Endpoint
    ) -> KvError:
        try:
            return await read(endpoint)
        except grpc.RpcError as failure:
            return await self._connection.handle_failure(failure, endpoint)
        except KvError as error:
            return error
        finally:
            call, self.call = self.call, None
            if call is not None:
                call.cancel()


class _HasConnection(Protocol):
    """An object that has a connection."""

    _connection: AsyncConnection


def as_method[**P, T](
    build: Callable[P, Unary[T]],
) -> Callable[Concatenate[_HasConnection, P], Coroutine[Any, Any, T]]:
    """Wraps the operation `build` in a method that executes it."""

    async def method(self: _HasConnection, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._connection.call(build(*args, **kwargs))

    return wraps_lazily(method, build)
