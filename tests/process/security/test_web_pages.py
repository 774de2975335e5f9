"""Every HTTP listener of a member with default settings rejects foreign web pages."""

from __future__ import annotations

import http.client
from contextlib import closing

import pytest

from tests.support.ports import free_ports
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]

FOREIGN = {"Origin": "http://evil.example"}
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
CASES = (
    ("GET", {"Host": "kvstore", "User-Agent": "curl/8"}, 200),
    ("GET", {"Host": "kvstore", "User-Agent": "curl/8", "Accept-Language": "en"}, 421),
    ("GET", {"Host": "evil.example"}, 421),
    ("GET", {"Host": "evil.example", **FOREIGN, **WEBSOCKET}, 421),
    ("GET", FOREIGN, 200),
    ("GET", {**FOREIGN, "Sec-Fetch-Site": "cross-site"}, 403),
    ("GET", {**FOREIGN, **WEBSOCKET}, 403),
    ("POST", FOREIGN, 403),
)


def test_every_listener_has_the_same_policy(tmp_path):
    consul, eureka = free_ports(2)
    flags = [f"--listen-consul=127.0.0.1:{consul}", f"--listen-eureka=127.0.0.1:{eureka}"]
    with make_cluster(tmp_path, extra=flags) as cluster:
        server = cluster.servers[0]
        for port, path in (
            (server.client_port, "/api/v1/overview"),
            (server.http_port, "/metrics"),
            (consul, "/v1/catalog/services"),
            (eureka, "/eureka/apps"),
        ):
            for method, headers, status in CASES * 2:  # the second response may be cached
                with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as client:
                    client.request(method, path, headers=headers)
                    response = client.getresponse()
                    assert response.status == status, (path, method, headers)
                    assert "Access-Control-Allow-Origin" not in response.headers
                    remedy = {200: b"", 403: b"--cors", 421: b"--host-whitelist"}[status]
                    assert remedy in response.read()
