"""Tests of sidecar traffic statistics and trace collectors. They do not need Envoy."""

from __future__ import annotations

import asyncio
import socket
from typing import Any
from unittest.mock import create_autospec
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    MeshConfig,
    ServiceConfig,
    check_commands,
    parse_listen,
)
from kvstore.agent.exits import StartError
from kvstore.cli.service_output.columns import Style, columns
from kvstore.client.values import KeyValue
from kvstore.extensions.mesh.agent.envoy.admin import Admin
from kvstore.extensions.mesh.agent.envoy.tracing import (
    Collector,
    collector_cluster,
    parse_collector,
)
from kvstore.extensions.mesh.agent.metrics import MetricsServer
from kvstore.extensions.mesh.agent.sidecar.upstreams import check_mesh
from kvstore.extensions.mesh.cli.traffic import SortState, handle_key, render_frame, table
from kvstore.extensions.mesh.traffic_stats import (
    Callee,
    RequestStats,
    TrafficReport,
    TrafficReports,
    edge_json,
    increase,
    read_report,
    read_stats,
    report_key,
    write_report,
)
from tests.support.ports import free_ports

PAYMENT = Callee("payment.default", 8080, "v2")


def envoy_stats(good: int, bad: int, up_to_1_ms: int, ejected: int = 0) -> dict[str, Any]:
    name = "cluster.payment/default|8080|v2"
    bounds = {0.5: 0, 1: up_to_1_ms, 5: good + bad}
    buckets = [{"upper_bound": at, "cumulative": count} for at, count in bounds.items()]
    return {
        "stats": [
            {"name": f"{name}.upstream_rq_2xx", "value": good},
            {"name": f"{name}.upstream_rq_5xx", "value": bad},
            {"name": f"{name}.grpc.0", "value": good - 6},
            {"name": f"{name}.grpc.5", "value": 2},
            {"name": f"{name}.grpc.13", "value": bad},
            {"name": f"{name}.outlier_detection.ejections_active", "value": ejected},
            {"name": "cluster.discovery.upstream_rq_2xx", "value": 7},
            {"name": "cluster.inbound|8080||.upstream_rq_2xx", "value": 7},
            {"histograms": [{"name": f"{name}.upstream_rq_time", "buckets": buckets}]},
        ]
    }


def test_envoy_stats_are_parsed() -> None:
    before = read_stats(envoy_stats(10, 0, 10))
    assert before == {PAYMENT: RequestStats({"2xx": 10, "5xx": 0}, {1.0: 10})}
    now = read_stats(envoy_stats(107, 3, 90, ejected=1))
    calls = increase(now, before)[PAYMENT]
    assert (calls.count, calls.failed, calls.ejected) == (100, 3, 1)
    assert (calls.quantile_ms(0.5), calls.quantile_ms(0.99)) == (1.0, 5.0)
    # A restarted Envoy resets its counters.
    assert increase(before, now) == before
    assert RequestStats().quantile_ms(0.5) is None
    assert RequestStats({"2xx": 9}, grpc_failed=4).failed == 4
    with pytest.raises(LookupError):
        read_stats({})


@pytest.mark.parametrize(
    "text",
    [
        b"[NaN,[]]",
        b'[2,[["a",80,"",{"2xx":Infinity},[],0,0]]]',
        b'[2,[["a",80,"",{"2xx":-5},[],0,0]]]',
        b'[2,[["\\u001b[2J",80,"",{"2xx":1},[],0,0]]]',
        b"[" * 100_000,
    ],
    ids=["nan", "infinite", "negative", "control character", "nested"],
)
def test_report_that_would_break_the_view_of_all_namespaces_is_invalid(text: bytes) -> None:
    with pytest.raises(ValueError, match="invalid traffic report"):
        read_report(text)


