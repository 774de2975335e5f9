"""The asyncio client's resolver. A background task keeps its instance cache up to date."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, Self

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import AutoStarted
from kvstore.client.aio.platform import Signal, time_limit
from kvstore.client.errors import DeadlineError, KvError
from kvstore.client.registry.aio.reader import AsyncReader
from kvstore.client.registry.breaker import CircuitBreaker
from kvstore.client.registry.bulkhead import Bulkhead
from kvstore.client.registry.deadlines import deadline, timeout_s
from kvstore.client.registry.failures import ignore_handled_exception
from kvstore.client.registry.limiter import RateLimiter
from kvstore.client.registry.limits import READY_TIMEOUT_S
from kvstore.client.registry.mesh_policy import PolicyCursor
from kvstore.client.registry.resolving import CallPlan, ResolverBase, ResolverOptions
from kvstore.client.registry.results import Update
from kvstore.client.registry.retries import RetryPolicy
from kvstore.client.registry.stream import Cursor
from kvstore.client.registry.stubs import AsyncServiceChannel
from kvstore.client.registry.values import Instance, Selection

__all__ = ("AsyncResolver",)


class AsyncResolver(AutoStarted, ResolverBase):
    """A local cache of one service's instances, with client-side load balancing.

    Each registry change is applied and then acknowledged, so a draining instance can wait until no
    client selects it. While the cluster is unreachable, the resolver uses the last known instances
    and sets `stale`. It runs until it or its client is closed.

    With asyncio, it starts when it is awaited, entered or first waited for.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        *,
        namespace: str,
        service: str,
        selection: Selection,
        subscriber: str,
        tools: ResolverOptions,
        caller: str | None = None,
    ) -> None:
        """Creates a resolver. Use `Registry.resolver` instead of calling this directly."""
        super().__init__(namespace, service, selection, tools, use_mesh_policy=caller is not None)
        self._connection = connection
        self._changed = Signal()
        self._closed = False
        cursor = Cursor(
            namespace=namespace, service=service, selection=selection, subscriber=subscriber
        )
        self._readers = [AsyncReader(connection, cursor, self)]
        """The reader of the instances, followed by that of the mesh policy if it applies."""
        if caller is not None:
            policy = PolicyCursor(namespace, service, caller)
            self._readers.append(AsyncReader(connection, policy, _PolicySink(self)))

    async def wait_ready(self, timeout: float | None = None) -> Self:
        """Waits until the first list of instances has arrived.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            This resolver.

        Raises:
            DeadlineError: The timeout expired or the resolver was closed.
        """
        self._check_updating()
        self._start()
        await self._changed.wait_for(lambda: self.ready or self._closed, timeout)
        if not self.ready:
            raise DeadlineError(self._no_instance_message(self.view)) from self._last_error
        return self

    async def call[T](
        self,
        work: Callable[[Instance], Awaitable[T]],
        *,
        key: str = "",
        idempotent: bool = False,
        retry: RetryPolicy | None = None,
        retry_if: Callable[[Exception], bool] | None = None,
        timeout: float | None = None,
        breaker: CircuitBreaker | None = None,
        bulkhead: Bulkhead | None = None,
        limiter: RateLimiter | None = None,
    ) -> T:
        """Calls `work` with an instance of the service, and retries failures on other instances.

        A request that was never sent is eligible for a retry. One that failed at the instance is
        eligible only if it is `idempotent`. Errors caused by the caller are raised immediately.

        Args:
            work: Function that sends the request to the given instance. It must limit its own
                duration to `timeout_s()`.
            key: Hash key. With `ConsistentHash`, equal keys go to the same instance.
            idempotent: Whether the request is safe to execute more than once.
            retry: Retry policy. Defaults to the resolver's policy.
            retry_if: Function that can prevent a retry by returning False for the exception, for
                example because the request body cannot be sent again.
            timeout: Total timeout in seconds, including retries and backoff.
            breaker: Circuit breaker to apply to the call.
            bulkhead: Concurrency limit to apply to the call.
            limiter: Rate limit to apply to the call.

        Returns:
            The result of `work`. If the last attempt fails, its exception is raised.

        Raises:
            NoInstanceError: No instance is available.
            DeadlineError: The deadline has passed, or the resolver did not become ready in time.
            CircuitOpenError: `breaker` rejected the call.
            BulkheadFullError: The concurrency limit rejected the call.
            RateLimitedError: `limiter` rejected the call.

        With asyncio, `work` is canceled with a `TimeoutError` when the deadline passes.
        """
        clock = self._options.clock
        with deadline(timeout, clock=clock), ignore_handled_exception():
            if self._awaiting_policy:
                await self.wait_ready(timeout_s(READY_TIMEOUT_S, clock=clock))
            policy = self._mesh_policy
            async with AsyncExitStack() as permits:
                permits.enter_context(deadline(policy.timeout_s, clock=clock))
                for each in (limiter, bulkhead, policy.bulkhead):
                    if each is not None:
                        await permits.enter_async_context(each.permit())
                if breaker is not None:
                    permits.enter_context(breaker.permit())
                return await self._call(work, self._plan(key, retry, idempotent, retry_if))

    async def _call[T](self, work: Callable[[Instance], Awaitable[T]], plan: CallPlan) -> T:
        if not self.ready:
            await self.wait_ready(min(plan.deadline - self._options.clock(), READY_TIMEOUT_S))
        while True:
            try:
                return await self._attempt(plan, work)
            except Exception as error:
                backoff = plan.backoff_s(error)
                if backoff is None:
                    raise
            await self._changed.wait_for(lambda: self._closed, backoff)

    async def _attempt[T](self, plan: CallPlan, work: Callable[[Instance], Awaitable[T]]) -> T:
        attempt = plan.begin()
        clock = self._options.clock
        remaining_s = None if math.isinf(attempt.deadline) else attempt.deadline - clock()
        try:
            with deadline(remaining_s, clock=clock):
                async with time_limit(remaining_s):
                    result = await work(attempt.instance)
        except BaseException as error:
            plan.done(attempt, error)
            raise
        plan.done(attempt)
        return result

    def channel(
        self,
        *,
        port: str = "",
        idempotent: bool = False,
        make: Callable[[str], Any] | None = None,
    ) -> AsyncServiceChannel:
        """Creates a gRPC channel for generated stubs that balances RPCs over the instances.

        Unary RPCs are retried as in `call`.

        Args:
            port: Name of the port to connect to. Defaults to the main port.
            idempotent: Treat all unary methods as safe to execute more than once.
            make: Function that opens a channel to "address:port", for example with TLS. Defaults to
                a plaintext channel.

        Returns:
            The channel. Close it when done.
        """
        return AsyncServiceChannel(self, port=port, idempotent=idempotent, make=make)

    async def close(self) -> None:
        """Stops updating. The cached instances remain available and are marked stale.
        Idempotent."""
        self._stop()
        for reader in self._readers:
            await reader.join()

    async def _on_enter(self) -> None:
        self._start()

    _on_exit = close

    def _check_updating(self) -> None:
        super()._check_updating()
        if not self._closed:
            self._connection.check_loop()

    def _start(self) -> None:
        if not self._readers[0].started and not self._closed:
            for reader in self._readers:
                reader.start()
            self._connection.closing.subscribe(self._stop)

    def _stop(self) -> None:
        if self._connection.threads_gone:
            return
        self._closed = True
        for reader in self._readers:
            reader.stop()
        self._view = self._view.as_stale()
        self._changed.fire()
        self._connection.closing.unsubscribe(self._stop)

    # Callbacks from the reader.

    async def apply(self, update: Update) -> None:
        self._apply_update(update)
        self._changed.fire()

    def lost(self, error: KvError, refused: bool) -> bool:
        # Reconnect even after a rejection: the namespace may be created or the permission granted
        # later.
        self._mark_stale(error)
        return True


class _PolicySink:
    """The sink that applies mesh policy updates to a resolver."""

    def __init__(self, resolver: AsyncResolver) -> None:
        self._resolver = resolver

    async def apply(self, update: Any) -> None:
        self._resolver._apply_policy(update)
        self._resolver._changed.fire()

    def lost(self, error: KvError, refused: bool) -> bool:
        reconnect = self._resolver._on_policy_stream_error(error, refused)
        self._resolver._changed.fire()
        return reconnect
