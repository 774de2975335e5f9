"""Tests that a real Envoy enforces API keys and quotas through a member's ext_authz service."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from tests.support.event_loops import in_real_time
from tests.support.external.collectors import ZipkinCollector
from tests.support.in_process.member_thread import member_thread
from tests.support.mesh.envoys import Envoy, envoy
from tests.support.mesh.streams import Streams
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = pytest.mark.compat

_TYPE = "type.googleapis.com/envoy.extensions.filters."


def listener(port: int) -> dict[str, Any]:
    """Returns a listener with an ext_authz filter that routes to the static cluster `tracing`."""
    extensions = {"service": "default/payment"}
    manager = {
        "@type": f"{_TYPE}network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "edge",
        "http_filters": [
            {
                "name": "envoy.filters.http.ext_authz",
                "typed_config": {
                    "@type": f"{_TYPE}http.ext_authz.v3.ExtAuthz",
                    "transport_api_version": "V3",
                    "grpc_service": {"envoy_grpc": {"cluster_name": "discovery"}, "timeout": "5s"},
                },
            },
            {
                "name": "envoy.filters.http.router",
                "typed_config": {"@type": f"{_TYPE}http.router.v3.Router"},
            },
        ],
        "route_config": {
            "virtual_hosts": [
                {
                    "name": "all",
                    "domains": ["*"],
                    "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "tracing"}}],
                    "typed_per_filter_config": {
                        "envoy.filters.http.ext_authz": {
                            "@type": f"{_TYPE}http.ext_authz.v3.ExtAuthzPerRoute",
                            "check_settings": {"context_extensions": extensions},
                        }
                    },
                }
            ]
        },
    }
    return {
        "name": "edge",
        "address": {"socket_address": {"address": "127.0.0.1", "port_value": port}},
        "filter_chains": [
            {
                "filters": [
                    {
                        "name": "envoy.filters.network.http_connection_manager",
                        "typed_config": manager,
                    }
                ]
            }
        ],
    }


@pytest.mark.no_pauses("a member waits only 0.4 s for a quota grant")
def test_envoy_enforces_usage_plan(tmp_path: Path) -> None:
    envoy()
    (port,) = free_ports(1)
    address = "127.0.0.1", port
    backend = EchoBackend("payment")
    with member_thread(tmp_path / "member") as member:
        member_port = int(member.address.rpartition(":")[2])
        assert member.type("gateway plan set gold --per-day 3 --service payment").exit_code == 0
        key = json.loads(member.type("gateway key create alice --plan gold -w json").stdout)["key"]
        proxy = Envoy(
            tmp_path,
            SimpleNamespace(port=member_port),
            {},
            collector=backend.server_port,
            listeners=[listener(port)],
        )
        try:
            anonymous = http_request(address)
            assert (anonymous.status, anonymous.headers["content-type"]) == (
                401,
                "application/json",
            )
            assert anonymous.payload["error"] == "no_key"

            passed = http_request(address, headers={"X-API-Key": key, "x-api-client": "root"})
            assert passed.program == "payment"
            assert passed.payload["headers"]["x-api-client"] == "alice"
            assert passed.payload["headers"]["x-api-plan"] == "gold"
            assert "x-api-key" not in passed.payload["headers"]
            assert passed.headers["ratelimit-limit"] == "3"
            assert passed.headers["ratelimit-remaining"] == "2"

            codes = [http_request(address, headers={"x-api-key": key}).status for _ in range(3)]
            assert codes == [200, 200, 429]
            over = http_request(address, headers={"x-api-key": key})
            assert over.headers["retry-after"] == over.headers["ratelimit-reset"]
            assert over.payload["error"] == "over_quota"
            usage = member.type("gateway usage --key alice -w json")
            (day,) = json.loads(usage.stdout)
            assert (day["passed"], day["refused"]) == (3, 2)
        finally:
            proxy.stop()
            backend.stop()


LIVE = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: live
  annotations:
    kvstore/key-parameter: api_key
    kvstore/key-header: Authorization
    kvstore/open: prices
spec:
  hosts: [live]
  http:
  - name: prices
    match: [{uri: {prefix: /prices}}]
    route: [{destination: {host: live}}]
  - match: [{uri: {prefix: /socket}}, {uri: {prefix: /pay}}]
    route: [{destination: {host: live}}]
"""


def urls(collector: ZipkinCollector) -> list[str]:
    """Returns the URL of every request span."""
    tags = [each["tags"] for each in collector.spans]
    return [each["http.url"] for each in tags if "http.url" in each]


def test_api_key_in_url_is_hidden_from_backend_and_traces(tmp_path: Path) -> None:
    pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    from tests.support.mesh.gateways import Gateway

    backend, spans = EchoBackend("live"), ZipkinCollector()
    gateway = Gateway(tmp_path, {"live": backend.server_port}, LIVE, collector=spans.server_port)
    try:
        assert gateway.discovery.nacks == []
        for path, status, left in (
            ("/pay?api_key=good", 200, "/pay"),
            ("/pay?b=%2f&&api_key=good&a&api_key=bad", 200, "/pay?b=%2f&&a"),
            ("/pay?b=1&xapi_key=other", 401, ""),
            ("/pay?api_key=bad&secret", 401, ""),
            ("/prices?api_key=good", 200, "/prices"),
            ("/nowhere?api_key=good", 404, ""),
        ):
            response = gateway.request("live", path)
            assert response.status == status, path
            if left:
                assert response.payload["path"] == left
                assert "x-api-key" not in response.payload["headers"]
        assert gateway.request("live", "/pay?api_key=bad", x_api_key="good").status == 200
        for sent, status in (("Bearer good", 200), ("good", 200), ("Basic good", 401)):
            response = gateway.request("live", "/pay", authorization=sent)
            assert response.status == status
            if status == 200:
                assert not {"authorization", "x-api-key"} & response.payload["headers"].keys()
        until(lambda: len(urls(spans)) == 10, "a span for each request", timeout_s=20.0)
        paths = [each.request.http.path for each in gateway.keys.requests]
        assert [each for each in (*urls(spans), *paths) if "good" in each or "bad" in each] == []
    finally:
        gateway.stop()
        backend.stop()
        spans.stop()


@in_real_time("starts processes")
async def test_websocket_accepts_api_key_in_url(tmp_path: Path) -> None:
    pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    from tests.support.mesh.gateways import ZONE, Gateway

    streams = Streams()
    gateway = await asyncio.to_thread(Gateway, tmp_path, {"live": streams.port}, LIVE)
    try:
        url = f"http://127.0.0.1:{gateway.port}/socket"
        async with aiohttp.ClientSession(headers={"host": f"live.lb.{ZONE}"}) as session:
            async with session.ws_connect(f"{url}?api_key=good") as talk:
                await talk.send_str("hello")
                assert await talk.receive_str(timeout=10) == "HELLO"
            with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                await session.ws_connect(url)
    finally:
        await asyncio.to_thread(gateway.stop)
        streams.stop()
