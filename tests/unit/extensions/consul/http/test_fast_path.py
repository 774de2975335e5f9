"""Tests Consul's cached and shared responses. `Connection: close` always runs the handler."""

from __future__ import annotations

import asyncio
import random
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from kvstore.frontends.http.site import Site
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

CLIENT_HEADERS = (
    {"User-Agent": "Go-http-client/1.1", "Accept-Encoding": "gzip"},
    {"User-Agent": "curl/7.88.1", "Accept-Encoding": "identity"},
    {"User-Agent": "python-requests/2.32", "Connection": "keep-alive"},
    {"User-Agent": "Apache-HttpClient/4.5.14 (Java/17)", "Connection": "Keep-Alive"},
)
PATHS = ("health/service/web?passing&stale", "catalog/service/pay", "catalog/services")


def site_of(api: ConsulClient) -> Site:
    return next(iter(api.opened.servers.values())).site


def parked_queries(api: ConsulClient) -> int:
    """Returns the number of requests that wait for a change."""
    return sum(len(group.queries) for group in site_of(api).waits.groups if group.wait)


async def fetch(
    api: ConsulClient, path: str, method: str = "GET", body: Any = None
) -> tuple[int, dict[str, Any], bytes]:
    response = await api.request(method, path, body)
    assert "Date" in response.headers
    headers = {k: v for k, v in response.headers.items() if k not in ("Date", "Connection")}
    return response.status, headers, response.body


@pytest.mark.integration
@on_loop
async def test_responses_equal_those_of_the_handlers_under_random_changes(tmp_path: Path) -> None:
    rng = random.Random(1)
    async with serving(tmp_path) as api:
        await api.register("web", Meta={"padding": "x" * 500}, Tags=["y" * 200])
        for headers in CLIENT_HEADERS:
            before = site_of(api).served
            found = [await fetch(api("", **headers), PATHS[0]) for _ in range(2)]
            assert found[0] == found[1]
            assert site_of(api).served == before + 1, headers
        for path in (PATHS[0] + "&near=_agent", "health/service/web?consistent") * 2:
            await api.get(path)
        assert site_of(api).served == len(CLIENT_HEADERS) + 1, "only ?consistent is repeated"

        users = Users(api.opened)
        await users.add("al", b"/kvstore/services/default/pay/")
        root, clients = api, [api("", **CLIENT_HEADERS[0])]
        for step in range(12):
            if step == 3:
                await users.enable()
                root = api("", **{"X-Consul-Token": await users.long_lived_token("root")})
                clients += [root, api("", Authorization=f"Bearer {await users.token('al')}")]
            elif step == 7:
                await users("UserRevokeRole", name="al", role="al")
            elif step == 10:
                await users("UserDelete", name="al")
            else:
                await root.register(rng.choice(("web", "pay")), ID=str(step % 4), Port=step)
            for client in clients:
                for path in PATHS:
                    found = [await fetch(client, path) for _ in range(2)]
                    assert found == [await fetch(client("", Connection="close"), path)] * 2
        assert found[0][0] == 403
        assert site_of(api).served > 80


