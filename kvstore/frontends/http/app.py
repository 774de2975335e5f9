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

from kvstore.base.extension import installed
from kvstore.base.metrics import Metrics
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.versions import build_id
from kvstore.frontends.http.api_base import plain_text
from kvstore.frontends.http.collectors import MemberCollector, OsCollector
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.exposition import Exposition
from kvstore.frontends.http.health import LIVE_CHECKS, READY_CHECKS, HealthChecks
from kvstore.frontends.http.messages import add_header_lines, new_application
from kvstore.store.member.member import Member

_LOG = logging.getLogger(__name__)

_KEY_COUNT_WAIT_S = 0.05
_CORS_LINES = (
    "\r\nAccess-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE"
    "\r\nAccess-Control-Allow-Origin: %s"
    "\r\nAccess-Control-Allow-Headers: accept, content-type, authorization"
)
_UI_API_PREFIX = "/api/"
"""Path prefix of the web UI's API. Cross-origin access requires an explicitly listed origin."""


def make_app(
    member: Member,
    metrics: Metrics,
    checks: HealthChecks,
    *,
    policy: OriginPolicy | None = None,
    requires_login: Callable[[], bool] | None = None,
    with_version: bool = True,
    extra_routes: Iterable[tuple[str, Handler]] = (),
) -> web.Application:
    """Creates the aiohttp application for one group of listeners.

    `policy` and `requires_login` are for `origin_check`. `with_version` is False on metrics-only
    listeners. `extra_routes` holds extra (path, handler) pairs, which receive every HTTP method.
    """
    policy = policy or OriginPolicy()
    app = new_application(middlewares=[origin_check(policy, requires_login), _fallback])
    if policy.origins:
        app.on_response_prepare.append(_cross_origin(policy.origins))
    endpoints = _Endpoints(member, metrics, checks)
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
    def __init__(self, member: Member, metrics: Metrics, checks: HealthChecks) -> None:
        self._member = member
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
        return _health_response(health.ok, health.reason)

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
        status = self._member.status.endpoint()
        return web.Response(
            text=_json(
                {
                    "etcdserver": status.version,
                    "etcdcluster": self._member.machine.cluster_version or "not_decided",
                    "storage": status.storage_version or "unknown",
                    "kvstore": build_id(),
                }
            ),
            content_type="application/json",
        )

    async def variables(self, _request: web.Request) -> web.Response:
        """Serves etcd's debug variables, except Go's memory statistics."""
        debug_vars = {
            "cmdline": _redacted_command_line(),
            "file_descriptor_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "raft.status": self._member.status.raft(),
        }
        return web.json_response(debug_vars)

    async def metrics(self, request: web.Request) -> web.Response:
        if self._member.status.keys.read() is None:
            # The first scrape starts the key count. For a small store it finishes within this
            # delay.
            await asyncio.sleep(_KEY_COUNT_WAIT_S)
        return self._exposition.respond(request, self._metrics.registry.collect())


def _redacted_command_line() -> list[str]:
    flags = (flag for each in installed() for group in each.flags.values() for flag in group)
    secret = {name for flag in flags if flag.is_secret for name in (flag.name, *flag.aliases)}
    words = list(sys.argv)
    for at, word in enumerate(sys.argv):
        name, equals, _ = word.partition("=")
        if at and sys.argv[at - 1].lstrip("-") in secret:
            words[at] = "<redacted>"
        elif equals and name.lstrip("-") in secret:
            words[at] = f"{name}=<redacted>"
    return words


def _health_response(is_healthy: bool, reason: str) -> web.Response:
    return web.Response(
        status=HTTPStatus.OK if is_healthy else HTTPStatus.SERVICE_UNAVAILABLE,
        text=_json({"health": "true" if is_healthy else "false", "reason": reason}),
        content_type="application/json",
    )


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

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        allow_all = "*" in allowed and not request.path.startswith(_UI_API_PREFIX)
        origin = "*" if allow_all else request.headers.get("Origin", "")
        if (allow_all or origin in allowed) and response.status != HTTPStatus.MISDIRECTED_REQUEST:
            add_header_lines(response, _CORS_LINES % origin)

    return add_headers


# ---- startup app --------------------------------------------------------------------------------
# The HTTP application served during startup, when the member is live but not yet ready.


def make_starting_app(
    policy: OriginPolicy, waits_for: Callable[[], str], member: Member | None = None
) -> web.Application:
    """Creates the startup application. `waits_for()` describes what startup is waiting for, or
    returns "" if unknown.

    Given a started `member`, the application also serves its metrics.
    """

    def reason() -> str:
        return waits_for() or "the member is starting"

    async def live(_request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def health(_request: web.Request) -> web.Response:
        return _health_response(False, reason())

    async def not_ready(_request: web.Request) -> web.Response:
        return web.Response(
            status=HTTPStatus.SERVICE_UNAVAILABLE, text=f"[-]started failed: {reason()}\n"
        )

    app = new_application(middlewares=[origin_check(policy)])
    app.router.add_get("/livez", live)
    app.router.add_get("/livez/{check}", live)
    app.router.add_get("/health", health)
    if member is not None:
        exposition = Exposition()
        collectors = (member.status.metrics.registry, MemberCollector(member), OsCollector())

        async def metrics(request: web.Request) -> web.Response:
            families = (family for collector in collectors for family in collector.collect())
            return exposition.respond(request, families)

        app.router.add_get("/metrics", metrics)
    app.router.add_route("*", "/{path:.*}", not_ready)
    return app
