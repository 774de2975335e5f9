"""Traces unary and server-streaming gRPC calls by wrapping their handlers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable
from typing import Any, Final

from kvstore.errors import Code, EtcdError
from kvstore.extensions.tracing.requests import RequestTrace, Sampler
from kvstore.frontends.grpc.call import (
    Call,
    Method,
    StreamHandler,
    StreamMethod,
    UnaryHandler,
    UnaryMethod,
    UnaryResult,
)
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.store.member.stages import TraceScope

_SERVER_ERRORS: Final = frozenset(
    (
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.UNIMPLEMENTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    )
)
"""The status codes that mark a server span as failed in OpenTelemetry's conventions."""


def trace_methods(methods: Iterable[Method], sampler: Sampler) -> None:
    """Wraps the handlers. In-process calls belong to the span of their HTTP request."""
    for method in methods:
        if isinstance(method, UnaryMethod):
            method.handler = _unary(method, sampler)
        elif isinstance(method, StreamMethod):
            method.handler = _stream(method, sampler)


def _finish(trace: RequestTrace, method: Method, call: Call, error: BaseException | None) -> None:
    """Records the status code. Error messages are omitted, because they can quote requests."""
    if call.cancelled or isinstance(error, asyncio.CancelledError | GeneratorExit):
        code = Code.CANCELLED
    elif error is None:
        code = Code.OK
    else:
        code = error.code if isinstance(error, EtcdError) else Code.INTERNAL
    attributes: dict[str, int | str] = {
        "rpc.system": "grpc",
        "rpc.service": method.service,
        "rpc.method": method.name,
        "rpc.grpc.status_code": int(code),
    }
    trace.finish(method.path[1:], attributes, failed=code in _SERVER_ERRORS)


def _unary(method: UnaryMethod, sampler: Sampler) -> UnaryHandler:
    handler, sample = method.handler, sampler.sample

    def traced(call: Call) -> UnaryResult:
        trace = None if isinstance(call, AwaitableCall) else sample(call.metadata)
        if trace is None:
            return handler(call)
        outer = call.observer

        def observe(source: Call, body: bytes, error: EtcdError | None) -> None:
            _finish(trace, method, call, error)
            if outer is not None:
                outer(source, body, error)

        # The transport ends every unary call with `reply`, `fail` or `cancel`.
        call.observer = observe
        with TraceScope((trace,)):
            result = handler(call)
        return result if result is None or isinstance(result, bytes) else _await(result, trace)

    return traced


async def _await(response: Coroutine[Any, Any, bytes], trace: RequestTrace) -> bytes:
    with TraceScope((trace,)):
        return await response


def _stream(method: StreamMethod, sampler: Sampler) -> StreamHandler:
    handler = method.handler

    async def relay(call: Call, trace: RequestTrace) -> AsyncIterator[bytes]:
        try:
            with TraceScope((trace,)):
                messages = handler(call)
                try:
                    async for message in messages:
                        yield message
                finally:
                    if isinstance(messages, AsyncGenerator):
                        await messages.aclose()
        except BaseException as error:
            _finish(trace, method, call, error)
            raise
        _finish(trace, method, call, None)

    def traced(call: Call) -> AsyncIterator[bytes]:
        trace = None if isinstance(call, AwaitableCall) else sampler.sample(call.metadata)
        return handler(call) if trace is None else relay(call, trace)

    return traced
