"""DNS server metrics."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from dns.rcode import Rcode
from dns.rdatatype import RdataType
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from kvstore.base.metrics import FastHistogram, by_label, exponential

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


def dns_metrics(
    counts: DnsCounters, cached: int, spent_s: float, connections: int, sockets: Sequence[int]
) -> Iterator[Metric]:
    """Yields a server's metrics. `sockets` are the descriptors of its UDP sockets."""
    by_type: Counter[str] = Counter()
    for kind, count in counts.types.items():
        by_type[RdataType.to_text(kind) if kind in _NAMED_TYPES else "other"] += count
    yield _by_label("kvstore_dns_queries", "DNS queries, by record type.", "type", by_type)
    by_rcode = {Rcode.to_text(rcode): count for rcode, count in counts.rcodes.items()}
    yield _by_label("kvstore_dns_answers", "DNS responses, by response code.", "rcode", by_rcode)
    drops = counts.drops + Counter({"kernel": kernel_drops(sockets)})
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
        ("kvstore_dns_seconds", "Event loop time spent on DNS.", spent_s),
    ):
        yield CounterMetricFamily(name, text, value=value)
    yield GaugeMetricFamily(
        "kvstore_dns_cache_entries", "Number of cached DNS responses.", value=cached
    )
    yield GaugeMetricFamily("kvstore_dns_connections", "Open TCP connections.", value=connections)
    yield HistogramMetricFamily(
        "kvstore_dns_latency_seconds",
        "Time from reading a DNS query to sending its response.",
        buckets=counts.latencies.buckets(),
        sum_value=counts.latencies.sum_s,
    )


def _by_label(name: str, text: str, label: str, values: dict[str, int]) -> Metric:
    return by_label(CounterMetricFamily, name, text, label, dict(sorted(values.items())))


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
    except OSError, IndexError, ValueError:
        return drops
    return drops
