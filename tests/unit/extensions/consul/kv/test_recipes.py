"""Replays the Go client's lock and semaphore protocols."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

from kvstore.extensions.consul.app import make_app
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.unit.extensions.consul.api import json_of

LOCK = 3304740253564472344
SEMAPHORE = 16210313421097356768


async def ask(frontends: Frontends, method: str, path: str, body: Any = None) -> tuple[Any, int]:
    """Returns a response's JSON, or None for a 404, and its index."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    response = await frontends.request(method, f"/v1/{path}", data=data)
    assert response.status in (200, 404), response.text
    parsed = json_of(response) if response.status == 200 else None
    return parsed, int(response.headers.get("X-Consul-Index", 0))


@on_loop
async def test_a_lock(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        requested = {"Name": "Consul API Lock", "TTL": "10s", "LockDelay": 15000000000}
        session = (await ask(frontends, "PUT", "session/create", requested))[0]["ID"]
        assert (await ask(frontends, "GET", "kv/l?wait=15000ms"))[0] is None
        acquire = f"kv/l?acquire={session}&flags={LOCK}"
        assert (await ask(frontends, "PUT", acquire, b""))[0] is True

        # The holder watches for loss of the lock while it renews its session.
        (entry,), index = await ask(frontends, "GET", "kv/l?consistent=")
        assert (entry["Session"], entry["Flags"]) == (session, LOCK)
        watching = asyncio.create_task(ask(frontends, "GET", f"kv/l?consistent=&index={index}"))
        for _ in range(3):
            await asyncio.sleep(5)
            (renewed,), _ = await ask(frontends, "PUT", f"session/renew/{session}")
            assert renewed["TTL"] == "10s"
        assert not watching.done()

        # A second client waits for the lock.
        other = (await ask(frontends, "PUT", "session/create", requested))[0]["ID"]
        (held,), seen = await ask(frontends, "GET", "kv/l?wait=15000ms")
        assert held["Session"] == session
        second = asyncio.create_task(ask(frontends, "GET", f"kv/l?index={seen}&wait=15000ms"))

        assert (await ask(frontends, "PUT", f"kv/l?flags={LOCK}&release={session}", b""))[0] is True
        for waiting in (watching, second):
            (free,), _ = await waiting
            assert "Session" not in free
        assert (await ask(frontends, "PUT", acquire.replace(session, other), b""))[0] is True
        assert (await ask(frontends, "PUT", f"kv/l?flags={LOCK}&release={other}", b""))[0] is True

        (entry,), _ = await ask(frontends, "GET", "kv/l")
        assert entry["Flags"] == LOCK
        for each in (session, other):
            assert (await ask(frontends, "PUT", f"session/destroy/{each}"))[0] is True
        assert (await ask(frontends, "DELETE", f"kv/l?cas={entry['ModifyIndex']}"))[0] is True
        assert (await ask(frontends, "GET", "kv/l"))[0] is None


class Contender:
    """A contender for a semaphore with two slots."""

    def __init__(self, frontends: Frontends) -> None:
        self.opened = frontends
        self.session = ""

    async def begin(self) -> None:
        requested = {"Name": "Consul API Semaphore", "TTL": "15s"}
        self.session = (await ask(self.opened, "PUT", "session/create", requested))[0]["ID"]
        path = f"kv/s/{self.session}?acquire={self.session}&flags={SEMAPHORE}"
        assert (await ask(self.opened, "PUT", path, b""))[0] is True

    async def acquire(self) -> tuple[bool, int]:
        """Returns whether a slot was acquired, and the index to block on."""
        entries, index = await ask(self.opened, "GET", "kv/s?recurse=&wait=15000ms")
        alive = {each["Session"] for each in entries if "Session" in each}
        at, holders = await self.holders()
        holders = [each for each in holders if each in alive]
        if len(holders) >= 2:
            return False, index
        return await self.store(at, [*holders, self.session]), index

    async def release(self) -> None:
        at, holders = await self.holders()
        assert await self.store(at, [each for each in holders if each != self.session])
        assert (await ask(self.opened, "DELETE", f"kv/s/{self.session}"))[0] is True

    async def holders(self) -> tuple[int, list[str]]:
        response = await self.opened.get("/v1/kv/s/.lock")
        if response.status == 404:
            return 0, []
        (entry,) = json_of(response)
        assert entry["Flags"] == SEMAPHORE
        raw = (await self.opened.get("/v1/kv/s/.lock?raw")).body
        return entry["ModifyIndex"], json.loads(raw)

    async def store(self, at: int, holders: list[str]) -> bool:
        path = f"kv/s/.lock?cas={at}&flags={SEMAPHORE}"
        return (await ask(self.opened, "PUT", path, holders))[0]


@on_loop
async def test_a_semaphore(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        one, two, three = contenders = [Contender(frontends) for _ in range(3)]
        for each in contenders:
            await each.begin()
        assert (await one.acquire())[0]
        assert (await two.acquire())[0]
        got, index = await three.acquire()
        assert not got
        waiting = asyncio.create_task(ask(frontends, "GET", f"kv/s?index={index}&recurse="))
        await asyncio.sleep(1)
        assert not waiting.done()
        await one.release()
        await waiting
        assert (await three.acquire())[0]

        # A holder that dies also frees its slot.
        await one.begin()
        got, index = await one.acquire()
        assert not got
        waiting = asyncio.create_task(ask(frontends, "GET", f"kv/s?index={index}&recurse="))
        await ask(frontends, "PUT", f"session/destroy/{two.session}")
        await waiting
        assert (await one.acquire())[0]
