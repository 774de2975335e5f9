"""httpx transports that send requests for `http://SERVICE/` to the service's instances."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from contextlib import aclosing, closing, contextmanager
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Any, Unpack, cast

from kvstore.client import AsyncClient, Client, DeadlineError, UnavailableError
from kvstore.client.registry import Failure, timeout_s
from kvstore.integrations.exchange import Exchange, shortest
from kvstore.integrations.services import DiscoveryOptions, Route, Router, Service

try:
    import httpx
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "kvstore.integrations.httpx requires httpx; run: pip install httpx", name="httpx"
    ) from error

__all__ = ("AsyncServiceTransport", "Service", "ServiceTransport")

_TIMEOUTS = ("connect", "read", "write", "pool")
_EXTERNAL_HOST = "kvstore_external_host"
"""The extension that marks a request to a host that is not a service. Redirects inherit it."""


class ServiceTransport(httpx.BaseTransport):
    """A transport for `httpx.Client` with service discovery, load balancing and retries.

    httpx ignores the connection settings of a client that has a transport, so pass them here.

    Args:
        client: A kvstore client, or a function that creates one. The transport calls the function
            on first use in each process, and closes the client that it returns.
        verify: An SSL context, or whether to verify certificates with the default CA bundle.
        http2: Whether to enable HTTP/2.
        limits: Connection limits, which apply to each service separately.
        proxy: The proxy for hosts that are not services.
        trust_env: Whether to use the environment's CA bundle and, for hosts that are not services,
            its proxies.
        **options: See `DiscoveryOptions`.
    """

    def __init__(
        self,
        client: Client | Callable[[], Client],
        *,
        verify: ssl.SSLContext | bool = True,
        http2: bool = False,
        limits: httpx.Limits | None = None,
        proxy: str | httpx.Proxy | None = None,
        trust_env: bool = True,
        **options: Unpack[DiscoveryOptions],
    ) -> None:
        settings = _pool_settings(verify, http2, limits, trust_env)
        # httpx pools connections by address. With a pool per service, a connection that was
        # verified for one name is never used for another.
        self._router = Router(client, Client, lambda _: httpx.HTTPTransport(**settings), options)
        self._external = httpx.Client(proxy=proxy, **settings, **_pass_through_settings())

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Sends a request to an instance, or unchanged if its host is not a service."""
        if not _is_external_redirect(request):
            with _native_errors(request), self._router.request(*_target(request)) as route:
                if route is not None:
                    return self._send_to_service(route, request)
            _mark_external(request)
        return self._external.send(request, stream=True)

    def _send_to_service(
        self, route: Route[httpx.HTTPTransport], request: httpx.Request
    ) -> httpx.Response:
        exchange = _exchange(request, route)

        def send(address: str, port: int) -> tuple[httpx.Response, int]:
            attempt = _to_instance(request, route, address, port, exchange.connect_timeout)
            configured = attempt.extensions.get("timeout", {})
            remaining_s = timeout_s()
            timeouts = {name: shortest(configured.get(name), remaining_s) for name in _TIMEOUTS}
            attempt.extensions["timeout"] = timeouts
            response = route.pool.handle_request(attempt)
            if exchange.reads_body(response.status_code, response.headers):
                with closing(cast("httpx.SyncByteStream", response.stream)) as stream:
                    response.stream = httpx.ByteStream(b"".join(stream))
            timeouts["read"] = configured.get("read")  # the deadline does not cover other bodies
            return response, response.status_code

        return exchange.run(send, httpx.Response.close)

    def close(self) -> None:
        """Closes all connections and stops watching the services."""
        with closing(self._external):
            self._router.close()


