"""Tests for metrics that are exported under two names."""

from __future__ import annotations

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from kvstore.base.metric_aliases import with_aliases


def test_renamed_metrics_are_exported_under_both_names() -> None:
    requests = CounterMetricFamily("kvstore_gateway_calls", "", labels=["plan"])
    requests.add_metric(["gold"], 3)
    families = [
        GaugeMetricFamily("kvstore_stands_aside", "", value=1),
        requests,
        GaugeMetricFamily("kvstore_leases", "", value=7),
    ]
    assert [sample[:3] for family in with_aliases(families) for sample in family.samples] == [
        ("kvstore_stands_aside", {}, 1),
        ("kvstore_member_fenced", {}, 1),
        ("kvstore_gateway_calls_total", {"plan": "gold"}, 3),
        ("kvstore_gateway_requests_total", {"plan": "gold"}, 3),
        ("kvstore_leases", {}, 7),
    ]
