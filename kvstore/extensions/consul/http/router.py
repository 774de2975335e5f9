"""Routing and common request validation for the Consul HTTP API.

A route is a method and a path under `/v1/`. If the path ends with a slash, the rest of the URL is a
name, which may itself contain slashes. Writes are authorized by the client's token (see `acl`).
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Iterable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, Protocol
from urllib.parse import unquote

from kvstore.api.access import AccessApi
from kvstore.api.authenticated_api import (
    Access,
    AuthenticatedApi,
    AuthenticatedRequest,
    Route,
)
from kvstore.api.context import ExtensionContext
from kvstore.errors import LEADER_CHANGED, TIMEOUT, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import SECRET_HEADER, NameReservedError
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.http.consistency import NO_CLUSTER_LEADER, BlockedReads
from kvstore.extensions.consul.http.essential import CheckLookup, has_essential_body, is_essential
from kvstore.extensions.consul.http.forwarding import DatacenterForwarder, WrongDatacenterError
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import (
    ConsulResult,
    Handler,
    dependencies_of,
    error_response,
    last_contact_ms,
    respond,
    to_api_error,
)
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.request_line import RequestLine
from kvstore.frontends.http.response import Response, text_response
from kvstore.frontends.http.wait import Wait
from kvstore.model.names import ValidationError
from kvstore.registry.authorization import PRINCIPAL

Routes = Mapping[tuple[str, str], Handler]
"""Handlers by method and path, such as ("GET", "catalog/services") and ("GET",
"health/service/")."""

_API_PREFIX: Final = "/v1/"
_ENTERPRISE: Final = {"ns": "Namespaces are", "partition": "Partitions are"}


class RouteGroup(Protocol):
    """A group of related endpoints, such as those under `/v1/catalog/`."""

    @property
    def routes(self) -> Routes:
        """Handlers by method and path."""


class _Endpoint:
    """The part of a route that depends only on the request line."""

    def __init__(self, handler: Handler, path: str, name: str, line: RequestLine) -> None:
        self.handler = handler
        self.path = path
        self.name = name
        self.is_public = path.startswith("status/")
        """As in Consul, the status needs no token."""
        self.takes_node_secret = path in ("catalog/register", "catalog/deregister")
        self.is_essential = is_essential(line, path)


class Router(AuthenticatedApi):
    """Dispatches requests to handlers and builds the responses."""

    def __init__(
        self,
        context: ExtensionContext,
        groups: Iterable[RouteGroup],
        blocked_reads: BlockedReads,
        has_check: CheckLookup,
    ) -> None:
        super().__init__(context)
        self._member = context.member
        self._store = context.store
        self._require_user = partial(_require_user, context.access)
        self._forwarder = DatacenterForwarder(context)
        self._blocked_reads = blocked_reads
        self._has_check = has_check
        self._exact: dict[str, dict[str, Handler]] = {}
        self._prefixed: dict[str, dict[str, Handler]] = {}
        self._prefixes: dict[str, list[str]] = {}
        """The keys of `_prefixed` by their first segment, the longest first."""
        for group in (*groups, self._forwarder):
            for (method, path), handler in group.routes.items():
                table = self._prefixed if path.endswith("/") else self._exact
                table.setdefault(path, {})[method] = handler
        for path in sorted(self._prefixed, key=len, reverse=True):
            self._prefixes.setdefault(path.partition("/")[0], []).append(path)

    def _error_response(self, request: Request, error: Exception) -> Response | None:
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
        return error_response(api_error, denies=self._access.enabled)

    def _lacks_leader(self, request: Request, error: Exception) -> bool:
        """Returns whether a read has failed for lack of a leader. A write keeps its error, which
        tells whether it may have been applied."""
        is_unconfirmed = request.method == "GET" and error in (TIMEOUT, LEADER_CHANGED)
        return is_unconfirmed and self._member.out_of_contact_s > 0

    def _requires_login(self) -> bool:
        return False  # ACL rules can allow anonymous clients to read and write

    def _route(self, request: Request) -> Route | Response:
        endpoint = request.line.endpoint
        if not isinstance(endpoint, _Endpoint):
            found = self._resolve(request)
            if not isinstance(found, _Endpoint):
                return found
            endpoint = request.line.endpoint = found
        handler, req = endpoint.handler, ConsulRequest(request, endpoint.name, self._require_user)
        if req.has_parameters:
            self._check(req)
        # The handler verifies a node's secret.
        has_secret = endpoint.takes_node_secret and bool(request.headers.get(SECRET_HEADER))
        access = Access.OPEN if has_secret or endpoint.is_public else Access.ACL
        return Route(
            lambda client: self._serve(handler, req, client),
            access,
            req.token,
            endpoint.is_essential,
        )

    async def _has_essential_body(self, client: AuthenticatedRequest) -> bool:
        endpoint = client.request.line.endpoint
        if not isinstance(endpoint, _Endpoint):
            return False
        req = ConsulRequest(client.request, endpoint.name, self._require_user)
        return await has_essential_body(req, endpoint.path, self._has_check)

    def _resolve(self, request: Request) -> _Endpoint | Route | Response:
        """Returns the endpoint that a request line names, unless no handler here serves it."""
        raw, _, query = request.line.target.partition("?")
        if raw in ("/", "*"):  # load balancers check these by default
            return text_response("Consul Agent")
        if "//" in raw:
            location = re.sub("/{2,}", "/", raw) + (f"?{query}" if query else "")
            return Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": location})
        path = raw.removeprefix(_API_PREFIX) if raw.startswith(_API_PREFIX) else ""
        names_datacenter = "dc" in request.line.first_values
        if names_datacenter and (remote := self._forwarder.target_of(request, path)) is not None:
            return self._route_to_remote(remote, ConsulRequest(request, ""))
        methods, name = self._find(path)
        if not methods:
            raise ApiError(
                HTTPStatus.NOT_FOUND, "Invalid URL path: not a recognized HTTP API endpoint"
            )
        handler = methods.get(request.method)
        if handler is None:
            allowed = {"Allow": ",".join(["OPTIONS", *methods])}
            if request.method == "OPTIONS":
                return Response(headers=allowed)
            text = f"method {request.method} not allowed"
            raise ApiError(HTTPStatus.METHOD_NOT_ALLOWED, text, allowed)
        return _Endpoint(handler, path, name, request.line)

    def _route_to_remote(self, remote: RemoteDatacenter, req: ConsulRequest) -> Route:
        # Only the other datacenter can verify the token.
        return Route(lambda _: self._forwarder.forward(remote, req), Access.OPEN)

    async def _serve(
        self, handler: Handler, req: ConsulRequest, client: AuthenticatedRequest
    ) -> Response | Wait:
        request = req.request
        req.permissions = client.permissions
        if is_foreign := req.index > 0 and await self._has_foreign_index(req):
            req.index = 0
            await asyncio.sleep(min(req.requested_wait_s(), limits.FOREIGN_INDEX_WAIT_S))
            await req.authenticate(self._access)
        was_open = not self._access.enabled
        result: ConsulResult | Wait | WrongDatacenterError
        try:
            result = await handler(req)
        except WrongDatacenterError as redirect:
            result = redirect.with_traceback(None)
        if isinstance(result, Wait):
            needs_leader = req.index and req.max_stale_s < math.inf
            return self._blocked_reads.guard(result, req.max_stale_s) if needs_leader else result
        if not isinstance(result, ConsulResult):
            return await self._forwarder.forward_to_named(result, req)
        denies = self._access.enabled
        if was_open and denies and request.method == "GET" and not req.index:
            return await self._respond(request)  # its token was ignored, so lists would be empty
        contact_ms = last_contact_ms(self._member)
        response = await respond(req, result, contact_ms=contact_ms, denies=denies)
        if request.is_repeated and not is_foreign:
            response.dependencies = dependencies_of(req, result, self._member, contact_ms)
        return response

    async def _has_foreign_index(self, req: ConsulRequest) -> bool:
        """Returns whether no member has reached the client's index, which then comes from Consul or
        from before a restore. No change would exceed it."""
        # The index of the event list is a hash.
        if not self._is_ahead(req) or req.request.path == "/v1/event/list":
            return False
        # Without a leader, this fails. The member could otherwise only block on an index that may
        # never be reached, or return an older result than the client has.
        await self._store.linearize()
        return self._is_ahead(req)

    def _is_ahead(self, req: ConsulRequest) -> bool:
        is_acl = req.request.path.startswith("/v1/acl/")
        return req.index > (self._access.state.acl.revision if is_acl else self._store.revision)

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


def _require_user(access: AccessApi) -> None:
    access.require_user(PRINCIPAL.get())
