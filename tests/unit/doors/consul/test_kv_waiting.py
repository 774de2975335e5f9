"""Tests which blocking KV queries wake, when, and with which index."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvstore.doors.consul import limits
from kvstore.doors.consul.app import make_app
from tests.support.doors import Answered, Doors, doors
from tests.unit.doors.consul.api import loaded
from tests.unit.store.node.nodes import get, put
from tests.unit.store.node.on_loop import on_leaping_loop


def index_of(answer: Answered) -> int:
    return int(answer.headers["X-Consul-Index"])


class Waiting:
    """A blocking query in flight."""

    def __init__(self, opened: Doors, path: str, index: int) -> None:
        self.path = path
        joint = "&" if "?" in path else "?"
        asked = opened.get(f"/v1/kv/{path}{joint}index={index}&wait=60s")
        self.task = asyncio.create_task(asked)

    async def stays(self) -> None:
        """Asserts that the query is still blocked after a few seconds."""
        await asyncio.sleep(5)
        assert not self.task.done(), self.path

    async def wakes(self) -> Answered:
        began = asyncio.get_running_loop().time()
        answer = await self.task
        assert asyncio.get_running_loop().time() - began < 5, self.path
        return answer


@on_leaping_loop
async def test_only_a_change_wakes(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        await opened.put("/v1/kv/a", data=b"one")
        known = index_of(await opened.get("/v1/kv/a"))
        waiting = Waiting(opened, "a", known)
        await opened.put("/v1/kv/a", data=b"one")
        await opened.put("/v1/kv/ab", data=b"one")
        await waiting.stays()
        (entry,) = loaded(await opened.get("/v1/kv/a"))
        assert entry["CreateIndex"] == entry["ModifyIndex"]
        await opened.put("/v1/kv/a?flags=1", data=b"one")
        woken = await waiting.wakes()
        assert loaded(woken)[0]["Flags"] == 1
        assert index_of(woken) > known

        began = asyncio.get_running_loop().time()
        quiet = await opened.get(f"/v1/kv/a?index={index_of(woken)}&wait=2s")
        assert 2 <= asyncio.get_running_loop().time() - began <= 2.2
        assert (quiet.body, index_of(quiet)) == (woken.body, index_of(woken))
        future = await opened.get(f"/v1/kv/a?index={index_of(woken) + 10**6}&wait=2s")
        assert index_of(woken) <= index_of(future) < 10**6


@on_leaping_loop
async def test_creation_and_deletion_wake_queries(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        node = next(iter(opened.world.nodes.by_name.values()))
        for path in ("new/a", "new/?recurse", "new/?keys"):
            missing = await opened.get(f"/v1/kv/{path}")
            waiting = Waiting(opened, path, index_of(missing))
            others = [b"/consul/kv/other%d" % number for number in range(100)]
            await asyncio.gather(*(put(node, other, path.encode()) for other in others))
            await waiting.stays()
            await opened.put("/v1/kv/new/a", data=b"x")
            made = await waiting.wakes()
            assert made.status == 200
            waiting = Waiting(opened, path, index_of(made))
            await opened.ask("DELETE", "/v1/kv/new/a")
            gone = await waiting.wakes()
            assert (gone.status, gone.body) == (404, b"")
            assert index_of(gone) > index_of(made)
            await Waiting(opened, path, index_of(gone)).stays()


@on_leaping_loop
async def test_destroying_a_session_wakes_queries(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        session = loaded(await opened.put("/v1/session/create"))["ID"]
        await opened.put(f"/v1/kv/w/lock?acquire={session}", data=b"x")
        for path in ("w/lock", "w/?recurse"):
            waiting = Waiting(opened, path, index_of(await opened.get(f"/v1/kv/{path}")))
            await waiting.stays()
            if path == "w/lock":
                first = waiting
        await opened.put(f"/v1/session/destroy/{session}")
        for each in (first, waiting):
            (entry,) = loaded(await each.wakes())
            assert "Session" not in entry


@on_leaping_loop
async def test_old_index(tmp_path: Path) -> None:
    """A query with an old index returns immediately only if its keys have changed since."""
    async with doors(tmp_path, make_app) as opened:
        node = next(iter(opened.world.nodes.by_name.values()))
        await put(node, b"/consul/kv/old", b"x")
        known = (await get(node, b"/consul/kv/old")).header.revision
        await put(node, b"elsewhere", b"x")
        streams = node.watches.streams
        first = Waiting(opened, "old", known)
        folder = Waiting(opened, "?recurse", known)
        await first.stays()
        await folder.stays()
        await put(node, b"/consul/kv/old", b"y")
        changed = index_of(await first.wakes())
        await folder.wakes()
        await opened.get(f"/v1/kv/old?index={known}&wait=60s")
        # Stay idle until the key's scope is closed.
        await asyncio.sleep(limits.SCOPE_IDLE_S + 1)
        assert node.watches.streams == streams
        again = Waiting(opened, "old", changed)
        await again.stays()
        await Waiting(opened, "old", known).wakes()
        assert not again.task.done()
