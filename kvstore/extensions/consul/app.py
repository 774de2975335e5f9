"""Routing and common request validation for the Consul HTTP API.

A route is a method and a path under `/v1/`. If the path ends with a slash, the rest of the URL is a
name, which may itself contain slashes. Writes are authorized by the client's token (see `acl`).
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Protocol
from urllib.parse import unquote

from aiohttp import web

from kvstore.base.async_interface import in_background
from kvstore.errors import LEADER_CHANGED, TIMEOUT, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.endpoints import AclEndpoints
from kvstore.extensions.consul.agent import AgentReads, AgentWrites
from kvstore.extensions.consul.autopilot import AutopilotEndpoints
from kvstore.extensions.consul.catalog.endpoints import CatalogEndpoints
from kvstore.extensions.consul.catalog.health import HealthEndpoints
from kvstore.extensions.consul.catalog.lookups import ServiceReader
from kvstore.extensions.consul.catalog.nodes import SECRET_HEADER, NameReservedError
from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.checks.expiry import CheckReaper
from kvstore.extensions.consul.cluster import ClusterEndpoints
from kvstore.extensions.consul.events import EventEndpoints
from kvstore.extensions.consul.http.consistency import NO_CLUSTER_LEADER, BlockedReads
from kvstore.extensions.consul.http.forwarding import DatacenterForwarder, WrongDatacenterError
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import (
    DENY_BY_DEFAULT,
    ConsulResult,
    Handler,
    error_response,
    last_contact_ms,
    offer_result,
    respond,
    to_api_error,
)
from kvstore.extensions.consul.kv.endpoints import KvEndpoints
from kvstore.extensions.consul.kv.store import KeyStore
from kvstore.extensions.consul.kv.watches import KeyWatches
from kvstore.extensions.consul.prepared_queries import QueryEndpoints
from kvstore.extensions.consul.sessions.checks import SessionChecks
from kvstore.extensions.consul.sessions.endpoints import SessionEndpoints
from kvstore.extensions.consul.sessions.lock_delays import LockDelays
from kvstore.extensions.consul.snapshot.endpoints import SnapshotEndpoints
from kvstore.extensions.consul.storage import Leases
from kvstore.extensions.consul.txn import TxnEndpoint
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.interface import (
    Access,
    AuthenticatedApi,
    AuthenticatedRequest,
    BodyTooLargeError,
    Route,
    ServerContext,
)
from kvstore.model.interface import ValidationError
from kvstore.registry.interface import RegistryService

Routes = Mapping[tuple[str, str], Handler]
"""Handlers by method and path, such as ("GET", "catalog/services") and ("GET",
"health/service/")."""

_API_PREFIX: Final = "/v1/"
_ENTERPRISE: Final = {"ns": "Namespaces are", "partition": "Partitions are"}


def make_app(context: ServerContext) -> web.Application:
    """Creates the aiohttp application for the Consul listeners."""
    router = Router(context)
    app = router.application()
    view = ConsulView(context.member, context.registry.catalog)
    router.add_routes([*service_groups(context, app, view), *key_groups(context, app, view)])
    _run_with(app, {"consul blocked reads": router.blocked_reads.run})
    return app


class Router(AuthenticatedApi):
    """Dispatches requests to handlers and builds the responses."""

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context)
        self._member = context.member
        self._require_user = context.authenticator.require_user
        self._registry: RegistryService = context.registry
        self._forwarder = DatacenterForwarder(context)
        self.blocked_reads = BlockedReads(context.member)
        self._exact: dict[str, dict[str, Handler]] = {}
        self._prefixed: dict[str, dict[str, Handler]] = {}
        self._prefixes: dict[str, list[str]] = {}
        """The keys of `_prefixed` by their first segment, the longest first."""

    def add_routes(self, groups: Iterable[RouteGroup]) -> None:
        """Builds the route tables. Call it once."""
        for group in (*groups, self._forwarder):
            for (method, path), handler in group.routes.items():
                table = self._prefixed if path.endswith("/") else self._exact
                table.setdefault(path, {})[method] = handler
        for path in sorted(self._prefixed, key=len, reverse=True):
            self._prefixes.setdefault(path.partition("/")[0], []).append(path)

    def _error_response(self, request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case ApiError():
                api_error = error
            case NameReservedError():
                api_error = ApiError(HTTPStatus.CONFLICT, str(error))
            case ValidationError():
                api_error = ApiError(HTTPStatus.BAD_REQUEST, str(error))
            case BodyTooLargeError():
                api_error = ApiError(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"Request body({error.size} bytes) too large, max size: {error.max_bytes} "
                    "bytes.",
                )
            case EtcdError() if self._lacks_leader(request, error):
                api_error = ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER)
            case EtcdError():
                api_error = to_api_error(error)
            case _:
                return None
        response = error_response(api_error)
        if self._authenticator.enabled:
            response.headers.update(DENY_BY_DEFAULT)
        return response

    def _lacks_leader(self, request: web.Request, error: Exception) -> bool:
        """Returns whether a read has failed for lack of a leader. A write keeps its error, which
        tells whether it may have been applied."""
        is_unconfirmed = request.method == "GET" and error in (TIMEOUT, LEADER_CHANGED)
        return is_unconfirmed and self._member.cluster.out_of_contact_s > 0

    def _requires_login(self) -> bool:
        return False  # ACL rules can allow anonymous clients to read and write

    def _route(self, request: web.Request) -> Route | web.Response:
        raw, _, query = request.raw_path.partition("?")
        if raw in ("/", "*"):  # load balancers check these by default
            return web.Response(text="Consul Agent")
        if "//" in raw:
            location = re.sub("/{2,}", "/", raw) + (f"?{query}" if query else "")
            return web.Response(
                status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": location}
            )
        path = raw.removeprefix(_API_PREFIX) if raw.startswith(_API_PREFIX) else ""
        return self._route_endpoint(request, path, query)

    def _route_endpoint(self, request: web.Request, path: str, query: str) -> Route | web.Response:
        remote = self._forwarder.target_of(request, path) if "dc" in request.query else None
        if remote is not None:
            forwarded = ConsulRequest(request, "")
            # Only the other datacenter can verify the token.
            return Route(lambda _: self._forwarder.forward(remote, forwarded), Access.OPEN)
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
        req = ConsulRequest(request, name, self._require_user)
        if query:
            self._check(req)
        # As in Consul, the status is public. The handler of a heartbeat verifies its secret.
        is_heartbeat = path == "catalog/register" and bool(request.headers.get(SECRET_HEADER))
        access = Access.OPEN if is_heartbeat or path.startswith("status/") else Access.ACL
        return Route(partial(self._serve, handler, req), access, req.token)

    async def _serve(
        self, handler: Handler, req: ConsulRequest, client: AuthenticatedRequest
    ) -> web.StreamResponse:
        request = req.request
        req.permissions = client.permissions
        if is_foreign := req.index and await self._has_foreign_index(req):
            req.index = 0
            await asyncio.sleep(min(req.requested_wait_s(), limits.FOREIGN_INDEX_WAIT_S))
            await req.authenticate(self._authenticator)
        was_open = not self._authenticator.enabled
        result: ConsulResult | WrongDatacenterError
        try:
            if req.index and req.max_stale_s < math.inf and request.method == "GET":
                result = await self.blocked_reads.serve(handler, req)
            else:
                result = await handler(req)
        except WrongDatacenterError as redirect:
            result = redirect.with_traceback(None)
        if not isinstance(result, ConsulResult):
            return await self._forwarder.forward_to_named(result, req)
        may_repeat = request.method == "GET" and not req.index
        if was_open and may_repeat and self._authenticator.enabled:
            return await self._respond(request)  # its token was ignored, so lists would be empty
        if not is_foreign:
            offer_result(req, result, self._registry)
        contact_ms, denies = last_contact_ms(self._registry), self._authenticator.enabled
        return await respond(req, result, contact_ms=contact_ms, denies=denies)

    async def _has_foreign_index(self, req: ConsulRequest) -> bool:
        """Returns whether no member has reached the client's index, which then comes from Consul or
        from before a restore. No change would exceed it."""
        # The index of the event list is a hash.
        if not self._is_ahead(req) or req.request.path == "/v1/event/list":
            return False
        # Without a leader, this fails. The member could otherwise only block on an index that may
        # never be reached, or return an older result than the client has.
        await self._member.linearize()
        return self._is_ahead(req)

    def _is_ahead(self, req: ConsulRequest) -> bool:
        member, is_acl = self._member, req.request.path.startswith("/v1/acl/")
        return req.index > (member.users.state.acl.revision if is_acl else member.revision)

    def _find(self, path: str) -> tuple[dict[str, Handler], str]:
        """Returns the path's handlers by method, and the name that follows the route."""
        methods = self._exact.get(unquote(path) if "%" in path else path)
        if methods is not None:
            return methods, ""
        for start in self._prefixes.get(path.partition("/")[0], []):
            if path.startswith(start):
                name = path[len(start) :]
                name = unquote(name, errors="surrogateescape") if "%" in name else name
                return self._prefixed[start], name
        return {}, ""

    def _check(self, req: ConsulRequest) -> None:
        """Validates the query parameters common to all endpoints."""
        for name, what in _ENTERPRISE.items():
            if req.text(name):
                raise ApiError(
                    HTTPStatus.BAD_REQUEST,
                    f'Invalid query parameter: "{name}" - {what} a Consul Enterprise feature',
                )
        req.parse_consistency()
        if req.text("dc") and not self._forwarder.knows(req.text("dc")):
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")


