"""The HTTP application served during startup, when the member is live but not yet ready."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler

from kvstore.frontends.http.collectors import NodeCollector, OsCollector
from kvstore.frontends.http.cross_origin import host_check
from kvstore.frontends.http.exposition import Exposition, negotiate_type
from kvstore.store.node.node import Node


def make_starting_app(
    hosts: Sequence[str], waits_for: Callable[[], str], node: Node | None = None
) -> web.Application:
    """Creates the startup application. `waits_for()` describes what startup is waiting for, or
    returns "" if unknown.

    Given a started `node`, the application also serves its metrics.
    """

    def reason() -> str:
        return waits_for() or "the member is starting"

    async def live(_request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def health(_request: web.Request) -> web.Response:
        text = json.dumps({"health": "false", "reason": reason()}, separators=(",", ":"))
        status = HTTPStatus.SERVICE_UNAVAILABLE
        return web.Response(status=status, text=text, content_type="application/json")

    async def not_ready(_request: web.Request) -> web.Response:
        return web.Response(
            status=HTTPStatus.SERVICE_UNAVAILABLE, text=f"[-]started failed: {reason()}\n"
        )

    app = web.Application(middlewares=[host_check(hosts)])
    app.router.add_get("/livez", live)
    app.router.add_get("/livez/{check}", live)
    app.router.add_get("/health", health)
    if node is not None:
        app.router.add_get("/metrics", _metrics_handler(node))
    app.router.add_route("*", "/{path:.*}", not_ready)
    return app


def _metrics_handler(node: Node) -> Handler:
    exposition = Exposition()
    collectors = (node.metrics.registry, NodeCollector(node), OsCollector())

    async def metrics(request: web.Request) -> web.Response:
        content_type = negotiate_type(",".join(request.headers.getall("Accept", ())))
        families = (family for collector in collectors for family in collector.collect())
        body = exposition.write(families, content_type)
        return web.Response(body=body, headers={"Content-Type": content_type, "Vary": "Accept"})

    return metrics
