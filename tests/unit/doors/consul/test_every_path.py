"""Tests behavior common to all Consul endpoints."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from kvstore.doors.consul import response
from kvstore.doors.consul.app import make_app
from tests.support.doors import doors
from tests.unit.store.node.on_loop import on_loop


@on_loop
async def test_unknown_paths_and_redirects(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        for path in ("/", "/v2/x", "/v1/nothing", "/v1/agent/nothing/x"):
            answer = await opened.get(path)
            assert answer.status == 404, path
            assert answer.text == "Invalid URL path: not a recognized HTTP API endpoint"
            assert answer.headers["Content-Type"] == "text/plain; charset=utf-8"
        answer = await opened.get("/v1//nothing?a=b", allow_redirects=False)
        assert (answer.status, answer.headers["Location"]) == (307, "/v1/nothing?a=b")
        answer = await opened.get("/v1/kv?keys&separator=%26%0A", allow_redirects=False)
        assert answer.headers["Location"] == "/v1/kv/?keys&separator=%26%0A"


@on_loop
async def test_unpaired_surrogates(tmp_path: Path) -> None:
    """JSON allows them and UTF-8 does not, but later reads must still succeed."""
    async with doors(tmp_path, make_app) as opened:
        for method, path, body in (
            ("PUT", "session/create", rb'{"Name":"\ud800"}'),
            ("PUT", "txn", rb'[{"KV":{"Verb":"set","Key":"\ud800"}}]'),
            ("POST", "query", rb'{"Name":"\ud800","Service":{"Service":"web"}}'),
            ("PUT", "event/fire/%FF", b""),
        ):
            answer = await opened.ask(method, f"/v1/{path}", data=body)
            assert answer.status == 200, (path, answer.text)
        for path in ("session/list", "kv/?recurse", "query", "event/list"):
            answer = await opened.get(f"/v1/{path}")
            assert (answer.status, b"?" in answer.body) == (200, True), path


@on_loop
async def test_large_responses_are_compressed_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[int] = []
    compress = response.packed

    def noted(plain: bytes) -> bytes:
        threads.append(threading.get_ident())
        return compress(plain)

    monkeypatch.setattr(response, "packed", noted)
    async with doors(tmp_path, make_app) as opened:
        await opened.put("/v1/kv/long", data=b"x" * 100_000)
        for path in ("kv/long", "kv/long?raw"):
            headers = {"Accept-Encoding": "gzip"}
            answer = await opened.get(f"/v1/{path}", headers=headers)
            assert answer.headers["Content-Encoding"] == "gzip"
    assert len(threads) == 2
    assert threading.get_ident() not in threads