def test_agent_reports_are_aggregated() -> None:
    calls = {PAYMENT: RequestStats({"2xx": 97, "5xx": 3}, {1.0: 80, 1000.0: 20}, 1)}
    text = write_report(TrafficReport(2.0, calls)).encode()
    assert read_report(text) == TrafficReport(2.0, calls)
    with pytest.raises(ValueError, match="invalid traffic report"):
        read_report(b"[1]")

    def kv(id: str, revision: int, value: bytes = text) -> KeyValue:
        key = report_key("shop", "order", id)
        return KeyValue(key, value, 1, revision, 1, 0)

    reports = TrafficReports()
    reports.update([kv("a", 5), kv("b", 6), kv("c", 6, b"strange")], 0.0)
    (edge,) = reports.edges
    assert (edge.caller, edge.per_second, edge.calls.count) == ("order.shop", 100.0, 200)
    view = table(reports.edges, SortState())
    assert list(columns(view.headings, view.rows, Style())) == [
        "CALLER      DESTINATION  SUBSET  REQUESTS/S  FAILED  P50   P99  EJECTED",
        "order.shop  payment      v2      100.0       3%      1 ms  1 s  1 instance",
    ]
    assert edge_json(edge)["answers"] == {"2xx": 194, "5xx": 6}
    # One agent has exited, and the other continues.
    reports.update([kv("a", 5), kv("b", 9)], 10.0)
    assert [each.per_second for each in reports.edges] == [50.0]


def test_key_bindings() -> None:
    order = handle_key(handle_key(SortState(), "left"), "r")
    lines = render_frame([], order, 20, Style())
    assert lines[-1] == "q quit  ←→ sort: p99, reversed  r reverse"
    assert handle_key(order, "q").ended
    assert handle_key(order, "x") == order


def test_collectors() -> None:
    assert parse_collector("http://10.0.0.9") == Collector("otlp", "10.0.0.9", 4317, False)
    zipkin = parse_collector("https://traces.example:9411/api/v2/spans")
    assert zipkin == Collector("zipkin", "traces.example", 9411, True)
    cluster = collector_cluster(zipkin, "/ca.pem")
    assert cluster["type"] == "STRICT_DNS"
    assert cluster["transport_socket"]["typed_config"]["sni"] == "traces.example"


@pytest.mark.parametrize(
    "url",
    ["", "10.0.0.9:4317", "ftp://a", "http://a/v1/traces", "http://a:b", "http://u@a", "http://["],
)
def test_invalid_collector_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="invalid collector URL"):
        check_mesh(MeshConfig(trace_to=url or " "), {})


def test_invalid_telemetry_options_are_rejected() -> None:
    with pytest.raises(ConfigError, match="between 0 and 100, got 101"):
        check_mesh(MeshConfig(trace_sample=101), {})
    assert parse_listen("[::1]:9100") == ("::1", 9100)
    for text in ("9100", "localhost:9100", "127.0.0.1:x"):
        with pytest.raises(ConfigError, match="use IP:PORT"):
            parse_listen(text)
    plain = ServiceConfig(service="order", ports={"main": 1})
    with pytest.raises(ConfigError, match="--metrics-listen requires --mesh"):
        check_commands(AgentConfig(services=(plain,), metrics_listen="127.0.0.1:9100"))


def test_metrics_port_in_use() -> None:
    async def run(port: int) -> None:
        MetricsServer(("127.0.0.1", port), {})

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(StartError, match=f"cannot bind 127.0.0.1 port {port}: Address"):
            asyncio.run(run(port))


def test_ejected_instances_are_exported_under_both_names() -> None:
    admin = create_autospec(Admin, instance=True)
    admin.calls.return_value = {PAYMENT: RequestStats(ejected=2)}
    (port,) = free_ports(1)

    def scrape() -> str:
        opener, url = build_opener(ProxyHandler({})), f"http://127.0.0.1:{port}/metrics"
        for headers in ({"Host": "evil.example"}, {"Sec-Fetch-Site": "cross-site"}):
            with pytest.raises(HTTPError, match=r"421|403") as denied:
                opener.open(Request(url, headers=headers))
            denied.value.close()
        with opener.open(url) as response:
            return str(response.read().decode())

    async def run() -> str:
        server = MetricsServer(("127.0.0.1", port), {"order": admin})
        try:
            return await asyncio.to_thread(scrape)
        finally:
            await server.close()

    body = asyncio.run(run())
    labels = 'callee="payment.default",caller="order",port="8080",subset="v2"'
    assert f"kvstore_mesh_ejected_instances{{{labels}}} 2.0" in body
