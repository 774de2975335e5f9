"""Routes requests for the web UI and its API, and applies the checks common to all routes."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, cast
from urllib.parse import unquote_to_bytes

from kvstore.api.authenticated_api import (
    Access,
    AuthenticatedApi,
    AuthenticatedRequest,
    Route,
)
from kvstore.api.context import ExtensionContext
from kvstore.base.network.origins import READ_METHODS, is_cross_origin
from kvstore.errors import Code, EtcdError
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.cluster import ClusterHandlers, MemberStats
from kvstore.extensions.ui.events import EventHandlers
from kvstore.extensions.ui.keys import KeyHandlers
from kvstore.extensions.ui.login import LoginHandlers
from kvstore.extensions.ui.openapi import OpenApiHandlers
from kvstore.extensions.ui.overview import OverviewHandlers
from kvstore.extensions.ui.registration import RegistrationHandlers
from kvstore.extensions.ui.request import BASE, ApiRequest, ApiRoute
from kvstore.extensions.ui.response import UiApiError, to_api_error
from kvstore.extensions.ui.routes import EXTENSION_HANDLERS, ROUTES
from kvstore.extensions.ui.service_list import ServiceList
from kvstore.extensions.ui.services import HistoryHandlers, ServiceHandlers
from kvstore.extensions.ui.static_files import StaticFiles
from kvstore.extensions.ui.usage import UsageHandlers
from kvstore.extensions.ui.write_access import WriteAccess, forbidden
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, status_response
from kvstore.model.names import ValidationError

_LOG = logging.getLogger(__name__)
Handler = Callable[[ApiRequest], Awaitable[Response]]
_SEE_OPENAPI: Final = f"GET {BASE}/openapi.json lists the available operations."


class WebUi(AuthenticatedApi):
    """The web UI and HTTP API of one member."""

    def __init__(self, context: ExtensionContext) -> None:
        super().__init__(context)
        self._registry = context.registry
        self._write_access = WriteAccess(context.access)
        self._static_files = StaticFiles()
        self._calls = calls = context.serve.rpc_client()
        self._login = LoginHandlers(context.access, context.member.cluster_id)
        self.stats = MemberStats(context)
        service_list = ServiceList(context.registry)
        self._events = EventHandlers(context, calls, service_list)
        groups = (
            OverviewHandlers(context, calls, service_list, self._write_access),
            ServiceHandlers(context, calls, service_list),
            RegistrationHandlers(context, calls),
            HistoryHandlers(context, calls),
            self._events,
            KeyHandlers(context, calls),
            *(each(context, calls) for each in EXTENSION_HANDLERS),
            UsageHandlers(context, calls),
            ClusterHandlers(context, calls, self.stats),
            self._login,
            OpenApiHandlers(),
        )
        self._handlers = {route.name: _handler(groups, route.name) for route in ROUTES}
        self._paths = _paths()

    def stop(self) -> None:
        """Closes event streams and rejects further writes."""
        self._events.stop()
        self.stats.stop()
        self._calls.stop()

    def _error_response(self, request: Request, error: Exception) -> Response | None:
        match error:
            case UiApiError():
                problem = error
            case ValidationError():
                problem = UiApiError(
                    HTTPStatus.BAD_REQUEST, "invalid", str(error), "Correct the request."
                )
            case BodyTooLargeError():
                problem = UiApiError(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    "too_large",
                    f"the request body exceeds {error.max_bytes} bytes",
                    "Send a smaller request.",
                )
            case EtcdError():
                problem = to_api_error(error, is_read=request.method in READ_METHODS)
            case ConnectionError():
                return None
            case _:
                _LOG.error("%s %s failed", request.method, request.path, exc_info=error)
                problem = to_api_error(EtcdError(Code.INTERNAL, "internal server error"))
        return problem.respond()

    def _route(self, request: Request) -> Route | Response:
        path = request.line.encoded_path
        if not path.startswith("/api"):
            if request.method not in ("GET", "HEAD"):
                return status_response(HTTPStatus.METHOD_NOT_ALLOWED, {"Allow": "GET,HEAD"})
            return Route(lambda _: self._static_files.handle(request), Access.OPEN)
        methods, names = self._find(path)
        if not methods:
            raise UiApiError(HTTPStatus.NOT_FOUND, "not_found", "unknown path", _SEE_OPENAPI)
        route = methods.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            raise UiApiError(
                HTTPStatus.METHOD_NOT_ALLOWED,
                "method_not_allowed",
                f"{request.method} is not allowed; use {', '.join(methods)}",
                _SEE_OPENAPI,
                {"Allow": ", ".join(methods)},
            )
        access = Access.OPEN if route.is_open else Access.USER
        return Route(
            partial(self._serve, route, names),
            access,
            self._login.token(request),
            route.is_essential,
        )

    def _check_write(self, request: Request, access: Access) -> None:
        """Denies cross-origin writes regardless of `--cors`, and applies `WriteAccess`."""
        if is_cross_origin(request.headers):
            raise forbidden(
                "cross-origin write request denied",
                "Use the web UI served by this member. A proxy must forward the Host header.",
            )
        if access is not Access.OPEN:
            self._write_access.check_caller(request)

    async def _serve(
        self, route: ApiRoute, names: Mapping[str, bytes], client: AuthenticatedRequest
    ) -> Response:
        if route.needs_catalog and not self._registry.ready:
            await self._wait_for_services()
        return await self._handlers[route.name](ApiRequest(client, route, names))

    async def _wait_for_services(self) -> None:
        try:
            async with asyncio.timeout(limits.READY_WAIT_S):
                await self._registry.wait_ready()
        except TimeoutError:
            raise UiApiError(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "unavailable",
                "this member is starting and has not loaded the service catalog yet",
                "Use another member, or try again shortly.",
            ) from None

    def _find(self, path: str) -> tuple[Mapping[str, ApiRoute], Mapping[str, bytes]]:
        """Returns the routes for a path, by HTTP method, and the path parameters."""
        for pattern, methods in self._paths:
            match = pattern.fullmatch(path)
            if match is not None:
                names = {key: unquote_to_bytes(text) for key, text in match.groupdict().items()}
                return methods, names
        return {}, {}


def _handler(groups: tuple[object, ...], name: str) -> Handler:
    handler = next(getattr(group, name) for group in groups if hasattr(group, name))
    return cast("Handler", handler)


def _paths() -> list[tuple[re.Pattern[str], dict[str, ApiRoute]]]:
    """Groups the routes by path pattern. Only the {key} parameter may contain slashes."""
    by_path: dict[str, dict[str, ApiRoute]] = {}
    for route in ROUTES:
        by_path.setdefault(route.path, {})[route.method] = route
    return [(_pattern(path), methods) for path, methods in by_path.items()]


def _pattern(path: str) -> re.Pattern[str]:
    names = re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", path).replace("(?P<key>[^/]+)", "(?P<key>.+)")
    return re.compile(f"{BASE}{names}/?" if "<key>" not in names else f"{BASE}{names}")
