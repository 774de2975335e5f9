"""Routing and common request handling for the Eureka REST API.

As with Netflix and Spring servers, the API is served under /eureka and /eureka/v2, with or without
a trailing slash. Names in paths may be percent-encoded and may contain encoded slashes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from kvstore.errors import EtcdError
from kvstore.extensions.eureka.lists import ListBody, ListCache
from kvstore.extensions.eureka.model import to_eureka
from kvstore.extensions.eureka.registration import WriteEndpoints
from kvstore.extensions.eureka.registry_view import ChangeTracker
from kvstore.extensions.eureka.request import EurekaRequest, instance_name
from kvstore.extensions.eureka.response import RawBodyError, error_response, respond, to_api_error
from kvstore.extensions.eureka.status_page import StatusPage
from kvstore.frontends.http.api_base import ApiError, gzip_body
from kvstore.frontends.http.interface import (
    AuthenticatedApi,
    BodyTooLargeError,
    Route,
    ServerContext,
    offer,
)
from kvstore.model.instances import ValidationError
from kvstore.model.interface import DEFAULT_NAMESPACE, id_of, rfc3339
from kvstore.registry.interface import ANY_SERVICE, CacheSection, Catalog, CatalogEntry, may_read

Handler = Callable[..., Awaitable[web.StreamResponse]]
"""Takes the request and the path segments that match `*` in the route."""
Routes = Mapping[tuple[str, ...], Mapping[str, Handler]]

_ANY: Final = "*"


def make_app(context: ServerContext) -> web.Application:
    """Creates the aiohttp application for the Eureka listeners."""
    catalog, clock = context.registry.catalog, context.node.clock
    tracker = ChangeTracker(catalog, clock)
    lists = ListCache(catalog, tracker, clock)

    async def lifespan(_app: web.Application) -> AsyncIterator[None]:
        initial_load = asyncio.create_task(lists.begin(), name="eureka lists")
        yield
        initial_load.cancel()
        await asyncio.wait((initial_load,))
        tracker.close()

    app = _Router(context, lists).application()
    app.cleanup_ctx.append(lifespan)
    return app


class _Router(AuthenticatedApi):
    """Dispatches requests to handlers."""

    def __init__(self, context: ServerContext, lists: ListCache) -> None:
        super().__init__(context)
        self._clock = context.node.wall_ms
        self._page = {"GET": StatusPage(context, lists).show}
        read = ReadEndpoints(context.registry.catalog, lists)
        write = WriteEndpoints(context)
        self._routes: Routes = {
            ("apps",): {"GET": read.all_applications},
            ("apps", "delta"): {"GET": read.delta},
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

    def _error_response(self, request: web.Request, error: Exception) -> web.Response | None:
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

    def _route(self, request: web.Request) -> Route | web.Response:
        methods, names = self._find(request.raw_path.partition("?")[0])
        if not methods:
            raise ApiError(HTTPStatus.NOT_FOUND)
        allowed = {"Allow": ",".join([*methods, "OPTIONS"])}
        if request.method == "OPTIONS":
            return web.Response(headers=allowed)
        handler = methods.get("GET" if request.method == "HEAD" else request.method)
        if handler is None:
            raise ApiError(HTTPStatus.METHOD_NOT_ALLOWED, headers=allowed)
        return Route(lambda req: handler(EurekaRequest(*req), *names))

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


# ---- reads --------------------------------------------------------------------------------------
# Eureka read endpoints: all applications, deltas and single instances.


class ReadEndpoints:
    """Handlers of the read endpoints."""

    def __init__(self, catalog: Catalog, lists: ListCache) -> None:
        self._catalog = catalog
        self._lists = lists
        self._cache: CacheSection[bytes] = catalog.responses.section("eureka")

    async def all_applications(self, req: EurekaRequest) -> web.StreamResponse:
        """GET apps"""
        return _respond(req, await self._lists.all_applications(req.variant))

    async def delta(self, req: EurekaRequest) -> web.StreamResponse:
        """GET apps/delta"""
        return _respond(req, await self._lists.delta(req.variant))

    async def application(self, req: EurekaRequest, app: str) -> web.StreamResponse:
        """GET apps/APP"""
        body = await self._lists.application(app, req.variant)
        if body is None:
            raise ApiError(HTTPStatus.NOT_FOUND, f"application {app.upper()} not found")
        return _respond(req, body)

    async def instance(self, req: EurekaRequest, app: str, id_: str) -> web.StreamResponse:
        """GET apps/APP/ID"""
        name = instance_name(app, id_)
        return await self._one(req, self._catalog.entry(name), id_, name.of)

    async def instance_by_id(self, req: EurekaRequest, id_: str) -> web.StreamResponse:
        """GET instances/ID"""
        instance_id = id_of(id_)
        for of, service in self._catalog.services.items():
            if of.namespace == DEFAULT_NAMESPACE and instance_id in service.entries:
                return await self._one(req, service.entries[instance_id], id_, ANY_SERVICE)
        return await self._one(req, None, id_, ANY_SERVICE)

    async def _one(
        self, req: EurekaRequest, entry: CatalogEntry | None, id_: str, dependency: Hashable
    ) -> web.StreamResponse:
        """`dependency` is the data that was searched for `entry`."""
        if entry is None or entry.instance is None or not may_read(req.permissions, entry.name.of):
            raise ApiError(HTTPStatus.NOT_FOUND, f"instance {id_} not found")
        output_format, gzip, _ = req.variant
        key = entry.name, dependency, output_format, gzip
        body = self._cache.get(key)
        if body is None:
            start, end = output_format.instance_envelope
            body = start + output_format.instance(to_eureka(entry.instance)) + end
            body = gzip_body(body) if gzip else body
            self._cache.put(key, body, len(body), (dependency,))
        return _respond(req, ListBody(body, self._cache.validator(key, body)))

    async def at_vip(
        self, req: EurekaRequest, vip: str, *, secure: bool = False
    ) -> web.StreamResponse:
        """GET vips/VIP, or GET svips/VIP if `secure` is set"""
        return _respond(req, await self._lists.at_address(vip, req.variant, secure=secure))


def _respond(req: EurekaRequest, body: ListBody) -> web.StreamResponse:
    """Builds the response for a body that is already in the client's format and encoding."""
    output_format, gzip, _ = req.variant
    offer(req.request, body.is_current)
    return respond(output_format, body.data, gzip=gzip)
