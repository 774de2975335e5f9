"""Traffic statistics: request rate, latency and errors per caller and service. Performs no I/O.

Requests are counted by the caller's Envoy, because only the caller sees those that reach no
instance. Its agent reads the statistics and writes reports to the store, and `TrafficReports`
aggregates them.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvstore.extensions.mesh.limits import STATS_INTERVAL_S
from kvstore.model.fields import InstanceName

NAMESPACES_PREFIX: Final = b"/kvstore/figures/namespaces/"
"""The prefix of all namespaces' reports and viewers."""


class Channel(NamedTuple):
    """The key prefixes through which viewers and agents exchange statistics."""

    viewers: bytes
    """Agents report while a leased key exists here, and attach their reports to its lease."""
    reports: bytes


SHARED_CHANNEL: Final = Channel(b"/kvstore/figures/onlookers/", b"/kvstore/figures/calls/")
"""The channel of version 1.1.0, for all namespaces. Its keys continue with the namespace."""
OLD_AGENTS_ONLY: Final = b"1.1.0"
"""The value of a viewer key in the shared channel whose viewer also reads the other channels."""


def channel_of(namespace: str) -> Channel:
    """Returns a namespace's channel, whose keys a grant of that namespace includes."""
    prefix = NAMESPACES_PREFIX + namespace.encode()
    return Channel(prefix + b"/viewers/", prefix + b"/calls/")


STATS: Final = (
    r"^cluster\.[^.|]+/[^.|]+\|.*\."
    r"(upstream_rq_[1-5]xx|upstream_rq_time|grpc\.[0-9]+|outlier_detection\.ejections_active)$"
)
"""The filter for the statistics that are read from Envoy."""
_GRPC_FAILED: Final = frozenset(("2", "4", "12", "13", "14", "15"))
"""UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS. The other gRPC
statuses can be expected outcomes, like HTTP 404."""
_NAME: Final = re.compile(r"cluster\.([^.|]+)\|([0-9]+)(?:\|([^.|]+))?\.([a-z0-9_.]+)")

_REPORT_KEY: Final = re.compile(
    r"/kvstore/figures/(?:namespaces/([a-z0-9-]+)/calls|calls/([a-z0-9-]+))/([a-z0-9-]+)/(.+)"
)
_NUMBER_MAX: Final = 2**63


class Callee(NamedTuple):
    """The destination service or host."""

    host: str
    """For example, `payment.default` or `api.example.com`."""
    port: int
    subset: str = ""
    """The subset, or empty for all instances."""


@dataclass(frozen=True, slots=True)
class RequestStats:
    """Request statistics for one destination."""

    responses: Mapping[str, int] = field(default_factory=dict)
    """Response counts by status class, such as `2xx`. Requests that reach no instance count as
    `5xx`."""
    times: Mapping[float, int] = field(default_factory=dict)
    """A latency histogram: request counts by the bucket's upper bound in milliseconds."""
    ejected: int = 0
    """The number of ejected instances."""
    grpc_failed: int = 0
    """The number of failed gRPC calls. Most of them also count as `2xx`."""

    @property
    def count(self) -> int:
        """The total number of requests."""
        return sum(self.responses.values())

    @property
    def failed(self) -> int:
        """The number of requests with a 5xx status or an equivalent gRPC status."""
        # A gRPC call that reaches no instance is counted in both.
        return max(self.responses.get("5xx", 0), self.grpc_failed)

    def __add__(self, other: RequestStats) -> RequestStats:
        """Sums the statistics of two callers."""
        return RequestStats(
            Counter(self.responses) + Counter(other.responses),
            Counter(self.times) + Counter(other.times),
            max(self.ejected, other.ejected),
            self.grpc_failed + other.grpc_failed,
        )

    def since(self, before: RequestStats) -> RequestStats:
        """Returns the increase since `before`, or the current values if Envoy's counters were
        reset."""
        if any(self.responses.get(kind, 0) < count for kind, count in before.responses.items()):
            return self
        return RequestStats(
            Counter(self.responses) - Counter(before.responses),
            Counter(self.times) - Counter(before.times),
            self.ejected,
            max(self.grpc_failed - before.grpc_failed, 0),
        )

    def quantile_ms(self, share: float) -> float | None:
        """Returns a latency quantile as a bucket's upper bound, or None if there are no samples."""
        left = share * sum(self.times.values())
        for upper_bound, count in sorted(self.times.items()):
            left -= count
            if left <= 0:
                return upper_bound
        return None


