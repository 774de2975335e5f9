"""The key endpoints: values with arbitrary bytes, the folder view and version history."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from kvstore.base import arriving
from tests.support.doors import Doors
from tests.support.site import site
from tests.unit.doors.web.test_services import ask, refused
from tests.unit.store.node.on_loop import on_loop

KEYS = "/api/v1/keys"


async def put(opened: Doors, path: str, value: bytes, **headers: str) -> Any:
    return await ask(opened, "PUT", f"{KEYS}/{path}", data=value, headers=headers)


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
            answer = await opened.get(f"{KEYS}/{key}")
            assert answer.body == value
            assert answer.headers["ETag"] == f'"{written["revision"]}"'
            # Stored content must not run scripts in this origin.
            assert "sandbox" in answer.headers["Content-Security-Policy"]
            assert answer.headers["X-Content-Type-Options"] == "nosniff"
            told = await ask(opened, "GET", f"{KEYS}/{key}?as=json")
            assert (await opened.get(f"{KEYS}/{told['path']}")).body == value
        told = await ask(opened, "GET", f"{KEYS}/%FF%00?as=json")
        assert (told["key"], told["path"], told["text"]) == ("\\xff\x00", "%FF%00", "schön")
        told = await ask(opened, "GET", f"{KEYS}//app/picture?as=json")
        assert (told["key"], told["value"], told["text"]) == ("/app/picture", "/wAB", None)
        assert (await refused(opened, "GET", f"{KEYS}/nobody"))[:2] == (404, "not_found")
        assert (await refused(opened, "GET", f"{KEYS}/greeting?revision=999"))[:2] == (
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
            told = await refused(opened, method, f"{KEYS}/a", headers=headers)
            assert told[:2] == (412, "changed")
        past = await ask(opened, "GET", f"{KEYS}/a?history")
        assert [each["text"] for each in past["versions"]] == ["2", "1"]
        assert (await opened.get(f"{KEYS}/a?revision={first['revision']}")).body == b"1"
        headers = {"If-Match": str(second["revision"])}
        assert (await ask(opened, "DELETE", f"{KEYS}/a", headers=headers))["deleted"] == 1
        assert (await ask(opened, "DELETE", f"{KEYS}/a"))["deleted"] == 0
        past = await ask(opened, "GET", f"{KEYS}/a?history")
        assert [each["version"] for each in past["versions"]] == [0, 2, 1]


@on_loop
async def test_a_tree_is_read_level_by_level(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for key in ("a", "a/b", "a/b/c", "a/b/d", "a/%FF/e", "z"):
            await put(opened, key, b"")
        told = await ask(opened, "GET", KEYS)
        assert [each["prefix"] for each in told["folders"]] == ["a/"]
        assert [each["key"] for each in told["keys"]] == ["a", "z"]
        assert (told["folders"][0]["count"], told["folders"][0]["more"]) == (4, False)
        folders, keys, after = [], [], ""
        while True:
            told = await ask(opened, "GET", f"{KEYS}?prefix=a/&limit=1&after={after}")
            folders += told["folders"]
            keys += told["keys"]
            if not (after := told["next"]):
                break
        assert ([each["path"] for each in folders], keys[0]["key"]) == (
            ["a%2Fb%2F", "a%2F%FF%2F"],
            "a/b",
        )
        inside = await ask(opened, "GET", f"{KEYS}?prefix={folders[1]['path']}")
        assert [each["path"] for each in inside["keys"]] == ["a%2F%FF%2Fe"]
        flat = await ask(opened, "GET", f"{KEYS}?prefix=a/b&delimiter=")
        assert [each["key"] for each in flat["keys"]] == ["a/b", "a/b/c", "a/b/d"]
        # A cursor outside the prefix must not reveal other keys.
        for after, found in (("YQ==", 1), ("eg==", 0)):
            told = await ask(opened, "GET", f"{KEYS}?prefix=a/b/c&after={after}")
            assert len(told["keys"]) == found
        assert (await refused(opened, "GET", f"{KEYS}?after=%21"))[:2] == (400, "invalid")


@pytest.mark.patches
@on_loop
async def test_slow_bodies_share_one_buffer_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arriving, "BYTES_MAX", 100)
    monkeypatch.setattr(arriving, "SHARE_BYTES", 50)
    async with site(tmp_path) as opened:
        arrived = asyncio.Event()

        async def slowly() -> AsyncIterator[bytes]:
            yield b"x" * 60
            await arrived.wait()

        slow = asyncio.ensure_future(put(opened, "slow", cast("Any", slowly())))
        async with asyncio.timeout(20):
            while not arriving.ARRIVING.bytes:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        told = await refused(opened, "PUT", f"{KEYS}/a", data=slowly())
        assert told[:2] == (429, "busy")
        await put(opened, "a", b"x" * 60)
        arrived.set()
        await slow
        assert arriving.ARRIVING.bytes == 0
