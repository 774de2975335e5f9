"""The traffic counters of the ZooKeeper port, for /metrics and the four-letter commands."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.metrics import by_label
from kvstore.extensions.zookeeper.server import ZooKeeperServer

_DROP_REASONS = ("malformed", "too_large", "timeout", "overload", "denied", "error")


class ZooKeeperMetrics(Collector):
    """Counts frames and dropped connections, and samples latencies."""

    def __init__(self, server: ZooKeeperServer) -> None:
        self._server = server
        self.received = 0
        self.sent = 0
        self.dropped = dict.fromkeys(_DROP_REASONS, 0)
        self._samples = 0
        self._latency_sum_s = self._latency_min_s = self._latency_max_s = 0.0

    def observe(self, latency_s: float) -> None:
        """Adds the latency of one request."""
        if latency_s < self._latency_min_s or not self._samples:
            self._latency_min_s = latency_s
        self._latency_max_s = max(self._latency_max_s, latency_s)
        self._samples += 1
        self._latency_sum_s += latency_s

    @property
    def latency_ms(self) -> tuple[int, float, int]:
        """The minimum, average and maximum latency, rounded as ZooKeeper reports them."""
        average = round(1000 * self._latency_sum_s / max(1, self._samples), 4)
        return int(1000 * self._latency_min_s), average, int(1000 * self._latency_max_s)

    @property
    def outstanding(self) -> int:
        """The number of requests that have no response yet."""
        return sum(session.queued for session in self._server.sessions.values())

    def collect(self) -> Iterator[Metric]:
        """Yields the Prometheus metrics."""
        server = self._server
        for name, text, value in (
            (
                "kvstore_zookeeper_sessions",
                "ZooKeeper sessions connected to this member.",
                len(server.sessions),
            ),
            (
                "kvstore_zookeeper_watches",
                "ZooKeeper watches on this member.",
                server.watches.count,
            ),
            (
                "kvstore_zookeeper_outstanding_requests",
                "ZooKeeper requests in progress.",
                self.outstanding,
            ),
            (
                "kvstore_zookeeper_auth_required",
                "Whether ZooKeeper clients must authenticate with SASL or a certificate.",
                int(bool(server.settings.required_schemes)),
            ),
        ):
            yield GaugeMetricFamily(name, text, value)
        yield CounterMetricFamily(
            "kvstore_zookeeper_requests", "ZooKeeper requests received.", self.received
        )
        yield CounterMetricFamily(
            "kvstore_zookeeper_messages_sent",
            "ZooKeeper responses and watch events sent.",
            self.sent,
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_zookeeper_dropped_connections",
            "ZooKeeper connections that this member closed because of a problem.",
            "reason",
            self.dropped,
        )
