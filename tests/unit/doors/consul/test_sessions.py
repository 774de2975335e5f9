"""Tests sessions and locks on a simulated clock."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from kvstore.doors.consul.app import make_app
from tests.support.doors import Doors, doors
from tests.unit.doors.consul.api import loaded
from tests.unit.store.node.on_loop import on_leaping_loop


async def session(opened: Doors, **fields: Any) -> str:
    answer = await opened.put("/v1/session/create", json=fields)
    assert answer.status == 200, answer.text
    return loaded(answer)["ID"]


async def write(opened: Doors, path: str, value: bytes = b"x") -> bool:
    answer = await opened.put(f"/v1/kv/{path}", data=value)
    assert answer.status == 200, answer.text
    return loaded(answer)


async def entry(opened: Doors, key: str) -> Any:
    (found,) = loaded(await opened.get(f"/v1/kv/{key}"))
    return found


@on_leaping_loop
async def test_session_defaults_and_validation(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        plain = loaded(await opened.put("/v1/session/create"))["ID"]
        (told,) = loaded(await opened.get(f"/v1/session/info/{plain}"))
        assert told["CreateIndex"] == told.pop("ModifyIndex") > 0
        del told["CreateIndex"]
        assert told == {
            "ID": plain,
            "Name": "",
            "Node": "127.0.0.1",
            "LockDelay": 15_000_000_000,
            "Behavior": "release",
            "TTL": "",
            "NodeChecks": ["serfHealth"],
            "ServiceChecks": None,
        }
        for delay, shown in (("70s", 70 * 10**9), (15, 15 * 10**9), (2000, 2000), ("0s", 0)):
            made = await session(opened, lockdelay=delay, colour="red", behavior="delete")
            (told,) = loaded(await opened.get(f"/v1/session/info/{made}"))
            assert (told["LockDelay"], told["Behavior"]) == (shown, "delete")
        listed = loaded(await opened.get("/v1/session/list"))
        assert len(listed) == 5
        assert loaded(await opened.get("/v1/session/node/127.0.0.1")) == listed
        assert loaded(await opened.get("/v1/session/node/other")) == []

        for fields, text in (
            ({"TTL": "5s"}, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]"),
            ({"TTL": "100000s"}, "Invalid Session TTL"),
            ({"Behavior": "odd"}, "Invalid Behavior setting 'odd'"),
            ({"Checks": ["nope"]}, "Missing check 'nope' registration"),
        ):
            refused = await opened.put("/v1/session/create", json=fields)
            assert refused.status == 500
            assert refused.text.startswith(text)
        for body in ("{", "[]", '{"TTL":5}', '{"Checks":5}', '{"LockDelay":NaN}', '{"Name":[1]}'):
            assert (await opened.put("/v1/session/create", data=body)).status == 400, body
        assert (await opened.put("/v1/session/renew/")).text == "Missing session"


@on_leaping_loop
async def test_session_expires_unless_renewed(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        lasting = await session(opened)
        made = await session(opened, TTL="10s", Name="worker")
        for _ in range(4):
            await asyncio.sleep(11)
            renewed = loaded(await opened.put(f"/v1/session/renew/{made}"))
            assert [(each["ID"], each["TTL"]) for each in renewed] == [(made, "10s")]
        await asyncio.sleep(20.5)
        gone = await opened.put(f"/v1/session/renew/{made}")
        assert (gone.status, gone.text) == (404, f"Session id '{made}' not found")
        info = await opened.get(f"/v1/session/info/{made}")
        assert (info.status, info.body) == (200, b"[]")
        assert len(loaded(await opened.get(f"/v1/session/info/{lasting}"))) == 1
        for _ in range(2):
            assert (await opened.put(f"/v1/session/destroy/{lasting}")).body == b"true"
        assert loaded(await opened.get("/v1/session/list")) == []


@on_leaping_loop
async def test_one_session_holds_a_lock(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        one, two = await session(opened), await session(opened)
        assert await write(opened, f"lock?acquire={one}&flags=7")
        assert not await write(opened, f"lock?acquire={two}")
        assert await write(opened, f"lock?acquire={one}", b"again")
        held = await entry(opened, "lock")
        assert (held["Session"], held["LockIndex"], held["Value"]) == (one, 1, "YWdhaW4=")

        assert await write(opened, "lock", b"by anyone")
        held = await entry(opened, "lock")
        assert (held["Session"], held["LockIndex"]) == (one, 0)

        assert not await write(opened, f"lock?release={two}")
        assert await write(opened, f"lock?release={one}", b"free")
        free = await entry(opened, "lock")
        assert ("Session" in free, free["Value"]) == (False, "ZnJlZQ==")
        # A released lock has no lock delay.
        assert await write(opened, f"lock?acquire={two}")

        unknown = await opened.put("/v1/kv/lock?acquire=missing", data=b"")
        assert unknown.status == 500
        assert 'invalid session "missing"' in unknown.text


@on_leaping_loop
async def test_lost_lock_has_lock_delay(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        one, two = await session(opened, LockDelay="3s"), await session(opened)
        assert await write(opened, f"lock?acquire={one}", b"kept")
        await opened.put(f"/v1/session/destroy/{one}")
        lost = await entry(opened, "lock")
        assert ("Session" in lost, lost["Value"], lost["LockIndex"]) == (False, "a2VwdA==", 1)
        assert not await write(opened, f"lock?acquire={two}")
        await asyncio.sleep(2.5)
        assert not await write(opened, f"lock?acquire={two}")
        await asyncio.sleep(0.6)
        assert await write(opened, f"lock?acquire={two}")
        assert (await entry(opened, "lock"))["LockIndex"] == 2
        long = await session(opened, LockDelay="9000h")
        assert await write(opened, f"other?acquire={long}")
        await opened.put(f"/v1/session/destroy/{long}")
        assert not await write(opened, f"other?acquire={two}")
        await asyncio.sleep(60)
        assert await write(opened, f"other?acquire={two}")


@on_leaping_loop
async def test_delete_behavior_removes_keys_with_session(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        made = await session(opened, Behavior="delete", TTL="10s")
        assert await write(opened, f"mine?acquire={made}&flags=1")
        assert await write(opened, "mine", b"changed by others")
        assert await write(opened, f"returned?acquire={made}")
        assert await write(opened, f"returned?release={made}")
        await asyncio.sleep(20.5)
        assert (await opened.get("/v1/kv/mine")).status == 404
        assert (await opened.get("/v1/kv/returned")).status == 200
        other = await session(opened)
        assert not await write(opened, f"mine?acquire={other}")
        assert await write(opened, f"returned?acquire={other}")
        await asyncio.sleep(15)
        assert await write(opened, f"mine?acquire={other}")
