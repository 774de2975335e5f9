"""Access control of the HTTP API for users, anonymous clients, other origins and remote hosts."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from kvstore.base.network.origins import OriginPolicy
from kvstore.client import config
from kvstore.extensions.ui.request import BASE
from kvstore.extensions.ui.routes import ROUTES
from kvstore.extensions.ui.write_access import WriteAccess
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.frontends.http.request_line import RequestLine
from kvstore.security.settings import LoginConfig
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.ui.site import site
from tests.unit.extensions.ui.test_services import fetch_error, fetch_json

QUICK: Final = LoginConfig(bcrypt_cost=4)
PAYMENT: Final = b"/kvstore/services/default/payment/"
ADDRESS: Final = {"id": "p1", "address": "10.0.0.1:80"}
BODIES: Final[dict[str, Any]] = {
    "register": {"json": ADDRESS},
    "config_versions": {"params": {"prefix": "a/"}},
    "config_changes": {"params": {"prefix": "a/"}},
    "set_status": {"json": {"status": "DRAINING"}},
    "put_key": {"data": b"value"},
}
CASES: Final = [
    (route.name, route.method, BASE + path, BODIES.get(route.name, {}))
    for route in ROUTES
    if not route.is_open and route.name != "events"
    for path in [route.path.format(service="payment", id="p1", key="a/b")]
]
ORDER: Final = ("register", "put_key")
"""These run first, and deletions run last."""
FOR_ALL_KEYS: Final = {
    "gateway_keys",
    "gateway_plans",
    "gateway_usage",
}
FILTERED: Final = {
    "overview",
    "services",
    "keys",
    "config_prefixes",
    "mesh_calls",
    "mesh_policies",
    "mesh_proxies",
    "usage",
    "cluster",
}
"""Every user may call these, and the results are filtered by permission."""


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@on_loop
async def test_each_route_enforces_its_permissions(tmp_path: Path) -> None:
    async with site(tmp_path, logins=QUICK) as opened:
        users = Users(opened)
        await users.add("pay", PAYMENT, b"a/")
        await users.add("other", b"b/")
        first = config.apply("a/", {"c": "1"})
        calls = opened.apis["a"].context.serve.rpc_client()
        await calls.call(first.method.path, first.request, CallerInfo({}, "test", None))
        await users.enable()
        # With authentication enabled, it does not matter where a request comes from.
        remote = {"X-Forwarded-For": "203.0.113.9"}
        pay, other, root = [bearer(await users.token(each)) for each in ("pay", "other", "root")]
        cases = sorted(CASES, key=lambda it: (it[0] not in ORDER, it[1] == "DELETE"))
        for name, method, path, options in cases:
            result = await fetch_error(opened, method, path, headers=remote, **options)
            assert result[:2] == (401, "login_needed"), name
            result = await fetch_error(opened, method, path, headers=bearer("x"), **options)
            assert result[:2] == (401, "login_needed"), name
            if name not in FILTERED:
                result = await fetch_error(opened, method, path, headers=other, **options)
                assert result[:2] == (403, "forbidden"), (name, result)
            if name in FOR_ALL_KEYS:
                assert (await fetch_error(opened, method, path, headers=pay))[0] == 403
            headers = root if name in FOR_ALL_KEYS else pay
            response = await opened.request(method, path, headers={**headers, **remote}, **options)
            assert response.status in (200, 201), (name, response.text)

        # Responses omit what the user may not read.
        await opened.put(f"{BASE}/keys/a/b", data=b"", headers=root)
        await opened.put(f"{BASE}/keys/b/c", data=b"", headers=root)
        await fetch_json(
            opened, "POST", f"{BASE}/services/payment/instances", 201, json=ADDRESS, headers=root
        )
        for headers, total, folders in ((pay, 1, ["/", "a/"]), (other, 0, ["b/"]), (root, 1, 3)):
            assert (await fetch_json(opened, "GET", f"{BASE}/services", headers=headers))[
                "total"
            ] == total
            result = await fetch_json(opened, "GET", f"{BASE}/keys", headers=headers)
            found = [each["prefix"] for each in result["folders"]]
            assert folders in (found, len(found))


@on_loop
async def test_a_login_gives_a_token_and_a_cookie(tmp_path: Path) -> None:
    async with site(tmp_path, logins=QUICK) as opened:
        users = Users(opened)
        await users.add("pay", PAYMENT)
        await users.enable()
        for body in ({"user": "pay", "password": "wrong"}, {"user": "unknown", "password": "x"}):
            result = await fetch_error(opened, "POST", f"{BASE}/login", json=body)
            assert result[:2] == (401, "login_needed")
        assert (await fetch_error(opened, "POST", f"{BASE}/login", json={}))[0] == 400
        body = {"user": "pay", "password": "pay"}
        # Through a host name that the member does not know, as behind an ingress.
        named = {"Host": "registry.example", "Origin": "https://registry.example"}
        response = await opened.request("POST", f"{BASE}/login", json=body, headers=named)
        cookie = response.headers["Set-Cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=Strict" in cookie
        token = json.loads(response.body)["token"]
        for headers in (
            {"Cookie": cookie.partition(";")[0]},
            bearer(token),
            {"Authorization": token},
            {"Authorization": "Basic cGF5OnBheQ=="},
        ):
            result = await fetch_json(opened, "GET", f"{BASE}/overview", headers=headers)
            assert (result["user"], result["authentication"]) == ("pay", True)
        opened.session.cookie_jar.clear()
        response = await opened.request("POST", f"{BASE}/logout", headers={"Cookie": cookie})
        assert "Max-Age=0" in response.headers["Set-Cookie"]


HOST: Final = "HOST"
"""Placeholder for the member's host and port."""