# ---- route groups --------------------------------------------------------------------------------


class RouteGroup(Protocol):
    """A group of related endpoints, such as those under `/v1/catalog/`."""

    @property
    def routes(self) -> Routes:
        """Handlers by method and path."""


def _run_with(
    app: web.Application, work: Mapping[str, Callable[[], Coroutine[Any, Any, None]]]
) -> None:
    """Runs background tasks, given by name, for as long as the application."""
    stack = AsyncExitStack()

    async def start(_app: web.Application) -> None:
        for name, run in work.items():
            await stack.enter_async_context(in_background(run, name))

    app.on_startup.append(start)
    app.on_cleanup.append(lambda _app: stack.aclose())


def service_groups(
    context: ServerContext, app: web.Application, view: ConsulView
) -> Sequence[RouteGroup]:
    """Creates the service discovery endpoints and ties their lifetime to the application's."""
    registrar = Registrar(context, view)
    reaper = CheckReaper(context, view, registrar)
    reader = ServiceReader(context, view)
    snapshots = SnapshotEndpoints(context, view.keys)

    async def start(_app: web.Application) -> None:
        view.start()

    async def stop(_app: web.Application) -> None:
        await snapshots.stop()
        view.stop()

    async def release_blocked_queries(_app: web.Application) -> None:
        view.change_index.close()

    app.on_startup.append(start)
    app.on_cleanup.append(stop)
    _run_with(app, {"consul nodes": view.keys.run, "consul checks": reaper.run})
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
    member = context.member
    watches, delays, leases = (
        KeyWatches(member, context.authenticator),
        LockDelays(member),
        Leases(member),
    )
    store = KeyStore(context, delays)
    session_checks = SessionChecks(context, view, leases)
    acls = AclEndpoints(context, view)

    async def release_blocked_queries(_app: web.Application) -> None:
        watches.stop()
        acls.change_index.close()

    _run_with(
        app,
        {
            "consul lock delays": delays.run,
            "consul sessions": session_checks.run,
            "consul keys": store.index.run,
        },
    )
    app.on_shutdown.append(release_blocked_queries)
    return (
        KvEndpoints(store, watches),
        SessionEndpoints(context, watches, leases, session_checks, store.index),
        TxnEndpoint(context, store, view),
        EventEndpoints(context, watches, leases),
        acls,
    )