@on_loop
async def test_registrations_are_never_served_from_the_cache(tmp_path: Path) -> None:
    def service(name: str, port: Any = 80) -> dict[str, Any]:
        return {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": name, "Port": port}}

    async def statuses(client: ConsulClient, path: str, *bodies: Any) -> list[int]:
        found = [await fetch(client, path, "PUT", body) for body in bodies]
        plain = client("", Connection="close")
        assert found == [await fetch(plain, path, "PUT", body) for body in bodies]
        return [status for status, _, _ in found]

    async with serving(tmp_path) as api:
        path, fast = "catalog/register", site_of(api)
        invalid = (b"{", b"[]", service("web", "80"), {**service("web"), "Datacenter": "other"})
        found = await statuses(api, path, service("web"), *invalid, service("pay"))
        assert (found, fast.served) == ([200, 400, 400, 400, 500, 200], 0)
        sidecar = {"Name": "b", "Connect": {"SidecarService": {}}}
        found = await statuses(api, "agent/service/register", {"Name": "a"}, sidecar, {"Name": "c"})
        assert (found, fast.served) == ([200] * 3, 0)

        users = Users(api.opened)
        await users.add("al", b"/kvstore/services/default/pay/")
        await users.enable()
        root = api("", **{"X-Consul-Token": await users.long_lived_token("root")})
        al = api("", **{"X-Consul-Token": await users.token("al")})
        assert await statuses(api, path, service("pay", 1)) == [403]
        assert await statuses(root, path, service("web", 2), service("web", 3)) == [200, 200]
        bodies = service("pay", 4), service("web", 5), service("pay", 6)
        assert (await statuses(al, path, *bodies), fast.served) == ([200, 403, 200], 0)
        await users("UserRevokeRole", name="al", role="al")
        assert await statuses(al, path, service("pay", 7)) == [403]
        on_node = (await root.get("catalog/node/n"))["Services"]
        assert {name: each["Port"] for name, each in on_node.items()} == {"pay": 6, "web": 3}


@on_loop
async def test_blocking_queries_get_one_shared_response(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        index, fast = await api.index("health/service/web"), site_of(api)
        path = f"health/service/web?index={index}"
        waiting = asyncio.gather(*(api.request("GET", path) for _ in range(10)))
        await until_async(lambda: parked_queries(api) == 10)
        await api.put("agent/service/deregister/web")
        for response in await waiting:
            assert json_of(response) == []
            assert int(response.headers["X-Consul-Index"]) > index
        assert fast.served == 9

        # The response to a timeout is not recorded, because the next query must wait too.
        path = f"health/service/web?index={await api.index('health/service/web')}&wait=10ms"
        assert [await api.get(path), await api.get(path)] == [[], []]
        assert fast.served == 9


@on_loop
async def test_blocking_key_queries_share_one_read(tmp_path: Path) -> None:
    """They differ in their tokens, their indexes and whether their connections are persistent."""
    async with serving(tmp_path) as api:
        users = Users(api.opened)
        await users.enable()
        tokens = [await users.token("root") for _ in range(3)]
        root = api("", **{"X-Consul-Token": tokens[0]})
        await root.put("kv/app/a", b"1")
        index = await root.index("kv/app/?recurse")
        await root.put("kv/other", b"1")
        clients = [
            api("", **{"X-Consul-Token": token}, **connection)
            for token in tokens
            for connection in ({}, {"Connection": "close"})
        ]
        paths = [f"kv/app/?recurse&index={each}" for each in (index, index + 1)] * 3
        waiting = asyncio.gather(*(each.get(path) for each in clients for path in paths))
        await until_async(lambda: parked_queries(api) == len(clients) * len(paths))
        await root.put("kv/app/b", b"2")
        assert {tuple(each["Key"] for each in found) for found in await waiting} == {
            ("app/a", "app/b")
        }
        cache = (await api.opened.world.leader()).catalog.responses
        assert cache.section("consul_keys").misses == 1
        assert site_of(api).served == len(tokens) * 2 * 2


@on_loop
async def test_the_size_of_a_recorded_response_includes_its_parameters(tmp_path: Path) -> None:
    tags = "&".join(f"tag={n}" for n in range(500))
    async with serving(tmp_path) as api:
        await api.register("web", ID="first")
        await api.get("health/service/web")
        responses = site_of(api).responses
        tracemalloc.start()
        try:
            for n in range(3):
                await api.get(f"health/service/web?tag=x{n}&{tags}")
            await api.register("web")  # leaves the cache keys to the recorded responses
            counted, before = responses._section.size, tracemalloc.get_traced_memory()[0]
            responses.clear()
            freed = before - tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert counted / 10 < freed <= counted
