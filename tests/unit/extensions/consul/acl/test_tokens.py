"""Tests that tokens restrict service reads and writes when authentication is enabled."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support import token_kinds
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

DENIED = "Permission denied: "


def with_token(api: ConsulClient, token: str) -> ConsulClient:
    return api("", **{"X-Consul-Token": token})


@on_loop
async def test_tokens(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        nonsense = with_token(api, "nonsense")
        # tokens are ignored until authentication is enabled
        await nonsense.register("web", Check={"TTL": "60s"})
        await api.register("pay", Check={"TTL": "60s"})
        users = Users(api.opened)
        await users.add("al", b"/kvstore/services/default/pay/")
        await users.enable()
        root = with_token(api, await users.token("root"))
        al = with_token(api, await users.token("al"))

        for method, path in (("GET", "catalog/services"), ("PUT", "agent/service/register")):
            assert await nonsense.rejected(path, {"Name": "x"}, method) == (403, "ACL not found")
        for path, nothing in (
            ("catalog/services", {}),
            ("agent/services", {}),
            ("agent/checks", {}),
            ("agent/members", []),
            ("catalog/nodes", []),
            ("health/service/web", []),
            ("health/state/any", []),
            ("catalog/node/127.0.0.1", None),
        ):
            assert await api.get(path) == nothing, path
            assert await root.get(path) != nothing, path
        for path in ("agent/service/web", "agent/self"):
            assert (await api.rejected(path, method="GET"))[0] == 403
        for path, body in (
            ("agent/service/register", {"Name": "web", "Port": 1}),
            ("agent/service/deregister/web", None),
            ("agent/check/pass/service:web", None),
            ("catalog/register", {"Node": "n1", "Address": "10.0.0.1"}),
        ):
            status, text = await api.rejected(path, body)
            assert (status, text[: len(DENIED)]) == (403, DENIED), path
            assert (await al.rejected(path, body))[0] == 403, path
        assert await api.get("status/leader") == await root.get("status/leader")

        assert await al.get("catalog/services") == {"pay": []}
        await al.put("agent/check/pass/service:pay")
        await al.register("pay", Port=80)
        bearer = api("", Authorization=f"Bearer {await users.token('al')}")
        assert list(await bearer.get("agent/services")) == ["pay"]

        # Permissions are checked when the response is built, not when the query starts.
        index = await al.index("health/service/pay")
        path = f"health/service/pay?index={index}&wait=30s"
        waiting = asyncio.ensure_future(al.request("GET", path))
        await asyncio.wait((waiting,), timeout=0.05)
        await users("UserRevokeRole", name="al", role="al")
        await with_token(api, await users.token("root")).register("pay", Port=81)
        if token_kinds.KIND == "jwt":  # the change has outdated the token
            assert (await waiting).status == 403
        else:
            assert json_of(await waiting) == []
