"""Tests the Consul event endpoints."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from uuid import UUID

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.model.keys import EVENTS
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends
from tests.unit.extensions.consul.api import json_of
from tests.unit.store.member.nodes import put


@on_loop
async def test_events(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        assert (await frontends.get("/v1/event/list")).body == b"[]"
        fired = json_of(await frontends.put("/v1/event/fire/deploy", data=b"payload"))
        assert len(fired.pop("ID")) == 36
        assert fired == {
            "Name": "deploy",
            "Payload": "cGF5bG9hZA==",
            "NodeFilter": "",
            "ServiceFilter": "",
            "TagFilter": "",
            "Version": 1,
            "LTime": 0,
        }
        listed = await frontends.get("/v1/event/list")
        index = listed.headers["X-Consul-Index"]
        waiting = asyncio.create_task(frontends.get(f"/v1/event/list?index={index}"))
        await asyncio.sleep(1)
        assert not waiting.done()
        empty = json_of(await frontends.put("/v1/event/fire/restart?service=web"))
        assert (empty["Payload"], empty["ServiceFilter"]) == (None, "web")
        events = json_of(await waiting)
        assert [each["Name"] for each in events] == ["deploy", "restart"]
        assert 0 < events[0]["LTime"] < events[1]["LTime"]
        only = json_of(await frontends.get("/v1/event/list?name=restart"))
        assert only == events[1:]

        assert (await frontends.put("/v1/event/fire/")).text == "Missing name"
        assert (await frontends.put("/v1/event/fire/x?service=(")).status == 500


def index_of(event: dict[str, str]) -> int:
    """Returns the index that the Go client computes for an event to skip those it has seen."""
    number = UUID(event["ID"]).int
    return number >> 64 ^ number & (1 << 64) - 1


@on_loop
async def test_watcher_sees_each_event_once(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        path = "/v1/event/list?name=deploy"
        nothing = await frontends.get(path)
        assert nothing.headers["X-Consul-Index"] == "1"
        index, seen = 1, []
        for _ in range(3):
            waiting = asyncio.create_task(frontends.get(f"{path}&index={index}&wait=60s"))
            await frontends.put("/v1/event/fire/other")
            await asyncio.sleep(1)
            assert not waiting.done()
            fired = json_of(await frontends.put("/v1/event/fire/deploy"))
            response = await waiting
            events = json_of(response)
            existing = [index_of(event) for event in events]
            seen += events[existing.index(index) + 1 if index in existing else 0 :]
            before, index = index, int(response.headers["X-Consul-Index"])
            assert index == index_of(fired)
            assert index > before, "the client would reset and replay all events"
            assert UUID(fired["ID"]).version == 4
        assert [event["ID"] for event in seen] == [event["ID"] for event in events]
        started = asyncio.get_running_loop().time()
        same = await frontends.get(f"{path}&index={index}&wait=5s")
        assert asyncio.get_running_loop().time() - started >= 5
        assert int(same.headers["X-Consul-Index"]) == index


@on_loop
async def test_oldest_events_are_evicted(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        await frontends.put("/v1/event/fire/first")
        (first,) = json_of(await frontends.get("/v1/event/list"))
        node = next(iter(frontends.world.nodes.by_name.values()))
        stored = json.dumps({**first, "Name": "next"}).encode()
        keys = [EVENTS + b"%d" % number for number in range(limits.EVENTS_MAX - 1)]
        await asyncio.gather(*(put(node, key, stored) for key in keys))
        await frontends.put("/v1/event/fire/last")
        listed = json_of(await frontends.get("/v1/event/list"))
        names = [each["Name"] for each in listed]
        assert names == ["next"] * (limits.EVENTS_MAX - 1) + ["last"]
