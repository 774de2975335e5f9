"""The agent's `/metrics` endpoint, with Prometheus metrics for its sidecars' outbound requests.

Statistics are read from Envoy on each scrape. The output is small and scrapers are few, so
prometheus_client's built-in server suffices.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Final
from wsgiref.types import StartResponse, WSGIEnvironment

from multidict import CIMultiDict
from prometheus_client import CollectorRegistry, Metric, make_wsgi_app, start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.registry import Collector

from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.network.origins import OriginPolicy
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.agent.envoy.limits import ADMIN_S
from kvstore.extensions.mesh.traffic_stats import Callee, RequestStats

_LABELS: Final = ("caller", "callee", "port", "subset")
_BOUNDS_MS: Final = (
    *(0.5, 1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0),
    *(1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4, 3e5, 6e5, 1.8e6, 3.6e6),
)
"""Envoy's default histogram bucket bounds."""


class MetricsServer:
    """The metrics server, which runs in its own threads. Must be closed."""

    def __init__(self, at: tuple[str, int], callers: Mapping[str, Admin]) -> None:
        """`callers` maps each service to its Envoy's admin API. Raises StartError."""
        registry = CollectorRegistry()
        registry.register(_TrafficCollector(callers, asyncio.get_running_loop()))
        self._app, self._policy = make_wsgi_app(registry), OriginPolicy(flags=())
        ip, port = at
        try:
            self._server, _ = start_http_server(port, ip, CollectorRegistry())
        except OSError as error:
            raise StartError(
                AgentExit.FAILED,
                f"--metrics-listen: cannot bind {ip} port {port}: {error.strerror}",
            ) from None
        self._server.set_app(self._respond)

    def _respond(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Serves the metrics, unless the request is from a foreign web page."""
        method = environ["REQUEST_METHOD"]
        headers = CIMultiDict[str](
            (name.removeprefix("HTTP_").replace("_", "-"), value)
            for name, value in environ.items()
            if name.startswith("HTTP_")
        )
        denial = self._policy.host_denial(
            method, headers, lambda: str(self._server.server_address[0]), requires_login=False
        ) or self._policy.origin_denial(method, headers)
        if denial is None:
            body: Iterable[bytes] = self._app(environ, start_response)
            return body
        status = denial.status
        start_response(f"{status.value} {status.phrase}", [("Content-Type", "text/plain")])
        return [f"{denial.reason}. {denial.remedy}\n".encode()]

    async def close(self) -> None:
        """Stops the server and waits until it is no longer listening."""
        await asyncio.to_thread(self._server.shutdown)
        self._server.server_close()


class _TrafficCollector(Collector):
    def __init__(self, callers: Mapping[str, Admin], loop: asyncio.AbstractEventLoop) -> None:
        self._callers = callers
        self._loop = loop

    def describe(self) -> Iterable[Metric]:
        """Returns nothing, which keeps the registry from calling `collect` before the first
        scrape."""
        return ()

    def collect(self) -> Iterable[Metric]:
        """Collects the metrics in a server thread, skipping any Envoy that does not respond."""
        requests = CounterMetricFamily(
            "kvstore_mesh_requests",
            "Requests to upstream services, by response class.",
            labels=(*_LABELS, "answer"),
        )
        durations = HistogramMetricFamily(
            "kvstore_mesh_request_duration_seconds",
            "Latency of requests to upstream services.",
            labels=_LABELS,
        )
        grpc_failed = CounterMetricFamily(
            "kvstore_mesh_grpc_failed",
            "Failed gRPC calls to upstream services, including those with HTTP status 200.",
            labels=_LABELS,
        )
        ejected = GaugeMetricFamily(
            "kvstore_mesh_ejected_instances",
            "Upstream instances currently ejected by outlier detection.",
            labels=_LABELS,
        )
        for caller, admin in self._callers.items():
            for callee, calls in self._read_stats(admin).items():
                labels = (caller, callee.host, str(callee.port), callee.subset)
                for response_class, count in sorted(calls.responses.items()):
                    requests.add_metric((*labels, response_class), count)
                durations.add_metric(labels, _buckets(calls), None)
                grpc_failed.add_metric(labels, calls.grpc_failed)
                ejected.add_metric(labels, calls.ejected)
        return requests, durations, grpc_failed, ejected

    def _read_stats(self, admin: Admin) -> Mapping[Callee, RequestStats]:
        future = asyncio.run_coroutine_threadsafe(admin.calls(), self._loop)
        try:
            return future.result(2 * ADMIN_S)
        except AdminError, TimeoutError:
            return {}


def _buckets(calls: RequestStats) -> list[tuple[str, float]]:
    """Returns cumulative buckets in seconds. The bounds must stay fixed for rates to be correct."""
    counts = [calls.times.get(bound, 0) for bound in _BOUNDS_MS]
    bounds = [*(f"{bound / 1000:g}" for bound in _BOUNDS_MS), "+Inf"]
    return list(zip(bounds, map(float, accumulate((*counts, 0))), strict=True))
