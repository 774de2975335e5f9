"""Routing and common request handling for the Eureka REST API.

As with Netflix and Spring servers, the API is served under /eureka and /eureka/v2, with or without
a trailing slash. Names in paths may be percent-encoded and may contain encoded slashes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from kvstore.doors.eureka.lists import Lists
from kvstore.doors.eureka.page import Page
from kvstore.doors.eureka.readings import Readings
from kvstore.doors.eureka.registration import Changes
from kvstore.doors.eureka.request import Ask
from kvstore.doors.eureka.response import WholeText, refusal_of, respond_refusal
from kvstore.doors.eureka.shown import Follower
from kvstore.doors.http.bodies import TooLarge
from kvstore.doors.http.callers import Logins
from kvstore.doors.http.door import Door, Refusal
from kvstore.doors.http.foreign_pages import ForeignPages, host_check
from kvstore.doors.http.surroundings import Surroundings
from kvstore.errors import EtcdError
from kvstore.model.instances import Invalid
from kvstore.model.times import rfc3339

__all__ = ("make_app",)

Handler = Callable[..., Awaitable[web.StreamResponse]]
"""Takes the request and the path segments that match `*` in the route."""
Routes = Mapping[tuple[str, ...], Mapping[str, Handler]]

_ANY: Final = "*"


def make_app(surroundings: Surroundings) -> web.Application:
    """Creates the aiohttp application for the Eureka listeners."""
    catalog, clock = surroundings.registry.catalog, surroundings.node.clock
    follower = Follower(catalog, clock)
    lists = Lists(catalog, follower, clock)
    router = _Router(surroundings, lists)

    async def begin_and_end(_app: web.Application) -> AsyncIterator[None]:
        beginning = asyncio.create_task(lists.begin(), name="eureka lists")
        yield
        beginning.cancel()
        await asyncio.wait((beginning,))
        follower.close()

    app = web.Application(middlewares=[host_check(surroundings.hosts)])
    app.router.add_route("*", "/{path:.*}", router.handle)
    app.cleanup_ctx.append(begin_and_end)
    return app


class _Router(Door):
    """Dispatches requests to handlers."""

    def __init__(self, surroundings: Surroundings, lists: Lists) -> None:
        self._clock = surroundings.node.wall_ms
        self._logins = Logins(surroundings.callers, surroundings.calls)
        self._callers = surroundings.callers
        self._pages = ForeignPages(surroundings)
        self._page = {"GET": Page(surroundings, lists).show}
        read = Readings(surroundings.registry.catalog, lists)
        change = Changes(surroundings)
        self._routes: Routes = {
            ("apps",): {"GET": read.every},
            ("apps", "delta"): {"GET": read.delta},
            ("apps", _ANY): {"GET": read.application, "POST": change.register},
            ("apps", _ANY, _ANY): {
                "GET": read.instance,
                "PUT": change.renew,
                "DELETE": change.cancel,
            },
            ("apps", _ANY, _ANY, "status"): {"PUT": change.override, "DELETE": change.release},
            ("apps", _ANY, _ANY, "metadata"): {"PUT": change.annotate},
            ("instances", _ANY): {"GET": read.instance_alone},
            ("vips", _ANY): {"GET": read.at_vip},
            ("svips", _ANY): {"GET": partial(read.at_vip, secure=True)},
        }

    def _refuse(self, request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case Refusal():
                refusal = error
            case Invalid():
                refusal = WholeText(HTTPStatus.BAD_REQUEST, str(error))
            case TooLarge():
                refusal = Refusal(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"instance is too large (limit {error.most} bytes)",
                )
            case TimeoutError():
                refusal = Refusal(
                    HTTPStatus.SERVICE_UNAVAILABLE,
                    "this member is starting and has not loaded the registry yet",
                )
            case EtcdError():
                refusal = refusal_of(error)
            case _:
                return None
        return respond_refusal(request, refusal, rfc3339(self._clock()))

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        methods, names = self._find(request.raw_path.partition("?")[0])
        if not methods:
            raise Refusal(HTTPStatus.NOT_FOUND)
        allowed = {"Allow": ",".join([*methods, "OPTIONS"])}
        if request.method == "OPTIONS":
            return web.Response(headers=allowed)
        handler = methods.get("GET" if request.method == "HEAD" else request.method)
        if handler is None:
            raise Refusal(HTTPStatus.METHOD_NOT_ALLOWED, headers=allowed)
        self._pages.check(request)
        rights = await self._logins.enter(request)
        return await handler(Ask(request, rights, self._callers), *names)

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
        shape = tuple(_ANY if place in (1, 2) else part for place, part in enumerate(parts))
        return self._routes.get(shape, {}), parts[1:3]
