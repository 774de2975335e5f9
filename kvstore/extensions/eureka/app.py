"""Routing and common request handling for the Eureka REST API.

As with Netflix and Spring servers, the API is served under /eureka and /eureka/v2, with or without
a trailing slash. Names in paths may be percent-encoded and may contain encoded slashes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from kvstore.api.authenticated_api import AuthenticatedApi, AuthenticatedRequest, Route
from kvstore.api.context import ExtensionContext
from kvstore.base.timestamps import rfc3339
from kvstore.errors import EtcdError
from kvstore.extensions.eureka.lists import ListCache
from kvstore.extensions.eureka.reads import ReadEndpoints
from kvstore.extensions.eureka.registration import WriteEndpoints
from kvstore.extensions.eureka.registry_view import ChangeTracker
from kvstore.extensions.eureka.request import EurekaRequest
from kvstore.extensions.eureka.response import RawBodyError, error_response, to_api_error
from kvstore.extensions.eureka.status_page import StatusPage
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.model.names import ValidationError

Handler = Callable[..., Awaitable[Response]]
"""Takes the request and the path segments that match `*` in the route."""
Routes = Mapping[tuple[str, ...], Mapping[str, Handler]]

_ANY: Final = "*"


def make_app(context: ExtensionContext) -> Application:
    """Creates the application for the Eureka listeners."""
    registry, access, clock = context.registry, context.access, context.member.clock
    tracker = ChangeTracker(registry, access.state, clock)
    access.subscribe(lambda: tracker.update_permissions(access.state))
    lists = ListCache(registry, tracker, clock)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        async with context.member.running("eureka lists", lists.begin):
            yield
        tracker.close()

    return _Router(context, lists).application(lifespan)


class _Router(AuthenticatedApi):
    """Dispatches requests to handlers."""

    def __init__(self, context: ExtensionContext, lists: ListCache) -> None:
        super().__init__(context)
        self._clock = context.member.wall_ms
        self._page = {"GET": StatusPage(context, lists).show}
        read = ReadEndpoints(context.registry, lists)
        write = self._write = WriteEndpoints(context)
        self._essential = (write.renew, write.cancel, write.override, write.release)
        self._routes: Routes = {
            ("apps",): {"GET": read.applications},
            ("apps", "delta"): {"GET": partial(read.applications, is_delta=True)},
            ("apps", _ANY): {"GET": read.application, "POST": write.register},
            ("apps", _ANY, _ANY): {
                "GET": read.instance,
                "PUT": write.renew,
                "DELETE": write.cancel,
            },
            ("apps", _ANY, _ANY, "status"): {"PUT": write.override, "DELETE": write.release},
            ("apps", _ANY, _ANY, "metadata"): {"PUT": write.annotate},
            ("instances", _ANY): {"GET": read.instance_by_id},
            ("vips", _ANY): {"GET": read.at_vip},
            ("svips", _ANY): {"GET": partial(read.at_vip, secure=True)},
        }

    def _error_response(self, request: Request, error: Exception) -> Response | None:
        match error:
            case ApiError():
                api_error = error
            case ValidationError():
                api_error = RawBodyError(HTTPStatus.BAD_REQUEST, str(error))
            case BodyTooLargeError():
                api_error = ApiError(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"instance is too large (limit {error.max_bytes} bytes)",
                )
            case TimeoutError():
                api_error = ApiError(
                    HTTPStatus.SERVICE_UNAVAILABLE,
                    "this member is starting and has not loaded the registry yet",
                )
            case EtcdError():
                api_error = to_api_error(error)
            case _:
                return None
        return error_response(request, api_error, rfc3339(self._clock()))

    def _route(self, request: Request) -> Route | Response:
        methods, names = self._find(request.line.target.partition("?")[0])
        if not methods:
            raise ApiError(HTTPStatus.NOT_FOUND)
        allowed = {"Allow": ",".join([*methods, "OPTIONS"])}
        if request.method == "OPTIONS":
            return Response(headers=allowed)
        handler = methods.get("GET" if request.method == "HEAD" else request.method)
        if handler is None:
            raise ApiError(HTTPStatus.METHOD_NOT_ALLOWED, headers=allowed)
        return Route(
            lambda client: handler(EurekaRequest(client), *names),
            is_essential=handler in self._essential,
        )

    async def _has_essential_body(self, client: AuthenticatedRequest) -> bool:
        is_registration = client.request.method == "POST"
        return is_registration and await self._write.reports_health(EurekaRequest(client))

    def _find(self, path: str) -> tuple[Mapping[str, Handler], Sequence[str]]:
        """Returns the path's handlers by method, and the names in the path."""
        parts = [unquote(part) for part in path.split("/") if part]
        if not parts:
            return self._page, ()
        if parts[0] != "eureka":
            return {}, ()
        parts = parts[2:] if parts[1:2] == ["v2"] else parts[1:]
        if parts == ["apps", "delta"]:
            return self._routes["apps", "delta"], ()
        route = tuple(_ANY if position in (1, 2) else part for position, part in enumerate(parts))
        return self._routes.get(route, {}), parts[1:3]
