"""Serves /health, /livez, /readyz, /version, /metrics and /debug/vars, with CORS headers."""

from __future__ import annotations

import asyncio
import json
import logging
import resource
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from http import HTTPStatus

from kvstore.base.extension import installed
from kvstore.base.metrics import Metrics
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.versions import build_id
from kvstore.frontends.http.api_base import json_response, plain_text
from kvstore.frontends.http.application import Application, Handler, Middleware
from kvstore.frontends.http.collectors import MemberCollector, OsCollector
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.exposition import Exposition
from kvstore.frontends.http.health import LIVE_CHECKS, READY_CHECKS, HealthChecks
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, header_lines, text_response
from kvstore.frontends.http.router import Router, only
from kvstore.frontends.http.wait import Wait
from kvstore.registry.response_cache import ResponseCache
from kvstore.store.member.member import Member

_LOG = logging.getLogger(__name__)

_KEY_COUNT_WAIT_S = 0.05
_CORS_HEADERS = {
    "Access-Control-Allow-Methods": "POST, GET, OPTIONS, PUT, DELETE",
    "Access-Control-Allow-Headers": "accept, content-type, authorization",
}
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
    cache: ResponseCache | None = None,
) -> Application:
    """Creates the application for one group of listeners.

    `policy` and `requires_login` are for `origin_check`. `with_version` is False on metrics-only
    listeners. `extra_routes` holds extra (path, handler) pairs for the `Router`.
    """
    policy = policy or OriginPolicy()
    middlewares = [origin_check(policy, requires_login)]
    if policy.origins:
        middlewares.append(_cross_origin(policy.origins))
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
    # etcd responds with 405 to every method except GET, including HEAD.
    router = Router([*((path, only(("GET",), handler)) for path, handler in routes), *extra_routes])

    def handle(request: Request) -> Awaitable[Response | Wait]:
        return _preflight() if request.method == "OPTIONS" else router.handle(request)

    return Application(handle, middlewares, cache)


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

    async def health(self, request: Request) -> Response:
        exclude = frozenset(request.query.getall("exclude", []))
        serializable = request.query.get("serializable") == "true"
        health = await self._checks.health(exclude, serializable)
        self._report("health", "" if health.ok else health.reason)
        return _health_response(health.ok, health.reason)

    def check_all(self, kind: str, names: Sequence[str]) -> Handler:
        """Returns the handler for /livez, /readyz or one of their individual checks."""

        async def handle(request: Request) -> Response:
            exclude = frozenset(request.query.getall("exclude", []))
            results = await self._checks.run(kind, names, exclude)
            failed = [result for result in results if result.failure]
            lines = "".join(f"{result.line}\n" for result in results)
            self._report(kind, "; ".join(result.line for result in failed))
            if failed:
                return plain_text(HTTPStatus.SERVICE_UNAVAILABLE, lines)
            return plain_text(HTTPStatus.OK, (lines if "verbose" in request.query else "") + "ok\n")

        return handle

    async def version(self, _request: Request) -> Response:
        status = self._member.status.endpoint()
        versions = {
            "etcdserver": status.version,
            "etcdcluster": self._member.machine.cluster_version or "not_decided",
            "storage": status.storage_version or "unknown",
            "kvstore": build_id(),
        }
        return json_response(_json(versions))

    async def variables(self, _request: Request) -> Response:
        """Serves etcd's debug variables, except Go's memory statistics."""
        debug_vars = {
            "cmdline": _redacted_command_line(),
            "file_descriptor_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "raft.status": self._member.status.raft(),
        }
        return json_response(json.dumps(debug_vars))

    async def metrics(self, request: Request) -> Response:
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


def _health_response(is_healthy: bool, reason: str) -> Response:
    text = _json({"health": "true" if is_healthy else "false", "reason": reason})
    return json_response(text, HTTPStatus.OK if is_healthy else HTTPStatus.SERVICE_UNAVAILABLE)


def _json(value: dict[str, str]) -> str:
    return json.dumps(value, separators=(",", ":"))


async def _preflight() -> Response:
    """Responds to a CORS preflight request, for any path."""
    return Response()


def _cross_origin(allowed: Collection[str]) -> Middleware:
    """Returns a middleware that adds CORS headers to all responses."""

    def wrap(handler: Handler) -> Handler:
        def add_headers(request: Request) -> Awaitable[Response | Wait]:
            allow_all = "*" in allowed and not request.path.startswith(_UI_API_PREFIX)
            origin = "*" if allow_all else request.headers.get("Origin", "")
            if allow_all or origin in allowed:
                headers = {**_CORS_HEADERS, "Access-Control-Allow-Origin": origin}
                request.response_lines = header_lines(headers)
            return handler(request)

        return add_headers

    return wrap


# ---- startup app --------------------------------------------------------------------------------
# The HTTP application served during startup, when the member is live but not yet ready.


def make_starting_app(
    policy: OriginPolicy,
    waits_for: Callable[[], str],
    needs_peers: Callable[[], bool],
    member: Member | None = None,
) -> Application:
    """Creates the startup application. `waits_for()` describes what startup is waiting for, or
    returns "" if unknown.

    `/livez?startup=true` fails unless the startup `needs_peers()`. It is for orchestrators that
    have one probe, both to start clients and to make members reachable by their peers.

    Given a started `member`, the application also serves its metrics.
    """

    def reason() -> str:
        return waits_for() or "the member is starting"

    async def live(request: Request) -> Response:
        if request.query.get("startup") == "true" and not needs_peers():
            return await not_ready(request)
        return text_response("ok\n")

    async def health(_request: Request) -> Response:
        return _health_response(False, reason())

    async def not_ready(_request: Request) -> Response:
        return text_response(f"[-]started failed: {reason()}\n", HTTPStatus.SERVICE_UNAVAILABLE)

    routes: dict[str, Handler] = {"/livez": live, "/livez/*": live, "/health": health}
    if member is not None:
        exposition = Exposition()
        collectors = (member.status.metrics.registry, MemberCollector(member), OsCollector())

        async def metrics(request: Request) -> Response:
            families = (family for collector in collectors for family in collector.collect())
            return exposition.respond(request, families)

        routes["/metrics"] = metrics
    router = Router([*routes.items(), ("*", not_ready)])

    def handle(request: Request) -> Awaitable[Response | Wait]:
        return router.handle(request) if request.method in ("GET", "HEAD") else not_ready(request)

    return Application(handle, (origin_check(policy),))
