"""The base class of the extensions' HTTP APIs, which checks each request before its handler runs.

An API only finds a request's `Route`. The Host name, the origin and the credential are checked
here, and a route requires a user unless it declares otherwise.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from enum import Enum, auto
from typing import NamedTuple, final

from kvstore.api.access import AccessApi
from kvstore.api.context import ExtensionContext
from kvstore.base.network.origins import READ_METHODS
from kvstore.frontends.http.api_base import HttpApi
from kvstore.frontends.http.application import Application, AuthenticatedApplication
from kvstore.frontends.http.bodies import read_body
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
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


class AuthenticatedRequest(NamedTuple):
    """A request that its route admits. The handler must still check `permissions`."""

    request: Request
    token: str
    permissions: UserPermissions | None
    """None if the client is unrestricted or the route is open."""
    access: AccessApi

    async def body(self, max_bytes: int) -> bytes:
        """Returns the body, which only a user may make large. Raises `BodyTooLargeError`."""
        return await read_body(self.request, max_bytes, self._require_user)

    def _require_user(self) -> None:
        self.access.require_user(PRINCIPAL.get())


class Route(NamedTuple):
    """How to serve one request."""

    handler: Callable[[AuthenticatedRequest], Awaitable[Response | Wait]]
    access: Access = Access.USER
    token: str = ""
    """A token from a source that is specific to the API, such as a cookie."""


class AuthenticatedApi(HttpApi):
    """An HTTP API of a member. Subclasses implement `_route` and `_error_response`."""

    def __init__(self, context: ExtensionContext) -> None:
        self._access = context.access
        self._auth_source = context.access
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

    @final
    async def _respond(self, request: Request) -> Response | Wait:
        route = self._route(request)
        if not isinstance(route, Route):
            return route
        handler, admitted, token = route
        if request.method not in READ_METHODS:
            self._check_write(request, admitted)
        access = self._access
        if admitted is Access.ACL:
            permissions = await access.authenticate(request, token, acl=True)
        elif admitted is Access.OPEN:
            token, permissions = "", None
            # Even a public response can tell whether authentication is enabled.
            was_enabled = access.enabled
            request.is_authorized = lambda: access.enabled == was_enabled
        else:
            token = await access.authenticate_user(request, token)
            permissions = access.current_permissions()
        return await handler(AuthenticatedRequest(request, token, permissions, access))