class AsyncServiceTransport(httpx.AsyncBaseTransport):
    """A transport for `httpx.AsyncClient` under asyncio. It takes an `AsyncClient`, and otherwise
    the same arguments as `ServiceTransport`. If `client` is a function, it is called once in each
    event loop."""

    def __init__(
        self,
        client: AsyncClient | Callable[[], AsyncClient],
        *,
        verify: ssl.SSLContext | bool = True,
        http2: bool = False,
        limits: httpx.Limits | None = None,
        proxy: str | httpx.Proxy | None = None,
        trust_env: bool = True,
        **options: Unpack[DiscoveryOptions],
    ) -> None:
        settings = _pool_settings(verify, http2, limits, trust_env)
        self._router = Router(
            client, AsyncClient, lambda _: httpx.AsyncHTTPTransport(**settings), options
        )
        self._external = httpx.AsyncClient(proxy=proxy, **settings, **_pass_through_settings())

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Sends a request to an instance, or unchanged if its host is not a service."""
        if not _is_external_redirect(request):
            with _native_errors(request):
                async with self._router.request_async(*_target(request)) as route:
                    if route is not None:
                        return await self._send_to_service(route, request)
            _mark_external(request)
        return await self._external.send(request, stream=True)

    async def _send_to_service(
        self, route: Route[httpx.AsyncHTTPTransport], request: httpx.Request
    ) -> httpx.Response:
        exchange = _exchange(request, route)

        async def send(address: str, port: int) -> tuple[httpx.Response, int]:
            attempt = _to_instance(request, route, address, port, exchange.connect_timeout)
            response = await route.pool.handle_async_request(attempt)
            if exchange.reads_body(response.status_code, response.headers):
                async with aclosing(cast("httpx.AsyncByteStream", response.stream)) as stream:
                    response.stream = httpx.ByteStream(b"".join([each async for each in stream]))
            return response, response.status_code

        return await exchange.run_async(send, httpx.Response.aclose)

    async def aclose(self) -> None:
        """Closes all connections and stops watching the services."""
        async with aclosing(self._external):
            await self._router.close_async()


def _pool_settings(
    verify: ssl.SSLContext | bool, http2: bool, limits: httpx.Limits | None, trust_env: bool
) -> dict[str, Any]:
    """Returns the arguments for all pools. They share an SSL context, which is slow to create."""
    context = httpx.create_ssl_context(verify=verify, trust_env=trust_env)
    settings = {"verify": context, "http2": http2, "trust_env": trust_env}
    return settings if limits is None else {**settings, "limits": limits}


def _pass_through_settings() -> dict[str, Any]:
    """Returns the arguments for a client that only chooses the proxy for each request.

    Authentication, cookies and redirects belong to the application's client.
    """
    no_cookies = CookieJar(DefaultCookiePolicy(allowed_domains=()))
    return {"auth": httpx.Auth(), "cookies": no_cookies, "follow_redirects": False}


def _mark_external(request: httpx.Request) -> None:
    request.extensions = {**request.extensions, _EXTERNAL_HOST: request.url.host}


def _is_external_redirect(request: httpx.Request) -> bool:
    """Returns whether a host that is not a service has redirected the request to another host."""
    return bool(request.extensions.get(_EXTERNAL_HOST, request.url.host) != request.url.host)


def _target(request: httpx.Request) -> tuple[str, str, int | None, float | None]:
    url = request.url
    return url.scheme, url.host, url.port, request.extensions.get("timeout", {}).get("connect")


def _exchange(request: httpx.Request, route: Route[Any]) -> Exchange[httpx.Response]:
    return Exchange(
        route,
        request.method,
        request.headers,
        replayable=isinstance(request.stream, httpx.ByteStream),
        classify=_classify,
        connect_timeout=request.extensions.get("timeout", {}).get("connect"),
        path=request.url.path,
    )


def _to_instance(
    request: httpx.Request, route: Route[Any], address: str, port: int, connect_s: float | None
) -> httpx.Request:
    """Returns a copy for one instance, so that redirects, cookies and auth see the original URL."""
    timeouts = request.extensions.get("timeout", {})
    return httpx.Request(
        request.method,
        request.url.copy_with(host=address, port=port),
        headers=request.headers,
        stream=request.stream,
        extensions={
            "sni_hostname": route.service.server_name,
            **request.extensions,
            "timeout": {**timeouts, "connect": shortest(timeouts.get("connect"), connect_s)},
        },
    )


def _classify(error: Exception) -> Failure:
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return Failure.NOT_SENT
    if isinstance(error, httpx.PoolTimeout | httpx.LocalProtocolError):
        return Failure.CALLER
    return Failure.INSTANCE if isinstance(error, httpx.TransportError) else Failure.CALLER


@contextmanager
def _native_errors(request: httpx.Request) -> Iterator[None]:
    """Converts the resolver's exceptions to those of httpx."""
    try:
        yield
    except UnavailableError as error:
        raise httpx.ConnectError(str(error), request=request) from error
    except DeadlineError as error:
        raise httpx.ConnectTimeout(str(error), request=request) from error
    except TimeoutError as error:
        message = f"no response from {request.url.host} before the deadline"
        raise httpx.ReadTimeout(message, request=request) from error
