"""Decides which URLs name a service, and keeps a resolver and a connection pool for each."""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, NamedTuple, Self, TypedDict

from kvstore.client import AsyncClient, Client, DeadlineError, KvError
from kvstore.client.registry import (
    Balancer,
    Bulkhead,
    CircuitBreaker,
    Failure,
    Health,
    NoInstanceError,
    Outliers,
    RateLimiter,
    RetryPolicy,
    Selection,
    timeout_s,
)
from kvstore.client.registry.failures import UNAVAILABLE_STATUSES, judge, status_of
from kvstore.client.registry.limits import READY_TIMEOUT_S
from kvstore.client.registry.liveness import Liveness
from kvstore.client.registry.values import DEFAULT_NAMESPACE, HEALTHY
from kvstore.model.foreign_names import label_of
from kvstore.model.names import check_label

__all__ = ("SERVICES_MAX", "DiscoveryOptions", "Route", "Router", "Service", "DefaultBreakers")


SERVICES_MAX = 256
"""The maximum number of unlisted services that one transport watches. Names with an underscore,
which are often other hosts, have a limit of their own, beyond which they go to DNS."""

_DEFAULT_PORTS = {"http": 80, "https": 443, "ws": 80, "wss": 443}
_SHORT_NAME = re.compile(r"(?!localhost$|\d+$)[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_HOST_AND_PORT = re.compile(r"[a-z0-9_.-]+(:[1-9][0-9]*)?")


@dataclass(frozen=True, slots=True)
class Service:
    """The service behind a host name, and the settings for requests to it.

    Balancers, outlier detectors and circuit breakers have state, so give each service its own.
    """

    name: str = ""
    """The registered name. Defaults to the host name. Underscores stand for hyphens."""
    namespace: str | None = None
    """The namespace. Defaults to the transport's."""
    port: str = ""
    """The name of the port to connect to. Defaults to the main port."""
    selection: Selection = HEALTHY
    """A filter for the instances."""
    server_name: str = ""
    """The name for SNI and certificate verification. Defaults to the host name."""
    balancer: Balancer | None = None
    """The load balancing algorithm. Defaults to `RoundRobin`."""
    hash_header: str = ""
    """The request header whose value is the key for consistent hashing."""
    outliers: Outliers | None = None
    """Outlier detection. Defaults to `Outliers()`, and to skipping instances that are down."""
    retry: RetryPolicy | None = None
    """The retry policy. Defaults to the transport's."""
    timeout: float | None = None
    """Seconds until the response headers, including retries. Defaults to the transport's."""
    breaker: CircuitBreaker | bool = True
    """A circuit breaker, True for the default breakers, or False for none."""
    bulkhead: Bulkhead | None = None
    """A limit on the requests that are waiting for response headers."""
    limiter: RateLimiter | None = None
    """A limit on requests per second."""


class DiscoveryOptions(TypedDict, total=False):
    """The keyword arguments that all transports, adapters and middlewares accept."""

    services: Mapping[str, Service]
    """Services by `host` or `host:port`."""
    only_listed: bool
    """Whether only the hosts in `services` are services. By default, so is every host name without
    a dot or a port, except `localhost`. A name with an underscore is a service only while it has
    registered instances."""
    namespace: str
    """The namespace of the services. Defaults to `default`."""
    caller: str | None
    """The name of the calling service, or "" for any caller. If set, mesh policies apply."""
    retry: RetryPolicy | None
    """The retry policy. Defaults to `RetryPolicy()`. If set, it overrides the mesh policy."""
    timeout: float | None
    """Seconds until the response headers, including retries. By default, there is no limit."""


class Route[PoolT](NamedTuple):
    """Everything that one process needs to send requests to one host."""

    service: Service
    resolver: Any
    """A `Resolver` or an `AsyncResolver`, according to the client."""
    breaker: CircuitBreaker | None
    """The breaker that the service's settings provide."""
    pool: PoolT
    default_breakers: DefaultBreakers | None = None
    optional: bool = False
    """Whether the host is left to DNS while the service has no registered instance."""

    def breaker_for(self, path: str) -> CircuitBreaker | None:
        """Returns the breaker for a request to `path`."""
        self.resolver._current_liveness()
        return self.default_breakers.for_path(path) if self.default_breakers else self.breaker


@dataclass(slots=True)
class _Scope[PoolT]:
    """The routes of one process, or of one event loop in it."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    routes: dict[str, Route[PoolT]] = field(default_factory=dict)
    own_client: Any = None
    requests: int = 0
    """The number of requests in flight."""
    closing: bool = False
    """Whether to close the routes when the last request in flight has finished."""
    closer: asyncio.Task[None] | None = None

    def begin(self) -> Self:
        with self.lock:
            self.requests += 1
            self.closing = False
            return self

    def end(self, *, close: bool = False) -> list[Any]:
        """Ends a request or, with `close`, the use of the scope. Returns what is to be closed."""
        with self.lock:
            self.requests -= not close
            self.closing |= close
            if self.requests or not self.closing:
                return []
            pools, resources = self.detach()
            return [each for each in pools if each is not None] + resources

    def detach(self) -> tuple[list[PoolT], list[Any]]:
        with self.lock:
            routes, self.routes = list(self.routes.values()), {}
            clients, self.own_client = [self.own_client] if self.own_client else [], None
        return [each.pool for each in routes], [each.resolver for each in routes] + clients


class Router[PoolT]:
    """Maps URLs to routes, which it creates on first use. Thread-safe."""

    def __init__(
        self,
        client: Any,
        client_type: type[Client | AsyncClient],
        make_pool: Callable[[Service], PoolT],
        options: DiscoveryOptions,
    ) -> None:
        if unknown := options.keys() - DiscoveryOptions.__annotations__.keys():
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        self._client = client
        self._client_type = client_type
        if not callable(client):
            self._check_client(client)
        self._make_pool = make_pool
        self._options = options
        self._namespace = check_label(options.get("namespace", DEFAULT_NAMESPACE), "namespace")
        services = options.get("services", {})
        if not isinstance(services, Mapping) or not all(
            isinstance(each, Service) for each in services.values()
        ):
            raise TypeError(f"services is {services!r}; pass a mapping of host names to Service")
        self._listed = {
            host.lower(): self._with_defaults(host.lower(), service)
            for host, service in services.items()
        }
        # A forked child must neither use nor close its parent's connections and locks.
        # Likewise, each event loop needs its own.
        self._scopes: dict[tuple[int, asyncio.AbstractEventLoop | None], _Scope[PoolT]] = {}
        self._scope_per_loop = client_type is AsyncClient and callable(client)
        self._breakers: dict[tuple[int, str], DefaultBreakers] = {}
        """By process and host. They outlive the routes, along with the state of the instances."""

    def route(self, scheme: str, host: str, port: int | None) -> Route[PoolT] | None:
        """Returns the route for a URL, or None if the URL does not name a service.

        Raises:
            NoInstanceError: The service would exceed `SERVICES_MAX`.
        """
        route = self._find(scheme, host, port)
        return None if route and route.optional and not route.resolver.instances() else route

    def _find(self, scheme: str, host: str, port: int | None) -> Route[PoolT] | None:
        if scheme not in _DEFAULT_PORTS:
            return None
        key = host if port in (None, _DEFAULT_PORTS[scheme]) else f"{host}:{port}"
        if key not in self._listed and (
            self._options.get("only_listed") or not _SHORT_NAME.fullmatch(key)
        ):
            return None
        scope = self._scope()
        with scope.lock:
            if key not in scope.routes:
                unlisted = scope.routes.keys() - self._listed.keys()
                similar = sum(("_" in each) == ("_" in key) for each in unlisted)
                if key not in self._listed and similar >= SERVICES_MAX:
                    if "_" in key:
                        return None
                    raise NoInstanceError(
                        f"cannot watch more than {SERVICES_MAX} unlisted services; list {key!r} in "
                        "services="
                    )
                scope.routes[key] = self._create(key, scope)
            return scope.routes[key]

    @contextmanager
    def request(
        self, scheme: str, host: str, port: int | None, wait_s: float | None = None
    ) -> Iterator[Route[PoolT] | None]:
        """Like `route`, for the duration of a request, which `close` does not disturb.

        If the result depends on the registry, waits for it, but not beyond `wait_s` seconds.
        """
        scope = self._scope().begin()
        try:
            if (route := self._find(scheme, host, port)) and _is_undecided(route):
                with suppress(DeadlineError):
                    route.resolver.wait_ready(
                        timeout_s(min(wait_s or READY_TIMEOUT_S, READY_TIMEOUT_S))
                    )
            yield self.route(scheme, host, port)
        finally:
            _close(scope.end())

    @asynccontextmanager
    async def request_async(
        self, scheme: str, host: str, port: int | None, wait_s: float | None = None
    ) -> AsyncIterator[Route[PoolT] | None]:
        """Like `request`."""
        scope = self._scope().begin()
        try:
            route = self._find(scheme, host, port)
            if route and self._scope_per_loop and (scope.closer is None or scope.closer.done()):
                scope.closer = asyncio.create_task(_close_with_loop(scope), name="kvstore-routes")
            if route and _is_undecided(route):
                with suppress(DeadlineError):
                    await route.resolver.wait_ready(
                        timeout_s(min(wait_s or READY_TIMEOUT_S, READY_TIMEOUT_S))
                    )
            yield self.route(scheme, host, port)
        finally:
            await _close_async(scope.end())

    def close(self) -> None:
        """Closes the routes, as soon as no request is in flight. A later request reopens them."""
        _close(self._scope().end(close=True))

    async def close_async(self) -> None:
        """Like `close`."""
        scope = self._scope()
        await _close_async(scope.end(close=True))
        if closer := scope.closer:
            closer.cancel()
            await asyncio.wait([closer])

    def detach(self) -> tuple[list[PoolT], list[Any]]:
        """Discards this process's routes. Returns their pools, and the resolvers and client that
        the caller must close."""
        return self._scope().detach()

    def _scope(self) -> _Scope[PoolT]:
        pid = os.getpid()
        key = (pid, asyncio.get_running_loop() if self._scope_per_loop else None)
        if key not in self._scopes:
            for other, loop in list(self._scopes):
                if other == pid and loop and loop.is_closed():
                    self._scopes.pop((pid, loop), None)
        return self._scopes.get(key) or self._scopes.setdefault(key, _Scope())

    def _create(self, key: str, scope: _Scope[PoolT]) -> Route[PoolT]:
        service = self._listed.get(key)
        optional = service is None and "_" in key
        if service is None:
            # A service whose instances are all unhealthy still owns its name.
            selection = Selection(health=Health.ALL) if optional else HEALTHY
            service = self._with_defaults(key, Service(selection=selection))
        client = self._client
        if callable(client):
            client = scope.own_client = scope.own_client or self._check_client(client())
        pool = self._make_pool(service)
        resolver = client.registry.resolver(
            service.name,
            namespace=service.namespace,
            selection=service.selection,
            balancer=service.balancer,
            outliers=service.outliers,
            caller=self._options.get("caller"),
        )
        breakers = self._breakers.setdefault(
            (os.getpid(), key),
            DefaultBreakers(f"{service.namespace}/{service.name}", resolver._liveness),
        )
        resolver._liveness = breakers.liveness
        for oldest in list(self._breakers)[: -2 * SERVICES_MAX - len(self._listed)]:
            self._breakers.pop(oldest, None)
        if service.breaker is True:
            return Route(service, resolver, None, pool, breakers, optional)
        return Route(service, resolver, service.breaker or None, pool)

    def _with_defaults(self, key: str, service: Service) -> Service:
        if not _HOST_AND_PORT.fullmatch(key):
            raise ValueError(f"invalid host {key!r} in services; use 'host' or 'host:port'")
        host, _, port = key.partition(":")
        if port in ("80", "443"):
            raise ValueError(f"invalid host {key!r} in services; omit the default port")
        if self._options.get("caller") is not None and (service.balancer or service.outliers):
            raise ValueError(
                f"cannot set balancer or outliers for {key!r}, because with caller=, mesh policies "
                "configure them"
            )
        name = service.name or host
        return replace(
            service,
            name=check_label(label_of(name) if "_" in name else name, "service"),
            namespace=check_label(service.namespace or self._namespace, "namespace"),
            server_name=service.server_name or host,
            retry=service.retry or self._options.get("retry"),
            timeout=self._options.get("timeout") if service.timeout is None else service.timeout,
        )

    def _check_client(self, client: Any) -> Any:
        if not isinstance(client, self._client_type):
            raise TypeError(
                f"client is of type {type(client).__name__}; pass a "
                f"kvstore.client.{self._client_type.__name__} or a function that creates one"
            )
        return client


def _is_undecided(route: Route[Any]) -> bool:
    """An unreachable registry must not delay every request to a host that DNS may know."""
    return route.optional and not route.resolver.ready and not route.resolver.last_error


def _close(resources: list[Any]) -> None:
    with ExitStack() as stack:
        for each in reversed(resources):
            stack.callback(each.close)


async def _close_async(resources: list[Any]) -> None:
    async with AsyncExitStack() as stack:
        for each in reversed(resources):
            stack.push_async_callback(getattr(each, "aclose", None) or each.close)


async def _close_with_loop(scope: _Scope[Any]) -> None:
    """Waits to be canceled, as `asyncio.run` does before it closes its event loop."""
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    await _close_async(scope.end(close=True))


# ---- breakers -----------------------------------------------------------------------------------
# The default circuit breakers of a service, which reject only requests that are likely to fail.


_BREAKERS_MAX = 256


class DefaultBreakers:
    """One breaker for each recently used path, and one for the time when no instance responds."""

    def __init__(self, name: str, liveness: Liveness) -> None:
        self.liveness = liveness
        self._breaker = lru_cache(_BREAKERS_MAX)(
            lambda generation, path: CircuitBreaker(name, judge=self._judge)
        )

    def for_path(self, path: str) -> CircuitBreaker:
        """Returns the breaker for a request. A new instance replaces all breakers."""
        liveness = self.liveness
        return self._breaker(liveness.generation, "" if liveness.all_unresponsive() else path)

    def _judge(self, error: BaseException) -> Failure:
        """Counts only failures that show that no instance is available to serve the request."""
        status = status_of(error)
        unavailable = status is None or status in UNAVAILABLE_STATUSES
        is_local = isinstance(getattr(error, "reason", None) or error, KvError)
        if is_local or not unavailable or not self.liveness.all_failing():
            return Failure.CALLER
        return judge(error)
