"""Tests which blocking queries wake, when, and with which index."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import HttpResponse
from tests.unit.extensions.consul.acl.test_acl import secured
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving
from tests.unit.store.member.nodes import put


class BlockingQuery:
    """A blocking query in flight."""

    def __init__(self, api: ConsulClient, path: str, index: int, wait: str) -> None:
        self.index = index
        sign = "&" if "?" in path else "?"
        query = api.request("GET", f"{path}{sign}index={index}&wait={wait}")
        self._task = asyncio.ensure_future(query)

    async def is_blocked(self) -> bool:
        """Returns whether the query is still blocked after a short delay."""
        await asyncio.wait((self._task,), timeout=0.03)
        return not self._task.done()

    async def woken(self) -> HttpResponse:
        """Waits for the response and asserts that its index advanced."""
        async with asyncio.timeout(5):
            response = await self._task
        assert int(response.headers["X-Consul-Index"]) > self.index
        return response


async def waiting(api: ConsulClient, path: str, wait: str = "30s") -> BlockingQuery:
    """Reads the current index and starts a blocking query on it."""
    found = BlockingQuery(api, path, await api.index(path), wait)
    assert await found.is_blocked(), path
    return found


@on_loop
async def test_only_affected_queries_wake(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", ID="web-1", Tags=["v1"], Check={"TTL": "60s"})
        health = await waiting(api, "health/service/web")
        catalog = await waiting(api, "catalog/service/web")
        services = await waiting(api, "catalog/services")
        nodes = await waiting(api, "catalog/nodes")
        node = await waiting(api, "health/node/127.0.0.1")
        warning = await waiting(api, "health/state/warning")
        unknown = await waiting(api, "health/service/db")

        # A check passes, which changes neither the catalog nor other states.
        await api.put("agent/check/pass/service:web-1?note=a")
        assert len(json_of(await health.woken())) == 1
        await node.woken()
        health = await waiting(api, "health/service/web?passing")
        node = await waiting(api, "catalog/node/127.0.0.1")
        await api.put("agent/check/pass/service:web-1?note=b")
        await api.register("web", ID="web-1", Tags=["v1"], Check={"TTL": "60s"})
        for each in (health, catalog, services, nodes, node, warning, unknown):
            assert await each.is_blocked()

        # Another service on the same node.
        await api.register("other")
        assert json_of(await services.woken()) == {"other": [], "web": ["v1"]}
        assert set(json_of(await node.woken())["Services"]) == {"other", "web-1"}
        services = await waiting(api, "catalog/services")
        for each in (health, catalog, nodes, warning, unknown):
            assert await each.is_blocked()

        # The list's content is unchanged, but its watchers must wake and reread.
        await api.register("web", ID="web-1", Tags=["v1"], Port=80)
        assert json_of(await catalog.woken())[0]["ServicePort"] == 80
        assert json_of(await health.woken())[0]["Service"]["Port"] == 80
        await services.woken()
        services = await waiting(api, "catalog/services")

        await api.put("agent/check/warn/service:web-1")
        assert len(json_of(await warning.woken())) == 1
        assert await services.is_blocked()
        await api.put("catalog/register", {"Node": "n1", "Address": "10.0.0.1"})
        assert len(json_of(await nodes.woken())) == 2
        await api.register("db")
        assert len(json_of(await unknown.woken())) == 1


@on_loop
async def test_tag_change_wakes_check_lists(tmp_path: Path) -> None:
    """Fabio blocks only on these lists and builds its routes from the tags."""
    async with serving(tmp_path) as api:
        check = {"TTL": "60s", "Status": "passing"}
        for service in ("web", "other"):
            await api.register(service, Tags=["urlprefix-/a"], Check=check)
        paths = ("health/state/any", "health/state/passing", "health/checks/web")
        lists = [await waiting(api, path) for path in paths]
        others = [
            await waiting(api, f"health/{path}") for path in ("state/critical", "checks/other")
        ]
        await api.register("web", Tags=["urlprefix-/b"], Check=check)
        for each in lists:
            tags = [row["ServiceTags"] for row in json_of(await each.woken())]
            assert ["urlprefix-/b"] in tags
        for each in others:
            assert await each.is_blocked()


@on_loop
async def test_removing_last_instance_wakes_query(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        await api.register("other")
        removed = await waiting(api, "health/service/web")
        await api.put("agent/service/deregister/web")
        assert json_of(await removed.woken()) == []
        # Removing another service does not wake a query on the empty one.
        back = await waiting(api, "health/service/web")
        await api.put("agent/service/deregister/other")
        assert await back.is_blocked()
        await api.register("web")
        assert len(json_of(await back.woken())) == 1


@on_loop
async def test_wait_time_and_jitter(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        loop = asyncio.get_running_loop()

        async def timed_query(query: str) -> tuple[float, int]:
            started = loop.time()
            response = await api.request("GET", f"health/service/web?{query}")
            assert len(json_of(response)) == 1
            return loop.time() - started, int(response.headers["X-Consul-Index"])

        index = await api.index("health/service/web")
        for client_index in (0, 1, index - 1):
            assert (await timed_query(f"index={client_index}&wait=9s"))[0] < 1
        for client_index in (index, index + 1_000_000):
            took_s, now = await timed_query(f"index={client_index}&wait=2s")
            assert 2 <= took_s <= 2.5
            assert now == index
        no_time = BlockingQuery(api, "health/service/web", index, "0s")
        together = await asyncio.gather(*(timed_query(f"index={index}&wait=8s") for _ in range(12)))
        ends = [took_s for took_s, _ in together]
        assert 8 <= min(ends) < max(ends) <= 9
        assert max(ends) - min(ends) > 0.1
        assert await no_time.is_blocked(), "wait=0s means the default wait time"


@on_loop
async def test_agent_service_blocks_on_content_hash(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", Check={"TTL": "60s"})
        first = await api.request("GET", "agent/service/web")
        client_index = first.headers["X-Consul-Contenthash"]
        path = f"agent/service/web?hash={client_index}&wait=30s"
        task = asyncio.ensure_future(api.request("GET", path))
        await api.put("agent/check/pass/service:web")
        await api.register("other")
        await asyncio.wait((task,), timeout=0.05)
        assert not task.done()
        await api.register("web", Port=80)
        response = await task
        assert json_of(response)["Port"] == 80
        assert response.headers["X-Consul-Contenthash"] != client_index


@on_loop
async def test_many_blocked_queries_complete_on_change_and_shutdown(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        path = f"health/service/web?index={await api.index('health/service/web')}&wait=60s"
        # Use raw connections, because aiohttp's client opens at most 100 by default.
        requested = f"GET /v1/{path} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
        place = api.opened.urls["a"].removeprefix("http://").split(":")
        streams = [await asyncio.open_connection(*place) for _ in range(300)]
        for _, writer in streams:
            writer.write(requested)
        await asyncio.sleep(0.1)
        await api.register("web", Port=80)
        heads = await asyncio.gather(*(reader.readuntil(b"\r\n\r\n") for reader, _ in streams))
        assert all(head.startswith(b"HTTP/1.1 200") for head in heads)
        for _, writer in streams:
            writer.close()
        last = BlockingQuery(
            api, "health/service/web", await api.index("health/service/web"), "60s"
        )
        assert await last.is_blocked()
    assert (await last._task).status == 200


@on_loop
async def test_index_is_valid_on_another_member(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        await api("a").register("web", Port=80)
        client_index = await api("a").index("health/service/web")
        moved = BlockingQuery(api("b"), "health/service/web", client_index, "30s")
        await api("c").register("web", Port=81)
        assert json_of(await moved.woken())[0]["Service"]["Port"] == 81


async def store_instance(api: ConsulClient, path: str, address: str, **fields: Any) -> None:
    """Stores an instance as an etcd client would."""
    value = json.dumps({"address": address, "ports": {"http": 80}, **fields}).encode()
    key = f"/kvstore/services/default/{path}".encode()
    await put(api.opened.world.nodes.by_name["a"], key, value)


@on_loop
async def test_changes_of_nodes_and_output_wake_queries(tmp_path: Path) -> None:
    async def wakes(change: Awaitable[None], *paths: str) -> None:
        queries = [await waiting(api, path) for path in paths]
        await change
        for each in queries:
            await each.woken()

    async with serving(tmp_path) as api:
        await store_instance(api, "web/1", "10.0.0.1", status="DOWN")
        moved = store_instance(api, "web/1", "10.0.0.2", status="DOWN")
        await wakes(moved, "health/checks/web", "health/state/critical")
        node_check = api.put("agent/check/register", {"Name": "disk", "TTL": "1h"})
        await wakes(node_check, "catalog/nodes", "health/state/passing")
        await wakes(api.put("agent/check/deregister/disk"), "catalog/nodes", "health/state/passing")

        # A node without a record takes its address from an instance of another service.
        await store_instance(api, "web/1", "10.0.0.2", consul={"node": "n"})
        lower = store_instance(api, "db/1", "10.0.0.1", consul={"node": "n"})
        await wakes(lower, "catalog/nodes", "catalog/service/web", "health/service/web")

        for output in "ab":
            body = {"Node": "far", "Address": "10.0.0.3", "Check": {"Name": "up", "Output": output}}
            await wakes(api.put("catalog/register", body), "health/state/critical")


@on_loop
async def test_a_node_that_becomes_visible_wakes_its_user(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("db")
        users = Users(api.opened)
        await users.add("al", b"/kvstore/services/default/web/")
        await users.enable()
        root, al = [api("", **{"X-Consul-Token": await users.token(u)}) for u in ("root", "al")]
        queries = [await waiting(al, path) for path in ("catalog/nodes", "health/state/passing")]
        await root.register("web")
        for each in queries:
            assert len(json_of(await each.woken())) == 1


@on_loop
async def test_a_change_before_a_restart_ends_the_next_query(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.put("catalog/register", {"Node": "n", "Address": "10.0.0.1"})
        await api.put("catalog/register", {"Node": "gone", "Address": "10.0.0.2"})
        index = await api.index("catalog/nodes")
        await api.put("catalog/deregister", {"Node": "gone"})
        await api.opened.restart("a")
        assert len(json_of(await BlockingQuery(api, "catalog/nodes", index, "30s").woken())) == 1


@on_loop
async def test_services_with_one_id_are_all_listed(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("own", ID="db:host")
        for name, status in (("web", "UP"), ("db", "DOWN"), ("pay", "UP")):
            await store_instance(api, f"{name}/host", "127.0.0.1", status=status)
        for _ in range(2):
            on_node = (await api.get("catalog/node/127.0.0.1"))["Services"]
            for services in (on_node, await api.get("agent/services")):
                names = {key: each["Service"] for key, each in services.items()}
                assert names == {
                    "host": "pay", "web:host": "web", "db:host": "own", "db:host:2": "db",
                }  # fmt: skip
            assert (await api.get("agent/service/host"))["Service"] == "pay"
            get = {"Service": {"Verb": "get", "Node": "127.0.0.1", "Service": {"ID": "host"}}}
            (result,) = json_of(await api.request("PUT", "txn", [get]))["Results"]
            assert result["Service"]["Service"] == "pay"
            assert sorted((await api.statuses()).values()) == ["critical", "passing", "passing"]
            await api.opened.restart("a")


@on_loop
async def test_a_transaction_reads_the_node_address_that_the_catalog_has(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for name, address in (("a", "10.0.0.2"), ("b", "10.0.0.1"), ("c", "10.0.0.3")):
            await store_instance(api, f"{name}/{name}", address, consul={"node": "n"})
        get = {"Node": {"Verb": "get", "Node": {"Node": "n"}}}
        (result,) = json_of(await api.request("PUT", "txn", [get]))["Results"]
        listed = (await api.get("catalog/node/n"))["Node"]
        assert result["Node"]["Address"] == listed["Address"] == "10.0.0.1"


@on_loop
async def test_queries_on_a_member_that_loses_its_quorum(tmp_path: Path) -> None:
    paths = ("kv/k", "kv/?recurse", "session/list", "event/list", "acl/policies")
    loop = asyncio.get_running_loop()
    async with secured(tmp_path, "a", "b", "c") as root:
        api = root("a")
        await api.put("kv/k", b"v")
        queries = [BlockingQuery(api, path, await api.index(path), "16s") for path in paths]
        await asyncio.sleep(1)
        for name in "bc":
            await api.opened.world.nodes.by_name.pop(name).stop()
        lost_at = loop.time()
        responses = await asyncio.gather(*(each._task for each in queries))
        assert [each.status for each in responses] == [500] * len(paths)
        # The next probe starts within 1 s, and waits 7 s from when the leader steps down.
        assert loop.time() - lost_at < 10
        for path in paths:
            path += "&" if "?" in path else "?"
            for query in ("", "index=1&wait=1s"):
                assert (await api.request("GET", f"{path}{query}")).status == 500, path
                assert (await api.request("GET", f"{path}{query}&stale")).status == 200, path
