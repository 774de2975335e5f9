"""Routing and common request validation for the Consul HTTP API.

A route is a method and a path under `/v1/`. If the path ends with a slash, the rest of the URL is a
name, which may itself contain slashes. Writes are authorized as the user identified by the client's
token.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, Protocol
from urllib.parse import unquote

from aiohttp import web

from kvstore.base.values import BadValueError, parse_duration
from kvstore.doors.consul.agent import Agent, AgentReads
from kvstore.doors.consul.catalog import Catalog
from kvstore.doors.consul.check_expiry import Keeping
from kvstore.doors.consul.cluster import Cluster
from kvstore.doors.consul.events import Events
from kvstore.doors.consul.health import Health
from kvstore.doors.consul.key_changes import Changes
from kvstore.doors.consul.kv import Keys
from kvstore.doors.consul.kv_store import KeyStore
from kvstore.doors.consul.lock_delays import LockDelays
from kvstore.doors.consul.lookups import Reader
from kvstore.doors.consul.other_datacenters import Elsewhere, MeantFor
from kvstore.doors.consul.prepared_queries import Queries
from kvstore.doors.consul.registration import Registrar
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer, refusal_of, respond, respond_refusal
from kvstore.doors.consul.sessions import Sessions
from kvstore.doors.consul.storage import Leases
from kvstore.doors.consul.txn import Transactions
from kvstore.doors.consul.view import View
from kvstore.doors.http.bodies import TooLarge
from kvstore.doors.http.door import Door, Refusal
from kvstore.doors.http.foreign_pages import ForeignPages, host_check
from kvstore.doors.http.surroundings import Surroundings
from kvstore.errors import EtcdError
from kvstore.model.names import Invalid

__all__ = ("Group", "Handler", "Router", "Routes", "key_groups", "make_app", "service_groups")


Handler = Callable[[Ask], Awaitable[Answer]]
Routes = Mapping[tuple[str, str], Handler]
"""Handlers by method and path, such as ("GET", "catalog/services") and ("GET",
"health/service/")."""

_START: Final = "/v1/"
_ENTERPRISE: Final = {"ns": "Namespaces are", "partition": "Partitions are"}


def make_app(surroundings: Surroundings) -> web.Application:
    """Creates the aiohttp application for the Consul listeners."""
    hosts = surroundings.hosts
    # A middleware costs 1 KB per blocked request, so install it only when hosts are restricted.
    checks = [host_check(hosts)] if hosts and "*" not in hosts else []
    app = web.Application(middlewares=checks)
    view = View(surroundings.node, surroundings.registry.catalog)
    groups = [*service_groups(surroundings, app, view), *key_groups(surroundings, app, view)]
    router = Router(surroundings, groups)
    app.router.add_route("*", "/{path:.*}", router.handle)
    return app


class Router(Door):
    """Dispatches requests to handlers and builds the responses."""

    def __init__(self, surroundings: Surroundings, groups: Iterable[Group]) -> None:
        self._surroundings = surroundings
        self._elsewhere = Elsewhere(surroundings)
        self._pages = ForeignPages(surroundings)
        self._exact: dict[str, dict[str, Handler]] = {}
        self._below: dict[str, dict[str, Handler]] = {}
        for group in (*groups, self._elsewhere):
            for (method, path), handler in group.routes.items():
                table = self._below if path.endswith("/") else self._exact
                table.setdefault(path, {})[method] = handler

    def _refuse(self, _request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case Refusal():
                refusal = error
            case Invalid():
                refusal = Refusal(HTTPStatus.BAD_REQUEST, str(error))
            case TooLarge():
                refusal = Refusal(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"Request body({error.size} bytes) too large, max size: {error.most} bytes.",
                )
            case EtcdError():
                refusal = refusal_of(error)
            case _:
                return None
        return respond_refusal(refusal)

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        raw, _, query = request.raw_path.partition("?")
        clean = re.sub("/{2,}", "/", raw)
        if clean != raw:
            location = f"{clean}?{query}" if query else clean
            return web.Response(
                status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": location}
            )
        self._pages.check(request)
        path = raw.removeprefix(_START) if raw.startswith(_START) else ""
        remote = self._elsewhere.of(request, path)
        if remote is not None:
            return await self._elsewhere.pass_on(remote, Ask(request, ""))
        methods, name = self._find(path)
        if not methods:
            raise Refusal(
                HTTPStatus.NOT_FOUND, "Invalid URL path: not a recognized HTTP API endpoint"
            )
        allowed = {"Allow": ",".join(["OPTIONS", *methods])}
        if request.method == "OPTIONS":
            return web.Response(headers=allowed)
        handler = methods.get(request.method)
        if handler is None:
            text = f"method {request.method} not allowed"
            raise Refusal(HTTPStatus.METHOD_NOT_ALLOWED, text, allowed)
        ask = Ask(request, name, self._surroundings.callers.know)
        self._check(ask)
        ask.rights = await self._surroundings.callers.enter(request, ask.token)
        try:
            answer = await handler(ask)
            return await respond(ask, answer, has_leader=self._surroundings.registry.has_leader)
        except MeantFor as there:
            return await self._elsewhere.follow(there, ask)

    def _find(self, path: str) -> tuple[Mapping[str, Handler], str]:
        """Returns the path's handlers by method, and the name that follows the route."""
        methods = self._exact.get(unquote(path))
        if methods is not None:
            return methods, ""
        start = path[: path.rfind("/") + 1]
        while start:
            methods = self._below.get(start)
            if methods is not None:
                return methods, unquote(path[len(start) :], errors="surrogateescape")
            start = start[: start.rstrip("/").rfind("/") + 1]
        return {}, ""

    def _check(self, ask: Ask) -> None:
        """Validates the query parameters common to all endpoints."""
        for name, what in _ENTERPRISE.items():
            if ask.text(name):
                raise Refusal(
                    HTTPStatus.BAD_REQUEST,
                    f'Invalid query parameter: "{name}" - {what} a Consul Enterprise feature',
                )
        if ask.has("stale") and ask.has("consistent"):
            raise Refusal(
                HTTPStatus.BAD_REQUEST,
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            )
        stale = ask.text("max_stale")
        if stale and not _is_duration(stale):
            raise Refusal(HTTPStatus.BAD_REQUEST, f'Invalid max_stale value "{stale}"')
        if not self._elsewhere.knows(ask.text("dc") or self._surroundings.datacenter):
            raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")


