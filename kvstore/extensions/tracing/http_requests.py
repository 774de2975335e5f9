"""Traces the requests of the HTTP APIs: etcd's JSON API, Consul, Eureka and the web UI."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Mapping
from functools import partial
from http import HTTPMethod, HTTPStatus
from typing import Final

from kvstore.extensions.tracing.requests import RequestTrace, Sampler
from kvstore.frontends.http.application import Handler, Middleware, TracingMiddleware
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Subscribe, Unsubscribe, Wait, Wake
from kvstore.store.member.stages import TraceScope

_PROBES: Final = ("/health", "/livez", "/readyz", "/metrics")
_ROUTE: Final = re.compile(
    r"/v3(?:beta)?(?:/[a-z]{1,16}){1,4}$|/(?:v1|eureka(?:/v2)?|api(?:/v1)?)/[a-z-]{1,24}(?=/|$)"
)
"""The start of a path that names an endpoint. The rest can contain keys, session IDs or tokens."""


def tracing_middleware(sampler: Sampler) -> Middleware:
    """Returns a middleware that traces sampled requests, except probes and scrapes."""

    def sample(headers: Mapping[str, str]) -> object:
        # Clients of etcd's JSON API send gRPC metadata as headers with a prefix.
        return sampler.sample(
            headers, "grpc-metadata-" if "grpc-metadata-traceparent" in headers else ""
        )

    return TracingMiddleware(lambda handler: partial(_trace_if_sampled, handler), sample)


def _trace_if_sampled(handler: Handler, request: Request) -> Awaitable[Response | Wait]:
    if isinstance(request.trace, RequestTrace) and not request.path.startswith(_PROBES):
        return _trace(handler, request, request.trace)
    return handler(request)


async def _trace(handler: Handler, request: Request, trace: RequestTrace) -> Response | Wait:
    """The span of a blocking query ends when the handler runs again and responds, or when its
    client disconnects."""
    try:
        with TraceScope((trace,)):
            result = await handler(request)
    except asyncio.CancelledError:
        _finish(trace, request, 0)
        raise
    except Exception:
        _finish(trace, request, HTTPStatus.INTERNAL_SERVER_ERROR)
        raise
    if isinstance(result, Wait):
        subscribe = partial(_subscribe, result.subscribe, trace, request)
        return Wait(subscribe, result.draw_timeout_s)
    _finish(trace, request, result.status)
    return result


def _subscribe(
    subscribe: Subscribe, trace: RequestTrace, request: Request, wake: Wake
) -> Unsubscribe:
    """A sampled request shares no wait, so its subscription ends when its client disconnects."""
    unsubscribe = subscribe(wake)

    def end() -> None:
        unsubscribe()
        if request.channel.transport.is_closing():
            _finish(trace, request, 0)

    return end


def _finish(trace: RequestTrace, request: Request, status: int) -> None:
    """`status` is 0 if the client has disconnected."""
    name = method = request.method if request.method in HTTPMethod else "HTTP"
    attributes: dict[str, int | str] = {"http.request.method": method}
    if route := _ROUTE.match(request.path):
        name = f"{method} {route[0]}"
        attributes["http.route"] = route[0]
    if status:
        attributes["http.response.status_code"] = int(status)
    trace.finish(name, attributes, failed=status >= HTTPStatus.INTERNAL_SERVER_ERROR)
