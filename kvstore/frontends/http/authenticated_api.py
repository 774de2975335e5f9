"""The base class of the extensions' HTTP APIs, which checks each request before its handler runs.

An API only finds a request's `Route`. The Host name, the origin and the credential are checked
here, and a route requires a user unless it declares otherwise.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, final

from kvstore.base.network.origins import READ_METHODS, OriginPolicy
from kvstore.frontends.http.api_base import HttpApi
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.authentication import HttpAuthenticator, LoginCache
from kvstore.frontends.http.bodies import read_body
from kvstore.frontends.http.context import ServerContext
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Wait
from kvstore.store.member.users import UserPermissions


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
    authenticator: HttpAuthenticator

    async def body(self, max_bytes: int) -> bytes:
        """Returns the body, which only a user may make large. Raises `BodyTooLargeError`."""
        return await read_body(self.request, max_bytes, self.authenticator.require_user)


class Route(NamedTuple):
    """How to serve one request."""

    handler: Callable[[AuthenticatedRequest], Awaitable[Response | Wait]]
    access: Access = Access.USER
    token: str = ""
    """A token from a source that is specific to the API, such as a cookie."""


@dataclass(frozen=True)
class AuthenticatedApplication(Application):
    """An application whose only handler is that of an `AuthenticatedApi`."""


class AuthenticatedApi(HttpApi):
    """An HTTP API of a member. Subclasses implement `_route` and `_error_response`."""

    def __init__(self, context: ServerContext) -> None:
        self.users = context.member.users
        self._authenticator = context.authenticator
        self._logins = LoginCache(context.authenticator, context.calls)
        self._origin_policy = context.origin_policy
        self._cache = context.registry.catalog.responses

    def application(
        self, lifespan: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    ) -> Application:
        """Returns the application for a listener that serves only this API."""
        middlewares = (origin_check(self._origin_policy, self._requires_login),)
        return AuthenticatedApplication(self.handle, middlewares, self._cache, lifespan)

    def _requires_login(self) -> bool:
        """Returns whether a client without credentials gets no stored data."""
        return self._authenticator.enabled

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
        handler, access, token = route
        if request.method not in READ_METHODS:
            self._check_write(request, access)
        authenticator = self._authenticator
        if access is Access.ACL:
            permissions = await authenticator.authenticate(request, token, acl=True)
        elif access is Access.OPEN:
            token, permissions = "", None
            # Even a public response can tell whether authentication is enabled.
            was_enabled = authenticator.enabled
            request.is_authorized = lambda: authenticator.enabled == was_enabled
        else:
            token = await self._logins.token(request, token)
            permissions = authenticator.permissions()
        return await handler(AuthenticatedRequest(request, token, permissions, authenticator))


def application_of(api: HttpApi, policy: OriginPolicy) -> Application:
    """Returns an application that passes every request that `policy` allows to `api`."""
    return Application(api.handle, (origin_check(policy),))