def increase(
    now: Mapping[Callee, RequestStats], before: Mapping[Callee, RequestStats]
) -> dict[Callee, RequestStats]:
    """Returns the increase for each destination."""
    return {each: calls.since(before.get(each, RequestStats())) for each, calls in now.items()}


# ---- Envoy statistics ---------------------------------------------------------------------------


def read_stats(stats: Any) -> dict[Callee, RequestStats]:
    """Parses the response of `/stats?format=json&histogram_buckets=cumulative`. Raises
    `LookupError`, `ValueError` or `TypeError` for other input."""
    responses: dict[Callee, dict[str, int]] = {}
    times: dict[Callee, dict[float, int]] = {}
    ejected: dict[Callee, int] = {}
    grpc_failed: Counter[Callee] = Counter()
    for each in stats["stats"]:
        for histogram in each.get("histograms", ()):
            if found := _named(histogram["name"], "upstream_rq_time"):
                times[found[0]] = _bucket_counts(histogram["buckets"])
        if "name" not in each:
            continue
        if found := _named(each["name"], "upstream_rq_"):
            callee, kind = found
            responses.setdefault(callee, {})[kind] = int(each["value"])
        elif found := _named(each["name"], "grpc."):
            grpc_failed[found[0]] += int(each["value"]) if found[1] in _GRPC_FAILED else 0
        elif found := _named(each["name"], "outlier_detection.ejections_active"):
            ejected[found[0]] = int(each["value"])
    return {
        callee: RequestStats(
            counts, times.get(callee, {}), ejected.get(callee, 0), grpc_failed[callee]
        )
        for callee, counts in responses.items()
    }


def _named(name: str, beginning: str) -> tuple[Callee, str] | None:
    """Splits a stat name into its destination and the part after `beginning`, or returns None if it
    does not match."""
    found = _NAME.fullmatch(name)
    if found is None or not found[4].startswith(beginning):
        return None
    # Dots separate the parts of a stat name; see `kvstore.extensions.mesh.envoy.names.flat`.
    callee = Callee(found[1].replace("/", "."), int(found[2]), found[3] or "")
    return callee, found[4].removeprefix(beginning)


def _bucket_counts(buckets: Iterable[Mapping[str, Any]]) -> dict[float, int]:
    """Converts Envoy's cumulative buckets to individual counts."""
    found, below = {}, 0
    for each in buckets:
        count = int(each["cumulative"])
        if count > below:
            found[float(each["upper_bound"])] = count - below
        below = count
    return found


# ---- agent reports ------------------------------------------------------------------------------


class TrafficReport(NamedTuple):
    """One caller's statistics for an interval."""

    seconds: float
    calls: Mapping[Callee, RequestStats]


def report_key(namespace: str, service: str, id: str) -> bytes:
    """Returns the key of an instance's report."""
    return channel_of(namespace).reports + f"{service}/{id}".encode()


def reporter_of(key: bytes) -> InstanceName | None:
    """Returns the instance whose report a key in any channel holds, or None for other keys."""
    found = _REPORT_KEY.fullmatch(key.decode(errors="replace"))
    return found and InstanceName(found[1] or found[2], found[3], found[4])


def write_report(report: TrafficReport) -> str:
    """Serializes a report compactly, because it is written frequently."""
    calls = [
        [*callee, dict(calls.responses), [*calls.times.items()], calls.ejected, calls.grpc_failed]
        for callee, calls in report.calls.items()
        if calls.count or calls.ejected
    ]
    return json.dumps([round(report.seconds, 2), calls], separators=(",", ":"))


