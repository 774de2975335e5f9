"""Tests behavior common to all Consul endpoints."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.http import response
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends


@on_loop
async def test_unknown_paths_and_redirects(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        for path in ("/x", "/v2/x", "/v1/nothing", "/v1/agent/nothing/x"):
            response = await frontends.get(path)
            assert response.status == 404, path
            assert response.text == "Invalid URL path: not a recognized HTTP API endpoint"
            assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
        for method in ("OPTIONS", "GET", "HEAD"):  # the default checks of load balancers
            assert (await frontends.request(method, "/")).status == 200
        response = await frontends.get("/v1//nothing?a=b", allow_redirects=False)
        assert (response.status, response.headers["Location"]) == (307, "/v1/nothing?a=b")
        response = await frontends.get("/v1/kv?keys&separator=%26%0A", allow_redirects=False)
        assert response.headers["Location"] == "/v1/kv/?keys&separator=%26%0A"


@on_loop
async def test_unpaired_surrogates(tmp_path: Path) -> None:
    """UTF-8 cannot encode them. A body with one is rejected, and one in a path breaks no read."""
    async with http_frontends(tmp_path, make_app) as frontends:
        for method, path, body in (
            ("PUT", "session/create", rb'{"Name":"\ud800"}'),
            ("PUT", "txn", rb'[{"KV":{"Verb":"set","Key":"\ud800"}}]'),
            ("POST", "query", rb'{"Name":"\ud800","Service":{"Service":"web"}}'),
        ):
            response = await frontends.request(method, f"/v1/{path}", data=body)
            assert (response.status, "surrogate" in response.text) == (400, True), path
        assert (await frontends.request("PUT", "/v1/event/fire/%FF", data=b"")).status == 200
        response = await frontends.get("/v1/event/list")
        assert (response.status, b"?" in response.body) == (200, True)


@on_loop
async def test_large_responses_are_compressed_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[int] = []
    compress = response.gzip_body

    def noted(plain: bytes) -> bytes:
        threads.append(threading.get_ident())
        return compress(plain)

    monkeypatch.setattr(response, "gzip_body", noted)
    async with http_frontends(tmp_path, make_app) as frontends:
        await frontends.put("/v1/kv/long", data=b"x" * 100_000)
        for path in ("kv/long", "kv/long?raw"):
            headers = {"Accept-Encoding": "gzip"}
            answer = await frontends.get(f"/v1/{path}", headers=headers)
            assert answer.headers["Content-Encoding"] == "gzip"
    assert len(threads) == 2
    assert threading.get_ident() not in threads
