"""A requests adapter that sends requests for `http://SERVICE/` to the service's instances."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, Unpack
from urllib.parse import urlsplit

from kvstore.client import Client, DeadlineError, UnavailableError
from kvstore.client.registry import Failure, timeout_s
from kvstore.integrations.exchange import Exchange, shortest
from kvstore.integrations.services import DiscoveryOptions, Route, Router, Service

try:
    import requests
    import urllib3
    from requests.adapters import DEFAULT_POOLSIZE, HTTPAdapter
    from urllib3.util.ssl_match_hostname import CertificateError
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "kvstore.integrations.requests requires requests; run: pip install requests",
        name="requests",
    ) from error

__all__ = ("Service", "ServiceAdapter")

_POOLED_INSTANCES_MAX = 256
"""The number of instances per service to which connections are kept. With requests' default of 10,
round robin over 11 instances would never reuse a connection."""
_EXTERNAL_HOST = "kvstore_external_host"
"""The hook event that marks a request to a host that is not a service. It is never dispatched, but
redirects inherit the hooks, and no other attribute could carry the mark."""


class ServiceAdapter(HTTPAdapter):
    """An adapter for `requests.Session` with service discovery, load balancing and retries.

    Args:
        client: A kvstore client, or a function that creates one. The adapter calls the function on
            first use in each process, and closes the client that it returns.
        pool_maxsize: The number of connections to keep for each instance or host.
        max_retries: The urllib3 retry setting for hosts that are not services.
        **options: See `DiscoveryOptions`.
    """

    def __init__(
        self,
        client: Client | Callable[[], Client],
        *,
        pool_maxsize: int = DEFAULT_POOLSIZE,
        max_retries: urllib3.Retry | int = 0,
        **options: Unpack[DiscoveryOptions],
    ) -> None:
        super().__init__(pool_maxsize=pool_maxsize, max_retries=max_retries)
        self._router = Router(client, Client, self._make_pool, options)

    def mount(self, session: requests.Session) -> requests.Session:
        """Mounts this adapter on `session` for HTTP and HTTPS, and returns the session."""
        session.mount("http://", self)
        session.mount("https://", self)
        return session

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: bool | str = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        """Sends a request to an instance, or unchanged if its host is not a service."""
        url = urlsplit(request.url or "")
        limits = _timeout_of(timeout)
        hooks: dict[str, Any] = request.hooks
        if hooks.get(_EXTERNAL_HOST, url.hostname) != url.hostname:
            # A host that is not a service must not redirect to one.
            return super().send(request, stream, timeout, verify, cert, proxies)
        try:
            with self._router.request(
                url.scheme, url.hostname or "", url.port, limits["connect"]
            ) as route:
                if route is not None:
                    return self._send_to_service(route, request, stream, limits, verify, cert)
        except UnavailableError as error:
            raise requests.ConnectionError(str(error), request=request) from error
        except DeadlineError as error:
            raise requests.ConnectTimeout(str(error), request=request) from error
        marked: dict[str, Any] = {**hooks, _EXTERNAL_HOST: url.hostname}
        request.hooks = marked
        return super().send(request, stream, timeout, verify, cert, proxies)

    def close(self) -> None:
        """Closes all connections and stops watching the services.

        Every session calls this, so requests in flight finish first, and later ones start again.
        """
        super().close()
        self._router.close()

    def __getstate__(self) -> NoReturn:
        raise TypeError("cannot pickle a ServiceAdapter; create one in each process")

    def _make_pool(self, service: Service) -> HTTPAdapter:
        settings = {**self.poolmanager.connection_pool_kw, "server_hostname": service.server_name}
        pool = HTTPAdapter()
        pool.init_poolmanager(_POOLED_INSTANCES_MAX, **settings)
        return pool

    def _send_to_service(
        self,
        route: Route[HTTPAdapter],
        request: requests.PreparedRequest,
        stream: bool,
        timeout: Mapping[str, Any],
        verify: bool | str,
        cert: Any,
    ) -> requests.Response:
        url = urlsplit(request.url or "")

        def send(address: str, port: int) -> tuple[requests.Response, int]:
            attempt = request.copy()
            host = f"[{address}]" if ":" in address else address
            attempt.url = f"{url.scheme}://{host}:{port}{request.path_url}"
            attempt.headers.setdefault("Host", url.netloc.rpartition("@")[2])
            # After a redirect, the session adds the credentials of the proxy, which is bypassed.
            attempt.headers.pop("Proxy-Authorization", None)
            limits: Any = urllib3.Timeout(
                connect=shortest(timeout["connect"], exchange.connect_timeout),
                read=timeout["read"],
                total=shortest(timeout.get("total"), timeout_s()),
            )
            try:
                response = route.pool.send(attempt, True, limits, verify, cert)
                if not stream and exchange.reads_body(response.status_code, response.headers):
                    _ = response.content
            except requests.RequestException as error:
                error.request = request
                raise
            return response, response.status_code

        exchange: Exchange[requests.Response] = Exchange(
            route,
            request.method or "",
            request.headers,
            replayable=isinstance(request.body, bytes | bytearray | str | None),
            classify=_classify,
            connect_timeout=shortest(timeout["connect"], timeout.get("total")),
            path=url.path,
        )
        # Redirects, cookies and auth must see the original URL and this adapter.
        response = exchange.run(send, requests.Response.close)
        original = self.build_response(request, response.raw)
        response.url, response.cookies = original.url, original.cookies
        response.request, response.connection = request, self
        connection = response.raw.connection
        if connection is not None and connection.sock is not None:
            connection.sock.settimeout(timeout["read"])  # the deadline does not cover the body
        return response


def _timeout_of(timeout: Any) -> dict[str, Any]:
    """Converts any form of requests' `timeout` to arguments for `urllib3.Timeout`."""
    if isinstance(timeout, urllib3.Timeout):
        timeout = timeout.clone()
        timeout.start_connect()
        parts = {
            "connect": timeout.connect_timeout,
            "read": timeout.read_timeout,
            "total": timeout.total,
        }
        return {name: s if isinstance(s, int | float) else None for name, s in parts.items()}
    connect, read = timeout if isinstance(timeout, tuple) else (timeout, timeout)
    return {"connect": connect, "read": read}


def _classify(error: Exception) -> Failure:
    lost = requests.ConnectionError | requests.exceptions.ChunkedEncodingError
    if not isinstance(error, lost | requests.Timeout):
        return Failure.CALLER
    reason = getattr(error.args[0], "reason", None) if error.args else None
    if isinstance(reason, urllib3.exceptions.SSLError) and reason.args:
        reason = reason.args[0]  # other TLS errors can also occur after the request was sent
    not_sent = (
        urllib3.exceptions.ConnectTimeoutError,
        urllib3.exceptions.NewConnectionError,
        ssl.SSLCertVerificationError,
        CertificateError,
    )
    return Failure.NOT_SENT if isinstance(reason, not_sent) else Failure.INSTANCE