@pytest.mark.parametrize("http_writes", [False, True])
@on_loop
async def test_cross_origin_and_remote_writes_are_denied(tmp_path: Path, http_writes: bool) -> None:
    async with site(tmp_path, http_writes=http_writes) as opened:
        host = opened.urls["a"].removeprefix("http://")

        async def status(headers: dict[str, str]) -> int:
            result = {name: value.replace(HOST, host) for name, value in headers.items()}
            return (await opened.put(f"{BASE}/keys/a", data=b"", headers=result)).status

        for headers, expected in (
            ({}, 200),
            ({"Origin": f"http://{HOST}"}, 200),
            ({"Origin": f"http://{HOST}", "Sec-Fetch-Site": "same-origin"}, 200),
            ({"Origin": "http://localhost:1", "Host": "localhost:1"}, 200),
            # Another site, an opaque origin, and another port on the same host.
            ({"Origin": "http://evil.example"}, 403),
            ({"Origin": "null"}, 403),
            ({"Origin": "http://127.0.0.1:1"}, 403),
            ({"Sec-Fetch-Site": "cross-site"}, 403),
            ({"Sec-Fetch-Site": "same-site", "Origin": f"http://{HOST}"}, 403),
            # DNS rebinding.
            ({"Origin": "http://evil.example:1", "Host": "evil.example:1"}, 421),
            # From another host, through a local proxy.
            ({"X-Forwarded-For": "203.0.113.9"}, 200 if http_writes else 403),
            ({"X-Forwarded-Proto": "https"}, 200 if http_writes else 403),
            # Through a proxy that only preserves the Host header.
            ({"Host": "registry.example"}, 200 if http_writes else 403),
            ({"Host": "203.0.113.7:80"}, 200 if http_writes else 403),
            ({"Host": "[::1]:80"}, 200),
        ):
            assert await status(headers) == expected, headers
        # Through nginx with its default configuration, which adds no headers.
        reader, writer = await asyncio.open_connection(*host.split(":"))
        writer.write(f"DELETE {BASE}/keys/a HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        line = await reader.readline()
        writer.close()
        assert line.split()[1] == (b"200" if http_writes else b"403")
        remote = {"Forwarded": "for=203.0.113.9"}
        result = await fetch_json(opened, "GET", f"{BASE}/overview", headers=remote)
        assert result["may_write"] is http_writes
        # A form cannot send JSON.
        form = {"data": b'{"address": "h:1"}', "headers": {"Content-Type": "text/plain"}}
        result = await fetch_error(opened, "POST", f"{BASE}/services/a/instances", **form)
        assert result[:2] == (415, "not_json")


@pytest.mark.parametrize(
    ("peer", "is_local"),
    [
        (("127.0.0.1", 1), True),
        (("::ffff:127.0.0.1", 1, 0, 0), True),
        (("fe80::1%eth0", 1, 0, 2), False),
        (("10.0.0.7", 1), False),
        ("", True),  # a Unix socket
        (None, False),  # the client has already disconnected
    ],
)
def test_local_client_detection(peer: Any, is_local: bool) -> None:
    access = SimpleNamespace(enabled=False, http_writes=False)
    channel, line = SimpleNamespace(peer=peer), RequestLine("PUT", "/")
    request: Any = SimpleNamespace(channel=channel, line=line, headers={"Host": "localhost"})
    assert WriteAccess(cast("Any", access)).may_change(request) is is_local


@on_loop
async def test_a_wildcard_origin_does_not_cover_the_api(tmp_path: Path) -> None:
    async with site(tmp_path, origin_policy=OriginPolicy(["*"])) as opened:
        headers = {"Origin": "http://evil.example"}
        assert (await opened.put(f"{BASE}/keys/a", data=b"", headers=headers)).status == 403
        for method in ("GET", "OPTIONS"):
            response = await opened.request(method, f"{BASE}/services", headers=headers)
            assert "Access-Control-Allow-Origin" not in response.headers
        response = await opened.get("/health", headers=headers)
        assert response.headers["Access-Control-Allow-Origin"] == "*"


@on_loop
async def test_anonymous_stream_closes_when_auth_is_enabled(tmp_path: Path) -> None:
    async with site(tmp_path, logins=QUICK) as opened:
        users = Users(opened)
        url = f"{opened.urls['a']}{BASE}/events"
        async with opened.session.get(url) as stream:
            await stream.content.readuntil(b"\n\n")
            await users.enable()
            headers = bearer(await users.token("root"))
            path = f"{BASE}/services/payment/instances"
            await fetch_json(opened, "POST", path, 201, json=ADDRESS, headers=headers)
            assert b"payment" not in await stream.content.read()
        assert (await fetch_error(opened, "GET", f"{BASE}/events"))[:2] == (401, "login_needed")
