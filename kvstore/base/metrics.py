"""The Prometheus metrics of a member, with etcd's names, in one registry.

Hot paths update only counters and histograms. Gauges of the current state (revision, leader, sizes)
are read at scrape time by the collectors in `frontends.http.collectors` and
`frontends.grpc.metrics`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, zip_longest

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector


def exponential(start: float, factor: float, count: int) -> tuple[float, ...]:
    """Returns `count` exponential bucket bounds, as etcd declares them."""
    return tuple(start * factor**i for i in range(count))


def by_label(
    kind: type[CounterMetricFamily | GaugeMetricFamily],
    name: str,
    text: str,
    label: str,
    values: Mapping[str, float],
) -> Metric:
    """Returns a metric with one label, and one sample for each item of `values`."""
    family = kind(name, text, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


class FastHistogram:
    """A lightweight histogram for hot paths, ten times faster than that of prometheus_client."""

    is_exported = True
    """Whether the histogram is included in scrapes."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self.sum_s += seconds

    def quantile(self, share: float, before: Sequence[int] = ()) -> float | None:
        """Returns the upper bucket bound of the quantile `share`, or None without observations.

        Only observations made since the bucket counts were `before` are included.
        """
        counts = [now - then for now, then in zip_longest(self._counts, before, fillvalue=0)]
        remaining = share * sum(counts)
        if not remaining:
            return None
        for bound, count in zip((*self._bounds, self._bounds[-1]), counts, strict=True):
            remaining -= count
            if remaining <= 0:
                return bound
        return self._bounds[-1]

    @property
    def counts(self) -> list[int]:
        """The number of observations in each bucket (not cumulative)."""
        return list(self._counts)

    def buckets(self) -> list[tuple[str, float]]:
        """Returns (upper bound, cumulative count) pairs, as prometheus_client expects them."""
        labels = [*map(str, self._bounds), "+Inf"]
        return list(zip(labels, map(float, accumulate(self._counts)), strict=True))


class FastCounter:
    """A lock-free counter for hot paths on the event loop, which increment `value` directly.

    The counters of prometheus_client cost a lock and four calls.
    """

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0


class _LabeledCounters(dict[str, FastCounter]):
    """One counter per value of a label."""

    def labels(self, value: str) -> FastCounter:
        return self.setdefault(value, FastCounter())

    def family(self, name: str, text: str, label: str) -> Metric:
        values = {value: counter.value for value, counter in list(self.items())}
        return by_label(CounterMetricFamily, name, text, label, values)


class Metrics(Collector):
    """The instruments of one member. Attribute names end in their unit."""

    def __init__(self) -> None:
        # etcd exports no `…_created` series, and they would double the number of lines.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = CollectorRegistry()
        # These change on every write, so they are lightweight instruments that `collect` exports.
        self.wal_fsync_seconds = FastHistogram(exponential(0.001, 2, 14))
        self.wal_written_bytes = FastCounter()
        self.peer_sent_bytes = _LabeledCounters()
        self.peer_received_bytes = _LabeledCounters()
        self.registry.register(self)
        self._disk(self.registry)
        self._peers(self.registry)
        self._server(self.registry)
        ProcessCollector(registry=self.registry)

    def collect(self) -> Iterator[Metric]:
        """Yields the lightweight instruments as metric families."""
        yield HistogramMetricFamily(
            "etcd_disk_wal_fsync_duration_seconds",
            "The latency distributions of fsync called by WAL.",
            buckets=self.wal_fsync_seconds.buckets(),
            sum_value=self.wal_fsync_seconds.sum_s,
        )
        yield GaugeMetricFamily(
            "etcd_disk_wal_write_bytes_total",
            "Total number of bytes written in WAL.",
            value=self.wal_written_bytes.value,
        )
        yield self.peer_sent_bytes.family(
            "etcd_network_peer_sent_bytes_total", "The total number of bytes sent to peers.", "To"
        )
        yield self.peer_received_bytes.family(
            "etcd_network_peer_received_bytes_total",
            "The total number of bytes received from peers.",
            "From",
        )

    def _disk(self, registry: CollectorRegistry) -> None:
        self.backend_commit_seconds = Histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "The latency distributions of commit called by backend.",
            buckets=exponential(0.001, 2, 14),
            registry=registry,
        )
        self.backend_snapshot_seconds = Histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "The latency distribution of backend snapshots.",
            buckets=exponential(0.01, 2, 17),
            registry=registry,
        )
        self.defrag_inflight = Gauge(
            "etcd_disk_defrag_inflight",
            "Whether or not defrag is active on the member. 1 means active, 0 means not.",
            registry=registry,
        )
        self.backend_defrag_seconds = Histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "The latency distribution of backend defragmentation.",
            buckets=exponential(0.1, 2, 13),
            registry=registry,
        )

    def _peers(self, registry: CollectorRegistry) -> None:
        self.peer_round_trip_seconds = Histogram(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-Trip-Time histogram between peers.",
            ["To"],
            buckets=exponential(0.0001, 2, 16),
            registry=registry,
        )
        self.peer_sent_failures = Counter(
            "etcd_network_peer_sent_failures_total",
            "The total number of send failures from peers.",
            ["To"],
            registry=registry,
        )
        self.peer_received_failures = Counter(
            "etcd_network_peer_received_failures_total",
            "The total number of receive failures from peers.",
            ["From"],
            registry=registry,
        )

    def _server(self, registry: CollectorRegistry) -> None:
        self.leader_changes = Counter(
            "etcd_server_leader_changes_seen_total",
            "The number of leader changes seen.",
            registry=registry,
        )
        self.proposals_failed = Counter(
            "etcd_server_proposals_failed_total",
            "The total number of failed proposals seen.",
            registry=registry,
        )
        self.slow_apply = Counter(
            "etcd_server_slow_apply_total",
            "The total number of slow apply requests (likely overloaded from slow disk).",
            registry=registry,
        )
        self.slow_reads = Counter(
            "etcd_server_slow_read_indexes_total",
            "The total number of pending read indexes not in sync with leader's or timed out read "
            "index requests.",
            registry=registry,
        )
        self.reads_failed = Counter(
            "etcd_server_read_indexes_failed_total",
            "The total number of failed read indexes seen.",
            registry=registry,
        )
        self.event_loop_stalls = Counter(
            "kvstore_event_loop_stalls_total",
            "The total number of event loop iterations that took more than 50 ms.",
            registry=registry,
        )
        self.task_failures = Counter(
            "kvstore_background_task_failures_total",
            "The total number of unexpected exceptions in each background task.",
            ["task"],
            registry=registry,
        )
        self.health_check = Gauge(
            "etcd_server_healthcheck",
            "The result of each kind of healthcheck.",
            ["type", "name"],
            registry=registry,
        )
        self.health_checks = Counter(
            "etcd_server_healthchecks_total",
            "The total number of each kind of healthcheck.",
            ["type", "name", "status"],
            registry=registry,
        )
        self.health_successes = 0
        """The number of successful /health checks, which a collector exports under etcd's name."""
        self.health_failures = 0
        """The number of failed /health checks."""
