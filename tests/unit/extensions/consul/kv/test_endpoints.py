"""Tests the Consul KV endpoints and their interoperability with the etcd API."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.memory import MEMORY
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.flags import ConsulSettings
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.memory import limit_share
from tests.unit.extensions.consul.api import json_of
from tests.unit.store.member.nodes import get, put


async def read(frontends: Frontends, path: str, **options: Any) -> Any:
    return json_of(await frontends.get(f"/v1/kv/{path}", **options))


async def write(frontends: Frontends, path: str, value: bytes = b"one") -> Any:
    response = await frontends.put(f"/v1/kv/{path}", data=value)
    assert response.status == 200, response.text
    return json_of(response)


@on_loop
async def test_one_key(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        response = await frontends.get("/v1/kv/a")
        assert (response.status, response.body) == (404, b"")
        assert int(response.headers["X-Consul-Index"]) >= 1
        assert "Content-Type" not in response.headers

        assert await write(frontends, "a") is True
        (first,) = await read(frontends, "a")
        revision = first["ModifyIndex"]
        assert list(first.items()) == [
            ("LockIndex", 0),
            ("Key", "a"),
            ("Flags", 0),
            ("Value", "b25l"),
            ("CreateIndex", revision),
            ("ModifyIndex", revision),
        ]
        raw = await frontends.get("/v1/kv/a?raw")
        assert (raw.body, raw.headers["Content-Type"]) == (b"one", "text/plain")
        assert raw.headers["Content-Security-Policy"] == "sandbox"
        assert raw.headers["X-Content-Type-Options"] == "nosniff"

        assert await write(frontends, "a", b"")
        (empty,) = await read(frontends, "a")
        assert empty["Value"] is None
        assert empty["CreateIndex"] == revision < empty["ModifyIndex"]
        assert (await frontends.get("/v1/kv/a?raw")).body == b""

        for path, text in (
            ("", "Missing key name"),
            ("a?cas=1&acquire=x", "Conflicting flags: acquire=x&cas=1"),
        ):
            rejected = await frontends.put(f"/v1/kv/{path}", data=b"")
            assert (rejected.status, rejected.text) == (400, text)
        for path in ("a?flags=-1", "a?cas=abc", f"a?flags={1 << 64}"):
            rejected = await frontends.put(f"/v1/kv/{path}", data=b"")
            assert rejected.status == 500
            assert rejected.text.startswith("strconv.ParseUint: parsing")


@on_loop
async def test_flags_and_sizes(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        assert await write(frontends, "a?flags=18446744073709551615")
        assert (await read(frontends, "a"))[0]["Flags"] == 18446744073709551615
        assert await write(frontends, "a")
        assert (await read(frontends, "a"))[0]["Flags"] == 0
        assert await write(frontends, "large", b"x" * 524_288)
        rejected = await frontends.put("/v1/kv/large", data=b"x" * 524_289)
        assert rejected.status == 413
        assert "524289 bytes" in rejected.text


@on_loop
async def test_check_and_set(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        assert await write(frontends, "a?cas=1") is False
        assert await write(frontends, "a?cas=0") is True
        at = (await read(frontends, "a"))[0]["ModifyIndex"]
        assert await write(frontends, "a?cas=0", b"two") is False
        assert await write(frontends, f"a?cas={at - 1}", b"two") is False
        assert await write(frontends, f"a?cas={at}", b"two") is True
        for condition, value in ((at, b"false"), (0, b"false"), (at + 1, b"true"), (5, b"true")):
            deleted = await frontends.request("DELETE", f"/v1/kv/a?cas={condition}")
            assert (deleted.status, deleted.body) == (200, value), condition


@on_loop
async def test_lists(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        assert await read(frontends, "?keys") == []
        assert (await frontends.get("/v1/kv/?recurse")).status == 404
        assert (await frontends.get("/v1/kv/x?keys")).status == 404
        names = ["app", "app/", "app/db/host", "app/db/port", "app/name", "apple"]
        for name in reversed(names):
            assert await write(frontends, name)
        assert await read(frontends, "app?keys") == names
        assert await read(frontends, "?keys=false") == names
        folded = ["app/", "app/db/", "app/name"]
        assert await read(frontends, "app/?keys&separator=/") == folded
        assert await read(frontends, "app/?keys&seperator=/") == folded
        assert await read(frontends, "app?keys&separator=/") == ["app", "app/", "apple"]
        assert [each["Key"] for each in await read(frontends, "app/d?recurse=false")] == names[2:4]
        pretty = (await frontends.get("/v1/kv/app/d?recurse&pretty")).text
        assert pretty.startswith('[\n    {\n        "LockIndex": 0,\n        "Key": "app/db/host"')
        assert pretty.endswith("    }\n]\n")
        assert json.loads(pretty) == await read(frontends, "app/d?recurse")

        assert (await frontends.request("DELETE", "/v1/kv/app/d?recurse")).body == b"true"
        assert await read(frontends, "?keys") == ["app", "app/", "app/name", "apple"]
        # A prefix need not end at a slash.
        assert (await frontends.request("DELETE", "/v1/kv/app?recurse")).body == b"true"
        assert await read(frontends, "?keys") == []


@on_loop
async def test_large_prefix(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        node = next(iter(frontends.world.nodes.by_name.values()))
        names = [f"many/{number:03}" for number in range(300)]
        await asyncio.gather(*(put(node, f"/consul/kv/{name}".encode(), b"x") for name in names))
        assert await write(frontends, "many/200?flags=2")
        assert await read(frontends, "many/?keys") == names
        entries = await read(frontends, "many/?recurse")
        assert [entry["Key"] for entry in entries] == names
        assert [entry["Key"] for entry in entries if entry["Flags"]] == ["many/200"]


@on_loop
async def test_keys_of_any_characters(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        names = ["a b", "a?b", "a#b", "é/ö", "a/b", 'q"\\', "a%2Fb", "x\0y", "..."]
        for name in names:
            quoted = "".join(f"%{byte:02X}" for byte in name.encode())
            assert await write(frontends, quoted, name.encode())
            (entry,) = await read(frontends, quoted)
            assert (entry["Key"], entry["Value"]) == (name, b64encode(name.encode()).decode())
        assert await read(frontends, "?keys") == sorted(names, key=str.encode)
        assert await write(frontends, "%FF%FE")
        assert (await frontends.get("/v1/kv/%FF%FE?raw")).body == b"one"


@on_loop
async def test_keys_are_shared_with_etcd_api(tmp_path: Path) -> None:
    async with http_frontends(
        tmp_path, make_app, shared=[ConsulSettings(b"/elsewhere/")]
    ) as frontends:
        node = next(iter(frontends.world.nodes.by_name.values()))
        assert await write(frontends, "app/db?flags=3")
        (kv,) = (await get(node, b"/elsewhere/app/db")).kvs
        assert kv.value == b"one"
        (entry,) = await read(frontends, "app/db")
        assert (entry["Flags"], entry["ModifyIndex"]) == (3, kv.mod_revision)

        revision = await put(node, b"/elsewhere/app/db", b"two")
        (entry,) = await read(frontends, "app/db")
        assert (entry["Flags"], entry["Value"], entry["ModifyIndex"]) == (0, "dHdv", revision)


@pytest.mark.patches
@on_loop
async def test_prefix_read_over_budget_is_rejected(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        for name in ("a/1", "a/2", "b/1"):
            await write(frontends, name, b"x" * 100_000)
        with pytest.MonkeyPatch.context() as monkeypatch:
            limit_share(monkeypatch, MEMORY.responses, limits.RESULT_COPIES * 250_000)
            for _ in range(2):
                response = await frontends.get("/v1/kv/?recurse")
                assert (response.status, "narrower ranges" in response.text) == (429, True)
                assert len(await read(frontends, "a/?recurse")) == 2
            assert len(await read(frontends, "?keys")) == 3


@on_loop
async def test_pretty_result_of_a_write_ends_with_a_newline(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        assert (await frontends.put("/v1/kv/a?pretty")).body == b"true\n"
        assert (await frontends.put("/v1/kv/a?pretty&cas=0")).body == b"false\n"
        assert (await frontends.request("DELETE", "/v1/kv/a?pretty")).body == b"true\n"
        assert (await frontends.put("/v1/kv/a")).body == b"true"
