"""The key endpoints: values with arbitrary bytes, the folder view and version history."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from kvstore.base.memory import MEMORY
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends
from tests.support.memory import limit_share
from tests.support.time_limits import until_async
from tests.support.ui.site import site
from tests.unit.extensions.ui.test_services import fetch_error, fetch_json

KEYS = "/api/v1/keys"


async def put(opened: Frontends, path: str, value: bytes, **headers: str) -> Any:
    return await fetch_json(opened, "PUT", f"{KEYS}/{path}", data=value, headers=headers)


@on_loop
async def test_values_round_trip(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for path, value in (
            ("greeting", b"hello"),
            ("/app/conf.json", b'{"a": 1}'),
            ("%2Fapp%2Fpicture", b"\xff\x00\x01"),
            ("%FF%00", "schön".encode()),
            ("a+b%25?lease=0", b""),
            ("a%0Ab", b"two lines"),
            ("empty", b""),
        ):
            written = await put(opened, path, value)
            key = path.partition("?")[0]
            response = await opened.get(f"{KEYS}/{key}")
            assert response.body == value
            assert response.headers["ETag"] == f'"{written["revision"]}"'
            # Stored content must not run scripts in this origin.
            assert "sandbox" in response.headers["Content-Security-Policy"]
            assert response.headers["X-Content-Type-Options"] == "nosniff"
            body = await fetch_json(opened, "GET", f"{KEYS}/{key}?as=json")
            assert (await opened.get(f"{KEYS}/{body['path']}")).body == value
        body = await fetch_json(opened, "GET", f"{KEYS}/%FF%00?as=json")
        assert (body["key"], body["path"], body["text"]) == ("\\xff\x00", "%FF%00", "schön")
        body = await fetch_json(opened, "GET", f"{KEYS}//app/picture?as=json")
        assert (body["key"], body["value"], body["text"]) == ("/app/picture", "/wAB", None)
        assert (await fetch_error(opened, "GET", f"{KEYS}/missing"))[:2] == (404, "not_found")
        assert (await fetch_error(opened, "GET", f"{KEYS}/greeting?revision=999"))[:2] == (
            404,
            "not_found",
        )


@on_loop
async def test_preconditions_prevent_lost_updates(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        first = await put(opened, "a", b"1", **{"If-None-Match": "*"})
        tag = f'"{first["revision"]}"'
        second = await put(opened, "a", b"2", **{"If-Match": tag})
        for method, headers in (
            ("PUT", {"If-Match": tag}),
            ("PUT", {"If-Match": '"0"'}),
            ("PUT", {"If-None-Match": "*"}),
            ("PUT", {"If-None-Match": "*", "If-Match": "*"}),
            ("DELETE", {"If-Match": tag}),
        ):
            body = await fetch_error(opened, method, f"{KEYS}/a", headers=headers)
            assert body[:2] == (412, "changed")
        past = await fetch_json(opened, "GET", f"{KEYS}/a?history")
        assert [each["text"] for each in past["versions"]] == ["2", "1"]
        assert (await opened.get(f"{KEYS}/a?revision={first['revision']}")).body == b"1"
        headers = {"If-Match": str(second["revision"])}
        assert (await fetch_json(opened, "DELETE", f"{KEYS}/a", headers=headers))["deleted"] == 1
        assert (await fetch_json(opened, "DELETE", f"{KEYS}/a"))["deleted"] == 0
        past = await fetch_json(opened, "GET", f"{KEYS}/a?history")
        assert [each["version"] for each in past["versions"]] == [0, 2, 1]


@on_loop
async def test_a_tree_is_read_level_by_level(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for key in ("a", "a/b", "a/b/c", "a/b/d", "a/%FF/e", "z"):
            await put(opened, key, b"")
        body = await fetch_json(opened, "GET", KEYS)
        assert [each["prefix"] for each in body["folders"]] == ["a/"]
        assert [each["key"] for each in body["keys"]] == ["a", "z"]
        assert (body["folders"][0]["count"], body["folders"][0]["more"]) == (4, False)
        folders, keys, after = [], [], ""
        while True:
            body = await fetch_json(opened, "GET", f"{KEYS}?prefix=a/&limit=1&after={after}")
            folders += body["folders"]
            keys += body["keys"]
            if not (after := body["next"]):
                break
        assert ([each["path"] for each in folders], keys[0]["key"]) == (
            ["a%2Fb%2F", "a%2F%FF%2F"],
            "a/b",
        )
        inside = await fetch_json(opened, "GET", f"{KEYS}?prefix={folders[1]['path']}")
        assert [each["path"] for each in inside["keys"]] == ["a%2F%FF%2Fe"]
        flat = await fetch_json(opened, "GET", f"{KEYS}?prefix=a/b&delimiter=")
        assert [each["key"] for each in flat["keys"]] == ["a/b", "a/b/c", "a/b/d"]
        # A cursor outside the prefix must not reveal other keys.
        for after, found in (("YQ==", 1), ("eg==", 0)):
            body = await fetch_json(opened, "GET", f"{KEYS}?prefix=a/b/c&after={after}")
            assert len(body["keys"]) == found
        assert (await fetch_error(opened, "GET", f"{KEYS}?after=%21"))[:2] == (400, "invalid")


@pytest.mark.patches
@on_loop
async def test_slow_bodies_share_one_buffer_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_share(monkeypatch, MEMORY.requests, 100, 50)
    async with site(tmp_path) as opened:
        arrived = asyncio.Event()

        async def slowly() -> AsyncIterator[bytes]:
            yield b"x" * 60
            await arrived.wait()

        slow = asyncio.ensure_future(put(opened, "slow", cast("Any", slowly())))
        async with asyncio.timeout(20):
            await until_async(lambda: MEMORY.requests.used_bytes)
        body = await fetch_error(opened, "PUT", f"{KEYS}/a", data=slowly())
        assert body[:2] == (429, "busy")
        await put(opened, "a", b"x" * 60)
        arrived.set()
        await slow
        assert MEMORY.requests.used_bytes == 0


@on_loop
async def test_partial_upload_is_rejected(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        await put(opened, "file", b"01234")
        tail = {"data": b"56789", "headers": {"Content-Range": "bytes 5-9/10"}}
        assert (await fetch_error(opened, "PUT", f"{KEYS}/file", **tail))[:2] == (400, "invalid")
        assert (await opened.get(f"{KEYS}/file")).body == b"01234"


@on_loop
async def test_the_query_can_name_the_key(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        path, create = "/api/v1/keys/-?key=//a/../b", {"If-None-Match": "*"}
        assert (await opened.put(path, data=b"value", headers=create)).status == 200
        listed = json.loads((await opened.get("/api/v1/keys?delimiter=")).body)
        assert [each["key"] for each in listed["keys"]] == ["//a/../b"]
        assert "the key exists" in (await opened.put(path, data=b"other", headers=create)).text
        assert (await opened.get(path)).body == b"value"
        for wrong in ("/api/v1/keys/a?key=b", "/api/v1/keys/-?key="):
            assert (await opened.get(wrong)).status == 400
        assert json.loads((await opened.request("DELETE", path)).body)["deleted"] == 1


@on_loop
async def test_only_a_write_can_have_an_unknown_outcome(tmp_path: Path) -> None:
    async with site(tmp_path, "a", "b") as opened:
        leader = (await opened.world.leader()).member.config.name
        (follower,) = opened.urls.keys() - {leader}
        await opened.world.registries.pop(follower).stop()
        await opened.world.nodes.by_name[follower].stop()
        write, read = await asyncio.gather(
            opened.put("/api/v1/keys/a", data=b"", member=leader),
            opened.get("/api/v1/keys/a", member=leader),
        )
        assert (write.status, "may have been applied" in write.text) == (503, True)
        assert (read.status, "may have been applied" in read.text) == (503, False)
