"""The handler model: what a listener serves, and how middlewares wrap it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass

from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Wait
from kvstore.registry.response_cache import ResponseCache

type Handler = Callable[[Request], Awaitable[Response | Wait]]
"""Serves a request, in a task and a context of its own. A disconnect cancels it."""
type Middleware = Callable[[Handler], Handler]
"""Wraps a handler once, when the server starts. The result does not see the requests that get a
cached or shared response, unless it clears `Request.cache_key`."""
type Sample = Callable[[Mapping[str, str]], object]
"""Takes a request's headers. Returns a trace, or None if the request is not sampled."""


@dataclass(frozen=True)
class Application:
    """What an `HttpServer` serves."""

    handler: Handler
    middlewares: Sequence[Middleware] = ()
    """The outermost first."""
    cache: ResponseCache | None = None
    """The member's cache. Without one, the server has its own."""
    lifespan: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    """Returns a context that is entered before the first request, and exited after the last."""


@dataclass(frozen=True)
class AuthenticatedApplication(Application):
    """An application whose only handler is that of an `AuthenticatedApi`."""


@dataclass(frozen=True)
class TracingMiddleware:
    """A middleware for which the server samples requests, before it looks in the cache.

    A sampled request always runs its handler, with `Request.trace` set.
    """

    wrap: Middleware
    sample: Sample

    def __call__(self, handler: Handler) -> Handler:
        return self.wrap(handler)
