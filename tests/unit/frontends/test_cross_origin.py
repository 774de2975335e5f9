"""Cross-origin writes are denied on every HTTP API."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.consul.app import make_app as consul
from kvstore.extensions.eureka.app import make_app as eureka
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends
from tests.unit.extensions.eureka.eureka import record

PAGE = {"Origin": "http://somewhere.example", "Sec-Fetch-Site": "cross-site"}
REBOUND = {"Origin": "http://evil.example", "Host": "evil.example", "Sec-Fetch-Site": "same-origin"}


@pytest.mark.parametrize(
    ("make_app", "method", "path", "body"),
    [
        (consul, "PUT", "/v1/agent/service/register", {"Name": "pay", "Port": 80}),
        (consul, "PUT", "/v1/kv/a", "x"),
        (eureka, "POST", "/eureka/apps/PAY", {"instance": record()}),
    ],
)
@on_loop
async def test_only_non_browser_clients_and_listed_origins_may_write(
    tmp_path: Path, make_app: Any, method: str, path: str, body: Any
) -> None:
    async with http_frontends(tmp_path / "a", make_app) as opened:
        for headers in (PAGE, REBOUND):
            answer = await opened.request(method, path, json=body, headers=headers)
            assert answer.status == 403
        assert (await opened.request(method, path, json=body)).status < 300
    named = {"writing_origins": ("http://somewhere.example",)}
    async with http_frontends(tmp_path / "b", make_app, **named) as opened:
        assert (await opened.request(method, path, json=body, headers=PAGE)).status < 300
        assert (await opened.request(method, path, json=body, headers=REBOUND)).status == 403


@pytest.mark.parametrize(
    ("make_app", "path", "status"),
    [
        (consul, "/v1/unknown", 403),
        (consul, "/v1/kv/a?index=x", 403),
        (consul, "/v1/status/leader", 403),
        (consul, "/v1//kv/a", 307),
        (eureka, "/eureka/unknown", 404),
    ],
)
@on_loop
async def test_order_of_the_origin_check_and_routing(tmp_path, make_app, path, status):
    async with http_frontends(tmp_path, make_app) as opened:
        assert (await opened.put(path, headers=PAGE, allow_redirects=False)).status == status
