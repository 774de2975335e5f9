"""Routing and common request validation for the Consul HTTP API.

A route is a method and a path under `/v1/`. If the path ends with a slash, the rest of the URL is a
name, which may itself contain slashes. Writes are authorized by the client's token (see `acl`).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, Protocol
from urllib.parse import unquote

from aiohttp import web

from kvstore.base.go_values import BadValueError, parse_duration
from kvstore.errors import EtcdError
from kvstore.extensions.consul.acl.endpoints import AclEndpoints
from kvstore.extensions.consul.agent import AgentReads, AgentWrites
from kvstore.extensions.consul.catalog import CatalogEndpoints
from kvstore.extensions.consul.check_expiry import CheckReaper
from kvstore.extensions.consul.cluster import AutopilotEndpoints, ClusterEndpoints
from kvstore.extensions.consul.events import EventEndpoints
from kvstore.extensions.consul.forwarding import DatacenterForwarder, WrongDatacenterError
from kvstore.extensions.consul.health import HealthEndpoints
from kvstore.extensions.consul.key_watches import KeyWatches
from kvstore.extensions.consul.kv import KvEndpoints
from kvstore.extensions.consul.kv_store import KeyStore
from kvstore.extensions.consul.lock_delays import LockDelays
from kvstore.extensions.consul.lookups import ServiceReader
from kvstore.extensions.consul.prepared_queries import QueryEndpoints
from kvstore.extensions.consul.registration import Registrar
from kvstore.extensions.consul.request import ConsulRequest
from kvstore.extensions.consul.response import (
    DENY_BY_DEFAULT,
    ConsulResult,
    error_response,
    offer_result,
    respond,
    to_api_error,
)
from kvstore.extensions.consul.session_checks import SessionChecks
from kvstore.extensions.consul.sessions import SessionEndpoints
from kvstore.extensions.consul.snapshot import SnapshotEndpoints
from kvstore.extensions.consul.storage import Leases
from kvstore.extensions.consul.txn import TxnEndpoint
from kvstore.extensions.consul.view import ConsulView
from kvstore.frontends.http.api_base import ApiError, HttpApi
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.context import ServerContext
from kvstore.frontends.http.cross_origin import OriginPolicy, host_check
from kvstore.frontends.http.fast_path import exchange_of
from kvstore.frontends.http.messages import new_application
from kvstore.model.names import ValidationError

Handler = Callable[[ConsulRequest], Awaitable[ConsulResult]]
Routes = Mapping[tuple[str, str], Handler]
"""Handlers by method and path, such as ("GET", "catalog/services") and ("GET",
"health/service/")."""

_API_PREFIX: Final = "/v1/"
_ENTERPRISE: Final = {"ns": "Namespaces are", "partition": "Partitions are"}


def make_app(context: ServerContext) -> web.Application:
    """Creates the aiohttp application for the Consul listeners."""
    hosts = context.hosts
    # A middleware costs 1 KB per blocked request, so install it only when hosts are restricted.
    checks = [host_check(hosts)] if hosts and "*" not in hosts else []
    app = new_application(middlewares=checks)
    view = ConsulView(context.node, context.registry.catalog)
    groups = [*service_groups(context, app, view), *key_groups(context, app, view)]
    router = Router(context, groups)
    app.router.add_route("*", "/{path:.*}", router.handle)
    return app


class Router(HttpApi):
    """Dispatches requests to handlers and builds the responses."""

    def __init__(self, context: ServerContext, groups: Iterable[RouteGroup]) -> None:
        self._context = context
        self.users = context.node.users
        self._forwarder = DatacenterForwarder(context)
        self._cross_origin = OriginPolicy(context)
        self._exact: dict[str, dict[str, Handler]] = {}
        self._prefixed: dict[str, dict[str, Handler]] = {}
        for group in (*groups, self._forwarder):
            for (method, path), handler in group.routes.items():
                table = self._prefixed if path.endswith("/") else self._exact
                table.setdefault(path, {})[method] = handler

    def _error_response(self, _request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case ApiError():
                api_error = error
            case ValidationError():
                api_error = ApiError(HTTPStatus.BAD_REQUEST, str(error))
            case BodyTooLargeError():
                api_error = ApiError(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"Request body({error.size} bytes) too large, max size: {error.max_bytes} "
                    "bytes.",
                )
            case EtcdError():
                api_error = to_api_error(error)
            case _:
                return None
        return self._with_default_policy(error_response(api_error))

    def _with_default_policy(self, response: web.Response) -> web.Response:
        if self._context.authenticator.enabled:
            response.headers.update(DENY_BY_DEFAULT)
        return response

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        raw, _, query = request.raw_path.partition("?")
        if "//" in raw:
            clean = re.sub("/{2,}", "/", raw)
            location = f"{clean}?{query}" if query else clean
            return web.Response(
                status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": location}
            )
        self._cross_origin.check(request)
        path = raw.removeprefix(_API_PREFIX) if raw.startswith(_API_PREFIX) else ""
        remote = self._forwarder.target_of(request, path)
        if remote is not None:
            return await self._forwarder.forward(remote, ConsulRequest(request, ""))
        methods, name = self._find(path)
        if not methods:
            raise ApiError(
                HTTPStatus.NOT_FOUND, "Invalid URL path: not a recognized HTTP API endpoint"
            )
        handler = methods.get(request.method)
        if handler is None:
            allowed = {"Allow": ",".join(["OPTIONS", *methods])}
            if request.method == "OPTIONS":
                return web.Response(headers=allowed)
            text = f"method {request.method} not allowed"
            raise ApiError(HTTPStatus.METHOD_NOT_ALLOWED, text, allowed)
        req = ConsulRequest(request, name, self._context.authenticator.require_user)
        if query:
            self._check(req)
        # As in Consul, the status is public.
        if not path.startswith("status/"):
            await req.authenticate(self._context.authenticator)
        elif (exchange := exchange_of(request)) is not None:
            exchange.is_authorized = lambda: True
        was_open = not self._context.authenticator.enabled
        try:
            result = await handler(req)
        except WrongDatacenterError as redirect:
            return await self._forwarder.forward_to_named(redirect, req)
        may_repeat = request.method == "GET" and not req.index
        if was_open and may_repeat and self._context.authenticator.enabled:
            return await self._respond(request)  # its token was ignored, so lists would be empty
        offer_result(req, result, self._context.registry)
        response = await respond(req, result, has_leader=self._context.registry.has_leader)
        return self._with_default_policy(response)

    def _find(self, path: str) -> tuple[Mapping[str, Handler], str]:
        """Returns the path's handlers by method, and the name that follows the route."""
        methods = self._exact.get(unquote(path) if "%" in path else path)
        if methods is not None:
            return methods, ""
        start = path[: path.rfind("/") + 1]
        while start:
            methods = self._prefixed.get(start)
            if methods is not None:
                name = path[len(start) :]
                return methods, unquote(name, errors="surrogateescape") if "%" in name else name
            start = start[: start.rstrip("/").rfind("/") + 1]
        return {}, ""

    def _check(self, req: ConsulRequest) -> None:
        """Validates the query parameters common to all endpoints."""
        for name, what in _ENTERPRISE.items():
            if req.text(name):
                raise ApiError(
                    HTTPStatus.BAD_REQUEST,
                    f'Invalid query parameter: "{name}" - {what} a Consul Enterprise feature',
                )
        if req.has("stale") and req.has("consistent"):
            raise ApiError(
                HTTPStatus.BAD_REQUEST,
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            )
        stale = req.text("max_stale")
        if stale and not _is_duration(stale):
            raise ApiError(HTTPStatus.BAD_REQUEST, f'Invalid max_stale value "{stale}"')
        if not self._forwarder.knows(req.text("dc") or self._context.datacenter):
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")


