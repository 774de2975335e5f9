"""Web pages of other origins can use no HTTP API."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from multidict import CIMultiDict

from kvstore.base.network.origins import OriginPolicy
from kvstore.extensions.consul.app import make_app as consul
from kvstore.extensions.eureka.app import make_app as eureka
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends
from tests.unit.extensions.eureka.eureka import record
from tests.unit.extensions.eureka.test_logins import QUICK, two_users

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
        for headers, status in ((PAGE, 403), (REBOUND, 421)):
            answer = await opened.request(method, path, json=body, headers=headers)
            assert answer.status == status
        assert (await opened.request(method, path, json=body)).status < 300
    named = {"origin_policy": OriginPolicy(["http://somewhere.example"])}
    async with http_frontends(tmp_path / "b", make_app, **named) as opened:
        assert (await opened.request(method, path, json=body, headers=PAGE)).status < 300
        assert (await opened.request(method, path, json=body, headers=REBOUND)).status == 421


@on_loop
async def test_consul_checks_the_host_name_even_with_authentication(tmp_path):
    """Its rules can grant access to anonymous clients."""
    async with http_frontends(tmp_path, consul, logins=QUICK) as opened:
        await two_users(opened)
        assert (await opened.get("/v1/kv/a", headers={"Host": "evil.example"})).status == 421


def status_of(method, headers, *, at="10.0.0.1", requires_login=False, **settings):
    policy, headers = OriginPolicy(own_names=["Kv.example"], **settings), CIMultiDict(headers)
    denial = policy.host_denial(method, headers, lambda: at, requires_login=requires_login)
    denial = denial or policy.origin_denial(method, headers)
    return 200 if denial is None else denial.status


@pytest.mark.parametrize(
    ("method", "headers", "status"),
    [
        ("POST", {}, 200),
        ("POST", {"Origin": "http://kv.example:2379", "Sec-Fetch-Site": "same-origin"}, 200),
        ("POST", {"Origin": "http://kv.example:8080"}, 403),
        ("POST", {"Origin": "null"}, 403),
        ("POST", {**PAGE, "Sec-Fetch-Mode": "navigate"}, 403),  # a form
        ("GET", {"Origin": "http://kv.example:8080", "Upgrade": "websocket"}, 403),
        ("GET", {"Origin": "http://kv.example:2379", "Upgrade": "websocket"}, 200),
        ("GET", {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "no-cors"}, 403),  # a script tag
        ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 200),  # a link
        ("GET", {"Origin": "http://proxy.example"}, 200),
    ],
)
def test_origins(method, headers, status):
    headers = {"Host": "kv.example:2379", **headers}
    assert status_of(method, headers) == status
    assert status_of(method, headers, requires_login=True) == status
    assert status_of(method, headers, origins=["*"]) == 200


@pytest.mark.parametrize("at", ["127.0.0.1", "10.0.0.1"])
@pytest.mark.parametrize(
    "browser",
    [
        {"User-Agent": "Mozilla/5.0"},
        {"User-Agent": "curl/8", "Accept-Language": ""},  # as a script can set them
        {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"},
    ],
)
def test_browsers_need_a_name_of_the_member(at, browser):
    for host in ("KV.example.:1", "localhost", "a.localhost", "10.0.0.9:1", "[::1]:1"):
        assert status_of("GET", {"Host": host, **browser}, at=at) == 200, host
    for host in ("evil.example", "kv.example.evil", "127.0.0.1.evil.example", "evil", "evil.local"):
        headers = {"Host": host, **browser}
        assert status_of("GET", headers, at=at) == 421, host
        assert status_of("GET", headers, at=at, requires_login=True) == 200
        assert status_of("GET", headers, at=at, hosts=[host.upper()]) == 200
        assert status_of("GET", headers, at=at, hosts=["*"]) == 200


@pytest.mark.parametrize(
    "client", [{}, {"User-Agent": "curl/8"}, {"Accept-Language": "*", "Sec-Fetch-Mode": "cors"}]
)
def test_other_clients_use_any_name_except_a_public_one_to_read_on_loopback(client):
    for host in ("", "consul:8500", "consul.service.consul", "host.docker.internal", "kv.shop.svc"):
        assert status_of("GET", {"Host": host, **client}, at="127.0.0.1") == 200, host
    public = {"Host": "registry.example", **client}
    assert status_of("GET", public) == 200
    assert status_of("GET", public, at="") == 200
    assert status_of("POST", public, at="127.0.0.1") == 200
    assert status_of("GET", public, at="::ffff:127.0.0.1") == 421
    assert status_of("POST", public, hosts=["other.example"], requires_login=True) == 421
