"""Serves /health, /livez, /readyz, /version, /metrics and /debug/vars, with CORS headers."""

from __future__ import annotations

import asyncio
import json
import logging
import resource
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler

from kvstore.base.metric_aliases import with_aliases
from kvstore.base.metrics import Metrics
from kvstore.frontends.http.api_base import plain_text
from kvstore.frontends.http.cross_origin import host_check
from kvstore.frontends.http.exposition import Exposition, negotiate_type
from kvstore.frontends.http.health import LIVE_CHECKS, READY_CHECKS, HealthChecks
from kvstore.store.node.node import Node
from kvstore.store.node.status import raft_status

__all__ = ("host_check", "make_app")

_LOG = logging.getLogger(__name__)

_KEY_COUNT_WAIT_S = 0.05
_CORS_METHODS = "POST, GET, OPTIONS, PUT, DELETE"
_CORS_HEADERS = "accept, content-type, authorization"
_UI_API_PREFIX = "/api/"
"""Path prefix of the web UI's API. Cross-origin access requires an explicitly listed origin."""


def make_app(
    node: Node,
    metrics: Metrics,
    checks: HealthChecks,
    *,
    hosts: Sequence[str] = ("*",),
    origins: Sequence[str] = ("*",),
    with_version: bool = True,
    extra_routes: Iterable[tuple[str, Handler]] = (),
) -> web.Application:
    """Creates the aiohttp application for one group of listeners.

    `hosts` and `origins` are the allowed Host names and CORS origins; an empty list or `*` allows
    all. `with_version` is False on metrics-only listeners. `extra_routes` holds extra (path,
    handler) pairs, which receive every HTTP method.
    """
    app = web.Application(middlewares=[host_check(hosts), _fallback])
    app.on_response_prepare.append(_cross_origin(origins))
    endpoints = _Endpoints(node, metrics, checks)
    routes: list[tuple[str, Handler]] = [
        ("/health", endpoints.health),
        ("/metrics", endpoints.metrics),
        ("/livez", endpoints.check_all("livez", LIVE_CHECKS)),
        ("/readyz", endpoints.check_all("readyz", READY_CHECKS)),
        *(
            (f"/{kind}/{name}", endpoints.check_all(kind, (name,)))
            for kind, names in (("livez", LIVE_CHECKS), ("readyz", READY_CHECKS))
            for name in names
        ),
    ]
    if with_version:
        routes += [("/version", endpoints.version), ("/debug/vars", endpoints.variables)]
    for path, handler in routes:
        # etcd responds with 405 to every method except GET, including HEAD.
        app.router.add_get(path, handler, allow_head=False)
    for path, handler in extra_routes:
        app.router.add_route("*", path, handler)
    return app


class _Endpoints:
    def __init__(self, node: Node, metrics: Metrics, checks: HealthChecks) -> None:
        self._node = node
        self._metrics = metrics
        self._checks = checks
        self._reported: dict[str, str] = {}
        self._exposition = Exposition()

    def _report(self, kind: str, problem: str) -> None:
        """Logs a check's result only when it changes, because probes are frequent."""
        before = self._reported.get(kind, "")
        self._reported[kind] = problem
        if problem and problem != before:
            _LOG.warning("%s check failed: %s", kind, problem)
        elif before and not problem:
            _LOG.info("%s check recovered", kind)

    async def health(self, request: web.Request) -> web.Response:
        exclude = frozenset(request.query.getall("exclude", []))
        serializable = request.query.get("serializable") == "true"
        health = await self._checks.health(exclude, serializable)
        self._report("health", "" if health.ok else health.reason)
        return web.Response(
            status=HTTPStatus.OK if health.ok else HTTPStatus.SERVICE_UNAVAILABLE,
            text=_json({"health": "true" if health.ok else "false", "reason": health.reason}),
            content_type="application/json",
        )

    def check_all(self, kind: str, names: Sequence[str]) -> Handler:
        """Returns the handler for /livez, /readyz or one of their individual checks."""

        async def handle(request: web.Request) -> web.Response:
            exclude = frozenset(request.query.getall("exclude", []))
            results = await self._checks.run(kind, names, exclude)
            failed = [result for result in results if result.failure]
            lines = "".join(f"{result.line}\n" for result in results)
            self._report(kind, "; ".join(result.line for result in failed))
            if failed:
                return plain_text(HTTPStatus.SERVICE_UNAVAILABLE, lines)
            return plain_text(HTTPStatus.OK, (lines if "verbose" in request.query else "") + "ok\n")

        return handle

    async def version(self, _request: web.Request) -> web.Response:
        status = self._node.status()
        return web.Response(
            text=_json(
                {
                    "etcdserver": status.version,
                    "etcdcluster": self._node.cluster_version or "not_decided",
                    "storage": status.storage_version or "unknown",
                }
            ),
            content_type="application/json",
        )

    async def variables(self, _request: web.Request) -> web.Response:
        """Serves etcd's debug variables, except Go's memory statistics."""
        debug_vars = {
            "cmdline": sys.argv,
            "file_descriptor_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "raft.status": raft_status(self._node),
        }
        return web.json_response(debug_vars)

    async def metrics(self, request: web.Request) -> web.Response:
        if self._node.key_count is None:
            # The first scrape starts the key count. For a small store it finishes within this
            # delay.
            await asyncio.sleep(_KEY_COUNT_WAIT_S)
        content_type = negotiate_type(",".join(request.headers.getall("Accept", ())))
        body = self._exposition.write(with_aliases(self._metrics.registry.collect()), content_type)
        return web.Response(body=body, headers={"Content-Type": content_type, "Vary": "Accept"})


def _json(value: dict[str, str]) -> str:
    return json.dumps(value, separators=(",", ":"))


@web.middleware
async def _fallback(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Responds to CORS preflight requests and to unknown paths."""
    if request.method == "OPTIONS":
        return web.Response()
    try:
        return await handler(request)
    except web.HTTPNotFound:
        return plain_text(HTTPStatus.NOT_FOUND, "404 page not found\n")


def _cross_origin(
    allowed: Collection[str],
) -> Callable[[web.Request, web.StreamResponse], Awaitable[None]]:
    """Returns a hook that adds CORS headers to all responses except Host rejections."""
    no_list = not allowed or "*" in allowed

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        allow_all = no_list and not request.path.startswith(_UI_API_PREFIX)
        origin = "*" if allow_all else request.headers.get("Origin", "")
        listed = allow_all or origin in allowed
        if listed and response.status != HTTPStatus.MISDIRECTED_REQUEST:
            response.headers.update(
                {
                    "Access-Control-Allow-Methods": _CORS_METHODS,
                    "Access-Control-Allow-Origin": origin,
                    "Access-Control-Allow-Headers": _CORS_HEADERS,
                }
            )

    return add_headers
