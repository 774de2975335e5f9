"""DNS server metrics."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from dns.rcode import Rcode
from dns.rdatatype import RdataType
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from kvstore.base.metrics import FastHistogram, exponential

LATENCY_BUCKETS_S = exponential(0.000_01, 2, 14)
"""Histogram buckets from 10 µs to 82 ms."""
_NAMED_TYPES = frozenset(
    (
        *(RdataType.A, RdataType.AAAA, RdataType.SRV, RdataType.TXT, RdataType.PTR),
        *(RdataType.SOA, RdataType.NS, RdataType.CNAME, RdataType.ANY),
        *(RdataType.HTTPS, RdataType.MX),
    )
)
"""All other types share one label value, because clients can query any of 65,536 types."""


class DnsCounters:
    """Plain counters, which add less than a microsecond to a query."""

    def __init__(self) -> None:
        self.types: dict[int, int] = defaultdict(int)
        self.rcodes: dict[int, int] = defaultdict(int)
        self.hits = 0
        """Responses served from the cache."""
        self.truncated = 0
        """Responses that omitted records for lack of space."""
        self.drops: Counter[str] = Counter()
        """Queries dropped without a response, by reason."""
        self.latencies = FastHistogram(LATENCY_BUCKETS_S)
        self.observe_latency = self.latencies.add
        """Records the time taken to build and send a response."""


class DnsCollector(Collector):
    """Exports the counters to Prometheus."""

    def __init__(
        self,
        counts: DnsCounters,
        cached: Callable[[], int],
        spent_s: Callable[[], float],
        connections: Callable[[], int],
        sockets: Callable[[], Sequence[int]],
    ) -> None:
        self._counts = counts
        self._cached = cached
        self._spent_s = spent_s
        self._connections = connections
        self._sockets = sockets

    def describe(self) -> list[Metric]:
        """Returns no metrics, so that registering the collector does not call `collect`."""
        return []

    def collect(self) -> Iterator[Metric]:
        counts = self._counts
        by_type: Counter[str] = Counter()
        for kind, count in counts.types.items():
            by_type[RdataType.to_text(kind) if kind in _NAMED_TYPES else "other"] += count
        yield _by_label("kvstore_dns_queries", "DNS queries, by record type.", "type", by_type)
        by_rcode = {Rcode.to_text(rcode): count for rcode, count in counts.rcodes.items()}
        yield _by_label(
            "kvstore_dns_answers", "DNS responses, by response code.", "rcode", by_rcode
        )
        drops = counts.drops + Counter({"kernel": kernel_drops(self._sockets())})
        yield _by_label(
            "kvstore_dns_drops",
            "DNS queries dropped without a response, by reason.",
            "reason",
            drops,
        )
        for name, text, value in (
            ("kvstore_dns_cache_hits", "DNS responses served from the cache.", counts.hits),
            (
                "kvstore_dns_truncated",
                "DNS responses that omitted records for lack of space.",
                counts.truncated,
            ),
            ("kvstore_dns_seconds", "Event loop time spent on DNS.", self._spent_s()),
        ):
            yield CounterMetricFamily(name, text, value=value)
        yield GaugeMetricFamily(
            "kvstore_dns_cache_entries", "Number of cached DNS responses.", value=self._cached()
        )
        yield GaugeMetricFamily(
            "kvstore_dns_connections", "Open TCP connections.", value=self._connections()
        )
        yield HistogramMetricFamily(
            "kvstore_dns_latency_seconds",
            "Time from reading a DNS query to sending its response.",
            buckets=counts.latencies.buckets(),
            sum_value=counts.latencies.sum_s,
        )


def _by_label(name: str, text: str, label: str, values: dict[str, int]) -> CounterMetricFamily:
    family = CounterMetricFamily(name, text, labels=[label])
    for value in sorted(values):
        family.add_metric([value], values[value])
    return family


def kernel_drops(sockets: Sequence[int]) -> int:
    """Returns the number of datagrams that the kernel dropped on these sockets, or 0 if
    unavailable."""
    drops = 0
    try:
        inodes = {str(os.fstat(number).st_ino) for number in sockets}
        for table in ("/proc/self/net/udp", "/proc/self/net/udp6"):
            for line in Path(table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[9] in inodes:
                    drops += int(fields[12])
    except (OSError, IndexError, ValueError):
        return drops
    return drops
