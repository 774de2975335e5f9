"""Routes requests for the web UI and its API, and applies the checks common to all routes."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote_to_bytes

from aiohttp import web

from kvstore.doors.http.bodies import TooLarge
from kvstore.doors.http.callers import Logins
from kvstore.doors.http.door import Door
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits
from kvstore.doors.web.board import Board
from kvstore.doors.web.cluster import Cluster, Figures
from kvstore.doors.web.events import Events
from kvstore.doors.web.gateway import Gateway
from kvstore.doors.web.keys import Keys
from kvstore.doors.web.login import Login
from kvstore.doors.web.mesh import Mesh
from kvstore.doors.web.openapi import Description
from kvstore.doors.web.overview import Overview
from kvstore.doors.web.pages import Pages
from kvstore.doors.web.registration import Changes
from kvstore.doors.web.request import Ask
from kvstore.doors.web.response import Problem, problem_of
from kvstore.doors.web.services import Past, Services
from kvstore.doors.web.table import BASE, ROUTES, Route
from kvstore.doors.web.write_access import Trust
from kvstore.errors import Code, EtcdError
from kvstore.model.instances import Invalid

__all__ = ("Site",)

_LOG = logging.getLogger(__name__)
Handler = Callable[[Ask], Awaitable[web.StreamResponse]]
_LOOK: Final = f"GET {BASE}/openapi.json lists the available operations."


class Site(Door):
    """The web UI and HTTP API of one member."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._callers = surroundings.callers
        self._logins = Logins(surroundings.callers, surroundings.calls)
        self._trust = Trust(surroundings)
        self._pages = Pages()
        self._calls = surroundings.calls
        self._login = Login(self._logins, surroundings.node.cluster_id)
        self.figures = Figures(surroundings.node, surroundings.calls.table)
        self._catalog = surroundings.registry.catalog
        board = Board(self._catalog)
        self._events = Events(surroundings, board)
        groups = (
            Overview(surroundings, board, self._trust),
            Services(surroundings, board),
            Changes(surroundings),
            Past(surroundings),
            self._events,
            Keys(surroundings),
            Mesh(surroundings),
            Gateway(surroundings),
            Cluster(surroundings, self.figures),
            self._login,
            Description(),
        )
        self._handlers = {route.name: _handler(groups, route.name) for route in ROUTES}
        self._paths = _paths()

    def stop(self) -> None:
        """Closes event streams and rejects further writes."""
        self._events.stop()
        self.figures.stop()
        self._calls.stop()

    def _refuse(self, request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case Problem():
                problem = error
            case Invalid():
                text = str(error)
                problem = Problem(HTTPStatus.BAD_REQUEST, "invalid", text, "Correct the request.")
            case TooLarge():
                problem = Problem(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    "too_large",
                    f"the request body exceeds {error.most} bytes",
                    "Send a smaller request.",
                )
            case EtcdError():
                problem = problem_of(error)
            case ConnectionError() | web.HTTPException():
                return None
            case _:
                _LOG.error("%s %s failed", request.method, request.path, exc_info=error)
                problem = problem_of(EtcdError(Code.INTERNAL, "internal server error"))
        return problem.respond()

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        path = request.rel_url.raw_path
        if not path.startswith("/api"):
            return await self._pages.handle(request)
        methods, names = self._find(path)
        if not methods:
            raise Problem(HTTPStatus.NOT_FOUND, "not_found", "unknown path", _LOOK)
        route = methods.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            raise Problem(
                HTTPStatus.METHOD_NOT_ALLOWED,
                "method_not_allowed",
                f"{request.method} is not allowed; use {', '.join(methods)}",
                _LOOK,
                {"Allow": ", ".join(methods)},
            )
        if route.changes:
            self._trust.check_page(request)
        token = ""
        if not route.is_open:
            if route.changes:
                self._trust.check_caller(request)
            token = await self._logins.token(request, self._login.token(request))
        if route.is_about_services and not self._catalog.ready:
            await self._wait_for_services()
        caller = self._callers.caller(request, token)
        ask = Ask(request, route, names, caller, token, self._callers)
        return await self._handlers[route.name](ask)

    async def _wait_for_services(self) -> None:
        try:
            async with asyncio.timeout(limits.READY_WAIT_S):
                await self._catalog.wait_ready()
        except TimeoutError:
            raise Problem(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "unavailable",
                "this member is starting and has not loaded the service catalog yet",
                "Use another member, or try again shortly.",
            ) from None

    def _find(self, path: str) -> tuple[Mapping[str, Route], Mapping[str, bytes]]:
        """Returns the routes for a path, by HTTP method, and the path parameters."""
        for pattern, methods in self._paths:
            found = pattern.fullmatch(path)
            if found is not None:
                names = {key: unquote_to_bytes(text) for key, text in found.groupdict().items()}
                return methods, names
        return {}, {}


def _handler(groups: tuple[object, ...], name: str) -> Handler:
    for group in groups:
        found: Handler | None = getattr(group, name, None)
        if found is not None:
            return found
    raise LookupError(f"no handler for route {name}")


def _paths() -> list[tuple[re.Pattern[str], dict[str, Route]]]:
    """Groups the routes by path pattern. Only the {key} parameter may contain slashes."""
    by_path: dict[str, dict[str, Route]] = {}
    for route in ROUTES:
        by_path.setdefault(route.path, {})[route.method] = route
    return [(_pattern(path), methods) for path, methods in by_path.items()]


def _pattern(path: str) -> re.Pattern[str]:
    names = re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", path).replace("(?P<key>[^/]+)", "(?P<key>.+)")
    return re.compile(f"{BASE}{names}/?" if "<key>" not in names else f"{BASE}{names}")
