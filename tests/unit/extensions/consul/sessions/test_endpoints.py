"""Tests sessions and locks on a simulated clock."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.api.store import StoreApi
from kvstore.extensions.consul.app import make_app
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.acl.test_acl import node_of, secured
from tests.unit.extensions.consul.api import json_of


async def session(frontends: Frontends, **fields: Any) -> str:
    response = await frontends.put("/v1/session/create", json=fields)
    assert response.status == 200, response.text
    return json_of(response)["ID"]


async def write(frontends: Frontends, path: str, value: bytes = b"x") -> bool:
    response = await frontends.put(f"/v1/kv/{path}", data=value)
    assert response.status == 200, response.text
    return json_of(response)


async def entry(frontends: Frontends, key: str) -> Any:
    (found,) = json_of(await frontends.get(f"/v1/kv/{key}"))
    return found


@on_loop
async def test_session_defaults_and_validation(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        plain = json_of(await frontends.put("/v1/session/create"))["ID"]
        (data,) = json_of(await frontends.get(f"/v1/session/info/{plain}"))
        assert data["CreateIndex"] == data.pop("ModifyIndex") > 0
        del data["CreateIndex"]
        assert data == {
            "ID": plain,
            "Name": "",
            "Node": "127.0.0.1",
            "LockDelay": 15_000_000_000,
            "Behavior": "release",
            "TTL": "",
            "NodeChecks": ["serfHealth"],
            "ServiceChecks": None,
        }
        for delay, visible in (("70s", 70 * 10**9), (15, 15 * 10**9), (2000, 2000), ("0s", 0)):
            created = await session(frontends, lockdelay=delay, color="red", behavior="delete")
            (data,) = json_of(await frontends.get(f"/v1/session/info/{created}"))
            assert (data["LockDelay"], data["Behavior"]) == (visible, "delete")
        listed = json_of(await frontends.get("/v1/session/list"))
        assert len(listed) == 5
        assert json_of(await frontends.get("/v1/session/node/127.0.0.1")) == listed
        assert json_of(await frontends.get("/v1/session/node/other")) == []

        for fields, text in (
            ({"TTL": "5s"}, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]"),
            ({"TTL": "100000s"}, "Invalid Session TTL"),
            ({"Behavior": "odd"}, "Invalid Behavior setting 'odd'"),
            ({"Checks": ["nope"]}, "Missing check 'nope' registration"),
        ):
            rejected = await frontends.put("/v1/session/create", json=fields)
            assert rejected.status == 500
            assert rejected.text.startswith(text)
        for body in ("{", "[]", '{"TTL":5}', '{"Checks":5}', '{"LockDelay":NaN}', '{"Name":[1]}'):
            assert (await frontends.put("/v1/session/create", data=body)).status == 400, body
        assert (await frontends.put("/v1/session/renew/")).text == "Missing session"


@on_loop
async def test_session_expires_unless_renewed(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        persistent = await session(frontends)
        created = await session(frontends, TTL="10s", Name="worker")
        for _ in range(4):
            await asyncio.sleep(11)
            renewed = json_of(await frontends.put(f"/v1/session/renew/{created}"))
            assert [(each["ID"], each["TTL"]) for each in renewed] == [(created, "10s")]
        await asyncio.sleep(20.5)
        removed = await frontends.put(f"/v1/session/renew/{created}")
        assert (removed.status, removed.text) == (404, f"Session id '{created}' not found")
        info = await frontends.get(f"/v1/session/info/{created}")
        assert (info.status, info.body) == (200, b"[]")
        assert len(json_of(await frontends.get(f"/v1/session/info/{persistent}"))) == 1
        for _ in range(2):
            assert (await frontends.put(f"/v1/session/destroy/{persistent}")).body == b"true"
        assert json_of(await frontends.get("/v1/session/list")) == []


@on_loop
async def test_one_session_holds_a_lock(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        one, two = await session(frontends), await session(frontends)
        assert await write(frontends, f"lock?acquire={one}&flags=7")
        assert not await write(frontends, f"lock?acquire={two}")
        assert await write(frontends, f"lock?acquire={one}", b"again")
        held = await entry(frontends, "lock")
        assert (held["Session"], held["LockIndex"], held["Value"]) == (one, 1, "YWdhaW4=")

        assert await write(frontends, "lock", b"by anyone")
        held = await entry(frontends, "lock")
        assert (held["Session"], held["LockIndex"]) == (one, 0)

        assert not await write(frontends, f"lock?release={two}")
        assert await write(frontends, f"lock?release={one}", b"free")
        free = await entry(frontends, "lock")
        assert ("Session" in free, free["Value"]) == (False, "ZnJlZQ==")
        # A released lock has no lock delay.
        assert await write(frontends, f"lock?acquire={two}")

        unknown = await frontends.put("/v1/kv/lock?acquire=missing", data=b"")
        assert unknown.status == 500
        assert 'invalid session "missing"' in unknown.text


@on_loop
async def test_lost_lock_has_lock_delay(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        one, two = await session(frontends, LockDelay="3s"), await session(frontends)
        assert await write(frontends, f"lock?acquire={one}", b"kept")
        await frontends.put(f"/v1/session/destroy/{one}")
        lost = await entry(frontends, "lock")
        assert ("Session" in lost, lost["Value"], lost["LockIndex"]) == (False, "a2VwdA==", 1)
        assert not await write(frontends, f"lock?acquire={two}")
        await asyncio.sleep(2.5)
        assert not await write(frontends, f"lock?acquire={two}")
        await asyncio.sleep(0.6)
        assert await write(frontends, f"lock?acquire={two}")
        assert (await entry(frontends, "lock"))["LockIndex"] == 2
        long = await session(frontends, LockDelay="9000h")
        assert await write(frontends, f"other?acquire={long}")
        await frontends.put(f"/v1/session/destroy/{long}")
        assert not await write(frontends, f"other?acquire={two}")
        await asyncio.sleep(60.1)
        assert await write(frontends, f"other?acquire={two}")


@on_loop
async def test_delete_behavior_removes_keys_with_session(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        created = await session(frontends, Behavior="delete", TTL="10s")
        assert await write(frontends, f"mine?acquire={created}&flags=1")
        assert await write(frontends, "mine", b"changed by others")
        assert await write(frontends, f"returned?acquire={created}")
        assert await write(frontends, f"returned?release={created}")
        await asyncio.sleep(20.5)
        assert (await frontends.get("/v1/kv/mine")).status == 404
        assert (await frontends.get("/v1/kv/returned")).status == 200
        other = await session(frontends)
        assert not await write(frontends, f"mine?acquire={other}")
        assert await write(frontends, f"returned?acquire={other}")
        await asyncio.sleep(15)
        assert await write(frontends, f"mine?acquire={other}")


@on_loop
async def test_losing_a_lock_advances_the_modify_index(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        for key, rewritten in (("a", False), ("b", True)):
            holder = await session(frontends, TTL="10s")
            assert await write(frontends, f"{key}?acquire={holder}")
            assert not rewritten or await write(frontends, key, b"by anyone")
            held = (await entry(frontends, key))["ModifyIndex"]
            await asyncio.sleep(20.5)
            lost = (await entry(frontends, key))["ModifyIndex"]
            assert lost > held
            assert not await write(frontends, f"{key}?cas={held}")
            assert (await frontends.request("DELETE", f"/v1/kv/{key}?cas={held}")).body == b"false"
            assert await write(frontends, f"{key}?cas={lost}", b"next")
            assert (await entry(frontends, key))["ModifyIndex"] > lost


@on_loop
async def test_index_header_of_a_key_is_its_modify_index(tmp_path: Path) -> None:
    async def index(query: str) -> int:
        return int((await frontends.get(f"/v1/kv/a?{query}")).headers["X-Consul-Index"])

    async with http_frontends(tmp_path, make_app) as frontends:
        holder = await session(frontends)
        assert await write(frontends, f"a?acquire={holder}")
        assert await write(frontends, "other")
        held = (await entry(frontends, "a"))["ModifyIndex"]
        assert await index("") == await index("raw") == await index(f"index={held}&wait=1s") == held
        assert await write(frontends, f"a?cas={held}", b"new")
        current = await index(f"index={held}")
        assert current == (await entry(frontends, "a"))["ModifyIndex"]

        # A client that polls with each index it receives learns of the loss and then blocks again.
        assert await write(frontends, "other", b"again")
        await frontends.put(f"/v1/session/destroy/{holder}")
        lost = await index(f"index={current}")
        assert lost > current
        settled = await index(f"index={lost}&wait=5s")
        started = asyncio.get_running_loop().time()
        assert await index(f"index={settled}&wait=5s") == settled
        assert asyncio.get_running_loop().time() - started >= 5


@on_loop
async def test_lock_delay_is_checked_before_the_session(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        holder = await session(frontends)
        assert await write(frontends, f"a?acquire={holder}")
        await frontends.put(f"/v1/session/destroy/{holder}")
        assert not await write(frontends, f"a?acquire={holder}")


@on_loop
async def test_abandoned_renewal_does_not_keep_a_session_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with secured(tmp_path) as root:
        node, forwarded = node_of(root), []

        async def renewable(_principal: object, leases: list[int]) -> list[int]:
            forwarded.extend(leases)
            return []

        monkeypatch.setattr(node.users, "check_renewals", lambda *_: None)  # a stalled member
        monkeypatch.setattr(node.users, "renewable", renewable)
        store = StoreApi(node)
        abandoned, waiting = (asyncio.create_task(store.renew(each, None)) for each in (1, 2))
        await asyncio.sleep(0)
        abandoned.cancel()
        await until_async(lambda: 2 in forwarded)
        waiting.cancel()
        assert 1 not in forwarded
