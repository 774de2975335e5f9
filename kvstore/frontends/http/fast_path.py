"""The interface through which front ends use the HTTP fast path.

aiohttp takes much longer to dispatch a request than a lookup takes to find its cached response. The
fast path therefore records a response that a handler has offered, and writes the same bytes again
for equivalent requests. It has no routes, rendering or authorization rules of its own.

Requests are equivalent if they have the same target, the same headers (apart from trace and request
IDs), the same use of TLS and the same certificate user. Host and origin checks depend on nothing
else. Credentials are verified again for every request.

A PUT handler can offer its response together with the function that processes the body. That
function then runs for every equivalent request from the same address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeAlias

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.frontends.http.replays import Check, ReplayKey, Write
from kvstore.frontends.http.shared_waits import WaitGroup

Sample: TypeAlias = Callable[[Mapping[str, str]], object]
"""Takes a request's trace context. Returns a trace, or None if the request is not sampled."""


class Exchange:
    """A request in aiohttp whose response may be recorded. Handlers and middlewares fill it in."""

    __slots__ = (
        "deadline",
        "group",
        "is_authorized",
        "is_current",
        "key",
        "started",
        "trace",
        "waited",
        "write",
    )

    def __init__(self, key: ReplayKey) -> None:
        self.key = key
        self.is_current: Check | None = None
        """Set by `offer`."""
        self.is_authorized: Check | None = None
        """Set by `HttpAuthenticator.authenticate`. Without it, nothing is recorded."""
        self.trace: object = None
        """The trace, if the fast path has sampled this request."""
        self.group: WaitGroup | None = None
        """The group of blocking queries that this request carries."""
        self.deadline: float | None = None
        """When the wait ends, if the request has been parked before."""
        self.waited = False
        """Whether the handler has blocked. Its client will not repeat the request."""
        self.write: Write | None = None
        """Set by `offer_write`."""
        self.started: Awaitable[object] | None = None
        """The write that the fast path has already started for this request."""


def exchange_of(request: web.BaseRequest) -> Exchange | None:
    """Returns the request's exchange, or None if its response cannot be recorded."""
    exchange = getattr(request.protocol, "exchange", None)
    return exchange if isinstance(exchange, Exchange) else None


def offer(request: web.BaseRequest, is_current: Check) -> None:
    """Allows the response to `request` to be sent again while `is_current()` is true.

    `is_current` must return whether the handler, if it ran now, would return the same response
    without waiting. It runs for every request, so it must be quick and must not raise. Do not offer
    a response that depends on the client's address or needs a read barrier.

    The offer is ignored unless the request is an authenticated GET and the status is 200.
    """
    if (exchange := exchange_of(request)) is not None and request.method == "GET":
        exchange.is_current = is_current


def offer_write(request: web.BaseRequest, write: Write) -> None:
    """Allows `write` to run in place of the handler for equivalent PUT requests.

    It runs in a new task, which is canceled if the client disconnects. If it returns its usual
    result, the response to `request` is sent again. Otherwise aiohttp gets the request, and the
    handler must await `started_write` instead of writing a second time.

    The offer is ignored unless the request has been authenticated and the status is 200.
    """
    exchange = exchange_of(request)
    if exchange and request.method == "PUT" and "Content-Encoding" not in request.headers:
        exchange.is_current, exchange.write = lambda: True, write


def started_write(request: web.BaseRequest) -> Awaitable[Any] | None:
    """Returns the outcome of `Write.run` if the fast path has called it for this request."""
    exchange = exchange_of(request)
    return exchange.started if exchange is not None else None


class TracingMiddleware:
    """A middleware whose sampling decision the fast path makes, in `Exchange.trace`.

    Sampled requests are served by aiohttp.
    """

    __middleware_version__ = 1  # as `web.middleware` sets it

    def __init__(self, middleware: Middleware, sample: Sample) -> None:
        self._middleware = middleware
        self.sample = sample

    def __call__(self, request: web.Request, handler: Handler) -> Awaitable[web.StreamResponse]:
        return self._middleware(request, handler)


class SharedWait:
    """A context in which a handler blocks, also on behalf of equivalent requests.

    They get the response that the handler builds and offers afterwards. It must not offer the
    response to a timeout. Entering the context returns the number of seconds to wait.
    """

    __slots__ = ("_draw_timeout", "_exchange")

    def __init__(
        self, request: web.BaseRequest, draw_timeout: Callable[[], float], *, shared: bool = True
    ) -> None:
        """`draw_timeout` returns the timeout of one request, in seconds, including any jitter.
        `shared` is False if the handler will not offer its response."""
        self._exchange = exchange_of(request) if shared else None
        self._draw_timeout = draw_timeout

    def __enter__(self) -> float:
        exchange = self._exchange
        if exchange is None:
            return self._draw_timeout()
        exchange.waited = True
        if exchange.group is not None and exchange.is_authorized is not None:
            exchange.group.announce(self._draw_timeout, exchange.is_authorized)
        if exchange.deadline is None:
            return self._draw_timeout()
        return max(0.0, exchange.deadline - asyncio.get_running_loop().time())

    def __exit__(self, *_: object) -> None:
        if self._exchange is not None and self._exchange.group is not None:
            self._exchange.group.wake()
