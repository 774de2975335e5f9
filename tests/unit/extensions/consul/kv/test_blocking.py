"""Tests which blocking KV queries wake, when, and with which index."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.app import make_app
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, HttpResponse, http_frontends
from tests.unit.extensions.consul.api import json_of
from tests.unit.registry.cluster import lagging
from tests.unit.store.member.nodes import get, put


def index_of(response: HttpResponse) -> int:
    return int(response.headers["X-Consul-Index"])


class BlockingQuery:
    """A blocking query in flight."""

    def __init__(self, frontends: Frontends, path: str, index: int) -> None:
        self.path = path
        joint = "&" if "?" in path else "?"
        requested = frontends.get(f"/v1/kv/{path}{joint}index={index}&wait=60s")
        self.task = asyncio.create_task(requested)

    async def stays(self) -> None:
        """Asserts that the query is still blocked after a few seconds."""
        await asyncio.sleep(5)
        assert not self.task.done(), self.path

    async def wakes(self) -> HttpResponse:
        started = asyncio.get_running_loop().time()
        response = await self.task
        assert asyncio.get_running_loop().time() - started < 5, self.path
        return response


@on_loop
async def test_only_a_change_wakes(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        await frontends.put("/v1/kv/a", data=b"one")
        existing = index_of(await frontends.get("/v1/kv/a"))
        waiting = BlockingQuery(frontends, "a", existing)
        await frontends.put("/v1/kv/a", data=b"one")
        await frontends.put("/v1/kv/ab", data=b"one")
        await waiting.stays()
        (entry,) = json_of(await frontends.get("/v1/kv/a"))
        assert entry["CreateIndex"] == entry["ModifyIndex"]
        await frontends.put("/v1/kv/a?flags=1", data=b"one")
        woken = await waiting.wakes()
        assert json_of(woken)[0]["Flags"] == 1
        assert index_of(woken) > existing

        started = asyncio.get_running_loop().time()
        quiet = await frontends.get(f"/v1/kv/a?index={index_of(woken)}&wait=2s")
        assert 2 <= asyncio.get_running_loop().time() - started <= 2.2
        assert (quiet.body, index_of(quiet)) == (woken.body, index_of(woken))
        future = await frontends.get(f"/v1/kv/a?index={index_of(woken) + 10**6}&wait=2s")
        assert index_of(woken) <= index_of(future) < 10**6


@on_loop
async def test_another_clusters_index_does_not_block(tmp_path: Path) -> None:
    clock = asyncio.get_running_loop().time
    async with http_frontends(tmp_path, make_app) as frontends:
        await frontends.put("/v1/kv/a", data=b"one")
        await frontends.put("/v1/event/fire/deploy")

        async def timed(path: str, index: int) -> tuple[int, int]:
            started = clock()
            response = await frontends.get(f"/v1/{path}?index={index}&wait=16s")
            return round(clock() - started), index_of(response)

        for path in ("kv/a", "kv/missing", "session/list", "health/service/web", "catalog/nodes"):
            current = index_of(await frontends.get(f"/v1/{path}"))
            # A client that keeps its index is paced the second time too.
            assert [await timed(path, 10**6) for _ in range(2)] == [(2, current)] * 2
            assert (await timed(path, current))[0] >= 16
        assert (await timed("event/list", index_of(await frontends.get("/v1/event/list"))))[0] >= 16


@on_loop
async def test_a_member_catches_up_before_it_judges_an_index(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app, "a", "b", "c") as frontends:
        leader, follower = await frontends.world.leader(), await frontends.world.follower()
        names = {each: name for name, each in frontends.world.registries.items()}

        def query(index: int) -> asyncio.Task[HttpResponse]:
            path = f"/v1/kv/a?raw&stale&index={index}&wait=60s"
            return asyncio.create_task(frontends.get(path, member=names[follower]))

        async with lagging(follower):
            await frontends.put("/v1/kv/a", member=names[leader], data=b"one")
            own = query(index_of(await frontends.get("/v1/kv/a", member=names[leader])))
            foreign = query(10**6)
            await asyncio.sleep(3)
        assert (await asyncio.wait_for(foreign, 5)).body == b"one"
        assert not own.done()
        await frontends.put("/v1/kv/a", member=names[leader], data=b"two")
        assert (await own).body == b"two"


@on_loop
async def test_creation_and_deletion_wake_queries(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        node = next(iter(frontends.world.nodes.by_name.values()))
        for path in ("new/a", "new/?recurse", "new/?keys"):
            missing = await frontends.get(f"/v1/kv/{path}")
            waiting = BlockingQuery(frontends, path, index_of(missing))
            others = [b"/consul/kv/other%d" % number for number in range(100)]
            await asyncio.gather(*(put(node, other, path.encode()) for other in others))
            await waiting.stays()
            await frontends.put("/v1/kv/new/a", data=b"x")
            created = await waiting.wakes()
            assert created.status == 200
            waiting = BlockingQuery(frontends, path, index_of(created))
            await frontends.request("DELETE", "/v1/kv/new/a")
            removed = await waiting.wakes()
            assert (removed.status, removed.body) == (404, b"")
            assert index_of(removed) > index_of(created)
            await BlockingQuery(frontends, path, index_of(removed)).stays()


@on_loop
async def test_destroying_a_session_wakes_queries(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        session = json_of(await frontends.put("/v1/session/create"))["ID"]
        await frontends.put(f"/v1/kv/w/lock?acquire={session}", data=b"x")
        for path in ("w/lock", "w/?recurse"):
            waiting = BlockingQuery(
                frontends, path, index_of(await frontends.get(f"/v1/kv/{path}"))
            )
            await waiting.stays()
            if path == "w/lock":
                first = waiting
        await frontends.put(f"/v1/session/destroy/{session}")
        for each in (first, waiting):
            (entry,) = json_of(await each.wakes())
            assert "Session" not in entry


@on_loop
async def test_old_index(tmp_path: Path) -> None:
    """A query with an old index returns immediately only if its keys have changed since."""
    async with http_frontends(tmp_path, make_app) as frontends:
        node = next(iter(frontends.world.nodes.by_name.values()))
        await put(node, b"/consul/kv/old", b"x")
        existing = (await get(node, b"/consul/kv/old")).header.revision
        await put(node, b"elsewhere", b"x")
        streams = node.kv.watches.streams
        first = BlockingQuery(frontends, "old", existing)
        folder = BlockingQuery(frontends, "?recurse", existing)
        await first.stays()
        await folder.stays()
        await put(node, b"/consul/kv/old", b"y")
        changed = index_of(await first.wakes())
        await folder.wakes()
        await frontends.get(f"/v1/kv/old?index={existing}&wait=60s")
        # Stay idle until the key's scope is closed.
        await asyncio.sleep(limits.SCOPE_IDLE_S + 1)
        assert node.kv.watches.streams == streams
        again = BlockingQuery(frontends, "old", changed)
        await again.stays()
        await BlockingQuery(frontends, "old", existing).wakes()
        assert not again.task.done()


@on_loop
async def test_an_old_index_does_not_make_a_read_stale(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app, "a", "b", "c") as frontends:
        world = frontends.world
        names = {each: name for name, each in world.registries.items()}
        leader, follower = names[await world.leader()], names[await world.follower()]
        for write, path in (
            ("kv/a", "kv/a?index=1"),
            ("kv/a", "kv/?recurse&index=1"),
            ("session/create", "session/list?index=1"),
            ("event/fire/a", "event/list?index=1"),
        ):
            await frontends.put(f"/v1/{write}", member=leader)
            # Events are only watched once a query has blocked.
            latest = index_of(await frontends.get("/v1/event/list", member=follower))
            await frontends.get(f"/v1/event/list?index={latest}&wait=1ms", member=follower)
            before = await frontends.get(f"/v1/{path}", member=follower)
            async with lagging(world.registries[follower]):
                await frontends.put(f"/v1/{write}", member=leader, data=b"{}")
                if write == "kv/a":
                    stale = await frontends.get(f"/v1/{path}&stale", member=follower)
                    assert stale.body == before.body, "?stale waits for nothing"
            after = await frontends.get(f"/v1/{path}", member=follower)
            assert after.body != before.body, path
            assert index_of(after) > index_of(before), path


@on_loop
async def test_keys_that_look_alike_when_decoded_share_no_response(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        node = next(iter(frontends.world.nodes.by_name.values()))
        await put(node, b"/consul/kv/\xff", b"byte")
        await put(node, b"/consul/kv/%FF", b"text")
        assert (await frontends.get("/v1/kv/%FF?raw&index=1")).body == b"byte"
        assert (await frontends.get("/v1/kv/%25FF?raw&index=1")).body == b"text"
