"""Load-balancing channels for generated gRPC stubs.

    stub = PaymentStub(resolver.channel())
    stub.Pay(request, timeout=2)

A unary call waits for its response, so that it can be retried on another instance. A stream stays
on one instance, and its final status counts toward outlier detection.

With asyncio, a stub returns its stream immediately: nothing can be awaited before the stream is
opened, and its status has to be awaited later.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any

import grpc

from kvstore.client.registry.channels import AsyncChannelPool, ChannelPool, _core, _state
from kvstore.client.registry.deadlines import timeout_s
from kvstore.client.registry.failures import Failure, judge
from kvstore.client.registry.limits import READY_TIMEOUT_S
from kvstore.client.registry.retries import NO_RETRY
from kvstore.client.registry.values import Instance
from kvstore.client.threads import StreamClosedError
from kvstore.client.transport.forks import no_fork, track_stream, yield_to_fork

__all__ = ("AsyncServiceChannel", "ServiceChannel")

_CONNECTING = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)
_FORK_CHECK_S = 0.1
"""The longest time for which the wait for a connection delays a fork."""


class _ServiceChannel:
    """Implements the methods that generated stubs call on a channel."""

    _pool_of: Callable[..., Any]

    def __init__(
        self,
        resolver: Any,
        *,
        port: str = "",
        idempotent: bool = False,
        make: Callable[[str], Any] | None = None,
    ) -> None:
        """Creates a channel. The arguments are the same as for `Resolver.channel`."""
        self._resolver = resolver
        self._idempotent = idempotent
        self._pool = self._pool_of(resolver, *((make,) if make else ()), port=port)

    def unary_unary(self, *args: Any, **kwargs: Any) -> Any:
        """Returns a callable for a unary method."""
        return self._single("unary_unary", args, kwargs, idempotent=self._idempotent)

    def unary_stream(self, *args: Any, **kwargs: Any) -> Any:
        """Returns a callable for a server-streaming method."""
        return self._streaming("unary_stream", args, kwargs)

    def stream_unary(self, *args: Any, **kwargs: Any) -> Any:
        """Returns a callable for a client-streaming method, which is never retried."""
        return self._single("stream_unary", args, kwargs, retry=NO_RETRY)

    def stream_stream(self, *args: Any, **kwargs: Any) -> Any:
        """Returns a callable for a bidirectional streaming method."""
        return self._streaming("stream_stream", args, kwargs)

    def _single(self, kind: str, args: Any, kwargs: Any, **call_options: Any) -> Any:
        """Returns a callable that obtains a single response through the resolver's `call`."""

        def call(request: Any, timeout: float | None = None, **options: Any) -> Any:
            @no_fork()
            def send(instance: Instance) -> Any:
                channel = self._pool.channel(instance)

                def start() -> Any:
                    method = getattr(channel, kind)(*args, **kwargs)
                    return self._invoke(channel, method, request, timeout=timeout_s(), **options)

                limit_s = self._resolver._connect_timeout_s(instance, call_options.get("retry"))
                return self._once_connected(channel, limit_s, start) if limit_s else start()

            return self._resolver.call(send, timeout=timeout, **call_options)

        return call

    def _streaming(self, kind: str, args: Any, kwargs: Any) -> Any:
        """Returns a callable that opens a response stream and calls `_ended` when it closes."""

        def call(request: Any, timeout: float | None = None, **options: Any) -> Any:
            instance = self._pick()
            self._resolver.began(instance)
            try:
                remaining_s = timeout_s(self._resolver._effective_timeout_s(timeout))
                method = getattr(self._pool.channel(instance), kind)(*args, **kwargs)
                with no_fork():
                    stream = track_stream(method(request, timeout=remaining_s, **options))
            except BaseException as error:
                self._resolver.ended(instance, error)
                raise
            stream.add_done_callback(lambda done: self._ended(instance, done))
            return stream

        return call

    def _pick(self) -> Instance:
        picked: Instance = self._resolver.pick()
        return picked

    def _invoke(self, channel: Any, method: Any, request: Any, **options: Any) -> Any:
        """Sends one request and returns its response."""
        with _marking_server_errors(channel):
            return method(request, **options)

    def _once_connected(self, channel: Any, limit_s: float, start: Callable[[], Any]) -> Any:
        """Calls `start`, unless the channel is still connecting after `limit_s` seconds."""
        core, until = _core(channel), time.monotonic() + limit_s
        while (state := _state(core, connect=True)) in [each.value[0] for each in _CONNECTING]:
            if (left_s := until - time.monotonic()) <= 0:
                raise _not_connected(limit_s)
            core.watch_connectivity_state(state, time.time() + min(left_s, _FORK_CHECK_S))
            yield_to_fork()
        return start()

    def _ended(self, instance: Instance, call: Any) -> None:
        """Reports the final status of a stream to the resolver."""
        raise AssertionError(f"{type(self).__name__} must override this method")


@contextmanager
def _marking_server_errors(channel: Any) -> Iterator[None]:
    """Marks a failure to connect as the server's status if the channel may be ready.

    A server that passes on the status of its own failed call has executed the request.
    """
    try:
        yield
    except grpc.RpcError as error:
        ready = _state(_core(channel)) in (grpc.ChannelConnectivity.READY.value[0], None)
        error._kvstore_from_server = ready and judge(error) is Failure.NOT_SENT
        raise


def _not_connected(limit_s: float) -> Exception:
    message = f"failed to connect to all addresses within {limit_s:.2f} s"
    return StreamClosedError(grpc.StatusCode.UNAVAILABLE, message)


def _failure(code: Any, details: str | None) -> BaseException | None:
    """Returns the exception for a final status, or None if it is OK."""
    return None if code is grpc.StatusCode.OK else StreamClosedError(code, details or "")


class ServiceChannel(_ServiceChannel, AbstractContextManager["ServiceChannel"]):
    """A thread-safe, blocking gRPC channel to a service. Close it when done."""

    _pool_of = ChannelPool

    def _pick(self) -> Instance:
        """Picks an instance, first waiting for the resolver to be ready as `Resolver.call` does."""
        if not self._resolver.ready:
            self._resolver.wait_ready(timeout_s(READY_TIMEOUT_S))
        return super()._pick()

    def _ended(self, instance: Instance, call: Any) -> None:
        self._resolver.ended(instance, _failure(call.code(), call.details()))

    def close(self) -> None:
        """Closes all connections, canceling calls in flight."""
        self._pool.close()

    def __exit__(self, *failure: object) -> None:
        self.close()


class AsyncServiceChannel(_ServiceChannel, AbstractAsyncContextManager["AsyncServiceChannel"]):
    """An asyncio gRPC channel to a service. Close it when done."""

    _pool_of = AsyncChannelPool

    async def _invoke(self, channel: Any, method: Any, request: Any, **options: Any) -> Any:
        with _marking_server_errors(channel):
            return await method(request, **options)

    async def _once_connected(self, channel: Any, limit_s: float, start: Callable[[], Any]) -> Any:
        try:
            async with asyncio.timeout(limit_s):
                while (state := channel.get_state(try_to_connect=True)) in _CONNECTING:
                    await channel.wait_for_state_change(state)
        except TimeoutError:
            raise _not_connected(limit_s) from None
        return await start()

    def _ended(self, instance: Instance, call: Any) -> None:
        async def report() -> None:
            self._resolver.ended(instance, _failure(await call.code(), await call.details()))

        self._pool.begin(report())

    async def close(self) -> None:
        """Closes all connections, canceling calls in flight."""
        await self._pool.close()

    async def __aexit__(self, *failure: object) -> None:
        await self.close()
