"""Tests Eureka authentication with passwords and tokens, and per-user lists."""

from __future__ import annotations

import asyncio
import base64
from pathlib import Path

from kvstore.security.settings import LoginConfig
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import Frontends
from tests.unit.extensions.eureka.eureka import ClientCache, eureka, record

QUICK = LoginConfig(bcrypt_cost=4)
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"


def basic(user: str, password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"}


async def two_users(frontends: Frontends) -> Users:
    """Creates two users with one application each, and enables authentication."""
    users = Users(frontends)
    for user in ("pay", "shop"):
        await users.add(user, f"/kvstore/services/default/{user}/".encode())
    await users.enable()
    return users


@on_loop
async def test_vip_address_of_another_service_needs_its_permission(tmp_path: Path) -> None:
    async with eureka(tmp_path, logins=QUICK) as client:
        users = await two_users(client.frontends)
        root, shop = basic("root", "root"), basic("shop", "shop")
        cache = ClientCache(client, headers=root)

        async def vips() -> tuple[str, str]:
            await cache.catch_up()
            listed = cache.instances["SHOP", "h1"]
            return listed["vipAddress"], listed["secureVipAddress"]

        async def count_at(vip: str) -> int:
            found = await client.json(f"vips/{vip}", headers=root)
            return len(found["applications"]["application"])

        claiming = record("SHOP", vipAddress="Pay,mail,shop.example:80", secureVipAddress="pay")
        assert (await client.post(claiming, headers=shop)).status == 204
        assert await vips() == ("mail,shop.example:80", "shop")
        assert (await count_at("pay"), await count_at("mail")) == (0, 1)

        assert (await client.post(record("MAIL"), headers=root)).status == 204
        assert await vips() == ("shop.example:80", "shop")
        assert await count_at("mail") == 1

        await users("UserGrantRole", user="shop", role="pay")
        assert await vips() == ("Pay,shop.example:80", "pay")
        assert await count_at("pay") == 1


@on_loop
async def test_a_denied_vip_address_is_remembered_only_while_its_service_exists(
    tmp_path: Path, caplog
) -> None:
    async with eureka(tmp_path, logins=QUICK) as client:
        await two_users(client.frontends)
        root, shop = basic("root", "root"), basic("shop", "shop")
        cache = ClientCache(client, headers=root)
        for lifetime in (1, 2):
            for vips in ("pay", "pay,shop"):
                claiming = record("SHOP", vipAddress=vips)
                assert (await client.post(claiming, headers=shop)).status == 204
                await cache.catch_up()
            assert caplog.text.count("ignoring a VIP address of service shop,") == lifetime
            assert await client.delete("apps/SHOP/h1", headers=shop) == 200
            await cache.catch_up()


@on_loop
async def test_each_user_has_a_list_of_its_own(tmp_path: Path) -> None:
    async with eureka(tmp_path, logins=QUICK) as client:
        # A password is ignored while authentication is disabled.
        assert (await client.request("GET", "apps", headers=basic("x", "y"))).status == 200
        await two_users(client.frontends)
        root, pay, shop = (basic(user, user) for user in ("root", "pay", "shop"))

        invalid_logins = (
            {},
            basic("pay", "wrong"),
            basic("none", "x"),
            {"Authorization": "Basic ?"},
            {"Authorization": "Basic é"},
        )
        for headers in (*invalid_logins, {"Authorization": "Bearer wrong"}):
            for path in ("/", "/eureka/apps"):
                response = await client.frontends.get(path, headers=headers)
                assert response.status == 401, headers
                assert response.headers["WWW-Authenticate"].startswith("Basic ")

        assert (await client.post(record("PAY"), headers=pay)).status == 204
        assert (await client.post(record("SHOP"), headers=pay)).status == 403
        assert (await client.post(record("SHOP"), headers=shop)).status == 204
        for headers, status in ((pay, 200), (shop, 403), (root, 200)):
            assert await client.put("apps/PAY/h1", headers=headers) == status

        for headers, app in ((pay, "PAY"), (shop, "SHOP")):
            assert (await client.json("instances/h1", headers=headers))["instance"]["app"] == app

        copies = {}
        for headers, apps in ((pay, {"PAY"}), (shop, {"SHOP"}), (root, {"PAY", "SHOP"})):
            copy = ClientCache(client, headers=headers)
            await copy.fetch()
            await copy.catch_up()
            assert (copy.full_fetches, {app for app, _ in copy.instances}) == (1, apps)
            copies[len(apps), min(apps)] = copy
        for path in ("apps/SHOP", "apps/SHOP/h1"):
            assert (await client.request("GET", path, headers=pay)).status == 404
        assert (await client.json("vips/shop", headers=pay))["applications"]["application"] == []
        assert "SHOP" not in (await client.frontends.get("/", headers=pay)).text

        await client.delete("apps/SHOP/h1", headers=shop)
        for copy in copies.values():
            await copy.catch_up()
            assert copy.full_fetches == 1
        assert not copies[1, "SHOP"].instances


@on_loop
async def test_a_password_is_compared_once(tmp_path: Path) -> None:
    async with eureka(tmp_path, logins=QUICK) as client:
        users = await two_users(client.frontends)
        method = client.frontends.apis["a"].table.get(AUTHENTICATE)
        assert method is not None
        pay = basic("pay", "pay")
        before = method.started
        requested = [client.request("GET", "apps", headers=pay) for _ in range(20)]
        assert {response.status for response in await asyncio.gather(*requested)} == {200}
        assert method.started == before + 1

        # A token works both as a password and as a bearer token.
        secret = await users.long_lived_token("pay")
        for headers in (basic("pay", secret), {"Authorization": f"Bearer {secret}"}):
            assert (await client.post(record("PAY"), headers=headers)).status == 204
        assert method.started == before + 1

        # Changing the password invalidates the cached login.
        await users("UserChangePassword", name="pay", password="other")
        assert (await client.request("GET", "apps", headers=pay)).status == 401
        assert (await client.request("GET", "apps", headers=basic("pay", "other"))).status == 200