def _is_duration(text: str) -> bool:
    try:
        parse_duration(text)
    except BadValueError:
        return False
    return True


# ---- route groups --------------------------------------------------------------------------------


class Group(Protocol):
    """A group of related endpoints, such as those under `/v1/catalog/`."""

    @property
    def routes(self) -> Routes:
        """Handlers by method and path."""


def service_groups(surroundings: Surroundings, app: web.Application, view: View) -> Sequence[Group]:
    """Creates the service discovery endpoints and ties their lifetime to the application's."""
    registrar = Registrar(surroundings, view)
    keeping = Keeping(surroundings, view, registrar)
    reader = Reader(surroundings, view)

    async def begin_and_end(_app: web.Application) -> AsyncIterator[None]:
        view.start()
        tasks = (
            asyncio.create_task(view.keys.run(), name="consul nodes"),
            asyncio.create_task(keeping.run(), name="consul checks"),
        )
        yield
        view.stop()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def answer_all(_app: web.Application) -> None:
        view.news.close()

    app.cleanup_ctx.append(begin_and_end)
    app.on_shutdown.append(answer_all)
    return (
        Agent(surroundings, registrar),
        AgentReads(surroundings, reader),
        Catalog(reader, registrar),
        Health(reader),
        Cluster(surroundings),
        Queries(surroundings, reader),
    )


def key_groups(surroundings: Surroundings, app: web.Application, view: View) -> Sequence[Group]:
    """Creates the KV, session and event endpoints and ties their lifetime to the application's."""
    node = surroundings.node
    changes, delays, leases = Changes(node, surroundings.callers), LockDelays(node), Leases(node)
    store = KeyStore(surroundings, delays)

    async def begin_and_end(_app: web.Application) -> AsyncIterator[None]:
        delays.start()
        yield
        delays.stop()

    async def answer_all(_app: web.Application) -> None:
        changes.stop()

    app.cleanup_ctx.append(begin_and_end)
    app.on_shutdown.append(answer_all)
    return (
        Keys(store, changes),
        Sessions(surroundings, changes, leases),
        Transactions(surroundings, store, view),
        Events(surroundings, changes, leases),
    )
