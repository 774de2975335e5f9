"""Runs an application's handler for a request of either HTTP version."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from http import HTTPStatus
from time import monotonic
from typing import Final, Protocol

from multidict import MultiMapping

from kvstore.base.extension import without_secret_path
from kvstore.base.slow_requests import SlowRequestLog
from kvstore.frontends.http.application import Handler, Sample
from kvstore.frontends.http.cached_responses import CachedResponses
from kvstore.frontends.http.headers import header_list
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, status_response
from kvstore.frontends.http.wait import Wait, WaitEnd
from kvstore.frontends.http.wait_table import WaitTable
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.response_cache import ResponseCache

_LOG = logging.getLogger(__name__)


class Connection(Protocol):
    """An HTTP/1 connection or an HTTP/2 stream."""

    task: asyncio.Task[None] | None
    """The task of the request in progress."""

    def close(self) -> None:
        """Closes it once the responses so far have been sent."""


class Site:
    """What the connections and streams of one server share."""

    def __init__(
        self,
        port: str,
        handler: Handler,
        sample: Sample | None,
        cache: ResponseCache,
        slow_requests: SlowRequestLog,
    ) -> None:
        """`port` is the listener type used in logs and metrics. `handler` includes the middlewares,
        and `sample` selects the requests to trace."""
        self.port = port
        self._handler = handler
        self.sample = sample
        self.slow_requests = slow_requests
        self.responses = CachedResponses(cache, port)
        self.waits = WaitTable()
        self.connections: set[Connection] = set()
        self.closed = False
        self.served = 0
        """The number of responses sent without a handler."""
        _open.add(self)

    def close(self) -> None:
        """Resumes all parked queries, and stops parking and caching."""
        self.closed = True
        _open.discard(self)
        self.responses.clear()
        self.waits.close()

    async def respond(self, request: Request) -> Response | Wait | None:
        """Returns the handler's result, or None if it has failed in the middle of a stream.

        The caller runs this in `Channel.new_context`. It then parks the request, or sends the
        response, or only its end if `request.is_responding`.
        """
        if request.started_at == 0:
            request.started_at = monotonic()
        result: Response | Wait
        try:
            if not _accept_expectation(request):
                return status_response(HTTPStatus.EXPECTATION_FAILED)
            result = await self._handler(request)
            if self.closed and isinstance(result, Wait):
                request.wait_end = WaitEnd.SHUTDOWN
                result = await self._handler(request)
            if isinstance(result, Wait):
                if not request.may_wait:
                    raise RuntimeError("the handler has returned a Wait after its timeout")
                return result
        except asyncio.CancelledError:
            self._log_if_slow(request, None)
            raise
        except Exception as error:
            result = _error_response(request, error)
            if request.is_responding:
                return None
        self._log_if_slow(request, None if request.is_responding else len(result.body))
        return result.with_lines(request.response_lines) if request.response_lines else result

    def _log_if_slow(self, request: Request, size: int | None) -> None:
        took_s = monotonic() - request.started_at
        if took_s > self.slow_requests.threshold_s and request.is_timed:
            self.log_slow(request, took_s, current_user(), size)

    def log_slow(self, request: Request, took_s: float, user: str, size: int | None) -> None:
        """Records a slow request. `size` is that of the response's body, if it is known."""
        # These select a range of keys. Other parameters can contain tokens and values.
        target = {
            name: value.partition(";")[0]  # some clients separate parameters that way
            for name, value in request.query.items()
            if name in ("prefix", "recurse", "keys")
        }
        self.slow_requests.record(
            took_s,
            self.port,
            request.channel.client,
            user,
            request.method,
            [{"path": without_secret_path(request.path), **target}],
            request.content_length,
            size,
        )


_open: Final[set[Site]] = set()


def served_by_port() -> Counter[str]:
    """Returns the number of responses that were sent without a handler, by listener type."""
    served: Counter[str] = Counter()
    for site in _open:
        served[site.port] += site.served
    return served


def current_user() -> str:
    """Returns the user whose request the current task handles, or "" if there is none."""
    principal = PRINCIPAL.get()
    return "" if principal is None else principal.user


def _expectations(headers: MultiMapping[str]) -> list[str]:
    return header_list(headers, "Expect").replace(",", " ").split()


def _accept_expectation(request: Request) -> bool:
    """Notes that the client waits for `100 Continue`. Returns False for any other expectation."""
    expectations = request.parse_headers(_expectations)
    if expectations and not request.line.is_http10:
        if set(expectations) != {"100-continue"}:
            return False
        request.channel.owes_continue = request.content_length != 0
    return True


def _error_response(request: Request, error: Exception) -> Response:
    if isinstance(error, TimeoutError):
        return status_response(HTTPStatus.GATEWAY_TIMEOUT)
    if not (isinstance(error, ConnectionError) and request.channel.transport.is_closing()):
        _LOG.error("failed to handle an HTTP request; please report this error", exc_info=error)
    return status_response(HTTPStatus.INTERNAL_SERVER_ERROR)
