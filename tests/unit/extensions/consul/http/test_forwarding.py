"""Tests forwarding to other datacenters against a fake Consul API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.federation.datacenters import Datacenters, DatacentersSettings
from kvstore.extensions.consul.http.forwarding import FORWARDED_BY_HEADER
from tests.support.consul.fake import FakeConsul, fake_consul, unreachable_url
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until_async

WEB = "/v1/health/service/web"


@asynccontextmanager
async def two(tmp_path: Path) -> AsyncIterator[tuple[Frontends, FakeConsul, Datacenters]]:
    """Yields a member of dc1 that is configured with dc2 and an unreachable dc3."""
    with unreachable_url() as away:
        async with fake_consul() as there:
            urls = {"dc3": (away,), "dc2": (there.url,)}
            datacenters = Datacenters(DatacentersSettings("dc1", urls), new_supervisor())
            async with http_frontends(tmp_path, make_app, shared=[datacenters]) as here:
                try:
                    yield here, there, datacenters
                finally:
                    await datacenters.close()


@on_loop
async def test_request_is_forwarded_and_response_relayed(tmp_path: Path) -> None:
    async with two(tmp_path) as (here, there, _):
        there.put("web", there.instance("a"))
        response = await here.get(
            f"{WEB}?dc=dc2&tag=a%26b&stale", headers={"X-Consul-Token": "abc"}
        )
        assert (response.status, response.headers["X-Consul-Index"]) == (200, "11")
        assert response.headers["Content-Type"] == "application/json; charset=utf-8"
        assert b'"10.2.0.1"' in response.body
        (requested,) = there.requests
        assert requested.raw_path == f"{WEB}?dc=dc2&tag=a%26b&stale"
        assert requested.headers["X-Consul-Token"] == "abc"
        assert requested.headers[FORWARDED_BY_HEADER] == "dc1"
        large = bytes(range(256)) * 4_000
        headers = {"Content-Encoding": "odd", "Server": "x", "Set-Cookie": "a=b"}
        there.pages["/v1/kv/a/b"] = web.Response(status=409, body=large, headers=headers)
        response = await here.put("/v1/kv/a%2Fb?dc=dc2&cas=1", data=b"x" * 100_000)
        assert (response.status, response.body) == (409, large)
        assert response.headers["Content-Encoding"] == "odd"
        assert not response.headers.keys() & {"Set-Cookie"}
        assert there.bodies[-1] == b"x" * 100_000
        there.pages["/v1/kv/none"] = web.Response(status=404)
        assert (await here.get("/v1/kv/none?dc=dc2")).status == 404
        too_much = await here.put("/v1/kv/a?dc=dc2", data=b"x" * (8 * 1024**2 + 1))
        assert too_much.status == 413


@on_loop
async def test_blocking_queries_are_forwarded(tmp_path: Path) -> None:
    async with two(tmp_path) as (here, there, datacenters):
        there.put("web", there.instance("a"))
        path = f"{WEB}?dc=dc2&index={there.index}&wait=30s"
        one, removed, last = (asyncio.create_task(here.get(path)) for _ in range(3))
        await until_async(lambda: there.waiting == 3)
        removed.cancel()
        await until_async(lambda: there.waiting == 2)
        there.put("web")
        assert (await one).body == (await last).body == b"[]"
        path = f"{WEB}?dc=dc2&index={there.index}&wait=30s"
        waiting = asyncio.create_task(here.get(path))
        await until_async(lambda: there.waiting)
        await datacenters.close()
        response = await waiting
        assert (response.status, response.text[:26]) == (500, "No path to datacenter dc2:")


@on_loop
async def test_unroutable_requests(tmp_path: Path) -> None:
    async with two(tmp_path) as (here, there, _):
        response = await here.get(f"{WEB}?dc=dc9")
        assert (response.status, response.text) == (500, "No path to datacenter")
        response = await here.get(f"{WEB}?dc=dc3")
        assert response.status == 500
        assert response.text.startswith("No path to datacenter dc3: http://127.0.0.1:")
        assert response.text.endswith("Connection refused")
        response = await here.get(f"{WEB}?dc=dc2", headers={FORWARDED_BY_HEADER: "dc5,dc1"})
        assert (response.status, there.requests) == (500, [])
        assert "dc2 loops back to dc1" in response.text
        await here.get(f"{WEB}?dc=dc2", headers={FORWARDED_BY_HEADER: "dc5"})
        assert there.requests[-1].headers[FORWARDED_BY_HEADER] == "dc5,dc1"
        there.pages["/v1/moved"] = web.Response(status=307, headers={"Location": "/v1/x"})
        response = await here.get("/v1/moved?dc=dc2", allow_redirects=False)
        assert (response.status, "Location" in response.headers) == (500, False)
        assert "not followed" in response.text
        requested = len(there.requests)
        for path in ("/v1/agent/services?dc=dc2", "/v1/%61gent/services?dc=dc2"):
            assert (await here.get(path)).body == b"{}", "agent paths are served locally"
        assert (await here.get("/ui?dc=dc2")).status == 404
        for path in ("/v1/../ui", "/v1/%2E%2e/ui", "/v1/x%2F../agent/self"):
            url = URL(f"{next(iter(here.urls.values()))}{path}?dc=dc2", encoded=True)
            async with here.session.get(url) as rejected:
                assert rejected.status == 400, path
        assert (await here.get(f"{WEB}?dc=")).body == b"[]", "an empty dc means the local one"
        assert len(there.requests) == requested


@on_loop
async def test_truncated_response_is_not_relayed_as_complete(tmp_path: Path) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    datacenters = Datacenters(DatacentersSettings("dc1", {"dc2": (url,)}), new_supervisor())
    async with http_frontends(tmp_path, make_app, shared=[datacenters]) as here:
        with pytest.raises(aiohttp.ClientError):
            await here.get(f"{WEB}?dc=dc2")
    await datacenters.close()
    server.close()
    await server.wait_closed()


@on_loop
async def test_datacenters_are_listed_nearest_first(tmp_path: Path) -> None:
    async with two(tmp_path) as (here, _, _):
        response = await here.get("/v1/catalog/datacenters")
        assert (response.status, response.body) == (200, b'["dc1","dc2","dc3"]')
        assert "X-Consul-Index" not in response.headers
    async with http_frontends(tmp_path / "alone", make_app) as here:
        assert (await here.get("/v1/catalog/datacenters")).body == b'["dc1"]'


@on_loop
async def test_registrations_are_forwarded_by_their_body(tmp_path: Path) -> None:
    async with two(tmp_path) as (here, there, _):
        path, local = "/v1/catalog/register", b'{"Node":"local","Address":"10.0.0.1"}'
        remote = b'{"Node":"remote","Address":"10.2.0.1","Datacenter":"dc2"}'
        for query, body in (("", local), ("", remote), ("?dc=dc2", local)) * 2:
            there.pages[path] = web.Response(text="from dc2")
            response = await here.put(path + query, data=body)
            assert response.text == ("from dc2" if query or body is remote else "true")
        assert there.bodies == [remote, local] * 2
        assert b"remote" not in (await here.get("/v1/catalog/nodes")).body