def read_report(text: bytes) -> TrafficReport:
    """Parses a report. Raises `ValueError` if it is malformed."""
    try:
        seconds, calls = json.loads(text)
        return TrafficReport(
            _amount(seconds),
            {
                Callee(_printable(host), _count(port), _printable(subset)): RequestStats(
                    {_printable(kind): _count(count) for kind, count in responses.items()},
                    {_amount(upper_bound): _count(count) for upper_bound, count in times},
                    _count(ejected),
                    _count(grpc_failed),
                )
                for host, port, subset, responses, times, ejected, grpc_failed in calls
            },
        )
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"invalid traffic report {text!r:.100}: {error}") from None


def _amount(value: Any) -> float:
    """Rejects numbers that would break the sums over all namespaces."""
    if not 0 <= value < _NUMBER_MAX:
        raise ValueError("a number is out of range")
    return float(value)


def _count(value: Any) -> int:
    return int(_amount(value))


def _printable(text: Any) -> str:
    if not text.isprintable():
        raise ValueError("a name contains control characters")
    return str(text)


_STALE_S: Final = 3 * STATS_INTERVAL_S + 1
"""The age after which a report is stale and its agent is assumed to have exited."""


class TrafficEdge(NamedTuple):
    """The aggregated traffic from one service to another."""

    caller: str
    callee: Callee
    calls: RequestStats
    per_second: float


class TrafficReports:
    """An aggregation of the latest report of each agent."""

    def __init__(self) -> None:
        self._seen: dict[bytes, tuple[int, float]] = {}
        """The revision of each report, and when it was first seen."""
        self.edges: list[TrafficEdge] = []

    def update(self, kvs: Iterable[Any], now_s: float) -> None:
        """Aggregates the stored reports, ignoring stale ones."""
        self.edges = edges_of(self.current(kvs, now_s).values())

    def current(self, kvs: Iterable[Any], now_s: float) -> dict[InstanceName, Any]:
        """Returns the last stored report of each instance that is not stale."""
        found = {}
        before_s, self._seen = self._seen, {}
        for kv in kvs:
            revision, since = before_s.get(kv.key, (0, 0.0))
            since = since if revision == kv.mod_revision else now_s
            self._seen[kv.key] = (kv.mod_revision, since)
            if now_s - since <= _STALE_S and (reporter := reporter_of(kv.key)):
                found[reporter] = kv
        return found


def edges_of(kvs: Iterable[Any]) -> list[TrafficEdge]:
    """Sums stored reports by calling service and destination."""
    found: dict[tuple[str, Callee], TrafficEdge] = {}
    for kv in kvs:
        if (reporter := reporter_of(kv.key)) is None:
            continue
        try:
            seconds, by_callee = read_report(kv.value)
        except ValueError:
            continue  # written by another version or another client
        caller = short_host(f"{reporter.service}.{reporter.namespace}")
        for callee, calls in by_callee.items():
            before = found.get((caller, callee), TrafficEdge(caller, callee, RequestStats(), 0.0))
            rate = before.per_second + calls.count / max(seconds, 0.1)
            found[caller, callee] = TrafficEdge(caller, callee, before.calls + calls, rate)
    return list(found.values())


def short_host(host: str) -> str:
    """Shortens a host to `payment` or `payment.shop`."""
    return host.removesuffix(".default")


def failed_share(edge: TrafficEdge) -> float:
    """Returns the fraction of requests that failed."""
    return edge.calls.failed / edge.calls.count if edge.calls.count else 0.0


def edge_json(edge: TrafficEdge) -> dict[str, Any]:
    """Returns the JSON representation."""
    return {
        "caller": edge.caller,
        "callee": edge.callee.host,
        "port": edge.callee.port,
        "subset": edge.callee.subset,
        "per_second": round(edge.per_second, 2),
        "answers": dict(edge.calls.responses),
        "grpc_failed": edge.calls.grpc_failed,
        "failed": round(failed_share(edge), 4),
        "half_within_ms": edge.calls.quantile_ms(0.5),
        "99_percent_within_ms": edge.calls.quantile_ms(0.99),
        "left_out": edge.calls.ejected,
    }
