"""Serves the HTTP endpoints /health, /livez, /readyz, /version, /metrics and /debug/vars, and says
which web pages may call them."""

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
from kvstore.doors.http.door import plain_text
from kvstore.doors.http.exposition import Exposition, chosen_type
from kvstore.doors.http.foreign_pages import host_check
from kvstore.doors.http.health import LIVE_CHECKS, READY_CHECKS, HealthChecks
from kvstore.store.node.node import Node
from kvstore.store.node.status import raft_status

__all__ = ("host_check", "make_app")

_LOG = logging.getLogger(__name__)

_COUNTING_S = 0.05
_CORS_METHODS = "POST, GET, OPTIONS, PUT, DELETE"
_CORS_HEADERS = "accept, content-type, authorization"
_OURS = "/api/"
"""Our own page uses these paths. Pages of other sites may use them only if they are listed by
name."""


def make_app(
    node: Node,
    metrics: Metrics,
    checks: HealthChecks,
    *,
    hosts: Sequence[str] = ("*",),
    origins: Sequence[str] = ("*",),
    with_version: bool = True,
    more: Iterable[tuple[str, Handler]] = (),
) -> web.Application:
    """Makes the application for one set of listeners.

    `hosts` are the accepted Host names, and `origins` the web pages that may call; without any, or
    with `*`, all are accepted. `with_version` is False on listeners that serve measurements only.
    `more` has handlers by path, which answer every method themselves.
    """
    app = web.Application(middlewares=[host_check(hosts), _answer_the_rest])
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
        # etcd answers HEAD with 405, as it answers everything but GET.
        app.router.add_get(path, handler, allow_head=False)
    for path, handler in more:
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
        """Logs the outcome of a check when it changes. Probes come often, so a lasting problem is
        logged once."""
        before = self._reported.get(kind, "")
        self._reported[kind] = problem
        if problem and problem != before:
            _LOG.warning("the %s check fails: %s", kind, problem)
        elif before and not problem:
            _LOG.info("the %s check is well again", kind)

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
        """Makes the handler of /livez or /readyz, or of one of their checks."""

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
        """etcd's variables, without those about Go's memory."""
        found = {
            "cmdline": sys.argv,
            "file_descriptor_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "raft.status": raft_status(self._node),
        }
        return web.json_response(found)

    async def metrics(self, request: web.Request) -> web.Response:
        if self._node.key_count is None:
            # The first scrape starts counting the keys. A small store is counted in less time than
            # this.
            await asyncio.sleep(_COUNTING_S)
        content_type = chosen_type(",".join(request.headers.getall("Accept", ())))
        body = self._exposition.write(with_aliases(self._metrics.registry.collect()), content_type)
        return web.Response(body=body, headers={"Content-Type": content_type, "Vary": "Accept"})


def _json(value: dict[str, str]) -> str:
    return json.dumps(value, separators=(",", ":"))


@web.middleware
async def _answer_the_rest(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answers OPTIONS, by which browsers ask for headers, and unknown paths."""
    if request.method == "OPTIONS":
        return web.Response()
    try:
        return await handler(request)
    except web.HTTPNotFound:
        return plain_text(HTTPStatus.NOT_FOUND, "404 page not found\n")


def _cross_origin(
    allowed: Collection[str],
) -> Callable[[web.Request, web.StreamResponse], Awaitable[None]]:
    """Tells browsers which pages may read our answers. The refusal of a host is for no page."""
    no_list = not allowed or "*" in allowed

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        everyone = no_list and not request.path.startswith(_OURS)
        origin = "*" if everyone else request.headers.get("Origin", "")
        listed = everyone or origin in allowed
        if listed and response.status != HTTPStatus.MISDIRECTED_REQUEST:
            response.headers.update(
                {
                    "Access-Control-Allow-Methods": _CORS_METHODS,
                    "Access-Control-Allow-Origin": origin,
                    "Access-Control-Allow-Headers": _CORS_HEADERS,
                }
            )

    return add_headers
