"""The cluster, mesh and OpenAPI endpoints of the HTTP API."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.metrics import FastHistogram
from kvstore.extensions.mesh.limits import STATS_READ_INTERVAL_S
from kvstore.extensions.mesh.traffic_stats import (
    Callee,
    RequestStats,
    TrafficReport,
    channel_of,
    report_key,
    write_report,
)
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.openapi import describe
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import mesh_pb2 as pb
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.ui.site import site
from tests.unit.extensions.ui.test_services import fetch_json

VIEWERS = channel_of("default").viewers.decode()
POLICY = b"""
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec: {hosts: [payment], http: [{route: [{destination: {host: payment}}]}]}
"""


@pytest.mark.patches
@on_loop
async def test_every_member_reports_its_statistics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SAMPLE_S", 0.05)
    monkeypatch.setattr(limits, "CLUSTER_S", 0.0)
    async with site(tmp_path, "a", "b", "c") as opened:

        async def members() -> dict[str, Any]:
            body = await fetch_json(opened, "GET", "/api/v1/cluster")
            assert body["healthy"]
            assert body["leader"] in "abc"
            return {each["name"]: each for each in body["members"]}

        assert [each["answers"] for each in (await members()).values()] == [True] * 3
        for _ in range(3):
            await opened.put("/api/v1/keys/a", data=b"")
            await asyncio.sleep(0.06)
        found = await members()
        assert max(found["a"]["requests"]) > 0
        assert max(each or 0 for each in found["a"]["latency_ms"]) > 0
        assert found["b"]["requests"]
        assert found["b"]["lag"] < 10
        supervisor = opened.world.registries["b"].member.supervisor
        assert "web UI statistics" in [task.get_name() for task in supervisor.tasks()]
        # Latency is measured for the web UI without being added to /metrics.
        collector = opened.apis["a"].collector
        exported = [each.name for each in collector.collect()]
        assert "grpc_server_handled" in exported
        assert "grpc_server_handling_seconds" not in exported


@on_loop
async def test_mesh_traffic_is_reported_while_it_is_viewed(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        body = await fetch_json(opened, "GET", "/api/v1/mesh/calls")
        assert body["calls"] == []
        # The viewer key makes the agents report.
        prefix = VIEWERS
        (viewer,) = (await fetch_json(opened, "GET", f"/api/v1/keys?prefix={prefix}"))["keys"]
        assert viewer["lease"]
        calls = {Callee("payment.default", 8080): RequestStats({"2xx": 9, "5xx": 1}, {2.0: 10})}
        key = report_key("default", "order", "o1").decode()
        report = write_report(TrafficReport(2.0, calls)).encode()
        await fetch_json(opened, "PUT", f"/api/v1/keys/{key}", data=report)
        await asyncio.sleep(1.1 * STATS_READ_INTERVAL_S)
        (edge,) = (await fetch_json(opened, "GET", "/api/v1/mesh/calls"))["calls"]
        assert (edge["caller"], edge["callee"], edge["failed"]) == ("order", "payment.default", 0.1)

        request = pb.ApplyRequest(files=[pb.File(name="f", content=POLICY)]).SerializeToString()
        methods = InProcessCalls(opened.apis["a"].table)
        await methods.call_raw("/kvstore.mesh.v1.Mesh/Apply", request, CallerInfo({}, "", None))
        (policy,) = (await fetch_json(opened, "GET", "/api/v1/mesh/policies"))["policies"]
        assert (policy["kind"], policy["metadata"]["name"]) == ("VirtualService", "payment")
        body = await fetch_json(opened, "GET", "/api/v1/mesh/proxies")
        assert (body["proxies"], body["silent_members"]) == ([], [])


@pytest.mark.patches
@on_loop
async def test_interrupted_mesh_view_does_not_block_later_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.extensions.mesh.services.traffic.STATS_READ_INTERVAL_S", 0.0)
    async with site(tmp_path) as opened:
        (registry,) = opened.world.registries.values()
        submit = registry.member.write_async

        async def leave(kind: int, *rest: Any) -> Any:
            if kind == CommandKind.PUT:
                raise TimeoutError
            return await submit(kind, *rest)

        with monkeypatch.context() as patched:
            patched.setattr(registry.member, "write_async", leave)
            await fetch_json(opened, "GET", "/api/v1/mesh/calls")
        await fetch_json(opened, "GET", "/api/v1/mesh/calls")
        body = await fetch_json(opened, "GET", f"/api/v1/keys?prefix={VIEWERS}")
        assert len(body["keys"]) == 1


def test_openapi_references_and_operation_ids_are_consistent() -> None:
    body = describe()
    text = json.dumps(body)
    assert set(re.findall(r'"#/components/schemas/(\w+)"', text)) == {
        *body["components"]["schemas"]
    }
    names = [each["operationId"] for path in body["paths"].values() for each in path.values()]
    assert len(set(names)) == len(names)


def test_durations_report_percentiles() -> None:
    durations = FastHistogram((1.0, 2.0, 4.0))
    assert durations.quantile(0.5) is None
    for seconds in (0.5, 0.6, 1.5, 9.0):
        durations.add(seconds)
    assert [durations.quantile(share) for share in (0.5, 0.75, 1.0)] == [1.0, 2.0, 4.0]
    before = durations.counts
    assert durations.quantile(0.5, before) is None
    durations.add(3.0)
    assert durations.quantile(0.99, before) == 4.0