def _is_duration(text: str) -> bool:
    try:
        parse_duration(text)
    except BadValueError:
        return False
    return True


# ---- route groups --------------------------------------------------------------------------------


class RouteGroup(Protocol):
    """A group of related endpoints, such as those under `/v1/catalog/`."""

    @property
    def routes(self) -> Routes:
        """Handlers by method and path."""


def service_groups(
    context: ServerContext, app: web.Application, view: ConsulView
) -> Sequence[RouteGroup]:
    """Creates the service discovery endpoints and ties their lifetime to the application's."""
    registrar = Registrar(context, view)
    reaper = CheckReaper(context, view, registrar)
    reader = ServiceReader(context, view)
    snapshots = SnapshotEndpoints(context, view.keys)

    async def lifespan(_app: web.Application) -> AsyncIterator[None]:
        view.start()
        tasks = (
            asyncio.create_task(view.keys.run(), name="consul nodes"),
            asyncio.create_task(reaper.run(), name="consul checks"),
        )
        yield
        await snapshots.stop()
        view.stop()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def release_blocked_queries(_app: web.Application) -> None:
        view.change_index.close()

    app.cleanup_ctx.append(lifespan)
    app.on_shutdown.append(release_blocked_queries)
    return (
        AgentWrites(context, registrar),
        AgentReads(context, reader),
        CatalogEndpoints(reader, registrar),
        HealthEndpoints(reader),
        ClusterEndpoints(context),
        AutopilotEndpoints(context),
        snapshots,
        QueryEndpoints(context, reader),
    )


def key_groups(
    context: ServerContext, app: web.Application, view: ConsulView
) -> Sequence[RouteGroup]:
    """Creates the KV, session, event and ACL endpoints, which live as long as the application."""
    node = context.node
    watches, delays, leases = (
        KeyWatches(node, context.authenticator),
        LockDelays(node),
        Leases(node),
    )
    store = KeyStore(context, delays)
    session_checks = SessionChecks(context, view, leases)
    acls = AclEndpoints(context)

    async def lifespan(_app: web.Application) -> AsyncIterator[None]:
        delays.start()
        task = asyncio.create_task(session_checks.run(), name="consul sessions")
        yield
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        delays.stop()

    async def release_blocked_queries(_app: web.Application) -> None:
        watches.stop()
        acls.change_index.close()

    app.cleanup_ctx.append(lifespan)
    app.on_shutdown.append(release_blocked_queries)
    return (
        KvEndpoints(store, watches),
        SessionEndpoints(context, watches, leases, session_checks),
        TxnEndpoint(context, store, view),
        EventEndpoints(context, watches, leases),
        acls,
    )
