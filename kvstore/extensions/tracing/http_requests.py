"""Traces the requests of the HTTP APIs: etcd's JSON API, Consul, Eureka and the web UI."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

from kvstore.extensions.tracing.requests import RequestTrace, Sampler
from kvstore.frontends.http.interface import TracingMiddleware, exchange_of
from kvstore.store.member.interface import TraceScope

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

    async def trace_request(request: web.Request, handler: Handler) -> web.StreamResponse:
        is_probe = request.path.startswith(_PROBES)
        if (exchange := exchange_of(request)) is not None:
            trace = exchange.trace  # the fast path has made the sampling decision
        else:
            trace = None if is_probe else sample(request.headers)
        if is_probe or not isinstance(trace, RequestTrace):
            return await handler(request)
        status: int = HTTPStatus.INTERNAL_SERVER_ERROR
        try:
            with TraceScope((trace,)):
                response = await handler(request)
        except web.HTTPException as error:
            status = error.status
            raise
        except asyncio.CancelledError:
            status = 0  # the client disconnected
            raise
        else:
            status = response.status
            return response
        finally:
            name = method = request.method if request.method in hdrs.METH_ALL else "HTTP"
            attributes: dict[str, int | str] = {"http.request.method": method}
            if route := _ROUTE.match(request.path):
                name = f"{method} {route[0]}"
                attributes["http.route"] = route[0]
            if status:
                attributes["http.response.status_code"] = int(status)
            trace.finish(name, attributes, failed=status >= HTTPStatus.INTERNAL_SERVER_ERROR)

    return TracingMiddleware(trace_request, sample)
