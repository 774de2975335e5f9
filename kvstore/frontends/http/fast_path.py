"""The response cache in front of the HTTP handlers, and the interface through which they use it.

The fast path records a response that a handler has offered, and writes the same bytes again for
equivalent requests. For other methods than GET, it repeats only the head, and a callback from the
handler computes the rest. It has no routes, rendering or authorization rules of its own.

Requests are equivalent if they have the same target, the same headers (apart from trace and request
IDs), the same use of TLS and the same certificate user. Host and origin checks depend on nothing
else. Credentials are verified again for every request.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.errors import EtcdError
from kvstore.frontends.http.replays import (
    PARSED_TARGET_FACTOR,
    REPLAY_OVERHEAD_BYTES,
    Barrier,
    Callback,
    Check,
    Replay,
    ReplayCache,
    ReplayKey,
)
from kvstore.frontends.http.shared_waits import SharedWaits, WaitGroup

type Sample = Callable[[Mapping[str, str]], object]
"""Takes a request's headers. Returns a trace, or None if the request is not sampled."""
_CONTENT_LENGTH: Final = re.compile(rb"\r\nContent-Length: [0-9]+")


class Exchange:
    """A request whose response may be recorded. Handlers and middlewares fill it in."""

    __slots__ = (
        "barrier",
        "callback",
        "deadline",
        "failure",
        "group",
        "is_authorized",
        "is_current",
        "key",
        "skips_barrier",
        "started_at",
        "trace",
        "user",
        "waited",
    )

    def __init__(self, key: ReplayKey, trace: object = None) -> None:
        self.key = key
        self.is_current: Check | None = None
        """Set by `offer`."""
        self.is_authorized: Check | None = None
        """Set by `HttpAuthenticator.authenticate`. Without it, nothing is recorded."""
        self.trace = trace
        """The trace, if the fast path has sampled this request."""
        self.group: WaitGroup | None = None
        """The group of blocking queries that this request carries."""
        self.deadline: float | None = None
        """When the wait ends, if the request has been parked before."""
        self.started_at = 0.0
        """When the request arrived, if it has been parked before."""
        self.user: str | None = None
        """See `Replay.user`."""
        self.waited = False
        """Whether the handler has blocked. Its client will not repeat the request."""
        self.barrier: Barrier | None = None
        self.skips_barrier: Check | None = None
        """Set by `offer`."""
        self.callback: Callback | None = None
        """Set by `offer_callback`."""
        self.failure: EtcdError | None = None
        """The error of a barrier or callback for which the request has already waited."""


class FastPath:
    """The recorded responses and the parked queries of one server."""

    def __init__(self, port: str, sample: Sample | None) -> None:
        """`port` is the listener type used in metrics. `sample` selects the requests to trace."""
        self.port = port
        self.sample = sample
        self.replays = ReplayCache()
        self.waits = SharedWaits()
        self.closed = False
        self.served = 0
        """The number of responses sent without a handler."""
        _open.add(self)

    def record(
        self, exchange: Exchange, head: bytes, body: bytes | bytearray, header_bytes: int
    ) -> None:
        """Records a response if it was offered. `head` is empty if it must not be repeated."""
        replay = None
        if head and exchange.is_current and exchange.is_authorized and not self.closed:
            if exchange.callback is not None:
                head, body = _CONTENT_LENGTH.sub(b"", head), b""
            # The checks refer to the request's token and to its parameters.
            size = REPLAY_OVERHEAD_BYTES + PARSED_TARGET_FACTOR * len(exchange.key[0])
            size += header_bytes + len(head) + len(body)
            checks = exchange.is_authorized, exchange.is_current, exchange.barrier
            replay = Replay(head, body, *checks, size, exchange.callback, exchange.user)
            if exchange.waited:
                replay.barrier = None  # the handler has passed it for its group; see `SharedWait`
            else:
                replay.skips_barrier = exchange.skips_barrier
                self.replays.put(exchange.key, replay)
        group, exchange.group = exchange.group, None
        if group is not None:
            group.finish(replay)

    def close(self) -> None:
        """Passes all parked queries to their handlers, and stops recording."""
        self.closed = True
        _open.discard(self)
        self.replays.clear()
        self.waits.close()


_open: Final[set[FastPath]] = set()


def served_by_port() -> Counter[str]:
    """Returns the number of responses that the fast path has sent, by listener type."""
    served: Counter[str] = Counter()
    for fast in _open:
        served[fast.port] += fast.served
    return served


def exchange_of(request: web.BaseRequest) -> Exchange | None:
    """Returns the request's exchange, or None if its response cannot be recorded."""
    return getattr(request, "exchange", None)


def offer(
    request: web.BaseRequest,
    is_current: Check,
    barrier: Barrier | None = None,
    skips_barrier: Check | None = None,
) -> None:
    """Allows the response to `request` to be sent again while `is_current()` is true.

    `is_current` must return whether the handler, if it ran now, would return the same response
    without waiting. It runs for every request, so it must be quick and must not raise. Do not offer
    a response that depends on the client's address.

    With a `barrier`, each request first waits for a call of it that starts after the request has
    arrived, unless `skips_barrier()` is true. That keeps a read linearizable.

    The offer is ignored unless the request is an authenticated GET and the status is 200 or 404.
    """
    exchange = exchange_of(request)
    if exchange is not None and request.method == "GET" and not request.content_length:
        exchange.is_current, exchange.barrier = is_current, barrier
        exchange.skips_barrier = skips_barrier


def offer_callback(request: web.BaseRequest, callback: Callback, is_current: Check) -> None:
    """Lets `callback` serve requests that differ from this one only in their body, while
    `is_current()` is true. They get this response's status and headers.

    The callback receives the body, the client's address and a function `done`, and must not raise.
    It calls `done(render, None)` once it has finished waiting, `done(None, error)` if that has
    failed, or `done(None, None)` to pass the request to its handler. The handler may also run after
    the callback, so the request must be idempotent. The callback may return a function that ends
    its work if the client disconnects.

    The offer is ignored unless the request is authenticated and its body, if any, is small. It is
    also ignored for browsers, because their allowed host names depend on the member's state.

    Without callbacks, `txn-get` takes about 1.6 times the CPU time on a two-core host, and
    `etcd-json-keepalive` about twice.
    """
    exchange, headers = exchange_of(request), request.headers
    if exchange is not None and not ("Origin" in headers or "Sec-Fetch-Site" in headers):
        exchange.is_current, exchange.callback = is_current, callback


class TracingMiddleware:
    """A middleware whose sampling decision the fast path makes, in `Exchange.trace`.

    Sampled requests always run their handler.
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
    response to a timeout. If the response has a barrier, the handler must pass it after leaving the
    context, when no more requests can join. Entering the context returns the number of seconds to
    wait.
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
