"""An aiohttp middleware that sends requests for `http://SERVICE/` to the service's instances."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from types import CellType
from typing import Self, Unpack
from weakref import WeakValueDictionary

from kvstore.client import AsyncClient, DeadlineError, UnavailableError
from kvstore.client.registry import Failure, deadline
from kvstore.integrations.exchange import IDEMPOTENT_METHODS, Exchange, shortest
from kvstore.integrations.services import DiscoveryOptions, Route, Router, Service

try:
    import aiohttp
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse
    from multidict import CIMultiDict
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "kvstore.integrations.aiohttp requires aiohttp; run: pip install aiohttp", name="aiohttp"
    ) from error

__all__ = ("Service", "ServiceMiddleware")

_lost: ContextVar[tuple[CellType, ClientRequest, Exception] | None] = ContextVar(
    "kvstore_lost_request", default=None
)
"""The task's latest request if the session may send it again, with its timeouts and its error."""
_external: WeakValueDictionary[int, ClientResponse] = WeakValueDictionary()
"""Responses of hosts that are not services, by the ID of their timer. A request shares its timer
only with its redirects. The session keeps the response, and thus the timer, until they are done."""


class ServiceMiddleware:
    """A middleware for `aiohttp.ClientSession` with service discovery, load balancing and retries.

    List it last, so that other middlewares see the original URL. A session does not close its
    middlewares, so call `close` or use `async with`.

    Args:
        client: A kvstore client, or a function that creates one. The middleware calls the function
            on first use in each process and event loop, and closes the client that it returns.
        **options: See `DiscoveryOptions`.
    """

    def __init__(
        self, client: AsyncClient | Callable[[], AsyncClient], **options: Unpack[DiscoveryOptions]
    ) -> None:
        self._router = Router(client, AsyncClient, lambda _: None, options)

    async def __call__(self, request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        """Sends a request to an instance, or unchanged if its host is not a service."""
        url = request.url
        if id(request._timer) in _external:  # a host that is not a service must not redirect to one
            return await handler(request)
        try:
            async with self._router.request_async(
                url.scheme, url.raw_host or "", url.port
            ) as route:
                if route is not None:
                    return await _send_to_service(route, request, handler)
        except UnavailableError as error:
            raise aiohttp.ClientConnectionError(str(error)) from error
        except DeadlineError as error:
            raise aiohttp.ConnectionTimeoutError(str(error)) from error
        response = _external[id(request._timer)] = await handler(request)
        return response

    async def close(self) -> None:
        """Stops watching the services."""
        await self._router.close_async()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


async def _send_to_service(
    route: Route[None], request: ClientRequest, handler: ClientHandlerType
) -> ClientResponse:
    url = request.url
    cell = _timeout_cell(handler)
    timeout, lost = cell.cell_contents, _lost.get()
    _lost.set(None)
    if lost and lost[0] is cell and lost[1] is not request:
        raise lost[2]  # the session's own retry would double the attempts
    replayable = isinstance(request.body, bytes | aiohttp.BytesPayload)
    exchange: Exchange[ClientResponse] = Exchange(
        route,
        request.method,
        request.headers,
        replayable=replayable,
        classify=_classify,
        path=url.path,
    )

    async def send(address: str, port: int) -> tuple[ClientResponse, int]:
        # The response takes its URL from `original_url`, so redirects and cookies are unaffected.
        request.url = url.with_host(address).with_port(port)
        request.update_expect_continue()  # each attempt waits for its own 100 Continue
        connect_s = shortest(timeout.sock_connect or None, exchange.connect_timeout)
        cell.cell_contents = aiohttp.ClientTimeout(
            timeout.total, timeout.connect, timeout.sock_read, connect_s, timeout.ceil_threshold
        )
        try:
            response = await handler(request)
            if exchange.reads_body(response.status, response.headers):
                await _wait_for_body(response)
        except TimeoutError as error:
            if not isinstance(error, aiohttp.ServerTimeoutError):
                exchange.stop_retrying()  # the session's total timeout has expired
            raise
        finally:
            request.url, cell.cell_contents = url, timeout
        return response, response.status

    request.update_proxy(None, None, None)
    if request.is_ssl():
        request.server_hostname = request.server_hostname or route.service.server_name
        # aiohttp 3.13 would reuse a connection that was verified for another name. Proxy headers
        # are part of its pool key, and are not sent without a proxy.
        request.proxy_headers = CIMultiDict(Host=request.server_hostname)
    try:
        with deadline(timeout.total or None):
            return await exchange.run_async(send, _release)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        resent = request.method in IDEMPOTENT_METHODS and _classify(error) is not Failure.NOT_SENT
        _lost.set((cell, request, error) if resent else None)
        if replayable or not resent:
            raise
        # After these two exceptions, the session would send the request again. aiohttp 3.13 does
        # so with what is left of the stream, and a PUT then stores a truncated body.
        raise aiohttp.ClientConnectionError(str(error)) from error


def _timeout_cell(handler: ClientHandlerType) -> CellType:
    """Returns the variable that holds the request's timeouts, or a stand-in if it is not visible.

    aiohttp does not pass them to middlewares, but the last middleware's handler closes over them.
    """
    try:
        return (handler.__closure__ or ())[handler.__code__.co_freevars.index("real_timeout")]
    except AttributeError, ValueError:
        return CellType(aiohttp.ClientTimeout())


async def _wait_for_body(response: ClientResponse) -> None:
    """Waits for the body without consuming it, unless it might not fit into the read buffer."""
    content = response.content
    try:
        if error := content.exception():
            raise error
        if not (content.is_eof() or "Content-Encoding" in response.headers) and (
            (response.content_length or 0) <= content.get_read_buffer_limits()[1]
        ):
            await content.wait_eof()
    except BaseException:
        response.close()
        raise


async def _release(response: ClientResponse) -> None:
    response.close()


def _classify(error: Exception) -> Failure:
    if isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError):
        return Failure.NOT_SENT
    if isinstance(
        error,
        aiohttp.ClientConnectionError
        | aiohttp.ClientResponseError
        | aiohttp.ClientPayloadError
        | OSError,
    ):
        return Failure.INSTANCE
    return Failure.CALLER
