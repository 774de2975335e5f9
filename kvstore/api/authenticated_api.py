"""The base class of the extensions' HTTP APIs, which checks each request before its handler runs.

An API only finds a request's `Route`. The Host name, the origin, the credential and the user's
rate limit are checked here, and a route requires a user unless it declares otherwise.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from enum import Enum, auto
from typing import final

from mypy_extensions import mypyc_attr

from kvstore.api.access import AccessApi
from kvstore.api.context import ExtensionContext
from kvstore.base.network.origins import READ_METHODS
from kvstore.frontends.grpc.delayed_calls import respond_late
from kvstore.frontends.http.application import Application, AuthenticatedApplication
from kvstore.frontends.http.bodies import read_body
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.http_api import HttpApi
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Check, Response
from kvstore.frontends.http.wait import Wait
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine.auth.permissions import UserPermissions


class Access(Enum):
    """Which clients reach a route's handler while authentication is enabled."""

    USER = auto()
    """Users, identified by the Authorization header, `Route.token` or a client certificate."""
    ACL = auto()
    """Also holders of ACL tokens, and anonymous clients. The only token is `Route.token`."""
    OPEN = auto()
    """All clients. Credentials are ignored."""


@mypyc_attr(allow_interpreted_subclasses=True)
class AuthenticatedRequest:
    """A request that its route admits. The handler must still check `permissions`."""

    def __init__(
        self, request: Request, token: str, permissions: UserPermissions | None, access: AccessApi
    ) -> None:
        self.request = request
        self.token = token
        self.permissions = permissions
        """None if the client is unrestricted or the route is open."""
        self.access = access

    async def body(self, max_bytes: int) -> bytes:
        """Returns the body, which only a user may make large. Raises `BodyTooLargeError`."""
        return await read_body(self.request, max_bytes, self._require_user)

    def _require_user(self) -> None:
        self.access.require_user(PRINCIPAL.get())


class Route:
    """How to serve one request."""

    def __init__(
        self,
        handler: Callable[[AuthenticatedRequest], Awaitable[Response | Wait]],
        access: Access = Access.USER,
        token: str = "",
        is_essential: bool = False,
    ) -> None:
        self.handler = handler
        self.access = access
        self.token = token
        """A token from a source that is specific to the API, such as a cookie."""
        self.is_essential = is_essential
        """Whether the request deletes, renews or reports health, so that no rate limit applies."""


@mypyc_attr(allow_interpreted_subclasses=True)
class AuthenticatedApi(HttpApi):
    """An HTTP API of a member. Subclasses implement `_route` and `_error_response`."""

    def __init__(self, context: ExtensionContext) -> None:
        super().__init__(context.access)
        self._access = context.access
        self._origin_policy = context.serve.origin_policy
        self._cache = context.registry.responses

    def application(
        self, lifespan: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    ) -> Application:
        """Returns the application for a listener that serves only this API."""
        middlewares = (origin_check(self._origin_policy, self._requires_login),)
        return AuthenticatedApplication(self.handle, middlewares, self._cache, lifespan)

    def _requires_login(self) -> bool:
        """Returns whether a client without credentials gets no stored data."""
        return self._access.enabled

    @abstractmethod
    def _route(self, request: Request) -> Route | Response:
        """Returns the route, or a response without stored data, such as a redirect.

        The client is not authenticated yet. Exceptions are passed to `_error_response`.
        """

    def _check_write(self, _request: Request, _access: Access) -> None:
        """Raises if the API restricts writes beyond the user's permissions, and denies this one."""

    async def _has_essential_body(self, _client: AuthenticatedRequest) -> bool:
        """Like `Route.is_essential`, where only the body tells. It is called only for a request
        that exceeds a rate limit."""
        return False

    @final
    async def _respond(self, request: Request) -> Response | Wait:
        route = self._route(request)
        if not isinstance(route, Route):
            return route
        admitted, token = route.access, route.token
        if request.method not in READ_METHODS:
            self._check_write(request, admitted)
        access = self._access
        if admitted is Access.ACL:
            permissions = await access.authenticate(request, token, acl=True)
        elif admitted is Access.OPEN:
            token, permissions = "", None
            request.is_authorized = _while_unchanged(access)
        else:
            token = await access.authenticate_user(request, token)
            permissions = access.current_permissions()
        client = AuthenticatedRequest(request, token, permissions, access)
        limits = request.limits = access.limits_of(PRINCIPAL.get())
        if not request.is_counted:
            request.is_counted, peer = True, request.channel.client
            if route.is_essential:
                if delay_s := limits.count_paced(peer):
                    return await respond_late(route.handler(client), delay_s)
            elif not limits.try_admit(peer):
                # Both paths start again, because the credential may have been revoked meanwhile.
                if await self._has_essential_body(client):
                    return await respond_late(self._respond(request), limits.count_paced(peer))
                await limits.admit(peer)
                return await self._respond(request)
        return await route.handler(client)


def _while_unchanged(access: AccessApi) -> Check:
    """Returns the check of a public response, which can tell whether authentication is enabled."""
    was_enabled = access.enabled
    return lambda: access.enabled == was_enabled
